//! Entry point of the relay process, which confines itself and then follows the router's requests.

use std::ffi::CStr;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conduct_helper::channel::Channel;
use conduct_helper::isolation::close_inherited_files;
use conduct_helper::process::{drop_root, set_oom_score};
use conduct_helper::seccomp::confine_to_relaying;
use conduct_model::SortedMap;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use socket2::Socket;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::plan::Setup;
use crate::protocol::{MESSAGE_BYTES_MAX, log};
use crate::relay::context::Context;
use crate::relay::forward::Forwarder;
use crate::relay::protocol::{Listener, RelayRequest};
use crate::relay::{dns, ipv6};
use crate::tcp::close_listener;

/// Process name of the relay.
pub const RELAY_NAME: &CStr = c"conduct-relay";

/// UID and GID of the relay when the daemon runs as root. No account, instance or other helper uses
/// this ID.
const RELAY_UID: u32 = 65_529;
/// How long a drained relay waits for queries on the DNS connections that it has already accepted.
const EXIT_DELAY: Duration = Duration::from_secs(1);

/// Runs the relay with the router's JSON-encoded settings.
pub fn relay_main(setup: &str) -> ExitCode {
    // A panic fails only its own query or connection, so a client could repeat it to fill the disk.
    let panics = AtomicU64::new(0);
    std::panic::set_hook(Box::new(move |panic| {
        let count = panics.fetch_add(1, Ordering::Relaxed) + 1;
        if count.is_power_of_two() {
            log(&io::Error::other(format!("the relay {panic} ({count} panics so far)")));
        }
    }));

    let start = || {
        close_inherited_files()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        confine()?;
        runtime.block_on(run(serde_json::from_str(setup)?))
    };
    let Err(error) = start() else { return ExitCode::SUCCESS };
    log(&io::Error::other(format!("the relay failed: {error}")));
    ExitCode::FAILURE
}

fn confine() -> io::Result<()> {
    prctl::set_name(RELAY_NAME)?;
    // The relay handles untrusted input, so it must not inherit the router's OOM protection.
    if let Err(error) = set_oom_score(0) {
        log(&io::Error::other(format!("could not reset the relay's OOM score: {error}")));
    }
    drop_root(RELAY_UID)?;
    // Even a stuck relay must release its ports for the next router. Changing the user resets this.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    confine_to_relaying().map_err(io::Error::other)
}

async fn run(setup: Setup) -> io::Result<()> {
    let control = Channel::new(io::stdin().as_fd().try_clone_to_owned()?)?;
    let control = control.with_limit(MESSAGE_BYTES_MAX);
    let files = Channel::new(io::stdout().as_fd().try_clone_to_owned()?)?;
    let context = Arc::new(Context::new(setup, files));

    let drained = async {
        context.tasks.wait().await;
        sleep(EXIT_DELAY).await;
        context.tasks.wait().await;
    };
    tokio::select! {
        result = handle_requests(&control, &context) => result,
        () = context.deliver_responses() => Ok(()),
        () = drained => Ok(()),
    }
}

async fn handle_requests(control: &Channel, context: &Arc<Context>) -> io::Result<()> {
    let forwarder = Forwarder::new(Arc::clone(context));
    let mut listeners: SortedMap<Listener, JoinHandle<()>> = SortedMap::new();
    let mut sockets = Vec::new();
    loop {
        let (request, file) = match control.receive().await {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            received => received?,
        };

        let mut response = None;
        match request {
            RelayRequest::Update(delta) => {
                context.update_directory(*delta);
                forwarder.refresh_targets();
            }
            RelayRequest::Socket => sockets.extend(file.map(OwnedFd::from).map(Socket::from)),
            RelayRequest::Open(listener) => {
                let task = match listener {
                    Listener::Dns => dns::serve(Arc::clone(context), take_all(&mut sockets)?),
                    Listener::Ipv6 => ipv6::serve(Arc::clone(context), take_all(&mut sockets)?),
                    Listener::Entry => {
                        let [socket] = take_all(&mut sockets)?;
                        forwarder.serve_entry(socket)
                    }
                    Listener::Port(port) => {
                        let [socket] = take_all(&mut sockets)?;
                        forwarder.serve_port(port, socket)
                    }
                };
                listeners.insert(listener, task?);
            }
            RelayRequest::Close(listener) => {
                close_listener(listeners.remove(&listener).ok_or(ErrorKind::NotFound)?).await;
            }
            RelayRequest::FindClient(source, target) => {
                response = forwarder.find_client((source, target));
            }
            RelayRequest::FailedLookups(spec) => {
                let names = conduct_io::tasks::lock(&context.failed_lookups).of(spec);
                control.send(&names, None).await?;
                continue;
            }
            RelayRequest::Ping => {}
            RelayRequest::Drain => _ = context.tasks.close(),
        }
        control.send(&response, None).await?;
    }
}

fn take_all<const N: usize>(sockets: &mut Vec<Socket>) -> io::Result<[Socket; N]> {
    let sockets = std::mem::take(sockets).try_into();
    sockets.map_err(|_| io::Error::other("the router sent the wrong number of sockets"))
}
