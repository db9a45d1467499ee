//! The identity and permissions of the [`Client`] that sent a request, as determined by
//! `access/check.rs`.

use std::fmt::Display;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use conduct_io::listener::proxy_protocol::AddressPair;
use conduct_io::pool::Source;
use conduct_model::{Digest, RequestId, previews, split_display_name};
use conduct_node::{AccessToken, View, covers, matches};

use crate::clock::wall;
use crate::error::ApiError;

pub use conduct_model::AccessRole as Role;

/// Marks a route that needs no token, such as those used by instances and health checks.
pub const ANYONE: Option<Role> = None;

/// Prefix of the scope that covers a project's previews, but not the project.
pub const PREVIEW_SCOPE: &str = "preview:";

/// The transport over which a request arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    /// The local admin Unix socket. `user` is the UID of the peer.
    Socket {
        user: u32,
    },
    Tls,
    Plain,
}

/// The connection on which a request arrived.
#[derive(Clone, Copy, Debug)]
pub struct Connection {
    pub ends: AddressPair,
    pub transport: Transport,
}

impl Connection {
    /// Returns whether the client connected through the local admin socket. Such a client already
    /// has read access to the daemon's state directory.
    pub fn is_socket(self) -> bool {
        matches!(self.transport, Transport::Socket { .. })
    }

    /// Returns who to attribute a request to in the audit log before its access token has been
    /// checked.
    pub fn author(self, request: &str, id: RequestId) -> Author {
        match self.transport {
            Transport::Socket { user } => Author::local(user, request, id),
            Transport::Tls | Transport::Plain => {
                Author::anonymous(self.ends.source.ip().to_canonical(), request, id)
            }
        }
    }
}

/// The sender of an API request, with its identity and permissions.
#[derive(Clone, Debug)]
pub struct Client {
    pub connection: AddressPair,
    /// The request ID: supplied by the client for idempotent retries, or generated otherwise.
    pub request: RequestId,
    pub principal: Principal,
    pub author: Author,
}

impl<S: Sync> FromRequestParts<S> for Client {
    type Rejection = ApiError;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Client, ApiError> {
        let client = request.extensions.get().cloned();
        client.ok_or_else(|| {
            ApiError::internal("the request did not pass through the authorization middleware")
        })
    }
}

/// An authenticated identity with its role and scopes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Principal {
    /// Name of the access token, or a user name if there is no token.
    pub name: String,
    pub role: Role,
    /// What the client may access: service name patterns such as `shop-*`, and extra permissions
    /// such as `port:8080`. An empty list means unrestricted access.
    pub scopes: Vec<String>,
    /// The digest of the access token.
    pub token: Option<Digest>,
    /// ID of the login session, if the client authenticated with a session instead of sending the
    /// access token itself.
    pub session: Option<Digest>,
}

impl Principal {
    pub fn administrator(name: impl Into<String>) -> Principal {
        Principal {
            name: name.into(),
            role: Role::Admin,
            scopes: Vec::new(),
            token: None,
            session: None,
        }
    }

    /// Creates the principal for a client without a token.
    pub fn anonymous(role: Role) -> Principal {
        Principal {
            name: Author::ANYONE.to_owned(),
            role,
            scopes: Vec::new(),
            token: None,
            session: None,
        }
    }
}

impl Client {
    /// Clones the client for an additional write. Writes with the same request ID count as retries.
    #[must_use]
    pub fn with_request_id(&self, id: RequestId) -> Client {
        let mut client = self.clone();
        client.request = id;
        client.author.request_id = id;
        client
    }

    pub fn is_unscoped(&self) -> bool {
        self.principal.scopes.is_empty()
    }

    /// Returns who the request counts against in shared pools. Tokens with the same scopes are one
    /// source, because a CI job can get any number of them.
    pub fn source(&self) -> Source {
        let Principal { name, role, scopes, .. } = &self.principal;
        if *role == Role::Admin {
            Source::Trusted
        } else if name == Author::ANYONE {
            Source::stranger(self.connection.source.ip())
        } else if scopes.is_empty() {
            Source::Team(name.clone())
        } else if self.patterns().all(|pattern| pattern.contains(previews::SEPARATOR)) {
            Source::Previews(scopes.join(" "))
        } else {
            Source::Team(scopes.join(" "))
        }
    }

    /// Returns the token's scopes that are service or project name patterns. Omits other
    /// permissions such as `port:8080`.
    pub fn patterns(&self) -> impl Iterator<Item = &str> {
        self.principal.scopes.iter().map(String::as_str).filter(|scope| is_pattern(scope))
    }

    /// Returns whether a service such as `shop/web`, or a plain bundle, is within the client's
    /// scope. The client's role decides whether it may also change it.
    pub fn can_see(&self, name: &str) -> bool {
        match split_display_name(name) {
            Some((project, _)) => self.check_project(project).is_ok(),
            None => self.is_unscoped() || self.patterns().any(|pattern| matches(pattern, name)),
        }
    }

    /// Like [`Client::can_see`], for a spec name that may stand for a Compose service.
    pub fn can_see_named(&self, view: &View, spec_name: &str) -> bool {
        self.is_unscoped() || self.can_see(&view.display_name(spec_name))
    }

    /// Returns whether both the name and the project of a loaded spec are within the client's
    /// scope.
    pub fn can_see_spec(&self, spec: &conduct_node::SpecView) -> bool {
        let is_in_scope = |descriptor: &conduct_model::runtime::Descriptor| {
            (descriptor.lifecycle.is_one_off || self.can_see(&descriptor.display_name()))
                && self.check_project(descriptor.project.name.as_str()).is_ok()
        };
        self.is_unscoped() || spec.descriptor.as_deref().is_some_and(is_in_scope)
    }

    /// Fails if a service or plain bundle is outside the client's scope.
    pub fn check_service(&self, name: &str) -> Result<(), ApiError> {
        if self.can_see(name) {
            Ok(())
        } else {
            Err(self.out_of_scope(&format!("the service {name}")))
        }
    }

    /// Fails if the client's token does not cover the project. Without this check, a client could
    /// add a spec to another team's project and so gain access to its UID, volumes, service names
    /// and secrets.
    ///
    /// The scope `shop-*` also covers the project `shop`.
    pub fn check_project(&self, project: &str) -> Result<(), ApiError> {
        if self.is_unscoped()
            || self.patterns().any(|pattern| covers(pattern, project))
            || (previews::is_preview(project) && self.has_grant(PREVIEW_SCOPE, project))
        {
            Ok(())
        } else {
            Err(self.out_of_scope(&format!("the project {project}")))
        }
    }

    /// Returns whether a scope with this prefix, such as `data:shop`, covers the project.
    pub fn has_grant(&self, prefix: &str, project: &str) -> bool {
        let mut patterns =
            self.principal.scopes.iter().filter_map(|scope| scope.strip_prefix(prefix));
        patterns.any(|pattern| covers(pattern, project))
    }

    /// Fails if the client's access token is restricted to certain projects. Used for operations
    /// that affect the whole cluster.
    pub fn check_unscoped(&self) -> Result<(), ApiError> {
        if self.is_unscoped() { Ok(()) } else { Err(self.out_of_scope("cluster-wide operations")) }
    }

    /// Fails if the client's token was revoked or has expired since the request started.
    pub fn check_token(&self, view: &View) -> Result<(), ApiError> {
        match self.principal.token {
            Some(digest) if find_token_owner(view, &self.principal.name, digest).is_none() => {
                Err(invalid_token())
            }
            _ => Ok(()),
        }
    }

    fn out_of_scope(&self, what: &str) -> ApiError {
        let name = &self.principal.name;
        let scopes = self.principal.scopes.iter().map(String::as_str);
        let scopes: Vec<_> =
            scopes.filter(|scope| is_pattern(scope) || scope.starts_with(PREVIEW_SCOPE)).collect();
        let text = format!(
            "{name} may use only {}, not {what}\nan administrator can create another \
             token: conduct token create",
            scopes.join(" or ")
        );
        ApiError::new(StatusCode::FORBIDDEN, "scope", text)
    }
}

pub fn find_token_owner(view: &View, name: &str, digest: Digest) -> Option<Principal> {
    let stored: AccessToken = view.objects.get(name)?;
    // Comparing digests does not leak through timing how much of the token is correct.
    let is_valid = stored.digest == digest && wall() < stored.expires_at;
    let AccessToken { role, scopes, .. } = stored;
    is_valid.then(|| Principal {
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

/// Returns whether `text` is a valid project pattern for a scope or quota.
pub fn is_pattern(text: &str) -> bool {
    const BYTES_MAX: usize = 64;
    (1..=BYTES_MAX).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_*~".contains(c))
}

/// The user, source address and request that an audit entry is attributed to.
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
    /// Prefix of `created_by` in the tokens that OIDC logins issue. Token names have no colon.
    pub const OIDC_PREFIX: &str = "oidc:";

    /// Creates the audit log identity of a client without a valid access token.
    pub fn anonymous(from: impl Display, request: &str, request_id: RequestId) -> Author {
        let by = Author::ANYONE.to_owned();
        Author { by, from: from.to_string(), request: request.to_owned(), request_id }
    }

    /// Creates the audit log identity of the local Unix user with this UID.
    pub fn local(user: u32, request: &str, request_id: RequestId) -> Author {
        Author { by: user_name(user), ..Author::anonymous("local", request, request_id) }
    }
}

pub fn user_name(user: u32) -> String {
    if user == 0 { Author::ROOT.to_owned() } else { format!("user {user}") }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use conduct_model::runtime::Descriptor;
    use conduct_model::{SortedMap, VersionedProject, WallTime};
    use conduct_node::SpecView;

    use super::*;
    use crate::fixtures::view_with_token;

    fn client(principal: Principal) -> Client {
        let address = ([127, 0, 0, 1], 9005).into();
        let request = RequestId::from_u128(1);
        let connection = AddressPair { source: address, destination: address };
        Client { connection, request, principal, author: Author::local(0, "GET /", request) }
    }

    #[test]
    fn a_token_is_valid_only_with_its_secret_and_until_it_expires() {
        let [right, wrong] = [b"right", b"wrong"].map(|secret| Digest::of(secret));
        for (digest, expiry_millis, is_valid) in
            [(right, u64::MAX, true), (wrong, u64::MAX, false), (right, 0, false)]
        {
            let view = view_with_token(right, Role::Deploy, WallTime::from_millis(expiry_millis));
            let anna =
                client(Principal { token: Some(digest), ..Principal::administrator("anna") });
            assert_eq!(anna.check_token(&view).is_ok(), is_valid);
        }
    }

    #[test]
    fn scope_grants_access_only_to_matching_services_and_projects() {
        // The expected results are for the service `shop-web`, the project `shop`, and cluster-wide
        // access.
        for (scopes, expected) in [
            ("", [true, true, true]),
            ("shop-*", [true, true, false]),
            ("shop", [false, true, false]),
            ("cart shop-web", [true, false, false]),
            ("port:8080 service:*", [false, false, false]),
        ] {
            let scopes = scopes.split_whitespace().map(str::to_owned).collect();
            let scoped = client(Principal { scopes, ..Principal::anonymous(Role::Deploy) });
            let checks = [
                scoped.check_service("shop-web"),
                scoped.check_project("shop"),
                scoped.check_unscoped(),
            ];
            assert_eq!(
                checks.map(|result| result.is_ok()),
                expected,
                "{:?}",
                scoped.principal.scopes
            );
        }
    }

    #[test]
    fn spec_is_visible_only_if_its_name_and_project_are_in_scope() {
        let anna =
            client(Principal { scopes: vec!["shop-*".into()], ..Principal::anonymous(Role::View) });
        for (name, project, is_visible) in
            [("shop-web", "shop", true), ("shop-web", "billing", false), ("billing", "shop", false)]
        {
            let project_name =
                VersionedProject { name: project.parse().unwrap(), version: "1".parse().unwrap() };
            let spec = SpecView {
                stranded: Default::default(),
                descriptor: Some(Arc::new(Descriptor::plain(name, project_name))),
                feature_level: 0,
                archive_bytes: 0,
                loads: Vec::new(),
                installations: Vec::new(),
                assigned: Vec::new(),
                instances: SortedMap::new(),
                desired: None,
                autoscaled: None,
                restarts: 0,
                error: None,
                is_crash_loop: false,
                ejected: SortedMap::new(),
                has_failing_requests: false,
                completed: 0,
                last_failure: None,
            };
            assert_eq!(anna.can_see_spec(&spec), is_visible, "{name} of {project}");
        }
    }

    #[test]
    fn pattern_has_1_to_64_characters_and_is_not_a_grant() {
        assert!(is_pattern("Shop_2.a-*") && is_pattern(&"a".repeat(64)));
        for text in ["", "port:8080", "shop web", &"a".repeat(65)] {
            assert!(!is_pattern(text), "{text}");
        }
    }

    #[test]
    fn only_the_socket_identifies_a_client_without_a_token() {
        let address = ([10, 0, 0, 2], 50000).into();
        let ends = AddressPair { source: address, destination: address };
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
