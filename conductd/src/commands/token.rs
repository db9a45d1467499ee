use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use conduct_model::{Digest, Span};

use crate::admin::{self, AdminRequest, Outcome};
use crate::clock;
use crate::identity::Keys;
use crate::joining::{TOKEN_LIFE_MAX, Tokens};
use crate::process::stdout;
use crate::settings::SettingsArgs;

const TIME_MAX: Duration = Duration::from_secs(30);

/// Make a token with which one more node can join through this node
#[derive(clap::Args)]
pub(crate) struct Args {
    /// How many minutes it is valid, 60 at most
    #[arg(long, value_name = "MINUTES", default_value_t = TOKEN_LIFE_MAX.as_millis() / 60_000,
          value_parser = clap::value_parser!(u64).range(1..=60))]
    minutes: u64,
    /// Print only the token
    #[arg(short, long)]
    quiet: bool,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let settings = settings.read()?;
    let authority = Keys::of(&settings.state_dir).require_authority()?;
    let life = Span::secs(args.minutes * 60);
    let tokens = Tokens::of(&settings.state_dir);
    let token = tokens.create(authority.digest(), life, clock::wall())?;
    // Nobody can use the token before it is printed.
    let record = AdminRequest::RecordJoinToken(Digest::of(&token.secret));
    let recorded = admin::request(&settings.state_dir, record, TIME_MAX, |_| Ok(()))?;
    anyhow::ensure!(recorded == Outcome::Done, "the daemon does not answer; see its log");
    writeln!(stdout(), "{token}")?;
    if !args.quiet {
        writeln!(
            std::io::stderr(),
            "One node can join with it within {} min. On the new machine:\n  \
             conductd join {} --token-file -     (and paste it)",
            args.minutes,
            settings.cluster_address()
        )?;
    }
    Ok(ExitCode::SUCCESS)
}
