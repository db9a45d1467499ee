//! Keeps the instances of a node while an upgrade leaves it without a working daemon, however slow the
//! machine is.
//!
//! The old daemon starts its program once more, as the lease keeper. Each second the keeper asks the
//! voters to wait for this node. When a quorum waits, the node was not down when the keeper asked, so
//! the keeper renews the leases with that time, as the daemon does after an ack.
//!
//! No lease gets longer. If the machine dies or is cut off, its instances end and are replaced as after
//! any restart of a daemon that does not come back, and none runs twice.

use std::net::SocketAddr;
use std::os::unix::process::parent_id;
use std::path::Path;
use std::time::Duration;

use conduct_access::identity::Keys;
use conduct_api::{UpgradeState, paths};
use conduct_base::app::App;
use conduct_base::clock;
use conduct_base::node::random_id;
use conduct_base::peer_access::Need;
use conduct_base::peers::{ByteStream, StreamRequest, encode};
use conduct_base::sockets::get_from_daemon;
use conduct_io::tasks::spawn_blocking;
use conduct_model::{NodeKey, SortedSet, Voters};
use conduct_net::{Identity, Net, Sender, open_stream_as};
use conduct_node::{Command, Refusal, Reply, View};
use conduct_runtime::{listed_children, renew_leases};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::files::ProgramFolder;

/// Voters wait 5 s for a daemon that hangs, so they must hear of it more often.
const INTERVAL: Duration = Duration::from_secs(1);
/// A later answer renews too little of a lease.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(8);
const PROCESS_NAME: &std::ffi::CStr = c"conduct-leases";

/// The answers of a voter.
pub const WAITS: u8 = b'w';
pub const ABSTAINS: u8 = b'a';
pub const DOWN: u8 = b'd';

#[derive(Debug, thiserror::Error)]
#[error("the voters have declared this node down")]
struct DeclaredDown;

/// The voters when the upgrade began. If they change, they abstain.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Keeper {
    /// The only node of a cluster has suspended its leases.
    is_alone: bool,
    epoch: u64,
    voters: Vec<(NodeKey, Option<SocketAddr>)>,
}

impl Keeper {
    pub(super) fn new(view: &View, net: &Net) -> Keeper {
        let listed = |key| view.members.get(key).and_then(|it| it.address);
        let voter = |key| (NodeKey::clone(key), net.address_of(*key).ok().or(listed(key)));
        Keeper {
            is_alone: view.members.len() == 1,
            epoch: view.voters_epoch,
            voters: view.voters.iter().map(voter).collect(),
        }
    }

    /// Runs until the upgrade is over and the daemon has a quorum, or the process of the daemon has ended.
    pub(super) fn run(
        &self,
        state_dir: &Path,
        daemon: u32,
        time_max: Duration,
    ) -> anyhow::Result<()> {
        nix::sys::prctl::set_name(PROCESS_NAME)?;
        let keep = async {
            let deadline = Instant::now() + time_max;
            while parent_id() == daemon {
                let next = Instant::now() + INTERVAL;
                anyhow::ensure!(next < deadline, "the upgrade has not ended within {time_max:?}");
                // Read first: the daemon that answers after the end of the upgrade is the one that stays.
                let last = ProgramFolder::of(state_dir).history()?.last;
                let is_over = last.is_none_or(|it| it.state != UpgradeState::Running);
                let folder = state_dir.to_owned();
                let is_ready =
                    spawn_blocking(move || get_from_daemon(&folder, paths::READY).is_ok());
                match timeout_at(next, is_ready).await {
                    Ok(Ok(true)) if is_over => break,
                    // The daemon renews the leases.
                    Ok(Ok(true)) => {}
                    _ if self.is_alone => {}
                    _ => match self.renew(state_dir).await {
                        Ok(()) => {}
                        Err(error) if error.is::<DeclaredDown>() => return Err(error),
                        Err(error) => {
                            tracing::warn!("leases not renewed during the upgrade: {error:#}");
                        }
                    },
                }
                sleep_until(next).await;
            }
            Ok(())
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let kept = runtime.block_on(keep);
        runtime.shutdown_background();
        kept
    }

    async fn renew(&self, state_dir: &Path) -> anyhow::Result<()> {
        let identity = Keys::of(state_dir).identity()?;
        let voters =
            Voters { epoch: self.epoch, keys: self.voters.iter().map(|it| it.0).collect() };
        let (stamp, asked_at) = (clock::time(), Instant::now());
        let others = self.voters.iter().filter(|(key, _)| *key != identity.node());
        let others =
            others.filter_map(|(key, address)| Some(self.ask(&identity, *key, (*address)?)));
        let mut answers: FuturesUnordered<_> = others.collect();
        let mut waiting = SortedSet::from([identity.node()]);
        loop {
            // The voters beyond a quorum should wait too, but a dead one must not delay the next round.
            let time_max = if voters.is_quorum(&waiting) { INTERVAL } else { ANSWER_TIME_MAX };
            match timeout_at(asked_at + time_max, answers.next()).await {
                Ok(Some(Ok((voter, WAITS)))) => _ = waiting.insert(voter),
                // Its instances may be replaced now, also if a daemon on trial joins again.
                Ok(Some(Ok((_, DOWN)))) => return Err(DeclaredDown.into()),
                Ok(Some(Ok(_))) => {}
                Ok(Some(Err(error))) => tracing::debug!("voter not asked to wait: {error:#}"),
                Ok(None) | Err(_) => break,
            }
        }
        anyhow::ensure!(voters.is_quorum(&waiting), "no quorum of the voters waits for this node");
        Ok(renew_leases(&state_dir.join("runs"), stamp).await?)
    }

    async fn ask(
        &self,
        identity: &Identity,
        voter: NodeKey,
        address: SocketAddr,
    ) -> anyhow::Result<(NodeKey, u8)> {
        let request = encode(AwaitRestart::NAME, &AwaitRestart { voters_epoch: self.epoch });
        let mut stream = open_stream_as(identity, voter, address, &request).await?;
        Ok((voter, stream.read_u8().await?))
    }
}

/// The daemon of the sender is being upgraded: do not vote it down yet.
#[derive(Serialize, Deserialize)]
pub struct AwaitRestart {
    voters_epoch: u64,
}

impl StreamRequest for AwaitRestart {
    const NAME: &'static str = "awaitRestart";

    fn need(&self) -> Need<'_> {
        // The receiver waits only for the sender.
        Need::Membership
    }

    async fn serve(self, app: &App, from: Sender, mut stream: ByteStream) -> anyhow::Result<()> {
        let command = Command::AwaitRestart { node: from.key, voters_epoch: self.voters_epoch };
        let answer = match app.node.command(random_id(), command).await? {
            Reply::Done => WAITS,
            Reply::Refused(Refusal::NodeSilent(_)) => DOWN,
            _ => ABSTAINS,
        };
        stream.write_u8(answer).await?;
        Ok(stream.shutdown().await?)
    }
}

/// A keeper is a child of an earlier program in this process, and would stay as a zombie.
pub(super) fn reap_keepers() -> std::io::Result<()> {
    for pid in listed_children(std::process::id()) {
        let name = std::fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
        if name.trim_ascii_end() == PROCESS_NAME.to_bytes() {
            let reap = move || nix::sys::wait::waitpid(Pid::from_raw(pid as i32), None);
            std::thread::Builder::new().spawn(reap)?;
        }
    }
    Ok(())
}
