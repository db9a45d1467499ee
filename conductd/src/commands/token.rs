use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd as _;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use conduct_api::{JoinDuty, JoinTokenRequest};
use conduct_client::{Client, ClientError, Limits, Target};
use conduct_daemon::{CONTROL_SOCKET, Settings, daemon_pid, stdout};

use crate::settings::SettingsArgs;

/// A daemon that has just started gets so long to find its quorum.
const TIME_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Make a token with which more machines can join. Run it on any core node
///
/// All core nodes accept it. `conduct node token` lists and revokes tokens.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// core, or agent for machines that must not get the keys of the cluster
    #[arg(long, default_value = "core")]
    duty: JoinDuty,
    /// A host name or address for the certificate of an agent, besides its own address; repeatable
    #[arg(long = "name", value_name = "NAME")]
    names: Vec<String>,
    /// How many minutes it is valid, 60 at most
    #[arg(long, value_name = "MINUTES", default_value_t = JoinTokenRequest::MINUTES_MAX,
          value_parser = clap::value_parser!(u8).range(1..=i64::from(JoinTokenRequest::MINUTES_MAX)))]
    minutes: u8,
    /// How many nodes can join with it
    #[arg(long, value_name = "NUMBER", default_value_t = 1,
          value_parser = clap::value_parser!(u8).range(1..=i64::from(JoinTokenRequest::NODES_MAX)))]
    nodes: u8,
    /// Print only the token
    #[arg(short, long)]
    quiet: bool,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let Args { duty, nodes, minutes, .. } = *args;
    let wanted = JoinTokenRequest { duty, nodes, minutes, names: args.names.clone() };
    let token = create(&settings.read()?, &wanted)?;
    writeln!(stdout(), "{token}")?;
    if !args.quiet {
        writeln!(
            std::io::stderr(),
            "{} can join with it within {} min. On a new machine:\n  \
             sudo conductd join --token-file -     (and paste it)",
            machines(args.nodes),
            args.minutes,
        )?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) fn machines(count: u8) -> String {
    match count {
        1 => "One machine".to_owned(),
        count => format!("Up to {count} machines"),
    }
}

/// Asks the daemon of this node for a token, as `conductd join` takes it.
pub(super) fn create(settings: &Settings, wanted: &JoinTokenRequest) -> anyhow::Result<String> {
    let folder = &settings.state_dir;
    anyhow::ensure!(settings.duty.is_core(), "an agent makes no join tokens; use any core node");
    daemon_pid(folder)?.with_context(|| {
        format!("no daemon runs on {}; start it with: conductd run", folder.display())
    })?;
    // The path of the folder may be too long for a socket.
    let open =
        File::open(folder).with_context(|| format!("could not open {}", folder.display()))?;
    let socket = format!("/proc/self/fd/{}/{CONTROL_SOCKET}", open.as_raw_fd());
    let client = Client::new([Target::socket(socket.into())], Limits::default());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let is_passing = |error: &ClientError| error.status().is_none_or(|status| status >= 503);
    let deadline = Instant::now() + TIME_MAX;
    loop {
        match runtime.block_on(client.create_join_token(wanted)) {
            Err(error) if is_passing(&error) && Instant::now() < deadline => {
                std::thread::sleep(RETRY_PAUSE);
            }
            Err(ClientError::Status { body, .. }) => anyhow::bail!(body),
            made => return Ok(made.context("the daemon does not answer; see its log")?.token),
        }
    }
}
