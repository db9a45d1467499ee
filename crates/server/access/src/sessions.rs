//! The sessions of browsers. A session stands for an access token, until it ends or the token does.
//!
//! A request needs two secrets: a cookie that scripts cannot read, and a key that the page sends in a
//! header. The cookie alone would not do. Browsers send it with requests that other pages cause, and to
//! every port of this machine, so bundles get it too.
//!
//! Each node has its own sessions, so people can log in while the cluster has no quorum. `tokens.rs` has
//! the routes for that.
//!
//! The token of a program that works for a caller is a session too: a [`Delegation`].

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::http::{HeaderMap, HeaderValue, header};
use conduct_api::Login;
use conduct_base::clock::wall;
use conduct_base::node::random_id;
use conduct_model::{Digest, SortedMap, Span, Wall};
use serde::{Deserialize, Serialize};

/// The header with the key of the page.
pub(crate) const KEY_HEADER: &str = "conduct-console";
pub(crate) const SESSION_LIFE: Span = Span::secs(12 * 60 * 60);

/// A further login with the same token ends the oldest session.
const SESSIONS_PER_TOKEN_MAX: usize = 32;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// Name and digest of the access token.
    pub name: String,
    pub token: Digest,
    expires_at: Wall,
    is_delegation: bool,
}

#[derive(Debug, Default)]
pub struct Sessions {
    /// By the digest of their secrets.
    open: Mutex<SortedMap<Digest, Session>>,
    /// Lets them outlast a restart of the daemon.
    file: Option<PathBuf>,
}

/// Clusters on one machine differ in their ports, and browsers keep cookies apart only by their names.
pub(crate) fn cookie_name(port: u16) -> String {
    format!("conduct-session-{port}")
}

/// A page cannot set headers for a WebSocket. There it offers the protocol `conduct-console.KEY`.
pub(crate) fn page_key(headers: &HeaderMap) -> Option<&[u8]> {
    let offered = || {
        let mut protocols = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?.split(',');
        protocols.find_map(|it| it.trim().strip_prefix(KEY_HEADER)?.strip_prefix('.'))
    };
    headers.get(KEY_HEADER).map(HeaderValue::as_bytes).or_else(|| offered().map(str::as_bytes))
}

impl Sessions {
    pub fn load(file: Option<PathBuf>) -> Sessions {
        let read = |file| io::Result::Ok(serde_json::from_slice::<Vec<_>>(&fs::read(file)?)?);
        let open = match file.as_ref().map(read) {
            Some(Ok(open)) => open,
            Some(Err(error)) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(%error, "could not read the sessions of the console; people have to log in again");
                Vec::new()
            }
            _ => Vec::new(),
        };
        Sessions { open: Mutex::new(open.into_iter().collect()), file }
    }

    fn open(&self) -> MutexGuard<'_, SortedMap<Digest, Session>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn get(&self, id: Digest) -> Option<Session> {
        self.open().get(&id).filter(|it| wall() < it.expires_at).cloned()
    }

    /// The session of a request to this port.
    pub fn find(&self, headers: &HeaderMap, port: u16) -> Option<Digest> {
        let (key, name) = (page_key(headers)?, cookie_name(port));
        let lines = headers.get_all(header::COOKIE).iter().filter_map(|it| it.to_str().ok());
        let cookies =
            lines.flat_map(|line| line.split(';')).filter_map(|it| it.trim().split_once('='));
        let mut ids = cookies.filter(|(it, _)| *it == name).map(|(_, value)| id_of(value, key));
        ids.find(|id| self.get(*id).is_some())
    }

    /// Returns the value of the cookie. It blocks, like all changes.
    pub fn begin(&self, name: &str, token: Digest, key: &[u8]) -> String {
        let cookie = random_id().to_string();
        self.add(id_of(&cookie, key), name, token, None);
        cookie
    }

    /// Makes a token for a program that works for a caller. It is valid on this node, until the guard is
    /// dropped.
    pub fn delegate(self: &Arc<Sessions>, name: &str, token: Digest, life: Span) -> Delegation {
        let text = Login::token(name, random_id().as_u128());
        self.add(Digest::of(text.as_bytes()), name, token, Some(life));
        Delegation { sessions: Arc::clone(self), token: text }
    }

    /// Only a delegation has a life of its own.
    fn add(&self, id: Digest, name: &str, token: Digest, life: Option<Span>) {
        let (mut open, now) = (self.open(), wall());
        open.retain(|_, it| now < it.expires_at);
        let mut same: Vec<_> = open
            .iter()
            .filter(|(_, it)| it.name == name && !it.is_delegation)
            .map(|(id, it)| (it.expires_at, *id))
            .collect();
        same.sort();
        for (_, oldest) in same.iter().rev().skip(SESSIONS_PER_TOKEN_MAX - 1) {
            open.remove(oldest);
        }
        let expires_at =
            Wall::from_millis(now.as_millis() + life.unwrap_or(SESSION_LIFE).as_millis());
        open.insert(
            id,
            Session { name: name.to_owned(), token, expires_at, is_delegation: life.is_some() },
        );
        self.save(&open);
    }

    pub fn end(&self, id: Digest) {
        let mut open = self.open();
        open.remove(&id);
        self.save(&open);
    }

    /// The file is overwritten in place. A full disk or a crash may then lose sessions, but cannot bring
    /// back one that has ended.
    fn save(&self, open: &SortedMap<Digest, Session>) {
        let Some(file) = &self.file else { return };
        let text = serde_json::to_vec(&Vec::from_iter(open)).expect("sessions are JSON");
        let opened =
            fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(file);
        if let Err(error) = opened.and_then(|mut it| it.write_all(&text)) {
            tracing::warn!(%error, "could not store the sessions of the console");
        }
    }
}

/// The zero byte keeps the id apart from the digest of any token: no header can contain it.
fn id_of(cookie: &str, key: &[u8]) -> Digest {
    Digest::of(&[cookie.as_bytes(), b"\0", key].concat())
}

pub struct Delegation {
    sessions: Arc<Sessions>,
    pub token: String,
}

impl Drop for Delegation {
    fn drop(&mut self) {
        self.sessions.end(Digest::of(self.token.as_bytes()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(cookie: &str, key: &str) -> HeaderMap {
        let cookies =
            format!("theme=dark; conduct-session-9005=planted; conduct-session-9005={cookie}");
        HeaderMap::from_iter([
            (header::COOKIE, cookies.parse().unwrap()),
            (KEY_HEADER.parse().unwrap(), key.parse().unwrap()),
        ])
    }

    #[test]
    fn a_session_needs_both_secrets_and_outlasts_a_restart_until_it_ends() {
        let folder = tempfile::tempdir().unwrap();
        let load = || Sessions::load(Some(folder.path().join("sessions")));
        let cookie = load().begin("ada", Digest::of(b"token"), b"key");
        assert_eq!(load().find(&headers(&cookie, "other"), 9005), None);
        assert_eq!(load().find(&headers("other", "key"), 9005), None);
        let id = load().find(&headers(&cookie, "key"), 9005).unwrap();
        assert!(!fs::read_to_string(folder.path().join("sessions")).unwrap().contains(&cookie));
        load().end(id);
        assert_eq!(load().get(id), None);
    }

    #[test]
    fn sessions_expire_and_one_token_cannot_displace_those_of_others() {
        let (sessions, token) = (Arc::new(Sessions::default()), Digest::of(b"token"));
        let expired = sessions.delegate("ada", token, Span::secs(0));
        assert_eq!(sessions.get(Digest::of(expired.token.as_bytes())), None);
        let cookie = sessions.begin("ada", token, b"key");
        (0..100).for_each(|_| drop(sessions.begin("eve", token, b"key")));
        assert_eq!(sessions.open().len(), 1 + SESSIONS_PER_TOKEN_MAX);
        assert!(sessions.find(&headers(&cookie, "key"), 9005).is_some());
    }
}
