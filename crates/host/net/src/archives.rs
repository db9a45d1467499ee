//! Archives between nodes: requested by digest, from any offset, on connections of their own, and at
//! a pace that keeps probes punctual.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use conduct_model::Digest;
use quinn::{Connection, RecvStream, SendStream};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use crate::BoxFuture;
use crate::admission::Sender;
use crate::error::{DONE, NetError};

const CHUNK_BYTES: usize = 256 * 1024;
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(10);

const DIGEST_BYTES: usize = 32;
const OFFSET_BYTES: usize = 8;
const FOUND: u8 = 1;
const NOT_FOUND: u8 = 0;

/// Shorter sleeps last longer than they should, so they are added up.
const SLEEP_MIN: Duration = Duration::from_millis(2);

pub type ArchiveBytes = Pin<Box<dyn AsyncRead + Send>>;

/// Where the archives are that peers ask for.
pub trait ArchiveSource: Send + Sync + 'static {
    /// Opens an archive at an offset. `None` when it is not here, is shorter than that, or is not
    /// for this peer.
    fn open(
        &self,
        from: Sender,
        archive: Digest,
        offset: u64,
    ) -> BoxFuture<'_, io::Result<Option<ArchiveBytes>>>;
}

/// An archive that arrives from a peer. The reader has to verify its digest.
#[derive(Debug)]
pub struct ArchiveReader {
    stream: RecvStream,
    connection: Connection,
}

impl ArchiveReader {
    /// The next bytes, or `None` at the end. Packets are gathered into chunks, because the caller
    /// writes each chunk to the disk.
    pub async fn next(&mut self) -> Result<Option<Bytes>, NetError> {
        let address = self.connection.remote_address();
        let mut gathered = BytesMut::with_capacity(CHUNK_BYTES);
        while gathered.len() < CHUNK_BYTES {
            let length_max = CHUNK_BYTES - gathered.len();
            let chunk = timeout(RESPONSE_TIME_MAX, self.stream.read_chunk(length_max, true))
                .await
                .map_err(|_| NetError::unreachable(address)("no more of the archive came"))?;
            match chunk.map_err(NetError::unreachable(address))? {
                Some(chunk) => gathered.extend_from_slice(&chunk.bytes),
                None => break,
            }
        }
        Ok((!gathered.is_empty()).then(|| gathered.freeze()))
    }
}

impl Drop for ArchiveReader {
    fn drop(&mut self) {
        self.connection.close(DONE, b"done");
    }
}

pub(crate) async fn request(
    connection: Connection,
    archive: Digest,
    offset: u64,
) -> Result<ArchiveReader, NetError> {
    let address = connection.remote_address();
    let exchange = async {
        let (mut send, mut stream) =
            connection.open_bi().await.map_err(NetError::unreachable(address))?;
        let request = [&archive.as_bytes()[..], &offset.to_be_bytes()].concat();
        send.write_all(&request).await.map_err(NetError::unreachable(address))?;
        // Fails only where the connection is gone, which the response shows as well.
        let _ = send.finish();
        let mut status = [NOT_FOUND];
        let read = stream.read_exact(&mut status).await;
        read.map_err(NetError::unreachable(address))?;
        Ok::<_, NetError>((stream, status))
    };
    let (stream, status) = timeout(RESPONSE_TIME_MAX, exchange)
        .await
        .map_err(|_| NetError::unreachable(address)("no answer"))??;
    match status {
        [FOUND] => Ok(ArchiveReader { stream, connection }),
        _ => Err(NetError::NoArchive),
    }
}

/// What this node sends of its archives.
pub(crate) struct Archives {
    pub(crate) source: Arc<dyn ArchiveSource>,
    pub(crate) pace: Pace,
}

impl Archives {
    /// Sends what a peer requests on one connection, one archive after the other.
    pub(crate) async fn serve(
        &self,
        connection: Connection,
        peer: Sender,
        slowest_round_trip: impl Fn() -> Option<Duration>,
    ) {
        while let Ok((mut send, mut receive)) = connection.accept_bi().await {
            let response = self.respond(peer, &mut send, &mut receive, &slowest_round_trip);
            if let Err(error) = response.await {
                tracing::debug!(peer = %peer.key.short(), %error, "archive not sent");
            }
        }
    }

    async fn respond(
        &self,
        peer: Sender,
        send: &mut SendStream,
        receive: &mut RecvStream,
        slowest_round_trip: impl Fn() -> Option<Duration>,
    ) -> io::Result<()> {
        let (mut digest, mut offset) = ([0; DIGEST_BYTES], [0; OFFSET_BYTES]);
        receive.read_exact(&mut digest).await.map_err(io::Error::other)?;
        receive.read_exact(&mut offset).await.map_err(io::Error::other)?;
        let (digest, offset) = (Digest::from_bytes(digest), u64::from_be_bytes(offset));
        let Some(mut archive) = self.source.open(peer, digest, offset).await? else {
            send.write_all(&[NOT_FOUND]).await?;
            return send.finish().map_err(io::Error::other);
        };
        send.write_all(&[FOUND]).await?;
        let _transfer = self.pace.begin(slowest_round_trip());
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut due = Instant::now();
        loop {
            let length = archive.read(&mut chunk).await?;
            if length == 0 {
                return send.finish().map_err(io::Error::other);
            }
            send.write_all(&chunk[..length]).await?;
            // A transfer that is slower than its pace is not slowed down further.
            let now = Instant::now();
            due = due.max(now) + self.pace.time_for(length);
            if due > now + SLEEP_MIN {
                sleep_until(due).await;
            }
        }
    }
}

/// Round trips that rise so far above the usual mean that archives fill a queue on the way.
const ROUND_TRIP_RISE_MAX: Duration = Duration::from_millis(50);

const BYTES_PER_SECOND_MIN: u64 = 1024 * 1024;
/// As good as no limit.
const BYTES_PER_SECOND_MAX: u64 = 16 * 1024 * 1024 * 1024;

/// The usual round trip rises by this part of the difference with every measurement, so that a
/// route that became longer for good does not slow archives down for ever.
const USUAL_RISE_PART: u32 = 4096;

/// How fast archives are sent. The rate halves when round trips rise while archives are on their way,
/// and recovers when they fall. What rises at other times has other reasons: a busy machine, or a
/// longer route.
#[derive(Debug)]
pub(crate) struct Pace {
    state: Mutex<PaceState>,
    transfer_began: Notify,
}

#[derive(Debug)]
struct PaceState {
    usual_round_trip: Option<Duration>,
    bytes_per_second: u64,
    transfers: u32,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace {
            state: Mutex::new(PaceState {
                usual_round_trip: None,
                bytes_per_second: BYTES_PER_SECOND_MAX,
                transfers: 0,
            }),
            transfer_began: Notify::new(),
        }
    }
}

/// An archive on its way, until it is dropped.
#[derive(Debug)]
struct Transfer<'p>(&'p Pace);

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.0.state().transfers -= 1;
    }
}

impl Pace {
    fn state(&self) -> MutexGuard<'_, PaceState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `round_trip` is the usual one if no other archive is on its way.
    fn begin(&self, round_trip: Option<Duration>) -> Transfer<'_> {
        let mut state = self.state();
        if state.transfers == 0 {
            state.usual_round_trip = round_trip.or(state.usual_round_trip);
        }
        state.transfers += 1;
        self.transfer_began.notify_one();
        Transfer(self)
    }

    /// Waits until round trips have to be measured. An idle node measures nothing.
    pub(crate) async fn is_needed(&self) {
        while self.is_idle() {
            self.transfer_began.notified().await;
        }
    }

    fn is_idle(&self) -> bool {
        let state = self.state();
        state.transfers == 0 && state.bytes_per_second == BYTES_PER_SECOND_MAX
    }

    pub(crate) fn adapt(&self, round_trip: Duration) {
        let mut state = self.state();
        if state.transfers == 0 {
            state.usual_round_trip = Some(round_trip);
            state.bytes_per_second = (state.bytes_per_second * 2).min(BYTES_PER_SECOND_MAX);
            return;
        }
        let usual = state.usual_round_trip.map_or(round_trip, |usual| {
            let risen = usual + round_trip.saturating_sub(usual) / USUAL_RISE_PART;
            risen.min(round_trip)
        });
        state.usual_round_trip = Some(usual);
        let rate = state.bytes_per_second;
        state.bytes_per_second = if round_trip > usual + ROUND_TRIP_RISE_MAX {
            (rate / 2).max(BYTES_PER_SECOND_MIN)
        } else {
            (rate + rate / 8).min(BYTES_PER_SECOND_MAX)
        };
    }

    /// How long so many bytes should take.
    fn time_for(&self, bytes: usize) -> Duration {
        let nanos = (bytes as u64).saturating_mul(1_000_000_000);
        Duration::from_nanos(nanos / self.state().bytes_per_second)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn millis(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn archives_slow_down_while_round_trips_are_high_and_recover_after() {
        let pace = Pace::default();
        let free = pace.time_for(MIB);
        let transfer = pace.begin(Some(millis(1)));
        for _ in 0..1000 {
            pace.adapt(millis(80));
        }
        assert!(pace.time_for(MIB) > free * 500);
        assert!(pace.time_for(MIB) <= Duration::from_secs(1), "never stops");
        for _ in 0..200 {
            pace.adapt(millis(1));
        }
        assert_eq!(pace.time_for(MIB), free);
        pace.adapt(millis(80));
        drop(transfer);
        assert!(!pace.is_idle(), "it has to recover first");
        pace.adapt(millis(80));
        assert!(pace.is_idle());
    }

    #[test]
    fn round_trips_that_were_high_before_do_not_slow_an_archive_down() {
        let pace = Pace::default();
        let free = pace.time_for(MIB);
        let _transfer = pace.begin(Some(millis(200)));
        pace.adapt(millis(220));
        assert_eq!(pace.time_for(MIB), free);
        pace.adapt(millis(280));
        assert!(pace.time_for(MIB) > free);
    }
}
