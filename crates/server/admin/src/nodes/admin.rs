//! Requests of administrators on this machine: drain the node, leave the cluster, stop.
//!
//! `conductd drain` and the like connect to `daemon.sock` in the state folder, which only the daemon's
//! user can open. A connection carries one request and the answers to it, a line of JSON each.

use std::io::{self, BufRead, BufReader as BlockingReader, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use conduct_base::app::{App, Shared, host_of};
use conduct_base::audit::log::{Audit, ChangeError};
use conduct_base::caller::Author;
use conduct_base::first_voter;
use conduct_base::node::{NodeGone, NodeHandle, random_id};
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, ask_core_nodes};
use conduct_base::state_dir::daemon_pid;
use conduct_helper::socket::{self, SocketKind};
use conduct_io::tasks::supervised;
use conduct_net::{Net, Sender};
use conduct_node::{Command, Reply, Status, View};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio_util::task::TaskTracker;

const REQUEST_BYTES_MAX: u64 = 256;
const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);
/// How long the last answers may take when the daemon ends.
const LAST_ANSWERS_TIME_MAX: Duration = Duration::from_secs(1);

/// How long a daemon may take to end when it has answered.
const END_TIME_MAX: Duration = Duration::from_secs(20);
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AdminRequest {
    /// Move the instances of this node to others, and give it no new ones.
    Drain,
    Undrain,
    /// Drain, give up the vote, and leave the cluster for good.
    Leave,
    /// Drain and stop. The node is expected back.
    Shutdown,
}

impl AdminRequest {
    const fn command_line(self) -> &'static str {
        match self {
            AdminRequest::Drain => "conductd drain",
            AdminRequest::Undrain => "conductd undrain",
            AdminRequest::Leave => "conductd leave",
            AdminRequest::Shutdown => "conductd drain --stop",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Answer {
    InstancesLeft(usize),
    /// The last one, as is `Refused`.
    Done,
    Refused(String),
}

fn socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join("daemon.sock")
}

pub struct AdminServer {
    path: PathBuf,
    tasks: TaskTracker,
}

/// Accepts requests until `stop`. Those that were accepted are answered to the end.
pub fn serve(app: &Shared) -> anyhow::Result<AdminServer> {
    let (node, audit, net) = (app.node.clone(), app.audit().clone(), app.net.clone());
    let (path, stop) = (socket_path(&app.settings.state_dir), app.stopping.clone());
    let listener = listen(&path).with_context(|| format!("could not open {}", path.display()))?;
    let tasks = TaskTracker::new();
    let connections = tasks.clone();
    tasks.spawn(async move {
        let accept_all = || async {
            loop {
                tokio::select! {
                    accepted = listener.accept() => match accepted {
                        Ok((stream, _)) => {
                            let (node, audit, net) = (node.clone(), audit.clone(), net.clone());
                                connections.spawn(serve_connection(stream, node, audit, net));
                        }
                        Err(error) => {
                            tracing::warn!(%error, "admin socket closed");
                            return;
                        }
                    },
                    () = stop.cancelled() => return,
                }
            }
        };
        supervised("admin-socket", accept_all).await;
    });
    tasks.close();
    Ok(AdminServer { path, tasks })
}

/// Opens a socket that only the daemon's user can use.
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    // A killed daemon leaves its socket. The lock of the folder says that no daemon uses it.
    UnixListener::from_std(socket::listen(path, SocketKind::Stream)?)
}

impl AdminServer {
    pub async fn finish(self) {
        let answered = tokio::time::timeout(LAST_ANSWERS_TIME_MAX, self.tasks.wait());
        if answered.await.is_err() {
            tracing::warn!("admin request not answered to the end");
        }
        remove_socket(&self.path);
    }
}

pub fn remove_socket(path: &Path) {
    if let Err(error) = std::fs::remove_file(path) {
        tracing::warn!(%error, path = %path.display(), "socket not removed");
    }
}

async fn serve_connection(stream: UnixStream, node: NodeHandle, audit: Audit, net: Net) {
    let caller = stream.peer_cred();
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    let mut reader = BufReader::new(read.take(REQUEST_BYTES_MAX));
    let received = tokio::time::timeout(REQUEST_TIME_MAX, reader.read_line(&mut line)).await;
    if !matches!(received, Ok(Ok(length)) if length > 0) {
        return;
    }
    let answer = match (serde_json::from_str::<AdminRequest>(&line), caller) {
        (Ok(request), Ok(caller)) => {
            let author = Author::local(caller.uid(), request.command_line(), random_id());
            let answer = carry_out(request, author, &node, &audit, &net, &mut write).await;
            answer.unwrap_or_else(|error| Answer::Refused(error.to_string()))
        }
        (Err(_), _) => Answer::Refused("this daemon does not know the request".to_owned()),
        (_, Err(error)) => Answer::Refused(format!("could not find out who calls: {error}")),
    };
    send(&mut write, &answer).await;
}

async fn send(write: &mut OwnedWriteHalf, answer: &Answer) {
    let mut line = serde_json::to_string(answer).expect("answers are JSON");
    line.push('\n');
    // The administrator may have gone. The request is carried out all the same.
    let _ = write.write_all(line.as_bytes()).await;
}

async fn carry_out(
    request: AdminRequest,
    author: Author,
    node: &NodeHandle,
    audit: &Audit,
    net: &Net,
    write: &mut OwnedWriteHalf,
) -> Result<Answer, ChangeError> {
    let view = node.view().await?;
    let needs_others = matches!(request, AdminRequest::Leave | AdminRequest::Drain);
    if needs_others && !has_reachable_peer(&view) {
        let reason = "no other node can be reached that could take over: to stop this one, end the \
                      daemon with SIGTERM";
        audit.record_refusal(author, "no-peer", reason.to_owned());
        return Ok(Answer::Refused(reason.to_owned()));
    }
    let own = view.node;
    let command = |action: &str, command| {
        let change = format!("{action} {} {}", host_of(&view, own), own.short());
        audit.change(author.clone(), change, None, command)
    };
    match request {
        AdminRequest::Drain if view.is_agent(own) => {
            let change = format!("ask to drain {} {}", host_of(&view, own), own.short());
            audit.record(author.clone(), change).await?;
            let view = node.latest_view();
            match ask_core_nodes(net, &view, &DrainSender).await {
                Ok(()) => Ok(wait_until_drained(node, write).await?),
                Err(why) => Ok(Answer::Refused(why)),
            }
        }
        AdminRequest::Drain => {
            let answer =
                answer_to(&command("drain", Command::Drain { node: own, is_forced: false }).await?);
            match answer {
                Answer::Done => Ok(wait_until_drained(node, write).await?),
                refused => Ok(refused),
            }
        }
        AdminRequest::Undrain => {
            let reply = command("undrain", Command::Undrain { node: own }).await?;
            Ok(answer_to(&reply))
        }
        AdminRequest::Leave => report_until(node, write, command("leave", Command::Leave)).await,
        AdminRequest::Shutdown => {
            let stopped = async {
                match command("shut down", Command::Shutdown).await {
                    // The machine stops in any case; a refusal would only keep instances from moving.
                    Err(ChangeError::NotRecorded(error)) => {
                        tracing::error!(error, "shutdown not recorded in the audit log");
                        Ok(node.command(author.request_id, Command::Shutdown).await?)
                    }
                    reply => reply,
                }
            };
            report_until(node, write, stopped).await
        }
    }
}

/// Drains the sender, which is an agent. It cannot end a drain: an administrator may have begun it.
#[derive(Serialize, Deserialize)]
pub struct DrainSender;

impl PeerRequest for DrainSender {
    const NAME: &'static str = "drain";
    type Response = ();

    fn need(&self) -> Need<'_> {
        Need::Room
    }

    async fn answer(self, app: &App, from: Sender) -> anyhow::Result<Self::Response> {
        first_voter::change(&app.node, Command::Drain { node: from.key, is_forced: false }).await
    }
}

fn has_reachable_peer(view: &View) -> bool {
    let mut members = view.members.iter();
    members.any(|(key, member)| *key != view.node && member.status == Status::Alive)
}

fn answer_to(reply: &Reply) -> Answer {
    let reason = match reply {
        Reply::Acknowledged { .. } | Reply::Done => return Answer::Done,
        Reply::Refused(refusal) => refusal.to_string(),
        Reply::Quarantined(it) => format!(
            "this node is quarantined: it reaches {} of {} voters and accepts no changes",
            it.reached, it.voters
        ),
        Reply::Unknown { .. } => "the cluster did not confirm it in time; try again".to_owned(),
    };
    Answer::Refused(reason)
}

async fn wait_until_drained(
    node: &NodeHandle,
    write: &mut OwnedWriteHalf,
) -> Result<Answer, NodeGone> {
    // This view includes the command that was answered before; watchers may see it later.
    let mut left = instances_left(&*node.view().await?);
    let mut views = node.views();
    while left > 0 {
        send(write, &Answer::InstancesLeft(left)).await;
        let before = left;
        while left == before {
            views.changed().await.map_err(|_| NodeGone)?;
            left = instances_left(&views.borrow_and_update());
        }
    }
    Ok(Answer::Done)
}

/// Reports how many instances are left until the node has gone.
async fn report_until(
    node: &NodeHandle,
    write: &mut OwnedWriteHalf,
    gone: impl Future<Output = Result<Reply, ChangeError>>,
) -> Result<Answer, ChangeError> {
    let mut gone = std::pin::pin!(gone);
    let mut views = node.views();
    let mut reported = 0;
    loop {
        let left = instances_left(&views.borrow_and_update());
        if left != reported && left > 0 {
            send(write, &Answer::InstancesLeft(left)).await;
        }
        reported = left;
        tokio::select! {
            biased;
            reply = &mut gone => return Ok(answer_to(&reply?)),
            // The node ends before its reply is recorded.
            Ok(()) = views.changed() => {}
        }
    }
}

fn instances_left(view: &View) -> usize {
    let all = view.bundles.values().flat_map(|it| it.instances.values());
    all.filter(|it| it.node == view.node).count()
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// So many instances are left, and still being moved.
    TimedOut(usize),
}

/// Sends a request to the daemon of a state folder and waits until it is carried out. `report` is told
/// how many instances are left.
pub fn ask_daemon(
    state_dir: &Path,
    request: AdminRequest,
    time_max: Duration,
    mut report: impl FnMut(usize) -> anyhow::Result<()>,
) -> anyhow::Result<Outcome> {
    let folder = state_dir.display();
    let pid = daemon_pid(state_dir)?
        .with_context(|| format!("no daemon runs on {folder}; start it with: conductd run"))?;
    let mut stream = socket::connect(&socket_path(state_dir))
        .with_context(|| format!("daemon {pid} is still starting; try again"))?;
    let deadline = Instant::now() + time_max;
    writeln!(stream, "{}", serde_json::to_string(&request)?)?;
    let mut reader = BlockingReader::new(stream);
    let mut left = 0;
    loop {
        let time = deadline.saturating_duration_since(Instant::now());
        if time.is_zero() {
            return Ok(Outcome::TimedOut(left));
        }
        reader.get_ref().set_read_timeout(Some(time))?;
        let mut line = String::new();
        match reader.read_line(&mut line) {
            Ok(0) => anyhow::bail!("daemon {pid} ended before it was done; see its log"),
            Ok(_) => match serde_json::from_str(&line)? {
                Answer::InstancesLeft(count) => {
                    left = count;
                    report(count)?;
                }
                Answer::Done => return Ok(Outcome::Done),
                Answer::Refused(reason) => anyhow::bail!(reason),
            },
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                return Ok(Outcome::TimedOut(left));
            }
            Err(error) => {
                return Err(error).with_context(|| format!("daemon {pid} does not answer"));
            }
        }
    }
}

/// Waits until a daemon that was told to stop has released its state folder.
pub fn wait_for_end(state_dir: &Path) -> anyhow::Result<()> {
    let deadline = Instant::now() + END_TIME_MAX;
    while let Some(pid) = daemon_pid(state_dir)? {
        if Instant::now() > deadline {
            anyhow::bail!("daemon {pid} does not end; see its log");
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_daemon_a_request_says_how_to_start_one() {
        let folder = tempfile::tempdir().unwrap();
        let limit = Duration::from_secs(1);
        let outcome = ask_daemon(folder.path(), AdminRequest::Drain, limit, |_| Ok(()));
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains("start it with: conductd run"), "{error}");
    }
}
