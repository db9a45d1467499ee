//! What the ingress does with the requests of one rule, besides passing them on.

use std::borrow::Borrow;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::SortedMap;
use crate::names::text_type;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteOptions {
    /// The host gets a certificate, and requests without TLS are redirected.
    #[serde(skip_serializing_if = "is_default")]
    pub https: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub redirect: Option<RedirectTarget>,
    /// They replace those of responses. An empty value removes a header.
    #[serde(skip_serializing_if = "is_default")]
    pub headers: SortedMap<FieldName, FieldValue>,
    /// The same for requests.
    #[serde(skip_serializing_if = "is_default")]
    pub request_headers: SortedMap<FieldName, FieldValue>,
    #[serde(skip_serializing_if = "is_default")]
    pub hsts_seconds: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub compress: bool,
    /// Without any, no login is needed.
    #[serde(skip_serializing_if = "is_default")]
    pub basic_auth: Vec<Login>,
    /// Without any, all addresses are allowed.
    #[serde(skip_serializing_if = "is_default")]
    pub allow: Vec<Cidr>,
    #[serde(skip_serializing_if = "is_default")]
    pub max_body_bytes: Option<u64>,
    /// For the head of a response, and for each piece of a body.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_ms: Option<u64>,
    /// A cookie keeps a caller at one instance.
    #[serde(skip_serializing_if = "is_default")]
    pub sticky: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub protocol: RouteProtocol,
    /// HTML for callers while no instance answers.
    #[serde(skip_serializing_if = "is_default")]
    pub error_page: Option<String>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl RouteOptions {
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }

    /// Whether instances that have asked for `other` may get the requests that these options let through.
    pub fn can_serve_for(&self, other: &RouteOptions) -> bool {
        let is_protected_alike =
            (&self.basic_auth, &self.allow) == (&other.basic_auth, &other.allow);
        self.protocol == other.protocol && (is_protected_alike || !other.is_protected())
    }

    /// Whether some callers must not reach the instances.
    pub fn is_protected(&self) -> bool {
        !self.basic_auth.is_empty() || !self.allow.is_empty()
    }
}

/// What the ingress speaks with instances.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RouteProtocol {
    #[default]
    Http,
    Https,
    /// HTTP/2 without TLS.
    Grpc,
    Grpcs,
}

impl RouteProtocol {
    pub const WORDS: [&str; 4] = ["http", "https", "grpc", "grpcs"];

    pub fn has_tls(self) -> bool {
        matches!(self, RouteProtocol::Https | RouteProtocol::Grpcs)
    }

    pub fn is_http2(self) -> bool {
        matches!(self, RouteProtocol::Grpc | RouteProtocol::Grpcs)
    }
}

impl FromStr for RouteProtocol {
    type Err = RouteOptionError;

    fn from_str(text: &str) -> Result<RouteProtocol, RouteOptionError> {
        use RouteProtocol::{Grpc, Grpcs, Http, Https};
        let index = RouteProtocol::WORDS.iter().position(|it| *it == text);
        Ok([Http, Https, Grpc, Grpcs][index.ok_or(RouteOptionError::Protocol)?])
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteOptionError {
    #[error("the protocol is one of http, https, grpc and grpcs")]
    Protocol,
    #[error("a header's name has 1 to 64 letters, digits and dashes")]
    FieldName,
    #[error("the ingress sets the header {0} itself")]
    ReservedField(String),
    #[error("a header's value is one line of up to 4096 ASCII characters")]
    FieldValue,
    #[error("redirect to a host such as example.com, or to a URL such as https://example.com/shop")]
    Redirect,
    #[error(
        "a login is USER:HASH with a hash of bcrypt and a cost of up to 14; make one with: \
         htpasswd -nB USER (in a Compose file, write each $ twice)"
    )]
    Login,
    #[error("write an IP address, or a range such as 10.0.0.0/8")]
    Cidr,
}

text_type!(
    /// The name of a header, in small letters.
    FieldName, RouteOptionError, |text| {
        const RESERVED: [&str; 7] =
            ["connection", "content-length", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"];
        let may_hold = |it: u8| it.is_ascii_lowercase() || it.is_ascii_digit() || b"-_".contains(&it);
        match (1..=64).contains(&text.len()) && text.bytes().all(may_hold) {
            _ if RESERVED.contains(&text.replace('_', "-").as_str()) => Err(RouteOptionError::ReservedField(text.to_owned())),
            true => Ok(()),
            false => Err(RouteOptionError::FieldName),
        }
    }
);

text_type!(FieldValue, RouteOptionError, |text| {
    let is_line = text.len() <= 4096 && text.bytes().all(|it| it == b' ' || it.is_ascii_graphic());
    is_line.then_some(()).ok_or(RouteOptionError::FieldValue)
});

text_type!(
    /// A host, or a URL without a query. The path and the query of the request are appended.
    RedirectTarget, RouteOptionError, |text| {
        let url = text.strip_prefix("https://").or(text.strip_prefix("http://"));
        let may_hold = |c: char| c.is_ascii_alphanumeric() || "-.".contains(c) || url.is_some() && ":/_~%".contains(c);
        let rest = url.unwrap_or(text);
        let is_valid = text.len() <= 1024
            && rest.starts_with(|c: char| c.is_ascii_alphanumeric())
            && rest.chars().all(may_hold);
        is_valid.then_some(()).ok_or(RouteOptionError::Redirect)
    }
);

text_type!(
    /// A line of `htpasswd -B`.
    Login, RouteOptionError, |text| {
        let (user, hash) = text.split_once(':').ok_or(RouteOptionError::Login)?;
        let ["", "2a" | "2b" | "2y", cost, rest] = hash.split('$').collect::<Vec<_>>()[..] else {
            return Err(RouteOptionError::Login);
        };
        // Each step of the cost doubles the time for which a caller can keep a processor busy.
        let is_valid = (1..=128).contains(&user.len())
            && cost.len() == 2
            && cost.parse().is_ok_and(|it: u8| (4..=14).contains(&it))
            && rest.len() == 53
            && rest.bytes().all(|it| it.is_ascii_alphanumeric() || b"./".contains(&it));
        is_valid.then_some(()).ok_or(RouteOptionError::Login)
    }
);

impl Login {
    pub fn user_and_hash(&self) -> (&str, &str) {
        self.0.split_once(':').unwrap_or_default()
    }

    /// The same user with a hash that no password has, for people who may only look.
    pub fn masked(&self) -> Login {
        Login(format!("{}:$2y$04${}", self.user_and_hash().0, ".".repeat(53)))
    }
}

/// A range of IPv4 or IPv6 addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Cidr {
    first: IpAddr,
    prefix_bits: u32,
}

impl Cidr {
    pub fn contains(self, address: IpAddr) -> bool {
        let difference = match (self.first, address.to_canonical()) {
            (IpAddr::V4(one), IpAddr::V4(other)) => {
                u128::from(one.to_bits() ^ other.to_bits()) << 96
            }
            (IpAddr::V6(one), IpAddr::V6(other)) => one.to_bits() ^ other.to_bits(),
            _ => return false,
        };
        difference.leading_zeros() >= self.prefix_bits
    }
}

impl FromStr for Cidr {
    type Err = RouteOptionError;

    fn from_str(text: &str) -> Result<Cidr, RouteOptionError> {
        let (first, prefix) = text.split_once('/').map_or((text, None), |it| (it.0, Some(it.1)));
        let first: IpAddr = first.parse().map_err(|_| RouteOptionError::Cidr)?;
        let bits = if first.is_ipv4() { 32 } else { 128 };
        let prefix_bits = prefix.map_or(Some(bits), |it| it.parse().ok()).filter(|it| *it <= bits);
        Ok(Cidr { first, prefix_bits: prefix_bits.ok_or(RouteOptionError::Cidr)? })
    }
}

impl TryFrom<String> for Cidr {
    type Error = RouteOptionError;

    fn try_from(text: String) -> Result<Cidr, RouteOptionError> {
        text.parse()
    }
}

impl From<Cidr> for String {
    fn from(range: Cidr) -> String {
        format!("{}/{}", range.first, range.prefix_bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_the_addresses_with_its_prefix_and_of_its_family() {
        let has =
            |range: &str, ip: &str| range.parse::<Cidr>().unwrap().contains(ip.parse().unwrap());
        assert!(has("10.0.0.0/8", "10.255.0.1") && has("10.0.0.0/8", "::ffff:10.0.0.1"));
        assert!(!has("10.0.0.0/8", "11.0.0.0") && !has("10.0.0.1", "10.0.0.0"));
        assert!(has("0.0.0.0/0", "255.0.0.1") && !has("0.0.0.0/0", "2001:db8::1"));
        assert!(has("2001:db8::/32", "2001:db8:1::") && !has("2001:db8::/32", "2001:db9::"));
        assert!("10.0.0.0/33".parse::<Cidr>().is_err());
    }

    #[test]
    fn no_option_can_add_a_line_to_a_response() {
        assert!("a\r\nb: c".parse::<FieldValue>().is_err());
        assert!("a: b".parse::<FieldName>().is_err());
        assert!("content-length".parse::<FieldName>().is_err());
        assert!("https://a.example/\r\n".parse::<RedirectTarget>().is_err());
    }
}
