//! What the environment says. `runtime-config.sh` of a configuration bundle is the place for it.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context, anyhow, bail};
use conduct_api::Login;
use conduct_client::{Client, Limits, Scheme, Target};
use conduct_haproxy::config::{self, Tls, User};
use conduct_model::{SortedMap, SortedSet};
use conduct_routing::EndpointId;

/// HAProxy expects it before a path that does not begin at the root.
const RELATIVE_SOCKET: &str = "unix@";
/// The kernel accepts 107 bytes, and HAProxy adds to a path while it makes the socket.
const SOCKET_PATH_BYTES_MAX: usize = 90;

/// Where HAProxy runs. `program` checks the configurations in any case.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Runs {
    /// As a child of this program.
    Here { program: PathBuf },
    /// Outside of this program. The operator's script has it load its file.
    Elsewhere { program: PathBuf, script: PathBuf, with_sudo: bool },
}

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    control: Target,
    pub(crate) runs: Runs,
    pub(crate) config_file: PathBuf,
    pub(crate) template: Option<PathBuf>,
    pub(crate) override_config_dir: PathBuf,
    pub(crate) status: SocketAddr,
    pub(crate) haproxy: config::Settings,
}

impl Settings {
    pub(crate) fn from_env(get: impl Fn(&str) -> Option<String>) -> anyhow::Result<Settings> {
        let get = |name: &str| get(name).filter(|value| !value.is_empty());
        let text = |name: &str, default: &str| get(name).unwrap_or_else(|| default.to_owned());
        let node_ip = text("BUNDLE_HOST_IP", "127.0.0.1");
        let ip = |name: &str| parse::<IpAddr>(name, &text(name, &node_ip));
        let folder = std::env::current_dir().context("there is no working folder")?;
        let runs = Runs::from_env(&get)?;

        let admin_socket = match get("HAPROXY_ADMIN_SOCKET") {
            Some(path) => path,
            None => admin_socket(&folder, &runs),
        };
        let admin_socket = parse("HAPROXY_ADMIN_SOCKET", &admin_socket)?;
        let mut haproxy = config::Settings::new(ip("HAPROXY_BIND_HOST")?, admin_socket);
        if let Some(port) = get("HAPROXY_HTTP_PORT") {
            haproxy.http_port = parse("HAPROXY_HTTP_PORT", &port)?;
        }
        if let Some(certificate) = get("HAPROXY_CERTIFICATE") {
            haproxy.tls = Some(Tls {
                port: parse("HAPROXY_HTTPS_PORT", &text("HAPROXY_HTTPS_PORT", "9443"))?,
                certificate: parse("HAPROXY_CERTIFICATE", &certificate)?,
            });
        }
        haproxy.accept_proxy = switch(&get, "HAPROXY_ACCEPT_PROXY", false)?;
        haproxy.trust_forwarded = switch(&get, "HAPROXY_TRUST_FORWARDED", false)?;
        let ports = text("HAPROXY_SEND_PROXY", "");
        let ports = ports.split([',', ' ']).filter(|port| !port.is_empty());
        haproxy.send_proxy = ports
            .map(|port| parse("HAPROXY_SEND_PROXY", port))
            .collect::<Result<SortedSet<_>, _>>()?;
        let stats_port: u16 = parse("HAPROXY_STATS_PORT", &text("HAPROXY_STATS_PORT", "8999"))?;
        let stats = SocketAddr::new(ip("HAPROXY_STATS_IP")?, stats_port);
        haproxy.stats = (stats_port > 0).then_some(stats);
        if let Some(file) = get("HAPROXY_BASIC_AUTH") {
            let text = std::fs::read_to_string(&file);
            let text = text.with_context(|| format!("could not read {file}"))?;
            haproxy.users = parse_users(&text).with_context(|| format!("{file} is malformed"))?;
        }

        let address = text("CONDUCTR_CONTROL", "http://127.0.0.1:9005");
        let mut control = control_target(&address)
            .with_context(|| format!("CONDUCTR_CONTROL cannot be {address:?}"))?;
        if let Some(token) = get("CONDUCT_TOKEN") {
            let login = token.parse::<Login>().context("CONDUCT_TOKEN cannot be used")?;
            // The connection does not leave this machine.
            control = Target { scheme: Scheme::Http, ..control.with_token(&login.token, None) };
        }
        let status_port = parse("STATUS_BIND_PORT", &text("STATUS_BIND_PORT", "9009"))?;
        let template = get("CONDUCTR_HAPROXY_CONFIG_OVERRIDE").map(PathBuf::from);
        let template_folder = template.as_deref().and_then(Path::parent);
        Ok(Settings {
            control,
            runs,
            config_file: get("HAPROXY_CONFIG_FILE")
                .map_or_else(|| folder.join("haproxy.cfg"), PathBuf::from),
            override_config_dir: template_folder.map_or(folder, Path::to_owned),
            template,
            status: SocketAddr::new(ip("STATUS_BIND_IP")?, status_port),
            haproxy,
        })
    }

    pub(crate) fn admin_socket(&self) -> PathBuf {
        let socket = self.haproxy.admin_socket.as_str();
        socket.strip_prefix(RELATIVE_SOCKET).unwrap_or(socket).into()
    }

    /// For the control API of this node.
    pub(crate) fn client(&self) -> Client {
        Client::new([self.control.clone()], Limits::default())
    }
}

impl Runs {
    fn from_env(get: &impl Fn(&str) -> Option<String>) -> anyhow::Result<Runs> {
        let program = get("HAPROXY_PROGRAM").unwrap_or_else(|| "haproxy".to_owned()).into();
        let script =
            get("HAPROXY_RELOAD_SCRIPT_SOURCE").or_else(|| get("CONDUCTR_RELOADHAPROXY_SCRIPT"));
        let Some(source) = script.map(PathBuf::from) else {
            return Ok(Runs::Here { program });
        };
        let is_root = nix::unistd::geteuid().is_root();
        let with_sudo = switch(get, "CONDUCTR_HAPROXY_USE_SUDO", !is_root)?;
        let mut script = source;
        if let Some(location) = get("HAPROXY_RELOAD_SCRIPT_LOCATION").map(PathBuf::from) {
            // The copy has a fixed path, which the rules of sudo can name.
            std::fs::copy(&script, &location).with_context(|| {
                format!("could not copy {} to {}", script.display(), location.display())
            })?;
            script = location;
        }
        Ok(Runs::Elsewhere { program, script, with_sudo })
    }

    pub(crate) fn program(&self) -> &Path {
        let (Runs::Here { program } | Runs::Elsewhere { program, .. }) = self;
        program
    }
}

/// The kernel accepts only short paths of sockets, and folders of instances are deep. A HAProxy of
/// our own works in the same folder, so the name is enough. Another one finds the folder in `/proc`.
fn admin_socket(folder: &Path, runs: &Runs) -> String {
    let name = "haproxy-admin.sock";
    let path = folder.join(name);
    match runs {
        _ if path.as_os_str().len() <= SOCKET_PATH_BYTES_MAX => path.display().to_string(),
        Runs::Here { .. } => format!("{RELATIVE_SOCKET}{name}"),
        Runs::Elsewhere { .. } => format!("/proc/{}/cwd/{name}", std::process::id()),
    }
}

fn parse<T>(name: &str, text: &str) -> anyhow::Result<T>
where
    T: FromStr<Err: std::error::Error + Send + Sync + 'static>,
{
    text.parse().with_context(|| format!("{name} cannot be {text:?}"))
}

/// Instances are told the address of the control API as `http://HOST:PORT`, perhaps with a path.
fn control_target(text: &str) -> anyhow::Result<Target> {
    let place = text.strip_prefix("http://").unwrap_or(text);
    let (host, path) = place.split_once('/').unwrap_or((place, ""));
    Ok(Target::new(host)?.below(path))
}

fn switch(
    get: &impl Fn(&str) -> Option<String>,
    name: &str,
    default: bool,
) -> anyhow::Result<bool> {
    match get(name).as_deref() {
        None => Ok(default),
        Some("true" | "on" | "yes") => Ok(true),
        Some("false" | "off" | "no") => Ok(false),
        Some(other) => bail!("{name} is true or false, not {other:?}"),
    }
}

/// One user per line, `bundle/endpoint user password`. A password may be hashed by `crypt(3)`.
fn parse_users(text: &str) -> anyhow::Result<SortedMap<EndpointId, Vec<User>>> {
    let mut users: SortedMap<EndpointId, Vec<User>> = SortedMap::new();
    for (number, line) in text.lines().map(str::trim).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let parse = || {
            let words: Vec<&str> = line.splitn(3, ' ').collect();
            let [endpoint, name, password] = words[..] else {
                return Err(anyhow!("a line is: bundle/endpoint user password"));
            };
            let (bundle, endpoint) =
                endpoint.split_once('/').context("the first word is: bundle/endpoint")?;
            let endpoint = EndpointId { bundle: bundle.parse()?, endpoint: endpoint.parse()? };
            Ok((endpoint, User::new(name, password)?))
        };
        let (endpoint, user) = parse().with_context(|| format!("line {}", number + 1))?;
        users.entry(endpoint).or_default().push(user);
    }
    Ok(users)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(lines: &[(&str, &str)]) -> anyhow::Result<Settings> {
        Settings::from_env(|name| {
            let line = lines.iter().find(|(known, _)| *known == name);
            line.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn by_default_it_listens_at_the_address_of_its_node() {
        let settings = read(&[("BUNDLE_HOST_IP", "127.0.10.2")]).unwrap();
        assert_eq!(settings.haproxy.bind_host.to_string(), "127.0.10.2");
        assert_eq!(settings.haproxy.http_port.get(), 9000);
        assert_eq!(settings.status.to_string(), "127.0.10.2:9009");
        assert_eq!(settings.haproxy.stats.unwrap().to_string(), "127.0.10.2:8999");
        assert!(matches!(settings.runs, Runs::Here { .. }));
    }

    #[test]
    fn a_wrong_value_is_refused_with_the_name_of_its_variable() {
        for (name, value, message) in [
            ("HAPROXY_BIND_HOST", "here", "HAPROXY_BIND_HOST cannot be \"here\""),
            ("HAPROXY_HTTP_PORT", "0", "HAPROXY_HTTP_PORT cannot be \"0\""),
            ("HAPROXY_SEND_PROXY", "1, x", "HAPROXY_SEND_PROXY cannot be \"x\""),
            ("HAPROXY_ACCEPT_PROXY", "maybe", "HAPROXY_ACCEPT_PROXY is true or false"),
            ("HAPROXY_CERTIFICATE", "a'b", "HAPROXY_CERTIFICATE cannot be"),
        ] {
            let refused = read(&[(name, value)]).unwrap_err().to_string();
            assert!(refused.contains(message), "{refused}");
        }
    }

    #[test]
    fn files_of_a_template_are_beside_it() {
        let settings = read(&[("CONDUCTR_HAPROXY_CONFIG_OVERRIDE", "/conf/haproxy.tmpl")]).unwrap();
        assert_eq!(settings.override_config_dir, Path::new("/conf"));
    }

    #[test]
    fn a_file_of_users_has_a_line_for_each() {
        let users =
            parse_users("# staff\nshop/web me secret word\n\nshop/web you $5$x$y\n").unwrap();
        assert_eq!(users.values().map(Vec::len).collect::<Vec<_>>(), [2]);
        let refused = parse_users("shop/web me secret\nshop me").unwrap_err();
        assert_eq!(format!("{refused:#}"), "line 2: a line is: bundle/endpoint user password");
        assert!(parse_users("shop/web m:e secret").is_err());
    }
}
