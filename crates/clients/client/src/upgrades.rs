//! The calls for versions and upgrades, and the signatures of releases.

use std::path::Path;
use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use conduct_api::{NodeVersion, Upgrade, UpgradeFile, UpgradeRequest, paths};
use futures_util::{StreamExt as _, stream};
use http_body_util::BodyDataStream;
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE};
use reqwest::{Body, Method};
use ring::signature::{ED25519, ED25519_PUBLIC_KEY_LEN, UnparsedPublicKey};
use sha2::{Digest as _, Sha256};

use crate::client::{Client, Failed, Request};
use crate::error::{ClientError, no_answer_within, reason};
use crate::transfer::{ByteCounter, PIECE_BYTES, file_body};

/// The node unpacks, runs and copies the program before it answers, which takes so many times longer
/// than the answer to another upload.
const UPLOAD_TIMES: u32 = 10;

impl Client {
    /// Of all nodes, also of agents.
    pub async fn versions(&self) -> Result<Vec<NodeVersion>, ClientError> {
        let answer = self.send_within(&Request::get(paths::VERSIONS), self.limits.upload).await?;
        answer.json("a list of versions").await
    }

    pub async fn version(&self, node: &str) -> Result<NodeVersion, ClientError> {
        // On the first request, the node hashes its whole binary.
        let request = Request::get(self.path(paths::VERSION, node)?);
        self.send_within(&request, self.limits.change).await?.json("a version").await
    }

    /// Returns when the node has checked the program. `None`: the node runs it already.
    pub async fn upgrade(
        &self,
        node: &str,
        request: &UpgradeRequest,
        file: Option<&Path>,
        counter: &ByteCounter,
    ) -> Result<Option<Upgrade>, ClientError> {
        let line = serde_json::to_string(request).expect("a request is JSON") + "\n";
        let (line, time_max) = (&Bytes::from(line), UPLOAD_TIMES * self.limits.upload);
        let path = self.path(paths::UPGRADE, node)?;
        let answer = self.send_with(&Method::POST, &path, |builder| async move {
            let rest = match file {
                Some(file) => file_body(file, 0..request.file_bytes(), counter).await,
                None => Ok(Body::from("")),
            };
            let rest = BodyDataStream::new(rest.map_err(Failed::Request)?);
            let builder = builder
                .header(CONTENT_TYPE, "application/octet-stream")
                .header(CONTENT_LENGTH, line.len() as u64 + request.file_bytes())
                .body(Body::wrap_stream(stream::iter([Ok(line.clone())]).chain(rest)));
            tokio::select! {
                sent = builder.send() => sent.map_err(|error| Failed::Node(reason(&error))),
                () = counter.stalled(time_max) => Err(Failed::Node(no_answer_within(time_max))),
            }
        });
        answer.await?.json("an upgrade").await
    }
}

/// The SHA-256 of a file, and its length.
pub fn file_digest(path: &Path) -> std::io::Result<(conduct_model::Digest, u64)> {
    use std::io::Read as _;
    let (mut file, mut piece) = (std::fs::File::open(path)?, vec![0; PIECE_BYTES]);
    let (mut hasher, mut bytes) = (Sha256::new(), 0);
    loop {
        match file.read(&mut piece)? {
            0 => return Ok((conduct_model::Digest::from_bytes(hasher.finalize().into()), bytes)),
            length => {
                hasher.update(&piece[..length]);
                bytes += length as u64;
            }
        }
    }
}

/// The public Ed25519 key whose owner signs the checksums of releases.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReleaseKey([u8; ED25519_PUBLIC_KEY_LEN]);

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReleaseError {
    #[error("a release key is 32 bytes in base64")]
    Key,
    #[error("the file has no SHA256SUMS and SHA256SUMS.sig beside it")]
    Unsigned,
    #[error("SHA256SUMS.sig is not a signature of SHA256SUMS by the release key")]
    Signature,
    #[error("the checksum of the file is not in SHA256SUMS, as that of conductd or a .tar.gz")]
    Checksum,
}

impl FromStr for ReleaseKey {
    type Err = ReleaseError;

    fn from_str(text: &str) -> Result<ReleaseKey, ReleaseError> {
        let bytes = BASE64_STANDARD.decode(text.trim()).ok();
        bytes.and_then(|it| it.try_into().ok()).map(ReleaseKey).ok_or(ReleaseError::Key)
    }
}

impl ReleaseKey {
    /// The key of the release that this program is part of. Other builds have none.
    pub fn built_in() -> Option<ReleaseKey> {
        option_env!("CONDUCT_RELEASE_KEY")?.parse().ok()
    }

    /// Checks that the owner of this key has signed the digest of a file.
    pub fn verify(&self, file: &UpgradeFile) -> Result<(), ReleaseError> {
        let signed = file.checksums.as_ref().zip(file.signature.as_ref());
        let (checksums, signature) = signed.ok_or(ReleaseError::Unsigned)?;
        let signature = BASE64_STANDARD.decode(signature).map_err(|_| ReleaseError::Signature)?;
        let key = UnparsedPublicKey::new(&ED25519, self.0);
        key.verify(checksums.as_bytes(), &signature).map_err(|_| ReleaseError::Signature)?;
        // A release also has scripts and packages, which must not be run as a daemon.
        let is_daemon = |name: &str| name.ends_with(".tar.gz") || name.ends_with("conductd");
        let mut lines = checksums.lines().filter_map(|line| line.split_once(' '));
        let is_listed = lines.any(|(digest, name)| digest == file.digest && is_daemon(name));
        is_listed.then_some(()).ok_or(ReleaseError::Checksum)
    }
}

#[cfg(test)]
mod tests {
    use ring::signature::{Ed25519KeyPair, KeyPair as _};

    use super::*;

    #[test]
    fn only_a_file_in_the_signed_checksums_is_accepted() {
        let pair = |seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).expect("a key");
        let key: ReleaseKey = BASE64_STANDARD.encode(pair(1).public_key()).parse().expect("a key");
        let checksums = "aa  install.sh\nbb  two.tar.gz\n";
        let sign = |seed| Some(BASE64_STANDARD.encode(pair(seed).sign(checksums.as_bytes())));
        let verify = |digest: &str, checksums: &str, signature| {
            let (digest, checksums) = (digest.to_owned(), Some(checksums.to_owned()));
            key.verify(&UpgradeFile { bytes: 1, digest, checksums, signature })
        };
        assert_eq!(verify("bb", checksums, sign(1)), Ok(()));
        assert_eq!(verify("aa", checksums, sign(1)), Err(ReleaseError::Checksum));
        assert_eq!(verify("b", checksums, sign(1)), Err(ReleaseError::Checksum));
        assert_eq!(verify("bb", checksums, sign(2)), Err(ReleaseError::Signature));
        assert_eq!(verify("cc", "cc  one.tar.gz\n", sign(1)), Err(ReleaseError::Signature));
        assert_eq!(verify("bb", checksums, None), Err(ReleaseError::Unsigned));
        assert_eq!("AAAA".parse::<ReleaseKey>(), Err(ReleaseError::Key));
    }
}
