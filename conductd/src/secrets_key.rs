//! The key that encrypts secrets, with XChaCha20-Poly1305.
//!
//! The key is derived from the private key of the cluster's authority, so a backup of the authority
//! restores it. Other core nodes get it when they join. Agents never get it.

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use conduct_http::SecretCipher;
use conduct_model::{Digest, SecretId};
use conduct_net::Authority;
use rand::TryRng as _;
use serde::{Deserialize, Serialize};

const NONCE_BYTES: usize = 24;

/// It has no `Debug`, so that no log line can show it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SecretsKey([u8; 32]);

impl SecretsKey {
    pub(crate) fn of(authority: &Authority) -> SecretsKey {
        let input = format!("conduct secrets 1\n{}", authority.key_pem());
        SecretsKey(*Digest::of(input.as_bytes()).as_bytes())
    }

    /// It cannot be guessed, and does not give away the key.
    pub(crate) fn first_snapshot_password(&self) -> String {
        Digest::of(&[b"conduct snapshots 1\n", &self.0[..]].concat()).to_string()
    }

    fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new(&self.0.into())
    }
}

impl SecretCipher for SecretsKey {
    fn decrypt(&self, id: &SecretId, encrypted: &[u8]) -> Option<Vec<u8>> {
        let (nonce, msg) = encrypted.split_first_chunk::<NONCE_BYTES>()?;
        let name = id.to_string();
        self.cipher().decrypt(nonce.into(), Payload { msg, aad: name.as_bytes() }).ok()
    }

    fn encrypt(&self, id: &SecretId, value: &[u8]) -> Vec<u8> {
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
}
