use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use conduct_model::{Digest, Span};

use crate::admin::{self, AdminRequest, Outcome};
use crate::clock;
use crate::identity::Keys;
use crate::joining::{TOKEN_LIFE_MAX, TOKEN_NODES_MAX, Tokens};
use crate::process::stdout;
use crate::settings::{Settings, SettingsArgs};
use crate::state_dir::as_owner;

const TIME_MAX: Duration = Duration::from_secs(30);

/// Make a token with which more nodes can join through this node
#[derive(clap::Args)]
pub(crate) struct Args {
    /// How many minutes it is valid, 60 at most
    #[arg(long, value_name = "MINUTES", default_value_t = TOKEN_LIFE_MAX.as_millis() / 60_000,
          value_parser = clap::value_parser!(u64).range(1..=60))]
    minutes: u64,
    /// How many nodes can join with it
    #[arg(long, value_name = "NUMBER", default_value_t = 1,
          value_parser = clap::value_parser!(u8).range(1..=i64::from(TOKEN_NODES_MAX)))]
    nodes: u8,
    /// Print only the token
    #[arg(short, long)]
    quiet: bool,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let token = create(&settings.read()?, Span::secs(args.minutes * 60), args.nodes)?;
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

/// A token with the address of this node, as `conductd join` takes it.
pub(super) fn create(settings: &Settings, life: Span, nodes: u8) -> anyhow::Result<String> {
    let folder = &settings.state_dir;
    let authority = Keys::of(folder).require_authority()?;
    let create =
        || Ok(Tokens::of(folder).create(authority.digest(), life, nodes, clock::wall())?);
    let token = as_owner(folder, create)?;
    // Nobody can use the token before it is printed.
    let record = AdminRequest::RecordJoinToken(Digest::of(&token.secret));
    let recorded = admin::request(folder, record, TIME_MAX, |_| Ok(()))?;
    anyhow::ensure!(recorded == Outcome::Done, "the daemon does not answer; see its log");
    Ok(format!("{token}@{}", settings.cluster_address()))
}
