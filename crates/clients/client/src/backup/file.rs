//! A backup is a zip file with a digest trailer, as that of ConductR's client is.
//!
//! | entry | contents |
//! |---|---|
//! | `state.json` | the desired state; ConductR's backups lack it |
//! | `NAME-DIGEST.zip` | the archive of a bundle or configuration |
//! | `DIGEST.layer` | a layer of an image |
//! | `audit.jsonl` | the audit log |
//! | `secrets.json` | secrets and the authority; only in encrypted backups |
//! | `bundles.json`, `members.json`, `agents.json` | what ran where |
//!
//! An encrypted backup is this zip file as a whole in the format of age, because configurations have
//! passwords too.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Seek, Write};
use std::path::PathBuf;

use conduct_api::{AuditEntry, Bundle, SavedBundle, SavedSecrets, SavedState, Timestamp};
use conduct_bundle::archive::{
    Archive, ArchiveName, Entry, FileContent, Limits, Mode, Packing, Stamp,
};
use conduct_model::{BundleId, Digest, SortedMap, SortedSet, Wall};
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

use crate::backup::encryption::{AGE_START, Encryption, Passphrase, decrypt};
use crate::backup::error::BackupError;

const STATE: &str = "state.json";
const BUNDLES: &str = "bundles.json";
const AUDIT: &str = "audit.jsonl";
const SECRETS: &str = "secrets.json";

/// Of an entry that is read into memory.
const DOCUMENT_BYTES_MAX: u64 = 64 << 20;
const AUDIT_LINE_BYTES_MAX: u64 = 64 << 10;
const TOTAL_BYTES_MAX: u64 = 1 << 40;
const CHUNK_BYTES: usize = 256 << 10;

/// Everything for a new backup.
pub struct Contents {
    pub state: SavedState,
    /// Only for an encrypted backup.
    pub secrets: Option<SavedSecrets>,
    /// A file for each archive that the state names.
    pub archives: SortedMap<Digest, PathBuf>,
    /// A file with one entry a line.
    pub audit: Option<PathBuf>,
    /// Further entries, with their names.
    pub documents: Vec<(&'static str, String)>,
}

impl Contents {
    /// `out` may be a pipe. Returns the size before the encryption.
    pub fn write(
        &self,
        encryption: Option<Encryption>,
        out: &mut dyn Write,
    ) -> Result<u64, BackupError> {
        let stamp = Stamp::from_unix_secs((self.state.taken_at.0.as_millis() / 1000) as i64);
        let mut packing = Packing::new("", stamp)?;
        let state = serde_json::to_string_pretty(&self.state).expect("the state is JSON");
        packing.bytes(STATE, Mode::FILE, state)?;
        if let Some(secrets) = self.secrets.as_ref().filter(|_| encryption.is_some()) {
            let json = serde_json::to_string_pretty(secrets).expect("texts are JSON");
            packing.bytes(SECRETS, Mode::FILE, json)?;
        }
        for (name, text) in &self.documents {
            packing.bytes(name, Mode::FILE, text.as_str())?;
        }
        let mut files: Vec<_> = self.audit.iter().map(|path| (AUDIT.to_owned(), path)).collect();
        for (digest, path) in &self.archives {
            let user = self.state.bundles.iter().find(|it| it.archives().any(|it| it == *digest));
            let name = match user {
                Some(user) if user.layers.iter().any(|it| it.digest == *digest) => {
                    format!("{digest}.layer")
                }
                _ => ArchiveName::new(user.map_or("", |it| &it.name), *digest).to_string(),
            };
            files.push((name, path));
        }
        for (name, path) in files {
            packing.file(&name, Mode::FILE, Box::new(FileContent(path.clone())))?;
        }
        let Some(encryption) = encryption else {
            return Ok(packing.write_to(out)?.bytes);
        };
        let mut encryptor = encryption.encrypt(out)?;
        let written = packing.write_to(&mut encryptor)?;
        encryptor.finish()?;
        Ok(written.bytes)
    }
}

trait Seekable: Read + Seek + Send {}

impl<T: Read + Seek + Send> Seekable for T {}

type Zip = Archive<Box<dyn Seekable>>;

/// A backup that is open for reading.
pub struct Backup {
    pub state: SavedState,
    /// Only if it was encrypted when it was made.
    pub secrets: Option<SavedSecrets>,
    pub is_encrypted: bool,
    zip: Zip,
}

impl Backup {
    /// `passphrase` is called only if the backup is encrypted with one.
    pub fn open(
        mut file: File,
        identity_files: &[PathBuf],
        passphrase: impl FnOnce() -> Result<Option<Passphrase>, BackupError>,
    ) -> Result<Backup, BackupError> {
        let mut start = Vec::new();
        (&file).take(AGE_START.len() as u64).read_to_end(&mut start)?;
        let is_encrypted = start == AGE_START;
        if !is_encrypted && !start.starts_with(b"PK") {
            return Err(BackupError::NoBackup);
        }
        if !file.metadata()?.is_file() {
            // A zip file is read from its end.
            let mut copy = tempfile::tempfile()?;
            io::copy(&mut start.as_slice().chain(file), &mut copy)?;
            file = copy;
        }
        file.rewind()?;
        let file: Box<dyn Seekable> = match is_encrypted {
            true => Box::new(decrypt(file, identity_files, passphrase)?),
            false => Box::new(file),
        };
        let zip = Archive::open(file, Limits { total_bytes: TOTAL_BYTES_MAX, ..Limits::default() });
        let zip = zip.map_err(|error| BackupError::Damaged(error.to_string()))?;
        let state = match read_json(&zip, STATE)? {
            Some(state) => state,
            None => state_of_conductr(&zip)?,
        };
        Ok(Backup { state, secrets: read_json(&zip, SECRETS)?, is_encrypted, zip })
    }

    /// Reads all of the backup, and checks its digests. Returns the number of audit entries.
    pub fn verify(&self) -> Result<usize, BackupError> {
        if let Some(expected) = self.zip.trailer()
            && self.zip.digest()? != expected
        {
            return Err(BackupError::Damaged("it does not have the digest at its end".to_owned()));
        }
        let archives = self.state.bundles.iter().flat_map(SavedBundle::archives);
        for digest in archives.collect::<SortedSet<_>>() {
            self.copy_archive(digest, &mut io::sink())?;
        }
        self.audit()?.try_fold(0, |count, entry| entry.map(|_| count + 1))
    }

    /// Fails at the end if the bytes do not have the digest.
    pub fn copy_archive(&self, digest: Digest, to: &mut impl Write) -> Result<(), BackupError> {
        let damaged = |why| BackupError::Damaged(format!("the archive {} {why}", digest.short()));
        let endings = [format!("{digest}.zip"), format!("{digest}.layer")];
        let is_meant = |it: &&Entry| endings.iter().any(|end| it.path.as_str().ends_with(end));
        let entry = self.zip.entries().iter().find(is_meant);
        let mut reader = self.zip.open_entry(entry.ok_or_else(|| damaged("is missing"))?)?;
        let (mut chunk, mut hasher) = (vec![0; CHUNK_BYTES], Sha256::new());
        loop {
            let read = reader.read(&mut chunk)?;
            if read == 0 {
                break;
            }
            hasher.update(&chunk[..read]);
            to.write_all(&chunk[..read])?;
        }
        match Digest::from_bytes(hasher.finalize().into()) == digest {
            true => Ok(()),
            false => Err(damaged("has another digest")),
        }
    }

    /// The audit log, oldest first. Nothing else of the backup may be read meanwhile.
    pub fn audit(
        &self,
    ) -> Result<impl Iterator<Item = Result<AuditEntry, BackupError>>, BackupError> {
        let entry = find(&self.zip, AUDIT).map(|entry| self.zip.open_entry(entry));
        let mut reader = entry.transpose()?.map(BufReader::new);
        Ok(std::iter::from_fn(move || {
            let mut line = Vec::new();
            match reader.as_mut()?.take(AUDIT_LINE_BYTES_MAX).read_until(b'\n', &mut line) {
                Ok(0) => None,
                Ok(_) => Some(parse(AUDIT, &line)),
                Err(error) => Some(Err(error.into())),
            }
        }))
    }
}

fn find<'z>(zip: &'z Zip, name: &str) -> Option<&'z Entry> {
    zip.entries().iter().find(|entry| entry.path.name() == name)
}

fn parse<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> Result<T, BackupError> {
    serde_json::from_slice(bytes).map_err(|error| BackupError::Damaged(format!("{name}: {error}")))
}

fn read_json<T: DeserializeOwned>(zip: &Zip, name: &str) -> Result<Option<T>, BackupError> {
    find(zip, name).map(|entry| parse(name, &zip.read(entry, DOCUMENT_BYTES_MAX)?)).transpose()
}

/// ConductR's client saves the list of bundles of the control API.
fn state_of_conductr(zip: &Zip) -> Result<SavedState, BackupError> {
    let listed: Vec<Bundle> = read_json(zip, BUNDLES)?.ok_or(BackupError::NoBackup)?;
    let id_of = |bundle: &Bundle| {
        let configuration = bundle.configuration_digest.as_deref().map(str::parse);
        Some(BundleId {
            bundle: bundle.bundle_digest.parse().ok()?,
            configuration: configuration.transpose().ok()?,
        })
    };
    let saved = |bundle: &Bundle| {
        let scale = bundle.bundle_scale.as_ref();
        let affinity = scale.and_then(|it| it.affinity.as_ref());
        Some(SavedBundle {
            id: id_of(bundle)?,
            name: bundle.name().to_owned(),
            scale: scale.map(|it| it.scale),
            affinity: listed.iter().find(|it| Some(&it.bundle_id) == affinity).and_then(id_of),
            claim: None,
            is_untrusted: false,
            is_scoped: false,
            is_job: false,
            secrets: Vec::new(),
            volumes: Vec::new(),
            layers: Vec::new(),
        })
    };
    let bundles = listed.iter().map(saved).collect::<Option<_>>();
    let seconds = find(zip, BUNDLES).map_or(0, |entry| entry.stamp.unix_secs());
    Ok(SavedState {
        taken_at: Timestamp(Wall::from_millis(seconds.unsigned_abs() * 1000)),
        bundles: bundles
            .ok_or_else(|| BackupError::Damaged(format!("{BUNDLES} has a wrong digest")))?,
        ..SavedState::default()
    })
}
