//! Encryption with a passphrase: PBKDF2 for the key, ChaCha20-Poly1305 for the bytes.
//!
//! Encrypted bytes are a random salt and then chunks, each with its own tag. The nonce of a chunk has its
//! number and says whether it is the last one, so that no chunk can be moved or cut off.

use std::fs::File;
use std::io::{self, Read, Write};
use std::num::NonZeroU32;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_api::SavedSecrets;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, Nonce, UnboundKey};
use ring::rand::SystemRandom;
use ring::{hmac, pbkdf2};

use crate::error::BackupError;

pub const PASSPHRASE_VARIABLE: &str = "CONDUCT_BACKUP_PASSPHRASE";

const PASSPHRASE_CHARS_MIN: usize = 12;
const PASSPHRASE_BYTES_MAX: u64 = 4096;
/// As OWASP recommends. Another number needs another first line of the file.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).expect("it is not 0");
const CHUNK_BYTES: usize = 64 * 1024;

pub(crate) type Salt = [u8; 16];

pub(crate) fn new_salt() -> Salt {
    let salt = ring::rand::generate(&SystemRandom::new());
    salt.expect("the kernel has randomness as soon as programs run").expose()
}

/// It has no `Debug`, so that no message can show it.
#[derive(PartialEq, Eq)]
pub struct Passphrase(pub String);

impl Passphrase {
    /// The first line of the file, or else the value of [`PASSPHRASE_VARIABLE`].
    pub fn find(file: Option<&Path>) -> Result<Option<Passphrase>, BackupError> {
        let Some(path) = file else {
            let text = std::env::var_os(PASSPHRASE_VARIABLE);
            return Ok(text.map(|text| Passphrase(text.to_string_lossy().into_owned())));
        };
        let text = File::open(path)
            .and_then(|file| io::read_to_string(file.take(PASSPHRASE_BYTES_MAX)))
            .map_err(|source| BackupError::PassphraseFile { path: path.to_owned(), source })?;
        Ok(Some(Passphrase(text.lines().next().unwrap_or_default().to_owned())))
    }

    pub(crate) fn check_length(&self) -> Result<(), BackupError> {
        match self.0.chars().count() >= PASSPHRASE_CHARS_MIN {
            true => Ok(()),
            false => Err(BackupError::ShortPassphrase { chars_min: PASSPHRASE_CHARS_MIN }),
        }
    }

    pub(crate) fn key(&self, salt: &Salt) -> Key {
        let mut key = [0; 32];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ITERATIONS, salt, self.0.as_bytes(), &mut key);
        Key(key)
    }
}

/// The key of one backup. A node gets it to encrypt the secrets, and never gets the passphrase, which
/// also opens other backups.
pub struct Key([u8; 32]);

impl Key {
    pub fn from_hex(text: &str) -> Option<Key> {
        Some(Key(hex::decode(text).ok()?.try_into().ok()?))
    }

    pub fn to_hex(&self) -> String {
        hex::encode(self.0)
    }

    /// In Base64.
    pub fn encrypt_secrets(&self, secrets: &SavedSecrets) -> String {
        let json = serde_json::to_vec(secrets).expect("texts are JSON");
        let encrypt = || {
            let mut encryptor = self.encrypt(Vec::new())?;
            encryptor.write_all(&json)?;
            encryptor.finish()
        };
        BASE64_STANDARD.encode(encrypt().expect("memory takes all writes"))
    }

    pub(crate) fn decrypt_secrets(&self, text: &[u8]) -> Result<SavedSecrets, BackupError> {
        let damaged = || BackupError::Damaged("its secrets cannot be read".to_owned());
        let (encrypted, mut json) = (BASE64_STANDARD.decode(text).map_err(|_| damaged())?, vec![]);
        self.decrypt(&mut &encrypted[..], &mut json)?;
        serde_json::from_slice(&json).map_err(|_| damaged())
    }

    fn cipher(&self, salt: &Salt) -> LessSafeKey {
        let key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), salt);
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key.as_ref()).expect("32 bytes"))
    }

    pub(crate) fn encrypt<W: Write>(&self, mut out: W) -> io::Result<Encryptor<W>> {
        let salt = new_salt();
        out.write_all(&salt)?;
        Ok(Encryptor { cipher: self.cipher(&salt), out, chunk: Vec::new(), number: 0 })
    }

    pub(crate) fn decrypt(
        &self,
        from: &mut impl Read,
        to: &mut impl Write,
    ) -> Result<(), BackupError> {
        let cipher = self.cipher(&read_salt(from)?);
        let (mut chunk, mut number) = (Vec::new(), 0);
        loop {
            chunk.clear();
            from.take((CHUNK_BYTES + MAX_TAG_LEN) as u64).read_to_end(&mut chunk)?;
            let is_last = chunk.len() < CHUNK_BYTES + MAX_TAG_LEN;
            let opened = cipher.open_in_place(nonce(number, is_last), Aad::empty(), &mut chunk);
            to.write_all(opened.map_err(|_| match number {
                0 => BackupError::WrongPassphrase,
                _ => BackupError::Damaged("it cannot be decrypted to its end".to_owned()),
            })?)?;
            if is_last {
                return Ok(());
            }
            number += 1;
        }
    }
}

pub(crate) fn read_salt(from: &mut impl Read) -> Result<Salt, BackupError> {
    let mut bytes = Vec::new();
    from.take(size_of::<Salt>() as u64).read_to_end(&mut bytes)?;
    bytes.try_into().map_err(|_| BackupError::Damaged("it ends in its header".to_owned()))
}

fn nonce(number: u64, is_last: bool) -> Nonce {
    let mut nonce = [0; 12];
    nonce[3..11].copy_from_slice(&number.to_be_bytes());
    nonce[11] = is_last.into();
    Nonce::assume_unique_for_key(nonce)
}

pub(crate) struct Encryptor<W> {
    cipher: LessSafeKey,
    out: W,
    chunk: Vec<u8>,
    number: u64,
}

impl<W: Write> Encryptor<W> {
    /// The last chunk is shorter than the others, and may be empty.
    pub(crate) fn finish(mut self) -> io::Result<W> {
        self.write_chunk()?;
        Ok(self.out)
    }

    fn write_chunk(&mut self) -> io::Result<()> {
        let nonce = nonce(self.number, self.chunk.len() < CHUNK_BYTES);
        let sealed = self.cipher.seal_in_place_append_tag(nonce, Aad::empty(), &mut self.chunk);
        sealed.expect("only chunks of many gigabytes fail");
        self.number += 1;
        let written = self.out.write_all(&self.chunk);
        self.chunk.clear();
        written
    }
}

impl<W: Write> Write for Encryptor<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        if self.chunk.len() == CHUNK_BYTES {
            self.write_chunk()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_and_unchanged_bytes_are_decrypted() {
        let key = Key([1; 32]);
        let decrypt = |key: &Key, mut bytes: &[u8]| {
            let mut plain = Vec::new();
            key.decrypt(&mut bytes, &mut plain).map(|()| plain)
        };
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 1] {
            let plain = vec![7; length];
            let mut encryptor = key.encrypt(Vec::new()).unwrap();
            encryptor.write_all(&plain).unwrap();
            let mut bytes = encryptor.finish().unwrap();
            assert_eq!(decrypt(&key, &bytes).unwrap(), plain);
            assert!(matches!(decrypt(&Key([2; 32]), &bytes), Err(BackupError::WrongPassphrase)));
            let without_last_chunk = bytes.len() - length % CHUNK_BYTES - MAX_TAG_LEN;
            for end in [0, without_last_chunk, bytes.len() - 1] {
                assert!(decrypt(&key, &bytes[..end]).is_err(), "{end} of {length}");
            }
            assert!(decrypt(&key, &[&bytes[..], &[0]].concat()).is_err());
            bytes[size_of::<Salt>()] ^= 1;
            assert!(decrypt(&key, &bytes).is_err());
        }
    }
}
