use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use conduct_api::{JoinNodeType, JoinToken};
use conduct_daemon::{
    JoinRequest, JoinResponse, Keys, KeysError, Settings, as_owner, check_node_type,
    missing_names_hint, stdout, write_seeds,
};
use conduct_net::{CertificateRequest, NetError};
use conduct_network::NetworkMode;

use super::doctor;
use crate::addresses::source_address_for;
use crate::service::{Setup, SetupArgs};
use crate::settings::SettingsArgs;

const CLUSTER_PORT: u16 = 9004;
const TOKEN_BYTES_MAX: u64 = 4096;

/// Join a cluster with a join token
///
/// Detects the IP address, writes /etc/conduct.conf including any -D settings, and starts the
/// service. With a custom --config or conduct.state-dir, only obtains the keys.
///
/// Run it again on an agent to change its certificate names or promote it to a core node. The node
/// keeps its identity.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Join token from conductd init or conductd token. With --token-file, this can instead be the
    /// address of any core node
    #[arg(value_name = "TOKEN|NODE")]
    argument: Option<String>,
    #[command(flatten)]
    setup: SetupArgs,
    /// Read the token from a file, or - for standard input
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Join token. Arguments are visible in the process list, so prefer a file or the environment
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
        source_address_for(node.ip())
            .with_context(|| format!("this machine has no route to {node}"))
    };

    let mut settings_args =
        SettingsArgs { config: settings.config.clone(), overrides: settings.overrides.clone() };
    if token.node_type == JoinNodeType::Agent && settings_args.targets_system_service() {
        settings_args.overrides.insert(0, "conduct.node-type=agent".to_owned());
    }
    let setup = Setup::plan(&args.setup, &settings_args, detect)?;
    let settings = &setup.settings;
    anyhow::ensure!(
        token.node_type == JoinNodeType::Core || !settings.node_type.is_core(),
        "the join token is only for agents, so conduct.node-type must be agent\n  \
         for a core node, create a token on any core node with: conductd token"
    );

    let keys = Keys::new(&settings.state_dir);
    let names = settings.certificate_names();
    // Joining consumes a use of the token, so run all local checks first.
    let request = match keys.identity() {
        Err(KeysError::NoNode(_)) => {
            if setup.is_system_service() {
                doctor::check_before_setup(settings)?;
            }
            setup.create_state_dir()?;
            CertificateRequest::new()?
        }
        Ok(existing) if !existing.is_valid_for(&names) => {
            if existing.is_core() {
                check_node_type(&existing, settings.node_type)?;
            }
            existing.request_renewal()?
        }
        Ok(_) => return Err(KeysError::Exists(keys.dir().to_owned()).into()),
        Err(error) => return Err(error.into()),
    };
    as_owner(&settings.state_dir, || Ok(keys.check_writable()?))?;

    let range = (settings.network_mode != NetworkMode::Host).then_some(settings.network_range);
    let message =
        JoinRequest::Join { secret: token.secret, request: request.der().to_vec(), names, range };
    let welcome = send_join_request(&token, settings, &message)?;
    let identity = request.complete(&welcome.certificates)?;

    setup.write_settings()?;
    as_owner(&settings.state_dir, || {
        write_seeds(&settings.state_dir, &welcome.members)?;
        if let Some(cluster_keys) = &welcome.keys {
            keys.add_cluster_keys(cluster_keys)?;
        }
        Ok(keys.store(&identity)?)
    })?;

    if let Some(advice) = missing_names_hint(&identity, settings) {
        writeln!(std::io::stderr(), "warning: {advice}")?;
    }
    let mut out = stdout();
    writeln!(out, "node     {}", identity.node())?;
    writeln!(out, "cluster  {}", identity.ca_digest())?;
    if setup.is_system_service() {
        writeln!(out, "control  {}", settings.control_address())?;
    }

    if setup.start()? {
        writeln!(std::io::stderr(), "{} has joined the cluster.", settings.ip)?;
    } else {
        writeln!(std::io::stderr(), "Start it with: conductd run")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Sends the join request to each node listed in the join token until one responds.
fn send_join_request(
    token: &JoinToken,
    settings: &Settings,
    message: &JoinRequest,
) -> anyhow::Result<JoinResponse> {
    let runtime = tokio::runtime::Runtime::new()?;
    let message = message.encode();
    let mut errors = Vec::new();
    for node in &token.nodes {
        let join = conduct_net::join(settings.cluster_address(), *node, token.cluster, &message);
        let welcome = match runtime.block_on(join) {
            Err(error @ NetError::Unreachable { .. }) => {
                errors.push(error.to_string());
                continue;
            }
            response => response.map_err(Into::into).and_then(|bytes| JoinResponse::decode(&bytes)),
        };

        let mut welcome = welcome.with_context(|| format!("{node} rejected this node"))?;
        // Members behind NAT do not know their public addresses, so add the one that worked.
        if !welcome.members.contains(node) {
            welcome.members.insert(0, *node);
        }
        return Ok(welcome);
    }

    anyhow::bail!(
        "{}\n  \
         check that the token is unused and has not expired, that the daemon is running there, \
         and that its firewall allows UDP to port {} from {}\n  \
         or specify its public address, or another core node: conductd join NODE --token-file -",
        errors.join("\n  "),
        token.nodes[0].port(),
        settings.ip
    )
}

/// Parses a join token and ensures that it has at least one node address. `node` overrides the
/// addresses in the token.
fn parse_token(text: &str, node: Option<&str>) -> anyhow::Result<JoinToken> {
    let mut token: JoinToken = text.parse()?;
    if let Some(node) = node {
        token.nodes = vec![parse_address(node)?];
    }
    anyhow::ensure!(!token.nodes.is_empty(), "the token has no @ADDRESS suffix; is it truncated?");
    Ok(token)
}

fn parse_address(text: &str) -> anyhow::Result<SocketAddr> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, CLUSTER_PORT));
    }
    text.parse().with_context(|| {
        format!("invalid node address {text:?}; use 10.0.0.1 or 10.0.0.1:{CLUSTER_PORT}")
    })
}

fn read_token(args: &Args) -> anyhow::Result<String> {
    let mut text = String::new();
    match (&args.token_file, &args.token) {
        (None, Some(token)) => text.push_str(token),
        (None, None) => {
            anyhow::bail!("no token: create one on any core node with: conductd token")
        }
        (Some(path), _) if path.as_os_str() == "-" => {
            BufReader::new(std::io::stdin().take(TOKEN_BYTES_MAX))
                .read_line(&mut text)
                .context("could not read the token from standard input")?;
        }
        (Some(path), _) => {
            std::fs::File::open(path)
                .and_then(|file| file.take(TOKEN_BYTES_MAX).read_to_string(&mut text))
                .with_context(|| format!("could not read the token from {}", path.display()))?;
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_node_overrides_the_address_in_the_token() {
        let cluster = conduct_model::Digest::of(b"cluster");
        let token = JoinToken {
            cluster,
            secret: cluster,
            node_type: JoinNodeType::Core,
            nodes: Vec::new(),
        };
        let node =
            |text: &str, node| parse_token(text, node).map(|parsed| parsed.nodes[0].to_string());
        let whole = format!("{token}@10.0.0.1:9004\n");
        assert_eq!(node(&whole, None).unwrap(), "10.0.0.1:9004");
        assert_eq!(node(&whole, Some("10.0.0.2")).unwrap(), "10.0.0.2:9004");

        let error = node(&token.to_string(), None).unwrap_err().to_string();
        assert!(error.contains("is it truncated?"), "{error}");
    }

    #[test]
    fn port_is_optional_in_a_node_address() {
        let parsed = |text| parse_address(text).map(|address| address.to_string()).ok();
        assert_eq!(parsed("10.0.0.1").as_deref(), Some("10.0.0.1:9004"));
        assert_eq!(parsed("10.0.0.1:7").as_deref(), Some("10.0.0.1:7"));
        assert_eq!(parsed("::1").as_deref(), Some("[::1]:9004"));
        assert_eq!(parsed("somewhere"), None);
    }
}
