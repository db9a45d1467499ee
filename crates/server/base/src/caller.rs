//! [`Caller`]: who sends a request, and what they may see and change. `access/check.rs` finds that out.

use std::fmt::Display;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use conduct_io::listener::proxy_protocol::Ends;
use conduct_model::{Digest, RequestId};
use conduct_node::{AccessToken, View, covers, matches};

use crate::clock::wall;
use crate::error::ApiError;

pub use conduct_model::AccessRole as Role;

/// The role for routes that need no token: instances and health checks have none.
pub const ANYONE: Option<Role> = None;

/// How a request came to this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    /// The socket for administrators of this machine, used by this user.
    Socket {
        user: u32,
    },
    Tls,
    Plain,
}

/// The connection on which a request came.
#[derive(Clone, Copy, Debug)]
pub struct Connection {
    pub ends: Ends,
    pub transport: Transport,
}

impl Connection {
    /// Whether the caller is an administrator of this machine, who can read the state folder anyway.
    pub fn is_socket(self) -> bool {
        matches!(self.transport, Transport::Socket { .. })
    }

    /// What is known of a caller before its token is checked.
    pub fn author(self, request: &str, id: RequestId) -> Author {
        match self.transport {
            Transport::Socket { user } => Author::local(user, request, id),
            Transport::Tls | Transport::Plain => {
                Author::anyone(self.ends.source.ip().to_canonical(), request, id)
            }
        }
    }
}

/// Who sends a request, and what they may do.
#[derive(Clone, Debug)]
pub struct Caller {
    pub connection: Ends,
    /// Names the request: from the client, so that it can repeat the request, or else a new one.
    pub request: RequestId,
    pub person: Person,
    pub author: Author,
}

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Caller, ApiError> {
        let caller = request.extensions.get().cloned();
        caller.ok_or_else(|| ApiError::internal("the request was not checked"))
    }
}

/// What is known of a caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Person {
    /// That of the access token, if there is one.
    pub name: String,
    pub role: Role,
    /// Patterns for the names of bundles, and grants such as `port:8080`. None means everything.
    pub scopes: Vec<String>,
    /// The digest of the access token.
    pub token: Option<Digest>,
    /// The id of the session that stands for the token.
    pub session: Option<Digest>,
}

impl Person {
    pub fn administrator(name: impl Into<String>) -> Person {
        Person {
            name: name.into(),
            role: Role::Admin,
            scopes: Vec::new(),
            token: None,
            session: None,
        }
    }

    /// A caller without a token.
    pub fn anyone(role: Role) -> Person {
        Person {
            name: Author::ANYONE.to_owned(),
            role,
            scopes: Vec::new(),
            token: None,
            session: None,
        }
    }
}

impl Caller {
    pub fn sees_all(&self) -> bool {
        self.person.scopes.is_empty()
    }

    /// The scopes that name bundles and systems.
    pub fn patterns(&self) -> impl Iterator<Item = &str> {
        self.person.scopes.iter().map(String::as_str).filter(|it| is_pattern(it))
    }

    /// Whether they may see a bundle with this name, and change it if their role allows that.
    pub fn sees(&self, bundle: &str) -> bool {
        self.sees_all() || self.patterns().any(|pattern| matches(pattern, bundle))
    }

    /// The same for a loaded bundle, whose system must be theirs too.
    pub fn sees_bundle(&self, bundle: &conduct_node::BundleView) -> bool {
        let is_theirs = |it: &conduct_model::runtime::Descriptor| {
            self.sees(&it.name) && self.check_system(it.system.name.as_str()).is_ok()
        };
        self.sees_all() || bundle.descriptor.as_deref().is_some_and(is_theirs)
    }

    /// Refuses to load or change a bundle that is not theirs.
    pub fn check_bundle(&self, bundle: &str) -> Result<(), ApiError> {
        match self.sees(bundle) {
            true => Ok(()),
            false => Err(self.out_of_scope(&format!("the service {bundle}"))),
        }
    }

    /// Refuses a system that is not theirs: its name decides the user id, the volumes, the service
    /// names and the secrets of a bundle. The scope `shop-*` also covers the system `shop`.
    pub fn check_system(&self, system: &str) -> Result<(), ApiError> {
        match self.sees_all() || self.patterns().any(|pattern| covers(pattern, system)) {
            true => Ok(()),
            false => Err(self.out_of_scope(&format!("the project {system}"))),
        }
    }

    /// Refuses what concerns all bundles at once.
    pub fn check_sees_all(&self) -> Result<(), ApiError> {
        match self.sees_all() {
            true => Ok(()),
            false => Err(self.out_of_scope("what concerns all services")),
        }
    }

    /// Refuses a caller whose token has been revoked or has expired since the request began.
    pub fn check_token(&self, view: &View) -> Result<(), ApiError> {
        match self.person.token {
            Some(digest) if find_owner(view, &self.person.name, digest).is_none() => {
                Err(invalid_token())
            }
            _ => Ok(()),
        }
    }

    fn out_of_scope(&self, what: &str) -> ApiError {
        let (name, scopes) = (&self.person.name, self.patterns().collect::<Vec<_>>());
        let text = format!(
            "{name} may use only services called {}, not {what}\nan administrator can create another \
             token: conduct token create",
            scopes.join(" or ")
        );
        ApiError::new(StatusCode::FORBIDDEN, "scope", text)
    }
}

pub fn find_owner(view: &View, name: &str, digest: Digest) -> Option<Person> {
    let known: AccessToken = view.objects.get(name)?;
    // Comparing digests takes the same time however much of the token is right.
    let is_valid = known.digest == digest && wall() < known.expires_at;
    let AccessToken { role, scopes, .. } = known;
    is_valid.then(|| Person {
        name: name.to_owned(),
        role,
        scopes,
        token: Some(digest),
        session: None,
    })
}

pub fn invalid_token() -> ApiError {
    let text = "the token is not valid: it is unknown, revoked or expired";
    ApiError::new(StatusCode::UNAUTHORIZED, "token", text)
}

/// Whether a text can stand for projects in a scope or a quota.
pub fn is_pattern(text: &str) -> bool {
    const BYTES_MAX: usize = 64;
    (1..=BYTES_MAX).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_*".contains(c))
}

/// Who sent which request from where, as in an entry of the audit log.
#[derive(Clone, Debug)]
pub struct Author {
    pub by: String,
    pub from: String,
    pub request: String,
    pub request_id: RequestId,
}

impl Author {
    pub const ANYONE: &str = "anyone";
    pub const ROOT: &str = "root";
    pub const WEBHOOK: &str = "webhook";
    pub const TRIGGER: &str = "trigger";

    /// A caller without a valid token.
    pub fn anyone(from: impl Display, request: &str, request_id: RequestId) -> Author {
        let by = Author::ANYONE.to_owned();
        Author { by, from: from.to_string(), request: request.to_owned(), request_id }
    }

    /// A user of this machine.
    pub fn local(user: u32, request: &str, request_id: RequestId) -> Author {
        Author { by: user_name(user), ..Author::anyone("local", request, request_id) }
    }
}

pub fn user_name(user: u32) -> String {
    if user == 0 { Author::ROOT.to_owned() } else { format!("user {user}") }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use conduct_model::runtime::Descriptor;
    use conduct_model::{SortedMap, System, Wall};
    use conduct_node::BundleView;

    use super::*;
    use crate::fixtures::view_with_token;

    fn caller(person: Person) -> Caller {
        let (address, request) = (([127, 0, 0, 1], 9005).into(), RequestId::from_u128(1));
        let connection = Ends { source: address, destination: address };
        Caller { connection, request, person, author: Author::local(0, "GET /", request) }
    }

    #[test]
    fn a_token_is_valid_only_with_its_secret_and_until_it_expires() {
        let [right, wrong] = [b"right", b"wrong"].map(|it| Digest::of(it));
        for (digest, expiry_millis, is_valid) in
            [(right, u64::MAX, true), (wrong, u64::MAX, false), (right, 0, false)]
        {
            let view = view_with_token(right, Role::Deploy, Wall::from_millis(expiry_millis));
            let anna = caller(Person { token: Some(digest), ..Person::administrator("anna") });
            assert_eq!(anna.check_token(&view).is_ok(), is_valid);
        }
    }

    #[test]
    fn a_scope_opens_only_the_services_and_projects_that_it_names() {
        // The service `shop-web`, the project `shop`, and all services at once.
        for (scopes, expected) in [
            ("", [true, true, true]),
            ("shop-*", [true, true, false]),
            ("shop", [false, true, false]),
            ("cart shop-web", [true, false, false]),
            ("port:8080 service:*", [false, false, false]),
        ] {
            let scopes = scopes.split_whitespace().map(str::to_owned).collect();
            let it = caller(Person { scopes, ..Person::anyone(Role::Deploy) });
            let checks =
                [it.check_bundle("shop-web"), it.check_system("shop"), it.check_sees_all()];
            assert_eq!(checks.map(|it| it.is_ok()), expected, "{:?}", it.person.scopes);
        }
    }

    #[test]
    fn a_loaded_bundle_is_seen_only_if_its_name_and_its_project_are_in_the_scope() {
        let anna = caller(Person { scopes: vec!["shop-*".into()], ..Person::anyone(Role::View) });
        for (name, project, is_seen) in
            [("shop-web", "shop", true), ("shop-web", "billing", false), ("billing", "shop", false)]
        {
            let system = System { name: project.parse().unwrap(), version: "1".parse().unwrap() };
            let bundle = BundleView {
                descriptor: Some(Arc::new(Descriptor::plain(name, system))),
                feature_level: 0,
                loads: Vec::new(),
                installations: Vec::new(),
                assigned: Vec::new(),
                instances: SortedMap::new(),
                desired: None,
                autoscaled: None,
                restarts: 0,
                error: None,
                is_crash_loop: false,
                completed: 0,
                last_failure: None,
            };
            assert_eq!(anna.sees_bundle(&bundle), is_seen, "{name} of {project}");
        }
    }

    #[test]
    fn a_pattern_has_1_to_64_characters_and_is_no_grant() {
        assert!(is_pattern("Shop_2.a-*") && is_pattern(&"a".repeat(64)));
        for text in ["", "port:8080", "shop web", &"a".repeat(65)] {
            assert!(!is_pattern(text), "{text}");
        }
    }

    #[test]
    fn only_the_socket_tells_who_calls_without_a_token() {
        let address = ([10, 0, 0, 2], 50000).into();
        let ends = Ends { source: address, destination: address };
        for (transport, expected) in [
            (Transport::Socket { user: 0 }, (true, "root", "local")),
            (Transport::Socket { user: 1000 }, (true, "user 1000", "local")),
            (Transport::Tls, (false, "anyone", "10.0.0.2")),
            (Transport::Plain, (false, "anyone", "10.0.0.2")),
        ] {
            let connection = Connection { ends, transport };
            let Author { by, from, .. } = connection.author("GET /", RequestId::from_u128(1));
            assert_eq!((connection.is_socket(), by.as_str(), from.as_str()), expected);
        }
    }
}
