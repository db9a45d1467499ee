//! Where requests are led: rules for proxies, and addresses in the service locator.

use std::fmt::Display;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::str::FromStr;

use conduct_model::{HttpRule, Login, PathMatch, RouteOptions};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

/// Requests and ports that proxies forward to an endpoint. At least one of the three is given.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Acl {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpAcl>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tcp: Option<PortAcl>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub udp: Option<PortAcl>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct HttpAcl {
    pub requests: Vec<HttpRequest>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct PortAcl {
    /// Ports.
    pub requests: Vec<u16>,
}

/// HTTP requests, selected by exactly one of `path`, `pathBeg` and `pathRegex`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct HttpRequest {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Paths with this prefix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_beg: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_regex: Option<String>,
    /// Only this host, or with `*.example.com` all hosts below that name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Only this method.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// Replaces the part of the path that was matched.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rewrite: Option<String>,
    /// What the ingress does besides passing requests on: `https`, `redirect`, `headers` and others.
    #[serde(skip_serializing_if = "RouteOptions::is_empty")]
    #[schema(value_type = Object)]
    pub options: RouteOptions,
}

impl Acl {
    /// Without the hashes of passwords, which could be guessed, and the values of headers for the instance.
    pub fn masked(mut self) -> Acl {
        for request in self.http.iter_mut().flat_map(|it| &mut it.requests) {
            let logins = &mut request.options.basic_auth;
            *logins = logins.iter().map(Login::masked).collect();
            for value in request.options.request_headers.values_mut() {
                *value = "***".parse().expect("it is a valid value");
            }
        }
        self
    }
}

impl From<&conduct_model::Acl> for Acl {
    fn from(acl: &conduct_model::Acl) -> Acl {
        let ports = |ports: &[NonZeroU16]| {
            let requests: Vec<u16> = ports.iter().map(|port| port.get()).collect();
            (!requests.is_empty()).then_some(PortAcl { requests })
        };
        let requests: Vec<HttpRequest> = acl.http.iter().map(HttpRequest::from).collect();
        Acl {
            http: (!requests.is_empty()).then_some(HttpAcl { requests }),
            tcp: ports(&acl.tcp),
            udp: ports(&acl.udp),
        }
    }
}

impl From<&HttpRule> for HttpRequest {
    fn from(rule: &HttpRule) -> HttpRequest {
        let mut request = HttpRequest {
            host: rule.host().map(ToString::to_string),
            method: rule.method().map(ToString::to_string),
            rewrite: rule.rewrite().map(ToString::to_string),
            options: rule.options().clone(),
            ..HttpRequest::default()
        };
        match rule.matcher() {
            PathMatch::Exact(path) => request.path = Some(path.to_string()),
            PathMatch::Prefix(path) => request.path_beg = Some(path.to_string()),
            PathMatch::Regex(regex) => request.path_regex = Some(regex.to_string()),
        }
        request
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid rule for a proxy: {0}")]
pub struct AclError(String);

impl TryFrom<&Acl> for conduct_model::Acl {
    type Error = AclError;

    fn try_from(acl: &Acl) -> Result<conduct_model::Acl, AclError> {
        let ports = |acl: &Option<PortAcl>| {
            let ports = acl.iter().flat_map(|acl| &acl.requests);
            let port = |port: &u16| {
                let refused = || AclError("a port is a number from 1 to 65535".to_owned());
                NonZeroU16::new(*port).ok_or_else(refused)
            };
            ports.map(port).collect::<Result<Vec<_>, _>>()
        };
        let requests = acl.http.iter().flat_map(|http| &http.requests);
        Ok(conduct_model::Acl {
            http: requests.map(HttpRule::try_from).collect::<Result<_, _>>()?,
            tcp: ports(&acl.tcp)?,
            udp: ports(&acl.udp)?,
        })
    }
}

impl TryFrom<&HttpRequest> for HttpRule {
    type Error = AclError;

    fn try_from(request: &HttpRequest) -> Result<HttpRule, AclError> {
        fn parsed<T: FromStr<Err: Display>>(text: Option<&String>) -> Result<Option<T>, AclError> {
            let value = text.map(|text| text.parse()).transpose();
            value.map_err(refused)
        }
        fn refused(error: impl Display) -> AclError {
            AclError(error.to_string())
        }
        let exact = parsed(request.path.as_ref())?.map(PathMatch::Exact);
        let prefix = parsed(request.path_beg.as_ref())?.map(PathMatch::Prefix);
        let regex = parsed(request.path_regex.as_ref())?.map(PathMatch::Regex);
        let mut given = [exact, prefix, regex].into_iter().flatten();
        let (Some(matcher), None) = (given.next(), given.next()) else {
            return Err(refused("give one of path, pathBeg and pathRegex"));
        };
        let (method, rewrite) =
            (parsed(request.method.as_ref())?, parsed(request.rewrite.as_ref())?);
        let rule = HttpRule::new(matcher, method, rewrite).map_err(refused)?;
        Ok(rule.at_host(parsed(request.host.as_ref())?).with_options(request.options.clone()))
    }
}

/// What a proxy needs to know.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Routes {
    /// Names this version of the routes. A proxy sends it back once it has applied them.
    pub routing: String,
    /// All endpoints with rules, also those without a ready instance.
    pub endpoints: Vec<ExposedEndpoint>,
    /// Paths and ports that several bundles claim, in sentences.
    pub clashes: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExposedEndpoint {
    pub bundle_id: String,
    pub bundle_name: String,
    pub system: String,
    pub system_version: String,
    /// The service of which the bundle is a numbered replica. Its replicas share their ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_of: Option<String>,
    /// When two bundles of one system claim the same, the one that was loaded first gets it.
    pub loaded_at: Timestamp,
    /// Name of the endpoint.
    pub endpoint: String,
    pub acls: Vec<Acl>,
    /// Ready instances.
    pub servers: Vec<ServerAddress>,
    /// The bundle should have instances. While none is ready, its requests get the status 503.
    #[serde(default)]
    pub is_wanted: bool,
    /// During a rollout of the bundle, and while it is autoscaled by requests. The proxy should report
    /// its requests then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<Share>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_limit: Option<crate::RateLimit>,
}

/// Which requests a release gets during a rollout.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Share {
    /// Each request has a number from 0 to 99. The release gets those from the first up to the second,
    /// without the second. Missing if all instances get equal shares.
    #[schema(value_type = Option<Vec<u8>>)]
    pub numbers: Option<[u8; 2]>,
    /// A caller keeps its number in the cookie `conduct-canary`.
    pub is_sticky: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, ToSchema)]
pub struct ServerAddress {
    #[schema(value_type = String)]
    pub host: IpAddr,
    pub port: u16,
}

/// Where a service listens: a ready instance, or an address outside the cluster.
#[derive(
    Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "camelCase", default)]
pub struct ServiceHost {
    /// For example `http`.
    pub protocol: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipv4_host: Option<String>,
    /// Preferred when both addresses are given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipv6_host: Option<String>,
    /// The name that the service's certificate has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_name: Option<String>,
    pub port: u16,
    /// Prefix of all paths.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// `basic` when the service wants `userInfo`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authorization: Option<String>,
    /// `user:password`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_info: Option<String>,
}

impl ServiceHost {
    /// `host:port`. A name is preferred to an address, so that certificates can be verified.
    pub fn authority(&self) -> String {
        let host = match (&self.host_name, &self.ipv6_host, &self.ipv4_host) {
            (Some(name), _, _) => name.clone(),
            (None, Some(ip), _) => format!("[{ip}]"),
            (None, None, ip) => ip.clone().unwrap_or_default(),
        };
        format!("{host}:{}", self.port)
    }

    /// The URL for a request to `path`, which begins with a slash or is empty.
    pub fn location(&self, path: &str) -> String {
        let prefix = self.path.as_deref().unwrap_or_default();
        let prefix = prefix.strip_suffix('/').unwrap_or(prefix);
        format!("{}://{}{prefix}{path}", self.protocol, self.authority())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_reads_back_as_it_was_written() {
        let regex = PathMatch::Regex("^/u/(.*)$".parse().unwrap());
        let prefix = PathMatch::Prefix("/orders".parse().unwrap());
        let host = Some("*.example.com".parse().unwrap());
        let regex = HttpRule::new(regex, None, Some("/\\1".parse().unwrap())).unwrap();
        let prefix = HttpRule::new(prefix, Some("GET".parse().unwrap()), None).unwrap();
        let acl = conduct_model::Acl {
            http: vec![prefix, regex.at_host(host)],
            tcp: vec![NonZeroU16::new(7007).unwrap()],
            udp: vec![],
        };
        let sent = Acl::from(&acl);
        assert_eq!(conduct_model::Acl::try_from(&sent), Ok(acl));
        assert_eq!(
            serde_json::to_string(&sent).unwrap(),
            r#"{"http":{"requests":[{"pathBeg":"/orders","method":"GET"},{"pathRegex":"^/u/(.*)$","host":"*.example.com","rewrite":"/\\1"}]},"tcp":{"requests":[7007]}}"#
        );
    }

    #[test]
    fn an_invalid_rule_is_refused_with_the_reason() {
        for (text, reason) in [
            (r#"{"http":{"requests":[{}]}}"#, "one of path"),
            (r#"{"http":{"requests":[{"path":"/","pathBeg":"/"}]}}"#, "one of path"),
            (r#"{"http":{"requests":[{"path":"a b"}]}}"#, "begins with /"),
            (r#"{"tcp":{"requests":[0]}}"#, "from 1 to 65535"),
        ] {
            let acl: Acl = serde_json::from_str(text).unwrap();
            let refused = conduct_model::Acl::try_from(&acl).unwrap_err().to_string();
            assert!(refused.contains(reason), "{refused}");
        }
    }

    #[test]
    fn a_location_drops_nothing_and_adds_nothing() {
        let host = ServiceHost {
            protocol: "http".to_owned(),
            ipv4_host: Some("10.0.0.7".to_owned()),
            port: 10_121,
            ..ServiceHost::default()
        };
        assert_eq!(host.location(""), "http://10.0.0.7:10121");
        assert_eq!(host.location("/123?x=1"), "http://10.0.0.7:10121/123?x=1");
        let external = ServiceHost {
            protocol: "https".to_owned(),
            host_name: Some("name.example".to_owned()),
            path: Some("/root/".to_owned()),
            port: 9000,
            ..host.clone()
        };
        assert_eq!(external.location("/a"), "https://name.example:9000/root/a");
        let six = ServiceHost { ipv6_host: Some("fe80::1".to_owned()), ..host };
        assert_eq!(six.authority(), "[fe80::1]:10121");
    }
}
