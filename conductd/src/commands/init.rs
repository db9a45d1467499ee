use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use conduct_api::{JoinDuty, JoinTokenRequest};
use conduct_client::backup::{Backup, Passphrase};
use conduct_daemon::{BootstrapPermit, Keys, as_owner, create_first_login, stdout};
use conduct_net::Authority;

use super::{doctor, token};
use crate::addresses::choose_address;
use crate::service::{Setup, SetupArgs};
use crate::settings::SettingsArgs;

/// Create a new cluster, with this machine as its first node
///
/// Finds the address, writes /etc/conduct.conf with the settings of -D, and starts the service. With
/// another --config or conduct.state-dir, it only creates the keys.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    setup: SetupArgs,
    /// How many machines can join with the printed token. With 0, no token is made
    #[arg(long, value_name = "NUMBER", default_value_t = 4,
          value_parser = clap::value_parser!(u8).range(..=i64::from(JoinTokenRequest::NODES_MAX)))]
    nodes: u8,
    /// Join the cluster of another state folder on this machine instead, without a token
    #[arg(long, value_name = "FOLDER")]
    authority: Option<PathBuf>,
    /// Use the authority in this backup, so that the logins of the lost cluster work again after
    /// `conduct restore`
    #[arg(long, value_name = "FILE", conflicts_with = "authority")]
    from_backup: Option<PathBuf>,
    /// File with the passphrase of the backup [env: CONDUCT_BACKUP_PASSPHRASE has the passphrase itself]
    #[arg(long, value_name = "FILE", requires = "from_backup")]
    passphrase_file: Option<PathBuf>,
    /// File of age-keygen with the private key of a recipient of the backup; repeatable
    #[arg(long, value_name = "FILE", requires = "from_backup")]
    identity: Vec<PathBuf>,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let setup = Setup::plan(&args.setup, settings, choose_address)?;
    let settings = &setup.settings;
    let authority = match (&args.authority, &args.from_backup) {
        (Some(state_dir), _) => Keys::of(state_dir).authority()?,
        (_, Some(backup)) => read_authority(backup, args)
            .with_context(|| format!("could not use the backup {}", backup.display()))?,
        (None, None) => Authority::create()?,
    };
    let keys = Keys::of(&settings.state_dir);
    let is_new = args.authority.is_none();
    anyhow::ensure!(
        !is_new || settings.duty.is_core(),
        "an agent cannot be the first node of a cluster\n  \
         set conduct.duty to both or core, or join a cluster with: conductd join"
    );
    let authority = authority.with_node_life(settings.certificate_life);
    keys.refuse_existing()?;
    if setup.is_machine() {
        doctor::check_before_setup(settings)?;
    }
    setup.create_state_dir()?;
    setup.write_settings()?;
    let (identity, login) = as_owner(&settings.state_dir, || {
        let identity = keys.create_node(&authority, &settings.certificate_names())?;
        if is_new {
            BootstrapPermit::of(&settings.state_dir).create()?;
        }
        // A restore replaces no token, and the backup has an `admin` whose login should work again.
        let name = if args.from_backup.is_some() { "restore" } else { "admin" };
        let login = (is_new && !settings.is_anonymous)
            .then(|| create_first_login(settings, name, identity.cluster()));
        Ok((identity, login.transpose()?))
    })?;
    let (mut out, mut err) = (stdout(), std::io::stderr());
    writeln!(out, "node     {}", identity.node())?;
    writeln!(out, "cluster  {}", identity.cluster())?;
    writeln!(out, "keys in  {}", keys.folder().display())?;
    // Before the start, because the login would be lost if that fails.
    if let Some(login) = &login {
        writeln!(out, "login    {login}")?;
    }
    if !setup.start()? {
        if login.is_some() {
            writeln!(
                err,
                "The login is for the first administrator and shown only once. After the start of \
                 the daemon, paste it into: conduct login"
            )?;
        }
        if setup.is_machine() {
            writeln!(err, "This machine has no systemd. Start the daemon with: conductd run")?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    writeln!(err, "\nThe cluster runs on {}.", settings.ip)?;
    if login.is_some() {
        writeln!(
            err,
            "The login is shown only once. On your laptop, paste it into: conduct login"
        )?;
    }
    if args.nodes > 0 {
        let (nodes, minutes) = (args.nodes, JoinTokenRequest::MINUTES_MAX);
        let wanted = JoinTokenRequest { duty: JoinDuty::Core, nodes, minutes, names: Vec::new() };
        let token = token::create(settings, &wanted)?;
        writeln!(err, "{} can join within an hour. Run there:\n", token::machines(args.nodes))?;
        writeln!(out, "sudo conductd join {token}")?;
    }
    Ok(ExitCode::SUCCESS)
}

fn read_authority(path: &Path, args: &Args) -> anyhow::Result<Authority> {
    let passphrase = || Passphrase::find(args.passphrase_file.as_deref());
    let backup = Backup::open(File::open(path)?, &args.identity, passphrase)?;
    let saved = backup.secrets.and_then(|secrets| secrets.authority).context(
        "it has no authority: it was made without encryption, or not on a core node\n  \
         leave out --from-backup: conduct restore works all the same, but people need new logins",
    )?;
    for node in backup.state.removed_nodes {
        writeln!(
            std::io::stderr(),
            "warning: this authority has signed the certificate of a removed node; keep the node \
             out with: conduct node remove {}",
            node.escape_debug()
        )?;
    }
    Ok(Authority::from_pem(&saved.certificate_pem, &saved.key_pem)?)
}
