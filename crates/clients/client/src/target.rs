//! How a node is reached: the address of its control API, and what proves who is who.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::PathBuf;
use std::str::FromStr;

use conduct_model::Digest;

const CONTROL_PORT: u16 = 9005;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Scheme {
    #[default]
    Http,
    Https,
}

/// The paths of version 1 have no prefix, those of version 2 begin with `/v2`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ApiVersion {
    One,
    #[default]
    Two,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub scheme: Scheme,
    /// A name or an IP address; IPv6 in brackets.
    pub host: String,
    pub port: u16,
    /// The prefix of all paths. It begins and ends with a slash.
    pub base_path: String,
    pub api: ApiVersion,
    pub credentials: Option<Credentials>,
    /// Replaces the certificate authorities of this machine.
    pub ca_file: Option<PathBuf>,
    /// Digest of the certificate of the cluster's authority. Only nodes of this cluster are accepted,
    /// at whatever address.
    pub authority: Option<Digest>,
    /// The socket of the daemon on this machine. Then host and port only complete the URL.
    pub socket: Option<PathBuf>,
}

#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub username: String,
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Debug output ends up in logs.
        write!(f, "Credentials({:?}, …)", self.username)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    #[error("{0:?} is not a host: use a name or an address, IPv6 in brackets, :PORT if needed")]
    Host(String),
    #[error("{0:?} is not a port: use a number from 1 to 65535")]
    Port(String),
}

impl Target {
    /// The node at `HOST` or `HOST:PORT`.
    pub fn new(host: &str) -> Result<Target, TargetError> {
        let (host, port) = split(host)?;
        Ok(Target {
            scheme: Scheme::Http,
            host: host.to_owned(),
            port: port.unwrap_or(CONTROL_PORT),
            base_path: "/".to_owned(),
            api: ApiVersion::Two,
            credentials: None,
            ca_file: None,
            authority: None,
            socket: None,
        })
    }

    /// The daemon on this machine, for its administrators.
    pub fn socket(path: PathBuf) -> Target {
        let target = Target::new("localhost").expect("it is a host");
        Target { socket: Some(path), ..target }
    }

    /// Uses an access token. Without the digest of an authority, a node on this machine is called by
    /// plain HTTP, and others need a certificate that this machine trusts.
    #[must_use]
    pub fn with_token(mut self, token: &str, authority: Option<Digest>) -> Target {
        let name = token.rsplit_once('.').map_or("", |(name, _)| name);
        self.credentials =
            Some(Credentials { username: name.to_owned(), password: token.to_owned() });
        self.authority = authority;
        self.scheme = match authority.is_none() && self.is_loopback() {
            true => Scheme::Http,
            false => Scheme::Https,
        };
        self
    }

    /// Uses `port` unless `text`, from which the target was made, has a port.
    #[must_use]
    pub fn or_port(mut self, text: &str, port: u16) -> Target {
        if matches!(split(text), Ok((_, None))) {
            self.port = port;
        }
        self
    }

    #[must_use]
    pub fn below(mut self, base_path: &str) -> Target {
        self.base_path = match base_path.trim_matches('/') {
            "" => "/".to_owned(),
            path => format!("/{path}/"),
        };
        self
    }

    /// The URL of a path in [`conduct_api::paths`].
    pub fn url(&self, path: &str) -> String {
        let path = match self.api {
            ApiVersion::One => path.strip_prefix("/v2").unwrap_or(path),
            ApiVersion::Two => path,
        };
        format!("{}{}", self.root(), path.trim_start_matches('/'))
    }

    /// For example `http://127.0.0.1:9005/`.
    pub fn root(&self) -> String {
        let Target { scheme, host, port, base_path, .. } = self;
        format!("{scheme}://{host}:{port}{base_path}")
    }

    pub fn is_loopback(&self) -> bool {
        let bare = self.host.trim_matches(['[', ']']);
        self.host == "localhost" || bare.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }
}

/// A host, and the port after it if there is one.
fn split(text: &str) -> Result<(&str, Option<u16>), TargetError> {
    let refused = || TargetError::Host(text.chars().take(100).collect());
    let (host, port) = match text.find(']') {
        Some(end) if text.starts_with('[') => {
            let ip = text[1..end].parse::<Ipv6Addr>();
            ip.map_err(|_| refused())?;
            let rest = &text[end + 1..];
            let port = rest.strip_prefix(':');
            if port.is_none() && !rest.is_empty() {
                return Err(refused());
            }
            (&text[..=end], port)
        }
        _ => {
            let (host, port) = match text.split_once(':') {
                Some((host, port)) => (host, Some(port)),
                None => (text, None),
            };
            let is_part = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
            if host.is_empty() || host.len() > 253 || !host.chars().all(is_part) {
                return Err(refused());
            }
            (host, port)
        }
    };
    let number = |port: &str| {
        let number = port.parse().ok().filter(|number| *number > 0);
        number.ok_or_else(|| TargetError::Port(port.chars().take(20).collect()))
    };
    Ok((host, port.map(number).transpose()?))
}

impl FromStr for Scheme {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Scheme, &'static str> {
        match text {
            "http" => Ok(Scheme::Http),
            "https" => Ok(Scheme::Https),
            _ => Err("use http or https"),
        }
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Scheme::Http => "http",
            Scheme::Https => "https",
        })
    }
}

impl FromStr for ApiVersion {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ApiVersion, &'static str> {
        match text {
            "1" => Ok(ApiVersion::One),
            "2" => Ok(ApiVersion::Two),
            _ => Err("use 1 or 2"),
        }
    }
}

impl fmt::Display for ApiVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ApiVersion::One => "1",
            ApiVersion::Two => "2",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_all_parts_of_the_target() {
        let target = Target::new("127.0.0.1").expect("a host");
        assert_eq!(target.url("/v2/bundles"), "http://127.0.0.1:9005/v2/bundles");
        let target = Target {
            scheme: Scheme::Https,
            api: ApiVersion::One,
            ..Target::new("[::1]:80").expect("a host").below("a/b")
        };
        assert_eq!(target.url("/v2/members"), "https://[::1]:80/a/b/members");
        assert!(target.is_loopback());
        assert!(!Target::new("example.org").expect("a host").is_loopback());
    }

    #[test]
    fn a_port_in_the_text_wins() {
        let port = |text: &str| Target::new(text).map(|it| it.or_port(text, 1).port);
        assert_eq!((port("a"), port("a:2"), port("[::1]:3")), (Ok(1), Ok(2), Ok(3)));
    }

    #[test]
    fn an_invalid_host_is_refused() {
        for text in [
            "", "a b", "a/b", "http://a", "::1", "[::1", "[x]", "[::1]x", "a:", "a:0", "a:70000",
            "a@b", "a\n", "ä",
        ] {
            assert!(Target::new(text).is_err(), "{text:?}");
        }
    }
}
