//! The key that encrypts secrets, with XChaCha20-Poly1305.
//!
//! Each authority of the cluster has its own key, which is derived from its private key. So the two are
//! stored, handed to core nodes and replaced together. Agents never get either.

use std::sync::{Arc, PoisonError, RwLock};

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use conduct_model::{Digest, SecretId};
use conduct_net::Authority;
use rand::TryRng as _;

const NONCE_BYTES: usize = 24;

/// The keys that this node has now; clones follow a rotation. The first one encrypts. The others decrypt
/// what nodes have stored that are ahead or behind. It has no `Debug`, so that no log line can show it.
#[derive(Clone)]
pub struct SecretsKey(Arc<RwLock<Vec<KeyBytes>>>);

pub type KeyBytes = [u8; 32];

pub fn key_of(authority: &Authority) -> KeyBytes {
    let input = format!("conduct secrets 1\n{}", authority.key_pem());
    *Digest::of(input.as_bytes()).as_bytes()
}

impl SecretsKey {
    pub fn of(authority: &Authority) -> SecretsKey {
        SecretsKey(Arc::new(RwLock::new(vec![key_of(authority)])))
    }

    pub fn replace(&self, present: KeyBytes, others: impl Iterator<Item = KeyBytes>) {
        let keys = std::iter::once(present).chain(others.filter(|it| *it != present)).collect();
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = keys;
    }

    /// It cannot be guessed, and does not give away the key.
    pub fn first_snapshot_password(&self) -> String {
        Digest::of(&[b"conduct snapshots 1\n", &self.present()[..]].concat()).to_string()
    }

    /// The same value under the present key. `None` if it has that already, or no key opens it.
    pub fn reencrypt(&self, id: &SecretId, encrypted: &[u8]) -> Option<Vec<u8>> {
        if decrypt_with(self.present(), id, encrypted).is_some() {
            return None;
        }
        let value = self.decrypt(id, encrypted);
        if value.is_none() {
            tracing::warn!(secret = %id, "no key of this node opens the secret; set it again");
        }
        Some(self.encrypt(id, &value?))
    }

    fn present(&self) -> KeyBytes {
        self.0.read().unwrap_or_else(PoisonError::into_inner)[0]
    }

    fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new(&self.present().into())
    }
}

fn decrypt_with(key: KeyBytes, id: &SecretId, encrypted: &[u8]) -> Option<Vec<u8>> {
    let (nonce, msg) = encrypted.split_first_chunk::<NONCE_BYTES>()?;
    let name = id.to_string();
    let payload = Payload { msg, aad: name.as_bytes() };
    XChaCha20Poly1305::new(&key.into()).decrypt(nonce.into(), payload).ok()
}

impl SecretsKey {
    /// `None` if the bytes were changed, or belong to another secret or cluster.
    pub fn decrypt(&self, id: &SecretId, encrypted: &[u8]) -> Option<Vec<u8>> {
        let keys = self.0.read().unwrap_or_else(PoisonError::into_inner);
        keys.iter().find_map(|key| decrypt_with(*key, id, encrypted))
    }

    pub fn encrypt(&self, id: &SecretId, value: &[u8]) -> Vec<u8> {
        let mut nonce = [0; NONCE_BYTES];
        let filled = rand::rngs::SysRng.try_fill_bytes(&mut nonce);
        filled.expect("the kernel has randomness as soon as processes run");
        let name = id.to_string();
        let payload = Payload { msg: value, aad: name.as_bytes() };
        let encrypted = self.cipher().encrypt(&nonce.into(), payload);
        [&nonce[..], &encrypted.expect("only values of many gigabytes fail")].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_decrypted_only_unchanged_under_its_name_and_in_its_cluster() {
        let authority = Authority::create().unwrap();
        let (id, other) = ("shop/db".parse().unwrap(), "blog/db".parse().unwrap());
        let mut encrypted = SecretsKey::of(&authority).encrypt(&id, b"value");
        let restored = Authority::from_pem(&authority.certificate_pem(), &authority.key_pem());
        let key = SecretsKey::of(&restored.unwrap());
        assert_eq!(key.decrypt(&id, &encrypted).unwrap(), b"value");
        assert_ne!(key.encrypt(&id, b"value"), encrypted);
        assert_eq!(key.decrypt(&other, &encrypted), None);
        assert_eq!(SecretsKey::of(&Authority::create().unwrap()).decrypt(&id, &encrypted), None);
        encrypted[NONCE_BYTES] ^= 1;
        assert_eq!(key.decrypt(&id, &encrypted), None);
        assert_eq!(key.decrypt(&id, &[]), None);
    }

    /// Disks and backups have such bytes, so they never change. The authority protects nothing.
    #[test]
    fn an_authority_opens_the_golden_bytes_of_its_secret_and_has_its_password() {
        let pem = include_str!("tests/authority.pem");
        let (certificate, key) = pem.split_at(pem.rfind("-----BEGIN").unwrap());
        let key = SecretsKey::of(&Authority::from_pem(certificate, key).unwrap());
        let encrypted = b"a nonce of just 24 bytes\
            \xb8\xc5\x7b\xea\x35\xc0\x1b\xbc\x58\x78\x2e\x6f\xac\x37\xc4\x69\x33\xea\x51\x40\x77";
        assert_eq!(key.decrypt(&"shop/db".parse().unwrap(), encrypted).unwrap(), b"value");
        let password = "bb6acb7a40644209a682295939b016a35c809f0dc1a2ffbcc84fd41016cb7dd2";
        assert_eq!(key.first_snapshot_password(), password);
    }
}
