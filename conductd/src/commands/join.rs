use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use conduct_net::{CertificateRequest, JoinToken};

use crate::identity::{Keys, KeysError};
use crate::joining::{WelcomeMessage, write_seeds};
use crate::process::stdout;
use crate::settings::SettingsArgs;

const CLUSTER_PORT: u16 = 9004;
const TOKEN_BYTES_MAX: u64 = 4096;

/// Join a cluster with a token of one of its nodes
///
/// Also used by a node whose certificate has expired, and by an agent with other names or another duty
/// than it has joined with: it is the same node afterwards.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The node that made the token: address, or address:port
    #[arg(value_name = "NODE")]
    node: String,
    /// A file with the token, or - for standard input
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// The token itself. Others can read it in the list of processes: prefer a file or the environment
    #[arg(long, env = "CONDUCT_JOIN_TOKEN", hide_env_values = true)]
    token: Option<String>,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let settings = settings.read()?;
    let node = parse_address(&args.node)?;
    let keys = Keys::of(&settings.state_dir);
    let names = settings.certificate_names();
    // A token works once, so everything that can fail here is checked before it is used.
    let request = match keys.identity() {
        Err(KeysError::NoNode(_)) => CertificateRequest::new(&names)?,
        Ok(outdated) if !outdated.is_valid_for(&names) => outdated.request_renewal(&names)?,
        Ok(_) => return Err(KeysError::Exists(keys.folder().to_owned()).into()),
        Err(error) => return Err(error.into()),
    };
    keys.check_writable()?;
    let token: JoinToken = read_token(args)?.parse()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let join = conduct_net::join(settings.cluster_address(), node, &token, request.der());
    let welcome =
        runtime.block_on(join).with_context(|| format!("{node} did not accept this node"))?;
    let message: WelcomeMessage =
        serde_json::from_slice(&welcome.message).context("the answer is not understood")?;
    let identity = request.complete(welcome.certificate, welcome.authority)?;
    write_seeds(&settings.state_dir, &message.members)?;
    if let Some(key) = message.secrets_key {
        keys.store_secrets_key(&key)?;
    }
    keys.store(&identity)?;
    let mut out = stdout();
    writeln!(out, "node     {}", identity.node())?;
    writeln!(out, "cluster  {}", identity.cluster())?;
    writeln!(std::io::stderr(), "Start it with: conductd run")?;
    Ok(ExitCode::SUCCESS)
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
            anyhow::bail!("no token: write --token-file FILE, or --token-file - and paste it")
        }
        (Some(path), _) if path.as_os_str() == "-" => {
            std::io::stdin()
                .take(TOKEN_BYTES_MAX)
                .read_to_string(&mut text)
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
    fn a_node_is_named_with_or_without_its_port() {
        let parsed = |text| parse_address(text).map(|it| it.to_string()).ok();
        assert_eq!(parsed("10.0.0.1").as_deref(), Some("10.0.0.1:9004"));
        assert_eq!(parsed("10.0.0.1:7").as_deref(), Some("10.0.0.1:7"));
        assert_eq!(parsed("::1").as_deref(), Some("[::1]:9004"));
        assert_eq!(parsed("somewhere"), None);
    }
}
