use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use conduct_api::{JoinDuty, JoinToken};
use conduct_daemon::{
    JoinRequest, Keys, KeysError, Settings, Welcome, advise_on_names, as_owner, check_duty, stdout,
    write_seeds,
};
use conduct_net::{CertificateRequest, NetError};
use conduct_network::NetworkMode;

use super::doctor;
use crate::addresses::address_towards;
use crate::service::{Setup, SetupArgs};
use crate::settings::SettingsArgs;

const CLUSTER_PORT: u16 = 9004;
const TOKEN_BYTES_MAX: u64 = 4096;

/// Join a cluster with a join token
///
/// Finds the address, writes /etc/conduct.conf with the settings of -D, and starts the service. With
/// another --config or conduct.state-dir, it only gets the keys.
///
/// An agent runs it again to get other names, or to become a core node: it is the same node afterwards.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The token, as conductd init and conductd token print it. With --token-file, you can name the
    /// address of any core node here instead
    #[arg(value_name = "TOKEN|NODE")]
    argument: Option<String>,
    #[command(flatten)]
    setup: SetupArgs,
    /// A file with the token, or - for standard input
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// The token itself. Others can read it in the list of processes: prefer a file or the environment
    #[arg(long, env = "CONDUCT_JOIN_TOKEN", hide_env_values = true)]
    token: Option<String>,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let token = match args.argument.as_deref() {
        Some(text) if text.starts_with("conduct-") => parse_token(text, None)?,
        node => parse_token(&read_token(args)?, node)?,
    };
    let node = token.nodes[0];
    let detect = || {
        address_towards(node.ip()).with_context(|| format!("this machine has no route to {node}"))
    };
    let mut given =
        SettingsArgs { config: settings.config.clone(), overrides: settings.overrides.clone() };
    if token.duty == JoinDuty::Agent && given.means_this_machine() {
        given.overrides.insert(0, "conduct.duty=agent".to_owned());
    }
    let setup = Setup::plan(&args.setup, &given, detect)?;
    let settings = &setup.settings;
    anyhow::ensure!(
        token.duty == JoinDuty::Core || !settings.duty.is_core(),
        "the join token is only for agents, so conduct.duty must be agent\n  \
         for a core node, make a token on any core node with: conductd token"
    );
    let keys = Keys::of(&settings.state_dir);
    let names = settings.certificate_names();
    // A token works once, so everything that can fail here is checked before it is used.
    let request = match keys.identity() {
        Err(KeysError::NoNode(_)) => {
            if setup.is_machine() {
                doctor::check_before_setup(settings)?;
            }
            setup.create_state_dir()?;
            CertificateRequest::new()?
        }
        Ok(known) if !known.is_valid_for(&names) => {
            if known.is_core() {
                check_duty(&known, settings.duty)?;
            }
            known.request_renewal()?
        }
        Ok(_) => return Err(KeysError::Exists(keys.folder().to_owned()).into()),
        Err(error) => return Err(error.into()),
    };
    as_owner(&settings.state_dir, || Ok(keys.check_writable()?))?;
    let range = (settings.network_mode != NetworkMode::Host).then_some(settings.network_range);
    let message =
        JoinRequest::Join { secret: token.secret, request: request.der().to_vec(), names, range };
    let welcome = ask(&token, settings, &message)?;
    let identity = request.complete(&welcome.certificates)?;
    setup.write_settings()?;
    as_owner(&settings.state_dir, || {
        write_seeds(&settings.state_dir, &welcome.members)?;
        if let Some(cluster_keys) = &welcome.keys {
            keys.add_cluster_keys(cluster_keys)?;
        }
        Ok(keys.store(&identity)?)
    })?;
    if let Some(advice) = advise_on_names(&identity, settings) {
        writeln!(std::io::stderr(), "warning: {advice}")?;
    }
    let mut out = stdout();
    writeln!(out, "node     {}", identity.node())?;
    writeln!(out, "cluster  {}", identity.cluster())?;
    if setup.is_machine() {
        writeln!(out, "control  {}", settings.control_address())?;
    }
    match setup.start()? {
        true => writeln!(std::io::stderr(), "{} has joined the cluster.", settings.ip)?,
        false => writeln!(std::io::stderr(), "Start it with: conductd run")?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Asks the nodes of the token in turn, until one answers.
fn ask(token: &JoinToken, settings: &Settings, message: &JoinRequest) -> anyhow::Result<Welcome> {
    let (runtime, message) = (tokio::runtime::Runtime::new()?, message.encode());
    let mut silent = Vec::new();
    for node in &token.nodes {
        let join = conduct_net::join(settings.cluster_address(), *node, token.cluster, &message);
        let welcome = match runtime.block_on(join) {
            Err(error @ NetError::Unreachable { .. }) => {
                silent.push(error.to_string());
                continue;
            }
            response => response.map_err(Into::into).and_then(|it| Welcome::decode(&it)),
        };
        let mut welcome = welcome.with_context(|| format!("{node} did not accept this node"))?;
        // Behind NAT, the members do not know the addresses at which they are reached.
        if !welcome.members.contains(node) {
            welcome.members.insert(0, *node);
        }
        return Ok(welcome);
    }
    anyhow::bail!(
        "{}\n  \
         check that the daemon runs there, and that its firewall allows UDP to port {} from {}\n  \
         or name its public address, or another core node: conductd join NODE --token-file -",
        silent.join("\n  "),
        token.nodes[0].port(),
        settings.ip
    )
}

/// Returns a token with at least one node. `node` replaces those that the token names.
fn parse_token(text: &str, node: Option<&str>) -> anyhow::Result<JoinToken> {
    let mut token: JoinToken = text.parse()?;
    if let Some(node) = node {
        token.nodes = vec![parse_address(node)?];
    }
    anyhow::ensure!(
        !token.nodes.is_empty(),
        "the token ends without @ADDRESS; was all of it copied?"
    );
    Ok(token)
}

fn parse_address(text: &str) -> anyhow::Result<SocketAddr> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, CLUSTER_PORT));
    }
    text.parse().with_context(|| {
        format!("{text:?} is no address of a node; write 10.0.0.1 or 10.0.0.1:{CLUSTER_PORT}")
    })
}

fn read_token(args: &Args) -> anyhow::Result<String> {
    let mut text = String::new();
    match (&args.token_file, &args.token) {
        (None, Some(token)) => text.push_str(token),
        (None, None) => {
            anyhow::bail!("no token: make one on any core node with: conductd token")
        }
        (Some(path), _) if path.as_os_str() == "-" => {
            BufReader::new(std::io::stdin().take(TOKEN_BYTES_MAX))
                .read_line(&mut text)
                .context("could not read the token from standard input")?;
        }
        (Some(path), _) => {
            std::fs::File::open(path)
                .and_then(|file| file.take(TOKEN_BYTES_MAX).read_to_string(&mut text))
                .with_context(|| format!("could not read the token in {}", path.display()))?;
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_its_node_unless_the_operator_names_another() {
        let cluster = conduct_model::Digest::of(b"cluster");
        let token = JoinToken { cluster, secret: cluster, duty: JoinDuty::Core, nodes: Vec::new() };
        let node = |text: &str, node| parse_token(text, node).map(|it| it.nodes[0].to_string());
        let whole = format!("{token}@10.0.0.1:9004\n");
        assert_eq!(node(&whole, None).unwrap(), "10.0.0.1:9004");
        assert_eq!(node(&whole, Some("10.0.0.2")).unwrap(), "10.0.0.2:9004");
        let cut = node(&token.to_string(), None).unwrap_err().to_string();
        assert!(cut.contains("was all of it copied?"), "{cut}");
    }

    #[test]
    fn a_node_is_named_with_or_without_its_port() {
        let parsed = |text| parse_address(text).map(|it| it.to_string()).ok();
        assert_eq!(parsed("10.0.0.1").as_deref(), Some("10.0.0.1:9004"));
        assert_eq!(parsed("10.0.0.1:7").as_deref(), Some("10.0.0.1:7"));
        assert_eq!(parsed("::1").as_deref(), Some("[::1]:9004"));
        assert_eq!(parsed("somewhere"), None);
    }
}
