//! The process that serves callers. It has no privilege and can open no file: all that it has comes from its
//! supervisor, through its standard input.

use std::fs::{self, File};
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, OwnedFd};
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::thread::Thread;
use std::time::Duration;

use anyhow::Context as _;
use conduct_helper::channel::{Channel, unpack};
use conduct_helper::process::{set_memory_limit, set_oom_score, switch_user};
use conduct_helper::seccomp::confine_to_sockets;
use conduct_ingress::{Dialer, Ingress, NewCounts, Ports, REST_MAX};
use conduct_model::SortedMap;
use conduct_network::InstanceDialer;
use conduct_runtime::INGRESS_NAMES;
use futures_util::FutureExt as _;
use nix::sys::prctl;
use nix::unistd::geteuid;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::ingress::protocol::{Launch, Message, OpenPorts, Report};

/// Its user and group, if the daemon is root. No account, no instance and no other helper has this id.
const WORKER_ID: u32 = 65_531;
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
pub(super) const SIGN_OF_LIFE_INTERVAL: Duration = REST_MAX;
/// Callers wait while a write has their core, so a busy log is written more often.
const LOG_PIECE_BYTES: usize = 64 * 1024;
const LOG_PAUSE_MIN: Duration = Duration::from_millis(5);
const LINK_TIME_MAX: Duration = Duration::from_secs(1);
/// How long a worker that was replaced keeps idle connections. Web sockets and tcp connections stay after that.
const RETIRED_TIME_MAX: Duration = Duration::from_secs(3600);
/// For requests that are under way when the supervisor ends. By default, a response may take 50 s to begin.
const END_TIME_MAX: Duration = Duration::from_secs(60);
/// Memory outside the budget for connections: routes, certificates, logs and thread stacks.
const UNBUDGETED_BYTES_MAX: u64 = 512 << 20;

pub(super) async fn run(launch: Launch) -> anyhow::Result<()> {
    prctl::set_name(INGRESS_NAMES[1])?;
    // The worker handles untrusted input, so it must not inherit the supervisor's OOM protection.
    if let Err(error) = set_oom_score(0) {
        tracing::warn!(%error, "could not reset the OOM score");
    }
    if geteuid().is_root() {
        switch_user(WORKER_ID)?;
    }
    // Other processes of its user must not read the keys of certificates.
    prctl::set_dumpable(false)?;
    let channel = Arc::new(Channel::new(io::stdin().as_fd().try_clone_to_owned()?)?);
    let (new_links, links) = tokio::sync::mpsc::channel(1);
    let ingress =
        Arc::new(Ingress::start(launch.settings.clone(), dialer(&launch, &channel, links))?);
    let (logs, new_logs) = mpsc::channel();
    let logged = Arc::clone(&ingress);
    let logger = std::thread::Builder::new()
        .name("access-log".to_owned())
        .spawn(move || write_log(&logged, &new_logs))?;
    limit_memory(launch.settings.limits.memory_bytes_max as u64)?;
    confine_to_sockets()?;

    let (is_attended, is_retired) = (watch::Sender::new(false), watch::Sender::new(false));
    let obey = async {
        let mut sockets = SortedMap::new();
        while let Ok(received) = channel.receive_known().await {
            let done = match received {
                (Message::Socket(..) | Message::Ports, _) if *is_retired.borrow() => Ok(()),
                (Message::Socket(address, _), Some(file)) => {
                    sockets.insert(address, Arc::new(TcpListener::from(OwnedFd::from(file))));
                    Ok(())
                }
                (Message::Ports, Some(file)) => unpack(file).map(|OpenPorts { open, failed }| {
                    sockets.retain(|address, _| open.contains_key(address));
                    let open =
                        sockets.iter().map(|(at, socket)| (*at, (open[at], Arc::clone(socket))));
                    ingress.set_ports(Ports { open: open.collect(), failed });
                }),
                (Message::Routes { .. }, Some(file)) => {
                    unpack(file).map(|it| ingress.set_routing(it))
                }
                (Message::Certificates, Some(file)) => {
                    unpack(file).map(|it| ingress.set_certificates(it))
                }
                (Message::AccessLog, Some(file)) => {
                    logs.send(file).map(|()| logger.thread().unpark()).map_err(io::Error::other)
                }
                // Nobody waits for a second answer.
                (Message::RouterLink, file) => new_links.try_send(file).or(Ok(())),
                (Message::Attended(is_so), _) => {
                    ingress.set_unattended(!is_so);
                    is_attended.send_replace(is_so);
                    Ok(())
                }
                (Message::Retire, _) => {
                    sockets.clear();
                    ingress.set_ports(Ports::default());
                    is_retired.send_replace(true);
                    Ok(())
                }
                _ => Ok(()),
            };
            if let Err(error) = done {
                tracing::error!(%error, "could not use a message of the supervisor");
            }
        }
    };
    let retire = async {
        // The sender outlives this future.
        let _ = is_retired.subscribe().wait_for(|it| *it).await;
        if timeout(RETIRED_TIME_MAX, ingress.ended()).await.is_err() {
            ingress.close_connections();
            ingress.ended().await;
        }
        // For the last report.
        sleep(REPORT_INTERVAL * 2).await;
    };
    tokio::select! {
        () = obey => {}
        () = retire => {}
        _ = report(&ingress, &channel, &is_attended, logger.thread()) => {}
    }
    ingress.set_ports(Ports::default());
    ingress.close_connections();
    // What takes longer is cut.
    let _ = timeout(END_TIME_MAX, ingress.ended()).await;
    drop(logs);
    logger.thread().unpark();
    logger.join().map_err(|_| anyhow::anyhow!("the access log is incomplete"))
}

/// Sets a hard limit behind the memory budget. A worker that reaches it aborts and is replaced.
fn limit_memory(budget_bytes: u64) -> anyhow::Result<()> {
    let status = fs::read_to_string("/proc/self/status")?;
    let mapped = status.lines().find_map(|line| line.strip_prefix("VmData:")?.strip_suffix("kB"));
    let mapped_kib: u64 = mapped.context("/proc/self/status has no VmData")?.trim().parse()?;

    // The budget counts twice to allow for fragmentation.
    let limit =
        budget_bytes.saturating_mul(2).saturating_add(mapped_kib * 1024 + UNBUDGETED_BYTES_MAX);
    Ok(set_memory_limit(limit)?)
}

fn dialer(
    launch: &Launch,
    channel: &Arc<Channel>,
    links: tokio::sync::mpsc::Receiver<Option<File>>,
) -> Dialer {
    let shared =
        Arc::new((InstanceDialer::new(launch.range), Arc::clone(channel), Mutex::new(links)));
    Dialer(Arc::new(move |address, client| {
        let shared = Arc::clone(&shared);
        Box::pin(async move {
            let (dialer, channel, links) = &*shared;
            let new_link = || async {
                channel.send(&Message::RouterLink, None).await?;
                let link = timeout(LINK_TIME_MAX, links.lock().await.recv()).await?;
                Ok(link.flatten().ok_or(io::ErrorKind::NotConnected)?.into())
            };
            dialer.dial((address, client), new_link).await
        })
    }))
}

/// While no daemon takes reports, the counts add up here.
async fn report(
    ingress: &Ingress,
    channel: &Channel,
    is_attended: &watch::Sender<bool>,
    logger: &Thread,
) -> io::Result<()> {
    let (mut applied, mut spans) = (ingress.applied(), ingress.tracer().subscribe());
    let pause = || ingress.activity().pause(REPORT_INTERVAL);
    let (mut next_report, mut said_at) = (pin!(pause()), Instant::now());
    loop {
        let must_speak = tokio::select! {
            changed = applied.changed() => changed.map(|()| true).map_err(io::Error::other)?,
            had_caller = &mut next_report => {
                next_report.set(pause());
                logger.unpark();
                !had_caller
            }
        };
        if must_speak || said_at.elapsed() >= SIGN_OF_LIFE_INTERVAL {
            // A stuck event loop stops the heartbeat, so the supervisor replaces this worker.
            ingress.ping().await;
            let version = *applied.borrow_and_update();
            channel.send(&Message::Applied(version), None).await?;
            said_at = Instant::now();
        }
        let traffic = ingress.traffic().take().now_or_never().unwrap_or_default();
        if *is_attended.borrow() {
            // A slow daemon loses the oldest spans.
            let spans =
                (0..spans.len()).filter_map(|_| spans.try_recv().ok()).map(Arc::unwrap_or_clone);
            let report = Report { counts: ingress.take_counts(), traffic, spans: spans.collect() };
            if report.counts != NewCounts::default()
                || !report.traffic.is_empty()
                || !report.spans.is_empty()
            {
                channel.send_with(&Message::Report, &report).await?;
            }
        }
    }
}

/// A slow disk holds up only this thread.
fn write_log(ingress: &Ingress, files: &mpsc::Receiver<File>) {
    let Ok(mut file) = files.recv() else { return };
    let (mut has_failed, mut is_resting, mut pause) = (false, false, REPORT_INTERVAL);
    loop {
        let next = files.try_recv().or_else(|_| {
            // Each report wakes it too.
            std::thread::park_timeout(if is_resting { REST_MAX * 2 } else { pause });
            files.try_recv()
        });
        let written = ingress.write_access_log(&mut file);
        is_resting = matches!(written, Ok(0));
        let is_busy = written.as_ref().is_ok_and(|it| *it > LOG_PIECE_BYTES);
        pause = REPORT_INTERVAL.min(if is_busy { pause / 2 } else { pause + pause / 4 });
        pause = pause.max(LOG_PAUSE_MIN);
        if let (Err(error), false) = (&written, has_failed) {
            tracing::warn!(%error, "could not write the access log");
        }
        has_failed = written.is_err();
        match next {
            Ok(next) => (file, is_resting) = (next, false),
            Err(mpsc::TryRecvError::Empty) => {}
            Err(mpsc::TryRecvError::Disconnected) => return,
        }
    }
}
