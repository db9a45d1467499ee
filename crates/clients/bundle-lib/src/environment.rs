//! The environment variables that a node sets for its instances.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The environment of a program. Tests can build their own.
///
/// ```
/// use conduct_bundle_lib::Environment;
///
/// let environment = Environment::from_pairs([
///     ("BUNDLE_ID", "01dd0af"),
///     ("BUNDLE_TAGS", "1.4.0,blue"),
/// ]);
/// assert!(environment.is_managed());
/// assert_eq!(environment.tags().collect::<Vec<_>>(), ["1.4.0", "blue"]);
/// ```
#[derive(Clone, Debug)]
pub struct Environment {
    variables: BTreeMap<String, String>,
}

/// Another instance that was ready when this one started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Other {
    /// `http`, `tcp` or `udp`.
    pub protocol: String,
    pub address: SocketAddr,
}

/// The addresses of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// `http`, `tcp` or `udp`.
    pub protocol: String,
    /// The address to listen at.
    pub bind: SocketAddr,
    /// The address for others.
    pub public: SocketAddr,
    /// The same endpoint of other instances of the system. If it is empty, this instance is the
    /// first one, and no other starts before it has signalled its start.
    pub others: Vec<Other>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnvironmentError {
    /// Other variables of the endpoint are set.
    #[error("{variable} is not set, but others of its endpoint are")]
    Missing { variable: String },
    #[error("{variable} must be {expected}, found {value:?}")]
    Invalid { variable: String, value: String, expected: &'static str },
    #[error("{prefix}_OTHER_PROTOCOLS, _IPS and _PORTS have different lengths")]
    Others { prefix: String },
}

impl Environment {
    pub fn of_process() -> Environment {
        let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        };
        Environment { variables: std::env::vars_os().filter_map(text).collect() }
    }

    /// For tests.
    pub fn from_pairs<N, V>(pairs: impl IntoIterator<Item = (N, V)>) -> Environment
    where
        N: Into<String>,
        V: Into<String>,
    {
        let owned = |(name, value): (N, V)| (name.into(), value.into());
        Environment { variables: pairs.into_iter().map(owned).collect() }
    }

    /// Whether a node has started this program.
    pub fn is_managed(&self) -> bool {
        self.bundle_id().is_some()
    }

    /// Empty variables count as not set.
    pub fn variable(&self, name: &str) -> Option<&str> {
        let value = self.variables.get(name)?;
        (!value.is_empty()).then_some(value)
    }

    /// Digest of the bundle, and of its configuration.
    pub fn bundle_id(&self) -> Option<&str> {
        self.variable("BUNDLE_ID")
    }

    /// The name from `bundle.conf`.
    pub fn bundle_name(&self) -> Option<&str> {
        self.variable("BUNDLE_NAME")
    }

    /// The tags, which usually contain the version.
    pub fn tags(&self) -> impl Iterator<Item = &str> {
        let tags = self.variable("BUNDLE_TAGS").unwrap_or_default();
        tags.split(',').filter(|tag| !tag.is_empty())
    }

    /// Address of the node.
    pub fn host_ip(&self) -> Option<IpAddr> {
        self.variable("BUNDLE_HOST_IP")?.parse().ok()
    }

    /// The endpoint with this name in `bundle.conf`. `None` if its variables are not set.
    ///
    /// ```
    /// use conduct_bundle_lib::Environment;
    ///
    /// let environment = Environment::from_pairs([
    ///     ("FRONT_END_PROTOCOL", "http"),
    ///     ("FRONT_END_BIND_IP", "127.0.10.1"),
    ///     ("FRONT_END_BIND_PORT", "10121"),
    ///     ("BUNDLE_HOST_IP", "127.0.10.1"),
    ///     ("FRONT_END_HOST_PORT", "10121"),
    ///     ("FRONT_END_OTHER_PROTOCOLS", "http"),
    ///     ("FRONT_END_OTHER_IPS", "127.0.10.2"),
    ///     ("FRONT_END_OTHER_PORTS", "10007"),
    /// ]);
    /// let endpoint = environment.endpoint("front-end")?.expect("there is one");
    /// assert_eq!(endpoint.bind.to_string(), "127.0.10.1:10121");
    /// assert_eq!(endpoint.others[0].address.to_string(), "127.0.10.2:10007");
    /// # Ok::<(), conduct_bundle_lib::EnvironmentError>(())
    /// ```
    ///
    /// # Errors
    /// If some of its variables are missing or invalid.
    pub fn endpoint(&self, name: &str) -> Result<Option<Endpoint>, EnvironmentError> {
        let prefix = prefix(name);
        let bind_port = format!("{prefix}_BIND_PORT");
        if self.variable(&bind_port).is_none() {
            return Ok(None);
        }
        let bind_ip = format!("{prefix}_BIND_IP");
        let bind = SocketAddr::new(self.ip(&bind_ip)?, self.port(&bind_port)?);
        // Without a node, one port is enough.
        let host_port = format!("{prefix}_HOST_PORT");
        let public = SocketAddr::new(
            self.host_ip().unwrap_or(bind.ip()),
            self.variable(&host_port).map_or(Ok(bind.port()), |_| self.port(&host_port))?,
        );
        let protocol = self.variable(&format!("{prefix}_PROTOCOL"));
        Ok(Some(Endpoint {
            protocol: protocol.unwrap_or("tcp").to_owned(),
            bind,
            public,
            others: self.others(prefix)?,
        }))
    }

    /// Three lists, separated by colons. Position *i* of each describes instance *i*.
    fn others(&self, prefix: String) -> Result<Vec<Other>, EnvironmentError> {
        let names = ["PROTOCOLS", "IPS", "PORTS"].map(|name| format!("{prefix}_OTHER_{name}"));
        let list = |name: &str| match self.variable(name) {
            Some(text) => text.split(':').collect(),
            None => Vec::new(),
        };
        let [protocols, ips, ports] = names.each_ref().map(|name| list(name));
        if protocols.len() != ips.len() || ips.len() != ports.len() {
            return Err(EnvironmentError::Others { prefix });
        }
        let [_, ip_variable, port_variable] = &names;
        let mut others = Vec::new();
        for ((protocol, ip), port) in protocols.into_iter().zip(ips).zip(ports) {
            let ip = parse(ip_variable, ip, "a list of IP addresses")?;
            let port = parse(port_variable, port, "a list of port numbers")?;
            others
                .push(Other { protocol: protocol.to_owned(), address: SocketAddr::new(ip, port) });
        }
        Ok(others)
    }

    fn ip(&self, variable: &str) -> Result<IpAddr, EnvironmentError> {
        self.parsed(variable, "an IP address")
    }

    fn port(&self, variable: &str) -> Result<u16, EnvironmentError> {
        self.parsed(variable, "a port number")
    }

    fn parsed<T: std::str::FromStr>(
        &self,
        variable: &str,
        expected: &'static str,
    ) -> Result<T, EnvironmentError> {
        let value = self
            .variable(variable)
            .ok_or_else(|| EnvironmentError::Missing { variable: variable.to_owned() })?;
        parse(variable, value, expected)
    }
}

fn parse<T: std::str::FromStr>(
    variable: &str,
    value: &str,
    expected: &'static str,
) -> Result<T, EnvironmentError> {
    value.parse().map_err(|_| EnvironmentError::Invalid {
        variable: variable.to_owned(),
        value: value.to_owned(),
        expected,
    })
}

/// `front-end` → `FRONT_END`.
fn prefix(endpoint: &str) -> String {
    let fit = |letter: char| match letter.to_ascii_uppercase() {
        fit @ ('A'..='Z' | '0'..='9') => fit,
        _ => '_',
    };
    endpoint.chars().map(fit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_without_a_bundle_id_is_not_managed() {
        assert!(!Environment::from_pairs([("BUNDLE_NAME", "x")]).is_managed());
        assert!(!Environment::from_pairs([("BUNDLE_ID", "")]).is_managed());
    }

    #[test]
    fn a_missing_variable_is_named() {
        let environment = Environment::from_pairs([("WEB_BIND_PORT", "8080")]);
        let error = environment.endpoint("web").expect_err("no address");
        assert_eq!(error.to_string(), "WEB_BIND_IP is not set, but others of its endpoint are");
    }

    #[test]
    fn an_invalid_port_is_reported_with_its_value() {
        let environment =
            Environment::from_pairs([("WEB_BIND_IP", "127.0.0.1"), ("WEB_BIND_PORT", "80800")]);
        let error = environment.endpoint("web").expect_err("no port");
        assert_eq!(error.to_string(), "WEB_BIND_PORT must be a port number, found \"80800\"");
    }

    #[test]
    fn an_address_and_a_port_are_enough_without_a_node() {
        let environment =
            Environment::from_pairs([("WEB_BIND_IP", "127.0.0.1"), ("WEB_BIND_PORT", "8080")]);
        let endpoint = environment.endpoint("web").expect("fine").expect("there");
        assert_eq!(endpoint.public, endpoint.bind);
        assert!(endpoint.others.is_empty());
    }

    fn others(
        protocols: &str,
        ips: &str,
        ports: &str,
    ) -> Result<Vec<SocketAddr>, EnvironmentError> {
        let environment = Environment::from_pairs([
            ("WEB_BIND_IP", "127.0.0.1"),
            ("WEB_BIND_PORT", "8080"),
            ("WEB_OTHER_PROTOCOLS", protocols),
            ("WEB_OTHER_IPS", ips),
            ("WEB_OTHER_PORTS", ports),
        ]);
        let endpoint = environment.endpoint("web")?.expect("there is one");
        Ok(endpoint.others.iter().map(|other| other.address).collect())
    }

    #[test]
    fn the_lists_of_other_instances_are_combined_by_position() {
        let addresses = others("http:tcp", "10.0.0.1:10.0.0.2", "10001:10002").expect("valid");
        let expected = ["10.0.0.1:10001", "10.0.0.2:10002"].map(|it| it.parse().expect("valid"));
        assert_eq!(addresses, expected);
        assert_eq!(others("", "", ""), Ok(Vec::new()));
    }

    #[test]
    fn invalid_lists_name_their_variable() {
        let error = others("http", "10.0.0.1:10.0.0.2", "10001").expect_err("lengths differ");
        assert!(error.to_string().starts_with("WEB_OTHER_PROTOCOLS, _IPS"), "{error}");
        let error = others("http", "localhost", "10001").expect_err("no address");
        assert!(error.to_string().starts_with("WEB_OTHER_IPS must be"), "{error}");
    }
}
