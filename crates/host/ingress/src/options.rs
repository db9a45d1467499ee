//! The options of a route: who may pass, redirects, and what changes in a response.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_io::tasks::lock;
use conduct_model::{Digest, Login, RedirectTarget, RouteOptions, SortedSet, SystemName};

use crate::head::{Head, Kind, Length};
use crate::memory::Charge;
use crate::offload::Offload;

/// Right passwords that need no second check.
const KNOWN_LOGINS_MAX: usize = 4096;
/// Shorter content fits into one packet anyway.
const COMPRESSED_BYTES_MIN: u64 = 1024;

/// Checks passwords. That takes a tenth of a second on purpose, so it happens beside the event loops.
#[derive(Default)]
pub(crate) struct Logins {
    known: Arc<Mutex<SortedSet<Digest>>>,
}

impl Logins {
    /// Whether the request has valid credentials. `None` if the project has too many checks queued.
    pub(crate) async fn verify(
        &self,
        logins: &[Login],
        request: &Head,
        offload: &Offload,
        project: &SystemName,
        client: IpAddr,
    ) -> Option<bool> {
        let Some((user, password)) = credentials(request) else { return Some(false) };
        let own = logins.iter().find(|login| login.user_and_hash().0.as_bytes() == user);
        // An unknown user takes as long, so the time does not tell who exists.
        let Some((_, hash)) = own.or(logins.first()).map(Login::user_and_hash) else {
            return Some(false);
        };
        let user_exists = own.is_some();
        let digest = Digest::of(&[hash.as_bytes(), &password].concat());
        if user_exists && lock(&self.known).contains(&digest) {
            return Some(true);
        }

        let _charge = Charge::new(user.capacity() + password.capacity());
        let hash = hash.to_owned();
        let known = Arc::clone(&self.known);
        let check = move || {
            // A request further ahead in the queue may have had the same password.
            if user_exists && lock(&known).contains(&digest) {
                return true;
            }
            let is_valid = matches!(bcrypt::verify(password, &hash), Ok(true)) && user_exists;
            if is_valid {
                let mut known = lock(&known);
                if known.len() >= KNOWN_LOGINS_MAX {
                    known.clear();
                }
                known.insert(digest);
            }
            is_valid
        };
        offload.run(project, client, check).await
    }
}

pub(crate) fn credentials(request: &Head) -> Option<(Vec<u8>, Vec<u8>)> {
    let (scheme, encoded) = request.get("authorization")?.split_once(' ')?;
    let mut user = BASE64_STANDARD
        .decode(encoded.trim())
        .ok()
        .filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let password = user.split_off(user.iter().position(|it| *it == b':')?);
    Some((user, password[1..].to_vec()))
}

/// Where the same request goes with TLS. A caller that names no port has come through port 80.
pub(crate) fn secure_location(request: &Head, https_port: u16) -> String {
    let has_port = https_port != 443 && request.authority() != request.host();
    let port = if has_port { format!(":{https_port}") } else { String::new() };
    format!("https://{}{port}{}{}", request.host(), request.path(), request.query())
}

/// A target without a scheme keeps the scheme and the port of the request.
pub(crate) fn location(
    target: &RedirectTarget,
    request: &Head,
    path: &str,
    is_secure: bool,
) -> String {
    let (target, query) = (target.as_str().trim_end_matches('/'), request.query());
    if target.contains("://") {
        return format!("{target}{path}{query}");
    }
    let (scheme, port) =
        (if is_secure { "https" } else { "http" }, &request.authority()[request.host().len()..]);
    format!("{scheme}://{target}{port}{path}{query}")
}

/// Also for the responses of the ingress itself.
pub(crate) fn set_headers(options: &RouteOptions, response: &mut Head, is_secure: bool) {
    if let Some(seconds) = options.hsts_seconds.filter(|_| is_secure) {
        response.set("strict-transport-security", &format!("max-age={seconds}"));
    }
    for (name, value) in &options.headers {
        response.set(name.as_str(), value.as_str());
    }
}

/// Changes the head of a response that is worth compressing, and returns whether this caller gets it so.
pub(crate) fn announce_compression(request: &Head, response: &mut Head) -> bool {
    let kind = response.get("content-type").and_then(|it| it.split(';').next());
    let kind = kind.unwrap_or_default().trim().to_ascii_lowercase();
    let is_text = kind.starts_with("text/")
        || ["json", "xml", "javascript", "wasm"].iter().any(|it| kind.ends_with(it));
    let is_worth_it = is_text
        && kind != "text/event-stream"
        && response.status != 206
        && !matches!(response.length, Length::Exact(..COMPRESSED_BYTES_MIN))
        && response.get("content-encoding").is_none()
        && !response.all("cache-control").any(|it| it.contains("no-transform"));
    if !is_worth_it {
        return false;
    }
    response.add("vary", b"accept-encoding");
    let accepts = |coding: &str| {
        let (name, quality) = coding.split_once(';').unwrap_or((coding, "q=1"));
        name.trim().eq_ignore_ascii_case("gzip")
            && quality.bytes().any(|it| matches!(it, b'1'..=b'9'))
    };
    if !request.all("accept-encoding").flat_map(|it| it.split(',')).any(accepts) {
        return false;
    }
    // The bytes are no longer those that the instance has named.
    if let Some(tag) =
        response.get("etag").filter(|it| it.starts_with('"')).map(|it| format!("W/{it}"))
    {
        response.set("etag", &tag);
    }
    response.set("accept-ranges", "");
    response.remove_kind(Kind::ContentLength);
    response.add("content-encoding", b"gzip");
    response.length = Length::Chunked;
    true
}
