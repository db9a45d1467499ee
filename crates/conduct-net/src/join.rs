//! How a machine without certificate becomes a node: one encrypted exchange of a token for a
//! certificate.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use conduct_model::{Digest, Wall};
use conduct_tls::CORE_NAME;
use quinn::{
    Connection, ConnectionError, Endpoint, RecvStream, SendStream, TransportErrorCode, WriteError,
};
use rustls::AlertDescription;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::error::{DONE, JoinRefusal, NetError};
use crate::tls;

const EXCHANGE_TIME_MAX: Duration = Duration::from_secs(5);
const CLOSE_TIME_MAX: Duration = Duration::from_millis(100);

/// The longest part of a message; certificates and addresses take a few kilobytes.
const PART_BYTES_MAX: usize = 64 * 1024;

const ACCEPTED: u8 = 0;

/// Lets one machine into one cluster. An operator carries it from a member to that machine.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The digest of the cluster's authority. The joiner tells the secret to no other cluster.
    pub cluster: Digest,
    pub secret: [u8; 32],
    pub expires: Wall,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("a join token begins with {start:?}", start = JoinToken::START)]
    Start,
    #[error("this join token is damaged; was all of it copied?")]
    Damaged,
}

impl JoinToken {
    const START: &'static str = "conduct-join-";
    const CHECKSUM_BYTES: usize = 4;
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<JoinToken, TokenError> {
        let digits = text.trim().strip_prefix(JoinToken::START);
        let bytes = hex::decode(digits.ok_or(TokenError::Start)?);
        let mut rest = &bytes.map_err(|_| TokenError::Damaged)?[..];
        let token = JoinToken {
            cluster: Digest::from_bytes(take(&mut rest)?),
            secret: take(&mut rest)?,
            expires: Wall::from_millis(u64::from_be_bytes(take(&mut rest)?)),
        };
        if token.to_string() != text.trim() {
            return Err(TokenError::Damaged);
        }
        Ok(token)
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], TokenError> {
    let (first, rest) = bytes.split_first_chunk().ok_or(TokenError::Damaged)?;
    *bytes = rest;
    Ok(*first)
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let expires = self.expires.as_millis().to_be_bytes();
        let body = [&self.cluster.as_bytes()[..], &self.secret, &expires].concat();
        let digest = Digest::of(&body);
        let checksum = hex::encode(&digest.as_bytes()[..JoinToken::CHECKSUM_BYTES]);
        write!(f, "{}{}{checksum}", JoinToken::START, hex::encode(&body))
    }
}

/// Without the secret, which must not appear in logs.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("JoinToken");
        out.field("cluster", &self.cluster);
        out.field("expires", &self.expires).finish_non_exhaustive()
    }
}

/// On the wire each is its place in this list, counted from 1.
const REFUSALS: [JoinRefusal; 6] = [
    JoinRefusal::Unknown,
    JoinRefusal::Expired,
    JoinRefusal::Used,
    JoinRefusal::TooManyTries,
    JoinRefusal::Quarantined,
    JoinRefusal::BadRequest,
];

/// What an accepted node gets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Welcome {
    pub certificate: Vec<u8>,
    pub authority: Vec<u8>,
    /// Whatever else the member tells the joiner.
    pub message: Vec<u8>,
}

/// Decides who joins.
pub trait JoinHandler: Send + Sync + 'static {
    /// Exchanges the secret of a token for a signature of `request`. Runs on a thread that may wait
    /// for the disk.
    fn redeem(
        &self,
        from: SocketAddr,
        secret: [u8; 32],
        request: &[u8],
    ) -> Result<Welcome, JoinRefusal>;
}

/// Asks the member at `address` to accept this node and to sign `request`.
pub async fn join(
    own: SocketAddr,
    address: SocketAddr,
    token: &JoinToken,
    request: &[u8],
) -> Result<Welcome, NetError> {
    let bind = SocketAddr::new(own.ip(), 0);
    let endpoint = Endpoint::client(bind).map_err(|source| NetError::Bind {
        protocol: "udp",
        address: bind,
        source,
    })?;
    let client = tls::joiner(token.cluster)?;
    let exchange = async {
        let connecting = endpoint.connect_with(client, address, CORE_NAME);
        let connecting = connecting.map_err(NetError::unreachable(address))?;
        let connection = connecting.await.map_err(|error| match error {
            ConnectionError::TransportError(error) if is_other_authority(error.code) => {
                NetError::OtherCluster { address }
            }
            error => NetError::unreachable(address)(error),
        })?;
        let welcome = ask(&connection, token, request).await;
        connection.close(DONE, b"done");
        welcome
    };
    let welcome = timeout(EXCHANGE_TIME_MAX, exchange).await;
    // Without this the close would not be sent.
    let _ = timeout(CLOSE_TIME_MAX, endpoint.wait_idle()).await;
    welcome.map_err(|_| NetError::unreachable(address)("no answer"))?
}

/// Whether this side refused the member's certificate because of who has signed it.
fn is_other_authority(code: TransportErrorCode) -> bool {
    let is = |alert: AlertDescription| code == TransportErrorCode::crypto(alert.into());
    is(AlertDescription::UnknownCA) || is(AlertDescription::BadCertificate)
}

async fn ask(
    connection: &Connection,
    token: &JoinToken,
    request: &[u8],
) -> Result<Welcome, NetError> {
    let address = connection.remote_address();
    let (mut send, mut receive) =
        connection.open_bi().await.map_err(NetError::unreachable(address))?;
    let sent = async {
        send.write_all(&token.secret).await?;
        write_part(&mut send, request).await
    };
    sent.await.map_err(NetError::unreachable(address))?;
    let mut status = [ACCEPTED];
    let read = receive.read_exact(&mut status).await;
    read.map_err(NetError::unreachable(address))?;
    if status != [ACCEPTED] {
        let refusal = REFUSALS.get(usize::from(status[0]) - 1);
        return Err(NetError::Refused(*refusal.unwrap_or(&JoinRefusal::Unknown)));
    }
    Ok(Welcome {
        certificate: read_part(&mut receive).await?,
        authority: read_part(&mut receive).await?,
        message: read_part(&mut receive).await?,
    })
}

/// The member's side of the exchange.
pub(crate) async fn answer(connection: Connection, handler: Arc<dyn JoinHandler>) {
    let from = connection.remote_address();
    let exchange = async {
        let (mut send, mut receive) = connection.accept_bi().await.map_err(|_| BROKEN)?;
        let mut secret = [0; 32];
        let read = receive.read_exact(&mut secret).await;
        read.map_err(|_| BROKEN)?;
        let request = read_part(&mut receive).await?;
        // Tokens are files that are synced: that would hold up the other tasks of this thread.
        let decision = spawn_blocking(move || handler.redeem(from, secret, &request)).await;
        let decision = decision.map_err(|_| NetError::Protocol("the join handler panicked"))?;
        let written = write_decision(&mut send, decision).await;
        written.map_err(|_| BROKEN)?;
        // The joiner closes the connection when it has read everything.
        connection.closed().await;
        Ok::<(), NetError>(())
    };
    if let Ok(Err(error)) = timeout(EXCHANGE_TIME_MAX, exchange).await {
        tracing::debug!(%from, %error, "join not finished");
    }
    connection.close(DONE, b"closing");
}

const BROKEN: NetError = NetError::Protocol("the exchange with a joiner broke off");

async fn write_decision(
    send: &mut SendStream,
    decision: Result<Welcome, JoinRefusal>,
) -> Result<(), WriteError> {
    match decision {
        Ok(welcome) => {
            send.write_all(&[ACCEPTED]).await?;
            write_part(send, &welcome.certificate).await?;
            write_part(send, &welcome.authority).await?;
            write_part(send, &welcome.message).await
        }
        Err(refusal) => {
            let place = REFUSALS.iter().position(|it| *it == refusal);
            send.write_all(&[place.unwrap_or_default() as u8 + 1]).await
        }
    }
}

async fn write_part(send: &mut SendStream, part: &[u8]) -> Result<(), WriteError> {
    let length = u32::try_from(part.len()).unwrap_or(u32::MAX);
    send.write_all(&length.to_be_bytes()).await?;
    send.write_all(part).await
}

async fn read_part(stream: &mut RecvStream) -> Result<Vec<u8>, NetError> {
    let mut length = [0; 4];
    let read = stream.read_exact(&mut length).await;
    read.map_err(|_| BROKEN)?;
    let length = u32::from_be_bytes(length) as usize;
    if length > PART_BYTES_MAX {
        return Err(NetError::Protocol("a part of a message is too long"));
    }
    let mut part = vec![0; length];
    stream.read_exact(&mut part).await.map_err(|_| BROKEN)?;
    Ok(part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_reads_back_and_a_damaged_one_is_called_so() {
        let token = JoinToken {
            cluster: Digest::of(b"authority"),
            secret: [7; 32],
            expires: Wall::from_millis(1_700_000_000_000),
        };
        let text = token.to_string();
        assert_eq!(format!(" {text}\n").parse(), Ok(token.clone()));
        let shorter = text[..text.len() - 1].to_owned();
        for damaged in [shorter, text.replacen("07", "70", 1), format!("{text}00")] {
            assert_eq!(damaged.parse::<JoinToken>(), Err(TokenError::Damaged));
        }
        assert_eq!("hello".parse::<JoinToken>(), Err(TokenError::Start));
        assert!(!format!("{token:?}").contains("0707"), "a secret in logs");
    }
}
