//! Finds services by name.
//!
//! The locator redirects a name to one instance and states how long that is valid. The location is
//! cached for that time and shared by all callers. A caller whose request to it failed evicts it.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::Shared;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use tokio::time::Instant;

use crate::environment::Environment;
use crate::http::{self, Response};

/// The locator has the same time limit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Cached names. A program that looks up more uses names from its users.
const CACHED_NAMES_MAX: usize = 256;

/// Clones share the cache.
///
/// ```
/// use conduct_bundle_lib::{Environment, Locator};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// // Without a node, no request is sent:
/// let locator = Locator::new(&Environment::from_pairs([("HOME", "/home/me")]));
/// let customers = locator.lookup("customers", "http://127.0.0.1:9999").await?;
/// assert_eq!(customers.as_deref(), Some("http://127.0.0.1:9999"));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Locator {
    /// The value of `SERVICE_LOCATOR`. `None` without a node.
    base: Result<Option<String>, LookupError>,
    found: Arc<Mutex<BTreeMap<String, CachedLookup>>>,
}

type Lookup = Shared<Pin<Box<dyn Future<Output = Found> + Send>>>;

/// A location, and how long it can be cached.
type Found = Result<(Option<String>, Option<Instant>), LookupError>;

#[derive(Debug)]
struct CachedLookup {
    lookup: Lookup,
    /// Distinguishes this lookup from a later one of the same name.
    number: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// The environment contains a bundle id but no locator.
    #[error("could not look services up: SERVICE_LOCATOR is not set")]
    NoLocator,
    /// The name of a service is one segment of a path.
    #[error("{name:?} is not a valid service name")]
    Name { name: String },
    #[error("could not reach {url}: {why}")]
    Unreachable { url: String, why: String },
    /// The response is not that of a locator.
    #[error("{url} responded with {status}: {why}")]
    Response { url: String, status: u16, why: String },
}

/// An instance of a service, or an external address of it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Host {
    pub protocol: String,
    pub port: u16,
    pub ipv4_host: Option<String>,
    /// Preferred if both addresses exist.
    pub ipv6_host: Option<String>,
    /// The name in its certificate.
    pub host_name: Option<String>,
    /// Prefix for all paths.
    pub path: Option<String>,
    /// `basic` if it needs a password.
    pub authorization: Option<String>,
    /// `user:password` for `basic`.
    pub user_info: Option<String>,
}

impl Locator {
    pub fn new(environment: &Environment) -> Locator {
        let base = match environment.variable("SERVICE_LOCATOR") {
            _ if !environment.is_managed() => Ok(None),
            Some(base) => Ok(Some(base.trim_end_matches('/').to_owned())),
            None => Err(LookupError::NoLocator),
        };
        Locator { base, found: Arc::default() }
    }

    /// Returns an instance of the service as `protocol://host:port`. `None` if no instance is
    /// ready. Without a node, returns `fallback`.
    ///
    /// # Errors
    /// If the locator does not respond correctly. Errors are not cached.
    pub async fn lookup(
        &self,
        service: &str,
        fallback: &str,
    ) -> Result<Option<String>, LookupError> {
        let Some(base) = self.base.clone()? else {
            return Ok(Some(fallback.to_owned()));
        };
        let service = name(service)?;
        let url = format!("{base}/{service}");
        loop {
            let (lookup, number) = self.cached_lookup(service, &url);
            let found = lookup.await;
            let keep = matches!(&found, Ok((Some(_), Some(until))) if Instant::now() < *until);
            if keep {
                return Ok(found?.0);
            }
            // A new result without validity is used once. An expired one is looked up again.
            let was_kept = matches!(&found, Ok((Some(_), Some(_))));
            self.forget(service, Some(number));
            if !was_kept {
                return Ok(found?.0);
            }
        }
    }

    /// Removes a service from the cache. Call it when a request to the location failed.
    pub fn evict(&self, service: &str) {
        self.forget(service.trim_start_matches('/'), None);
    }

    /// A URL that redirects to the service, for clients that follow redirects. Without a node,
    /// returns `fallback`.
    ///
    /// # Errors
    /// If `SERVICE_LOCATOR` is not set.
    pub fn lookup_url(&self, service: &str, fallback: &str) -> Result<String, LookupError> {
        Ok(match self.base.clone()? {
            Some(base) => format!("{base}/{}", name(service)?),
            None => fallback.to_owned(),
        })
    }

    /// All instances of the service. Empty without a node.
    ///
    /// # Errors
    /// If the locator does not respond correctly.
    pub async fn hosts(&self, service: &str) -> Result<Vec<Host>, LookupError> {
        let Some(base) = self.base.clone()? else {
            return Ok(Vec::new());
        };
        let base = base.strip_suffix("/services").unwrap_or(&base);
        let url = format!("{base}/v2/service-hosts/{}", name(service)?);
        let response = get(&url).await?;
        if response.status != StatusCode::OK {
            return Err(unexpected(url, response.status, "expected a list of hosts"));
        }
        serde_json::from_slice(&response.body)
            .map_err(|error| unexpected(url, response.status, &error.to_string()))
    }

    /// Returns the cached or running lookup, or starts a new one.
    fn cached_lookup(&self, service: &str, url: &str) -> (Lookup, u64) {
        let mut found = self.found();
        if let Some(known) = found.get(service) {
            return (known.lookup.clone(), known.number);
        }
        if found.len() >= CACHED_NAMES_MAX {
            found.clear();
        }
        let request: Pin<Box<dyn Future<Output = Found> + Send>> = Box::pin(locate(url.to_owned()));
        let lookup = request.shared();
        let number = NUMBERS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        found.insert(service.to_owned(), CachedLookup { lookup: lookup.clone(), number });
        (lookup, number)
    }

    /// Removes a name from the cache. With a number, removes only that lookup.
    fn forget(&self, service: &str, number: Option<u64>) {
        let mut found = self.found();
        let is_it = |known: &CachedLookup| number.is_none_or(|number| number == known.number);
        if found.get(service).is_some_and(is_it) {
            found.remove(service);
        }
    }

    fn found(&self) -> MutexGuard<'_, BTreeMap<String, CachedLookup>> {
        // Each change of the map is a single call, so it is valid after a panic.
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

static NUMBERS: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);

impl Host {
    /// `protocol://host:port`, followed by the path prefix.
    pub fn url(&self) -> Option<String> {
        let host = match (&self.host_name, &self.ipv6_host, &self.ipv4_host) {
            (Some(name), ..) => name.clone(),
            (None, Some(ip), _) => format!("[{ip}]"),
            (None, None, Some(ip)) => ip.clone(),
            (None, None, None) => return None,
        };
        let path = self.path.as_deref().unwrap_or_default();
        Some(format!("{}://{host}:{}{path}", self.protocol, self.port))
    }
}

/// Sends the request to the locator.
async fn locate(url: String) -> Found {
    let response = get(&url).await?;
    match (response.status, response.location) {
        (StatusCode::TEMPORARY_REDIRECT, Some(location)) => {
            let age = response.cache_control.as_deref().and_then(max_age);
            // A location with a time is cached, and `max-age=0` means not to cache it.
            let age = age.filter(|age| !age.is_zero());
            Ok((Some(location), age.map(|age| Instant::now() + age)))
        }
        (StatusCode::NOT_FOUND, _) => Ok((None, None)),
        (StatusCode::TEMPORARY_REDIRECT, None) => {
            Err(unexpected(url, response.status, "a redirect to nowhere"))
        }
        (status, _) => Err(unexpected(url, status, "expected a redirect")),
    }
}

async fn get(url: &str) -> Result<Response, LookupError> {
    let response = http::request(Method::GET, url, REQUEST_TIMEOUT).await;
    response.map_err(|why| LookupError::Unreachable { url: url.to_owned(), why })
}

fn unexpected(url: String, status: StatusCode, why: &str) -> LookupError {
    LookupError::Response { url, status: status.as_u16(), why: why.to_owned() }
}

/// A service name must be one segment of a path without escapes.
fn name(service: &str) -> Result<&str, LookupError> {
    let name = service.trim_start_matches('/');
    let fits = |letter: char| letter.is_ascii_alphanumeric() || "-._~".contains(letter);
    if name.is_empty() || !name.chars().all(fits) {
        return Err(LookupError::Name { name: service.to_owned() });
    }
    Ok(name)
}

/// `private="Location", max-age=60` → 60 s.
fn max_age(cache_control: &str) -> Option<Duration> {
    let age = cache_control.split("max-age=").nth(1)?;
    let digits = age.len() - age.trim_start_matches(|digit: char| digit.is_ascii_digit()).len();
    let seconds: u32 = age[..digits].parse().ok()?;
    Some(Duration::from_secs(u64::from(seconds)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_age_is_found_at_any_position() {
        let seconds = |text| max_age(text).map(|age| age.as_secs());
        assert_eq!(seconds("private=\"Location\", max-age=60"), Some(60));
        assert_eq!(seconds("max-age=5, private"), Some(5));
        assert_eq!(seconds("no-store"), None);
        assert_eq!(seconds("max-age=soon"), None);
        assert_eq!(seconds("max-age=99999999999999999999"), None);
    }

    #[test]
    fn a_service_name_is_one_segment_of_a_path() {
        assert_eq!(name("/friend"), Ok("friend"));
        for wrong in ["", "/", "a/b", "a?b", "a b"] {
            assert!(name(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_url_prefers_the_host_name_and_ipv6() {
        let host = |json: &str| serde_json::from_str::<Host>(json).expect("a host").url();
        let all = r#"{"protocol":"https","port":9000,"ipv4Host":"10.0.0.1","hostName":"db.example","path":"/v1"}"#;
        assert_eq!(host(all).as_deref(), Some("https://db.example:9000/v1"));
        let six = r#"{"protocol":"tcp","port":1,"ipv4Host":"10.0.0.1","ipv6Host":"::1"}"#;
        assert_eq!(host(six).as_deref(), Some("tcp://[::1]:1"));
        assert_eq!(host(r#"{"protocol":"tcp","port":1}"#), None);
    }
}
