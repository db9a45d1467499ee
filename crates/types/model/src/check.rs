//! The built-in command `check`: it signals the start of components that cannot do so themselves, as
//! soon as their addresses answer.

use std::net::Ipv6Addr;
use std::str::FromStr;

use crate::Span;
use crate::acl::{UriError, UriPath, UriQuery};
use crate::choices::BindProtocol;
use crate::names::{EnvName, WordError};

const COUNT_MAX: u32 = 10_000;
const SECONDS_MAX: u64 = 86_400;

/// When a bundle is loaded, its addresses contain variables. When the instance starts, the shell has
/// replaced them, and the same words are parsed again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Check {
    /// At least one.
    pub addresses: Vec<Address>,
    pub needed: Needed,
    /// Before the first try.
    pub initial_delay: Span,
    /// Of one try.
    pub connection_timeout: Span,
    /// HTTP statuses that pass. If it is empty, 2xx and 3xx do.
    pub statuses: Vec<u16>,
    /// None if nothing is checked after the start.
    pub liveness: Option<Liveness>,
}

/// How many addresses have to answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Needed {
    All,
    Any,
}

/// How an instance is checked after its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Liveness {
    pub interval: Span,
    pub timeout: Span,
    /// Failed tries in a row after which the instance counts as dead.
    pub failures: u32,
}

impl Default for Liveness {
    fn default() -> Liveness {
        Liveness { interval: Span::secs(10), timeout: Span::secs(5), failures: 3 }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    #[error("check needs an address such as $WEB_HOST or http://host:port/path")]
    NoAddress,
    #[error("check has no option {0}")]
    Option(String),
    #[error("the option {0} of check needs a value")]
    Value(String),
    #[error("the option {option} of check takes {wanted}, not {found:?}")]
    Number { option: String, wanted: &'static str, found: String },
    #[error("{address:?} is no address to check")]
    Address { address: String, source: AddressError },
}

impl Check {
    /// The name of the component that runs the check.
    pub const COMPONENT: &str = "bundle-status";

    /// The first word of the start command.
    pub const COMMAND: &'static str = "check";

    /// Parses the words behind `check`.
    pub fn parse<'a>(words: impl IntoIterator<Item = &'a str>) -> Result<Check, CheckError> {
        let mut words = words.into_iter();
        let mut check = Check {
            addresses: Vec::new(),
            needed: Needed::All,
            initial_delay: Span::ZERO,
            connection_timeout: Span::secs(5),
            statuses: Vec::new(),
            liveness: None,
        };
        while let Some(word) = words.next() {
            let (option, attached) = match word.split_once('=') {
                Some((option, value)) if word.starts_with("--") => (option, Some(value)),
                _ => (word, None),
            };
            let mut value =
                || attached.or_else(|| words.next()).ok_or(CheckError::Value(option.to_owned()));
            match option {
                "--any-address" | "--any-addresses" => check.needed = Needed::Any,
                "--initial-delay" => check.initial_delay = seconds(option, value()?, 0)?,
                "--connection-timeout" => check.connection_timeout = seconds(option, value()?, 1)?,
                "--liveness-interval" => check.liveness().interval = seconds(option, value()?, 1)?,
                "--liveness-timeout" => check.liveness().timeout = seconds(option, value()?, 1)?,
                "--liveness-failures" => {
                    let found = value()?;
                    let count = found.parse().ok().filter(|count| (1..=COUNT_MAX).contains(count));
                    check.liveness().failures = count
                        .ok_or_else(|| no_number(option, "a number from 1 to 10000", found))?;
                }
                "--status" => {
                    for found in value()?.split(',') {
                        let status = found.parse::<u16>().ok().filter(|it| (100..600).contains(it));
                        let wrong = || no_number(option, "HTTP statuses such as 200,401", found);
                        check.statuses.push(status.ok_or_else(wrong)?);
                    }
                }
                "--liveness" => {
                    check.liveness();
                }
                option if option.starts_with('-') => {
                    return Err(CheckError::Option(option.chars().take(64).collect()));
                }
                address => {
                    let parsed = address.parse().map_err(|source| CheckError::Address {
                        address: address.chars().take(200).collect(),
                        source,
                    });
                    check.addresses.push(parsed?);
                }
            }
        }
        if check.addresses.is_empty() { Err(CheckError::NoAddress) } else { Ok(check) }
    }

    fn liveness(&mut self) -> &mut Liveness {
        self.liveness.get_or_insert_default()
    }
}

fn seconds(option: &str, found: &str, min_millis: u64) -> Result<Span, CheckError> {
    let wanted = if min_millis > 0 { "seconds, more than none" } else { "seconds" };
    let span = parse_seconds(found).filter(|span| span.as_millis() >= min_millis);
    span.ok_or_else(|| no_number(option, wanted, found))
}

fn no_number(option: &str, wanted: &'static str, found: &str) -> CheckError {
    CheckError::Number {
        option: option.to_owned(),
        wanted,
        found: found.chars().take(64).collect(),
    }
}

/// Accepts up to three decimals, and ignores more.
fn parse_seconds(text: &str) -> Option<Span> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_number =
        |digits: &str| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number(whole) || !is_number(fraction) {
        return None;
    }
    let seconds: u64 = whole.parse().ok().filter(|seconds| *seconds <= SECONDS_MAX)?;
    let millis: u64 = format!("{fraction:0<3}").get(..3)?.parse().ok()?;
    Some(Span::millis(seconds * 1000 + millis))
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Address {
    /// First waits until the bundle's containers are built and run.
    pub after_docker: bool,
    pub target: Target,
    /// Only for HTTP.
    pub path: Option<UriPath>,
    /// Without the three settings below, which are parameters too.
    pub query: Option<UriQuery>,
    pub retry_count: u32,
    pub retry_delay: Span,
    pub docker_timeout: Span,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Target {
    /// A variable such as `WEB_HOST`, which the shell replaces at the start.
    Variable(EnvName),
    Socket {
        protocol: BindProtocol,
        /// An IPv6 address is in brackets.
        host: String,
        port: u16,
    },
    /// Variables or commands in other places. Only the shell can tell what they become.
    Later(String),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("it begins with none of $NAME, http:// and tcp://")]
    Scheme,
    #[error("only /path or ?parameters can follow the variable")]
    AfterVariable,
    #[error("the variable is wrong")]
    Variable(#[source] WordError),
    #[error("it has no host")]
    Host,
    #[error("it has no port")]
    Port,
    #[error("an address of tcp:// or udp:// has no path")]
    Path,
    #[error("its path or its parameters are wrong")]
    Uri(#[source] UriError),
    #[error("{name} is a number, not {found:?}")]
    Setting { name: &'static str, found: String },
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Address, AddressError> {
        let bare = text.strip_prefix("docker+").unwrap_or(text);
        let (target, rest) = match bare.strip_prefix('$') {
            Some(variable) if !bare.starts_with("$(") => parse_variable(bare, variable)?,
            _ if bare.contains('$') => (Target::Later(bare.to_owned()), ""),
            _ => parse_socket(bare)?,
        };
        let mut address = Address {
            after_docker: text.starts_with("docker+"),
            target,
            path: None,
            query: None,
            retry_count: 60,
            retry_delay: Span::secs(1),
            docker_timeout: Span::secs(60),
        };

        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let has_path = !matches!(
            address.target,
            Target::Socket { protocol: BindProtocol::Tcp | BindProtocol::Udp, .. }
        );
        if has_path && !path.is_empty() {
            address.path = Some(path.parse().map_err(AddressError::Uri)?);
        } else if !["", "/"].contains(&path) {
            return Err(AddressError::Path);
        }
        let mut others = Vec::new();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            if !address.set(parameter)? {
                others.push(parameter);
            }
        }
        if !others.is_empty() {
            address.query = Some(others.join("&").parse().map_err(AddressError::Uri)?);
        }
        Ok(address)
    }
}

impl Address {
    /// Whether the parameter is one of the settings.
    fn set(&mut self, parameter: &str) -> Result<bool, AddressError> {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        let refused =
            |name| AddressError::Setting { name, found: value.chars().take(64).collect() };
        let seconds = |name| parse_seconds(value).ok_or_else(|| refused(name));
        match name {
            "retry-count" => {
                let count = value.parse().ok().filter(|count| *count <= COUNT_MAX);
                self.retry_count = count.ok_or_else(|| refused("retry-count"))?;
            }
            "retry-delay" => self.retry_delay = seconds("retry-delay")?,
            "docker-timeout" => self.docker_timeout = seconds("docker-timeout")?,
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Parses `NAME…` or `{NAME}…`, which stand behind the dollar of `bare`.
fn parse_variable<'a>(bare: &str, variable: &'a str) -> Result<(Target, &'a str), AddressError> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let (name, rest) = match variable.strip_prefix('{') {
        Some(braced) => braced.split_once('}').ok_or(AddressError::AfterVariable)?,
        None => variable.split_at(variable.find(|c| !is_name(c)).unwrap_or(variable.len())),
    };
    let name = name.parse().map_err(AddressError::Variable)?;
    match rest.chars().next() {
        // As in `$WEB_PROTOCOL://$WEB_HOST`.
        _ if rest.contains('$') => Ok((Target::Later(bare.to_owned()), "")),
        None | Some('/' | '?') => Ok((Target::Variable(name), rest)),
        Some(_) => Err(AddressError::AfterVariable),
    }
}

/// Parses `scheme://host:port…`.
fn parse_socket(text: &str) -> Result<(Target, &str), AddressError> {
    let (scheme, rest) = text.split_once("://").ok_or(AddressError::Scheme)?;
    let protocol: BindProtocol = scheme.parse().map_err(|_| AddressError::Scheme)?;
    let (authority, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (authority, None),
    };
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(v6) => v6.parse::<Ipv6Addr>().is_ok(),
        None => host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)),
    };
    if host.is_empty() || !is_host {
        return Err(AddressError::Host);
    }
    let port = match port {
        Some(port) => port.parse().ok().filter(|port| *port > 0).ok_or(AddressError::Port)?,
        None if protocol == BindProtocol::Http => 80,
        None => return Err(AddressError::Port),
    };
    Ok((Target::Socket { protocol, host: host.to_owned(), port }, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Check, CheckError> {
        Check::parse(line.split(' ').filter(|word| !word.is_empty()))
    }

    #[test]
    fn options_may_stand_anywhere_and_have_their_value_either_way() {
        let check =
            parse("--any-address $WEB_HOST --initial-delay 1.5 --connection-timeout=3 $OTHER_HOST");
        let check = check.unwrap();
        assert_eq!(check.addresses.len(), 2);
        assert_eq!(check.needed, Needed::Any);
        assert_eq!(check.initial_delay, Span::millis(1500));
        assert_eq!(check.connection_timeout, Span::secs(3));
        assert_eq!(check.liveness, None);
        assert_eq!(parse("--any-addresses $A").unwrap().needed, Needed::Any);
        assert_eq!(parse("$A").unwrap().needed, Needed::All);
        assert_eq!(parse("--status 200,401 $A").unwrap().statuses, [200, 401]);
    }

    #[test]
    fn liveness_is_watched_when_asked_for() {
        assert_eq!(parse("--liveness $A").unwrap().liveness, Some(Liveness::default()));
        let liveness = parse("--liveness-interval 2 --liveness-failures 5 $A").unwrap().liveness;
        let expected = Liveness { interval: Span::secs(2), failures: 5, ..Liveness::default() };
        assert_eq!(liveness, Some(expected));
    }

    #[test]
    fn what_check_does_not_understand_is_refused_with_the_reason() {
        let refused = |line: &str| parse(line).unwrap_err().to_string();
        assert_eq!(
            refused(""),
            "check needs an address such as $WEB_HOST or http://host:port/path"
        );
        assert_eq!(refused("--all $A"), "check has no option --all");
        assert_eq!(
            refused("$A --initial-delay"),
            "the option --initial-delay of check needs a value"
        );
        assert_eq!(
            refused("$A --connection-timeout 0"),
            "the option --connection-timeout of check takes seconds, more than none, not \"0\""
        );
        assert_eq!(
            refused("--initial-delay=-1 $A"),
            "the option --initial-delay of check takes seconds, not \"-1\""
        );
        assert_eq!(refused("ftp://x"), "\"ftp://x\" is no address to check");
    }

    #[test]
    fn seconds_may_have_decimals() {
        let parsed = |text| parse_seconds(text).map(Span::as_millis);
        assert_eq!(parsed("3"), Some(3000));
        assert_eq!(parsed("0.25"), Some(250));
        assert_eq!(parsed("1.0009"), Some(1000));
        for text in ["", ".", "1.", ".5", "-1", "+1", "1e3", "86401", "99999999999999999999"] {
            assert_eq!(parsed(text), None, "{text}");
        }
    }

    fn read(text: &str) -> Address {
        text.parse().unwrap()
    }

    fn socket(protocol: BindProtocol, host: &str, port: u16) -> Target {
        Target::Socket { protocol, host: host.to_owned(), port }
    }

    #[test]
    fn a_variable_may_have_a_path_and_settings() {
        let address = read("docker+$WEB_HOST/ready?retry-count=6&retry-delay=10&full=1");
        assert!(address.after_docker);
        assert_eq!(address.target, Target::Variable("WEB_HOST".parse().unwrap()));
        assert_eq!(address.path.unwrap().as_str(), "/ready");
        assert_eq!(address.query.unwrap().as_str(), "full=1");
        assert_eq!(address.retry_count, 6);
        assert_eq!(address.retry_delay, Span::secs(10));
        assert_eq!(read("${WEB_HOST}?docker-timeout=5").docker_timeout, Span::secs(5));
        assert_eq!(read("$WEB_HOST").path, None);
    }

    #[test]
    fn an_address_may_be_given_in_full() {
        assert_eq!(read("http://a.b:80/x").target, socket(BindProtocol::Http, "a.b", 80));
        assert_eq!(read("http://10.0.0.1").target, socket(BindProtocol::Http, "10.0.0.1", 80));
        assert_eq!(
            read("docker+tcp://h:1?retry-count=0").target,
            socket(BindProtocol::Tcp, "h", 1)
        );
        assert_eq!(read("tcp://[::1]:9").target, socket(BindProtocol::Tcp, "[::1]", 9));
        assert_eq!(read("udp://10.0.0.1:53").target, socket(BindProtocol::Udp, "10.0.0.1", 53));
    }

    #[test]
    fn what_only_the_shell_knows_waits_for_it() {
        for text in ["http://$A:$B/x", "$A://$B:1", "$(locate web)", "tcp://$(hostname):80"] {
            assert_eq!(read(text).target, Target::Later(text.to_owned()));
        }
    }

    #[test]
    fn what_is_no_address_is_refused() {
        let refused = |text: &str| text.parse::<Address>().unwrap_err();
        assert_eq!(refused("web"), AddressError::Scheme);
        assert_eq!(refused("ftp://h:1"), AddressError::Scheme);
        assert_eq!(refused("$WEB_HOST:80"), AddressError::AfterVariable);
        assert!(matches!(refused("$1"), AddressError::Variable(_)));
        assert_eq!(refused("http://:80"), AddressError::Host);
        assert_eq!(refused("http://a b:80"), AddressError::Host);
        assert_eq!(refused("tcp://h"), AddressError::Port);
        assert_eq!(refused("tcp://h:0"), AddressError::Port);
        assert_eq!(refused("tcp://h:70000"), AddressError::Port);
        assert_eq!(refused("tcp://h:1/x"), AddressError::Path);
        assert!(matches!(refused("http://h/a b"), AddressError::Uri(_)));
        assert!(matches!(refused("http://h/?a=\n"), AddressError::Uri(_)));
        let count = AddressError::Setting { name: "retry-count", found: "many".to_owned() };
        assert_eq!(refused("$A?retry-count=many"), count);
    }
}
