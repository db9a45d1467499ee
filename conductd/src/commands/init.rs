use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use conduct_net::Authority;

use crate::first_login;
use crate::identity::Keys;
use crate::joining::BootstrapPermit;
use crate::process::stdout;
use crate::settings::SettingsArgs;

/// Create a new cluster, with this node as its first one
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Join the cluster of another state folder on this machine instead, without a token
    #[arg(long, value_name = "FOLDER")]
    authority: Option<PathBuf>,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let settings = settings.read()?;
    let authority = match &args.authority {
        Some(state_dir) => Keys::of(state_dir).require_authority()?,
        None => Authority::create()?,
    };
    let keys = Keys::of(&settings.state_dir);
    let is_new = args.authority.is_none();
    anyhow::ensure!(
        !is_new || settings.duty.is_core(),
        "an agent cannot be the first node of a cluster\n  \
         set conduct.duty to both or core, or join a cluster with: conductd join"
    );
    let authority = authority.with_node_life(settings.certificate_life);
    let identity = keys.create_node(&authority, &settings.certificate_names())?;
    if is_new {
        BootstrapPermit::of(&settings.state_dir).create()?;
    }
    let mut out = stdout();
    writeln!(out, "node     {}", identity.node())?;
    writeln!(out, "cluster  {}", identity.cluster())?;
    writeln!(out, "keys in  {}", keys.folder().display())?;
    if is_new && !settings.is_anonymous {
        let login = first_login::create(&settings, identity.cluster())?;
        writeln!(out, "login    {login}")?;
        writeln!(
            std::io::stderr(),
            "The login is for the first administrator and shown only once. After the start of the \
             daemon, paste it into: conduct login"
        )?;
    }
    Ok(ExitCode::SUCCESS)
}
