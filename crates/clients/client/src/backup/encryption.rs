//! Backup encryption in the [age](https://age-encryption.org) format, which the `age` CLI can also
//! decrypt.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use age::secrecy::{ExposeSecret as _, SecretString};
use age::stream::{StreamReader, StreamWriter};
use age::{DecryptError, Decryptor, Encryptor, IdentityFile, pq, scrypt, x25519};

use crate::backup::error::{BackupError, PASSPHRASE_VARIABLE};

/// Magic bytes at the start of every age-encrypted file.
pub(crate) const AGE_MAGIC: &[u8] = b"age-encryption.org/";

const PASSPHRASE_CHARS_MIN: usize = 12;
const KEY_FILE_BYTES_MAX: u64 = 1 << 20;

/// The scrypt work factor (log2) for new backups. This value and the maximum accepted factor are
/// both the same as in the `age` CLI.
///
/// By default, the library would choose both by benchmarking the machine. A busy machine would get
/// low values, so it would encrypt backups weakly and reject valid ones as too expensive to
/// decrypt.
const WORK_FACTOR: u8 = 18;
const WORK_FACTOR_MAX: u8 = 22;
/// A recovery key has 256 random bits, so it needs no stretching.
const RECOVERY_KEY_WORK_FACTOR: u8 = 10;

pub struct Passphrase(SecretString);

impl From<String> for Passphrase {
    fn from(text: String) -> Passphrase {
        Passphrase(text.into())
    }
}

impl Passphrase {
    /// Reads the passphrase from the first line of `file`, or from `CONDUCT_BACKUP_PASSPHRASE` if
    /// no file is given.
    pub fn find(file: Option<&Path>) -> Result<Option<Passphrase>, BackupError> {
        let text = match file {
            Some(path) => Some(read_key_file(path)?.lines().next().unwrap_or_default().to_owned()),
            None => {
                std::env::var_os(PASSPHRASE_VARIABLE).map(|value| value.to_string_lossy().into())
            }
        };
        Ok(text.map(Passphrase::from))
    }
}

fn read_key_file(path: &Path) -> Result<String, BackupError> {
    File::open(path)
        .and_then(|file| io::read_to_string(file.take(KEY_FILE_BYTES_MAX)))
        .map_err(|source| BackupError::KeyFile { path: path.to_owned(), source })
}

/// Encrypts a single backup with age. Holds the backup's symmetric key, encrypted for each
/// recipient.
pub struct Encryption(Encryptor);

impl Encryption {
    pub fn with_passphrase(Passphrase(text): Passphrase) -> Result<Encryption, BackupError> {
        if text.expose_secret().chars().count() < PASSPHRASE_CHARS_MIN {
            return Err(BackupError::ShortPassphrase { chars_min: PASSPHRASE_CHARS_MIN });
        }
        let mut recipient = scrypt::Recipient::new(text);
        recipient.set_work_factor(WORK_FACTOR);
        Encryption::new(&[Box::new(recipient)])
    }

    /// Encrypts to the given public keys and those listed in `files`. Each file has one key per
    /// line and may contain comments.
    pub fn to_recipients(keys: &[String], files: &[PathBuf]) -> Result<Encryption, BackupError> {
        let mut recipients = Vec::new();
        for (number, key) in (1..).zip(keys) {
            recipients.push(parse_recipient(key, format!("recipient {number}"))?);
        }

        for path in files {
            let text = read_key_file(path)?;
            let count = recipients.len();
            for (number, line) in (1..).zip(text.lines().map(str::trim)) {
                if !line.is_empty() && !line.starts_with('#') {
                    recipients.push(parse_recipient(line, format!("{}:{number}", path.display()))?);
                }
            }
            if recipients.len() == count {
                return Err(BackupError::NoRecipient { path: path.clone() });
            }
        }
        Encryption::new(&recipients)
    }

    fn new(recipients: &[Box<dyn age::Recipient>]) -> Result<Encryption, BackupError> {
        let encryptor = Encryptor::with_recipients(recipients.iter().map(Box::as_ref));
        encryptor.map(Encryption).map_err(|error| BackupError::Recipients(error.to_string()))
    }

    pub(crate) fn encrypt<W: Write>(self, out: W) -> io::Result<StreamWriter<W>> {
        self.0.wrap_output(out)
    }
}

/// Parses an age public key. Errors say where the key came from but never quote it, because `text`
/// may be a private key passed by accident.
#[expect(deprecated, reason = "age-keygen as shipped by distributions only generates X25519 keys")]
fn parse_recipient(text: &str, location: String) -> Result<Box<dyn age::Recipient>, BackupError> {
    match (text.parse::<x25519::Recipient>(), text.parse::<pq::Recipient>()) {
        (Ok(key), _) => Ok(Box::new(key)),
        (_, Ok(key)) => Ok(Box::new(key)),
        _ => Err(BackupError::BadRecipient { place: location }),
    }
}

/// Returns a streaming decryptor for `file`, so that plaintext is never written to disk.
pub(crate) fn decrypt(
    file: File,
    identity_files: &[PathBuf],
    passphrase: impl FnOnce() -> Result<Option<Passphrase>, BackupError>,
) -> Result<StreamReader<BufReader<File>>, BackupError> {
    let damaged = |error: DecryptError| BackupError::Damaged(error.to_string());
    let decryptor = Decryptor::new_buffered(BufReader::new(file)).map_err(damaged)?;
    let has_passphrase = decryptor.is_scrypt();

    let mut identities: Vec<Box<dyn age::Identity + Send + Sync>> = Vec::new();
    if has_passphrase {
        let mut identity = scrypt::Identity::new(passphrase()?.ok_or(BackupError::NoPassphrase)?.0);
        identity.set_max_work_factor(WORK_FACTOR_MAX);
        identities.push(Box::new(identity));
    } else if identity_files.is_empty() {
        return Err(BackupError::NoIdentity);
    } else {
        for path in identity_files {
            let file = IdentityFile::from_buffer(read_key_file(path)?.as_bytes()).ok();
            let found = file.and_then(|file| file.into_identities().ok());
            identities
                .extend(found.ok_or_else(|| BackupError::BadIdentity { path: path.clone() })?);
        }
    }

    decryptor.decrypt(identities.iter().map(|identity| identity.as_ref() as _)).map_err(|error| {
        match error {
            DecryptError::DecryptionFailed if has_passphrase => BackupError::WrongPassphrase,
            DecryptError::NoMatchingKeys => BackupError::WrongIdentity,
            error => damaged(error),
        }
    })
}

pub(crate) fn encrypt_with_recovery_key(key: &str, plaintext: &[u8]) -> io::Result<Vec<u8>> {
    let mut recipient = scrypt::Recipient::new(key.to_owned().into());
    recipient.set_work_factor(RECOVERY_KEY_WORK_FACTOR);
    age::encrypt(&recipient, plaintext).map_err(io::Error::other)
}

pub(crate) fn decrypt_with_recovery_key(key: &str, bytes: &[u8]) -> Result<Vec<u8>, BackupError> {
    let mut identity = scrypt::Identity::new(key.to_owned().into());
    identity.set_max_work_factor(WORK_FACTOR_MAX);
    age::decrypt(&identity, bytes).map_err(|error| BackupError::Damaged(error.to_string()))
}
