//! Encryption of secrets with XChaCha20-Poly1305.
//!
//! The secrets key is derived from the private key of the cluster CA, so the two are stored,
//! distributed to core nodes and rotated together. Agents never receive either.

use std::sync::{Arc, PoisonError, RwLock};

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use conduct_model::{Digest, SecretId};
use conduct_net::CertificateAuthority;
use rand::TryRng as _;

const NONCE_BYTES: usize = 24;

/// This node's encryption keys for secrets. Clones share the key list, so they all see a key
/// rotation.
///
/// The first key encrypts. The others only decrypt values written by nodes that are ahead or behind
/// in a rotation. Deliberately not `Debug`, to keep keys out of logs.
#[derive(Clone)]
pub struct SecretsKey(Arc<RwLock<Vec<KeyBytes>>>);

pub type KeyBytes = [u8; 32];

pub fn derive_key(ca: &CertificateAuthority) -> KeyBytes {
    let input = format!("conduct secrets 1\n{}", ca.key_pem());
    *Digest::of(input.as_bytes()).as_bytes()
}

/// Returns `length` random hexadecimal digits, which need no escaping in a URL or a shell.
pub fn random_secret(length: u16) -> Vec<u8> {
    let mut bytes = vec![0_u8; usize::from(length)];
    rand::rngs::SysRng.try_fill_bytes(&mut bytes).expect("the system RNG is available");
    bytes.into_iter().map(|byte| b"0123456789abcdef"[usize::from(byte % 16)]).collect()
}

impl SecretsKey {
    pub fn from_ca(ca: &CertificateAuthority) -> SecretsKey {
        SecretsKey(Arc::new(RwLock::new(vec![derive_key(ca)])))
    }

    pub fn replace(&self, current: KeyBytes, others: impl Iterator<Item = KeyBytes>) {
        let keys = std::iter::once(current).chain(others.filter(|key| *key != current)).collect();
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = keys;
    }

    /// Derives the initial password of the snapshot repository from the key that encrypts secrets.
    /// The password is unguessable and does not reveal that key.
    pub fn initial_snapshot_password(&self) -> String {
        Digest::of(&[b"conduct snapshots 1\n", &self.current()[..]].concat()).to_string()
    }

    /// Re-encrypts a value with the current key. Returns `None` if it already uses that key or
    /// cannot be decrypted.
    pub fn reencrypt(&self, id: &SecretId, encrypted: &[u8]) -> Option<Vec<u8>> {
        if decrypt_with(self.current(), id, encrypted).is_some() {
            return None;
        }
        let value = self.decrypt(id, encrypted);
        if value.is_none() {
            tracing::warn!(secret = %id, "no key on this node can decrypt the secret; set it again");
        }
        Some(self.encrypt(id, &value?))
    }

    fn current(&self) -> KeyBytes {
        self.0.read().unwrap_or_else(PoisonError::into_inner)[0]
    }

    fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new(&self.current().into())
    }
}

fn decrypt_with(key: KeyBytes, id: &SecretId, encrypted: &[u8]) -> Option<Vec<u8>> {
    let (nonce, msg) = encrypted.split_first_chunk::<NONCE_BYTES>()?;
    let name = id.to_string();
    let payload = Payload { msg, aad: name.as_bytes() };
    XChaCha20Poly1305::new(&key.into()).decrypt(nonce.into(), payload).ok()
}

impl SecretsKey {
    /// Decrypts a secret. Returns `None` if the ciphertext was tampered with or belongs to another
    /// secret or cluster.
    pub fn decrypt(&self, id: &SecretId, encrypted: &[u8]) -> Option<Vec<u8>> {
        let keys = self.0.read().unwrap_or_else(PoisonError::into_inner);
        keys.iter().find_map(|key| decrypt_with(*key, id, encrypted))
    }

    pub fn encrypt(&self, id: &SecretId, value: &[u8]) -> Vec<u8> {
        let mut nonce = [0; NONCE_BYTES];
        let filled = rand::rngs::SysRng.try_fill_bytes(&mut nonce);
        filled.expect("the system RNG is available");
        let name = id.to_string();
        let payload = Payload { msg: value, aad: name.as_bytes() };
        let encrypted = self.cipher().encrypt(&nonce.into(), payload);
        [&nonce[..], &encrypted.expect("encryption fails only for values of many gigabytes")]
            .concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_needs_intact_ciphertext_and_the_same_name_and_cluster() {
        let ca = CertificateAuthority::create().unwrap();
        let id = "shop/db".parse().unwrap();
        let other = "blog/db".parse().unwrap();
        let mut encrypted = SecretsKey::from_ca(&ca).encrypt(&id, b"value");
        let restored = CertificateAuthority::from_pem(&ca.certificate_pem(), &ca.key_pem());
        let key = SecretsKey::from_ca(&restored.unwrap());

        assert_eq!(key.decrypt(&id, &encrypted).unwrap(), b"value");
        assert_ne!(key.encrypt(&id, b"value"), encrypted);
        assert_eq!(key.decrypt(&other, &encrypted), None);
        assert_eq!(
            SecretsKey::from_ca(&CertificateAuthority::create().unwrap()).decrypt(&id, &encrypted),
            None
        );

        encrypted[NONCE_BYTES] ^= 1;
        assert_eq!(key.decrypt(&id, &encrypted), None);
        assert_eq!(key.decrypt(&id, &[]), None);
    }

    /// The ciphertext format and key derivation must never change, because disks and backups depend
    /// on them. The CA used here is only a test fixture.
    #[test]
    fn key_derivation_and_ciphertext_format_are_stable() {
        let pem = include_str!("tests/ca.pem");
        let (certificate, key) = pem.split_at(pem.rfind("-----BEGIN").unwrap());
        let key = SecretsKey::from_ca(&CertificateAuthority::from_pem(certificate, key).unwrap());
        let encrypted = b"a nonce of just 24 bytes\
            \xb8\xc5\x7b\xea\x35\xc0\x1b\xbc\x58\x78\x2e\x6f\xac\x37\xc4\x69\x33\xea\x51\x40\x77";
        assert_eq!(key.decrypt(&"shop/db".parse().unwrap(), encrypted).unwrap(), b"value");
        let password = "bb6acb7a40644209a682295939b016a35c809f0dc1a2ffbcc84fd41016cb7dd2";
        assert_eq!(key.initial_snapshot_password(), password);
    }
}
