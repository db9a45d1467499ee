//! `conduct port-forward`

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::task::Poll;

use conduct_api::SessionAction;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::errors::Error;
use crate::instance::exchange;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, plain};

/// More callers wait until a connection ends.
const CONNECTIONS_MAX: usize = 256;

/// Reach ports of an instance from this machine, until Ctrl-C
///
/// The ports need not be public. Each new connection goes to an instance that runs at that moment.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct port-forward db 15432:5432")]
pub(crate) struct Args {
    /// Service, or the id of one of its instances
    #[arg(value_name = "SERVICE")]
    bundle: String,
    /// Ports to forward; :REMOTE takes a free local port [default: all of its endpoints]
    #[arg(value_name = "[LOCAL:]REMOTE", value_parser = parse_ports)]
    ports: Vec<(u16, u16)>,
    /// Address to listen on. Everybody who reaches it uses your access
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
}

fn parse_ports(text: &str) -> Result<(u16, u16), &'static str> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let local = if local.is_empty() { Some(0) } else { local.parse().ok() };
    local
        .zip(remote.parse().ok().map(NonZeroU16::get))
        .ok_or("write ports such as 5432 or 15432:5432")
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let listeners = listen(args, session).await?;
    tokio::select! {
        failed = forward(args, &listeners, session) => failed,
        _ = tokio::signal::ctrl_c() => Ok(Exit::Done),
    }
}

async fn listen(args: &Args, session: &mut Session<'_>) -> Result<Vec<(TcpListener, u16)>, Error> {
    let (bundle, instance) = session.instance(&args.bundle).await?;
    let name = plain(bundle.name());
    let ports = match args.ports.as_slice() {
        [] => instance.endpoints.values().map(|it| (it.bind_port, it.bind_port)).collect(),
        ports => ports.to_vec(),
    };
    if ports.is_empty() {
        return Err(Failure::new(
            Exit::Usage,
            format_args!("{name} has no endpoints; name a port"),
        )
        .into());
    }
    let mut listeners = Vec::new();
    for (local, remote) in ports {
        let address = SocketAddr::new(args.address, local);
        let bound = TcpListener::bind(address).await.and_then(|it| Ok((it.local_addr()?, it)));
        let (address, listener) = bound
            .or_fail(Exit::Failed, format_args!("could not listen on {address}"))
            .map_err(|failure| {
                let command =
                    session.command(&format!("port-forward {} :{remote}", plain(&args.bundle)));
                failure.hint(format_args!("Use a free port: {command}"))
            })?;
        session.show_next(
            &format!("{address} → {name}:{remote}"),
            &json!({"address": address, "port": remote}),
        )?;
        listeners.push((listener, remote));
    }
    Ok(listeners)
}

async fn forward(
    args: &Args,
    listeners: &[(TcpListener, u16)],
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let mut connections = JoinSet::new();
    loop {
        let failure = tokio::select! {
            accepted = accept(listeners), if connections.len() < CONNECTIONS_MAX => {
                let (caller, port) = accepted.or_fail(Exit::Failed, "could not accept a caller")?;
                match session.enter(&args.bundle, None, &SessionAction::Connect { port }).await {
                    Ok((mut sender, receiver)) => {
                        let (input, output) = caller.into_split();
                        connections.spawn(async move {
                            exchange(sender.send_all(input), receiver, output).await
                        });
                        continue;
                    }
                    Err(error) => error.into_failure(),
                }
            }
            Some(ended) = connections.join_next() => match ended {
                Ok(Err(error)) => error.into_failure(),
                _ => continue,
            }
        };
        match failure.exit {
            Exit::Refused => return Err(failure.into()),
            Exit::Done => {}
            _ => session.output.warning(failure.message),
        }
    }
}

/// The next caller of any listener, and the remote port for it.
async fn accept(listeners: &[(TcpListener, u16)]) -> std::io::Result<(TcpStream, u16)> {
    let next = std::future::poll_fn(|context| {
        let mut polled = listeners
            .iter()
            .map(|(it, port)| it.poll_accept(context).map_ok(|(caller, _)| (caller, *port)));
        polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
    });
    let (caller, port) = next.await?;
    caller.set_nodelay(true)?;
    Ok((caller, port))
}
