//! API types for CI login and single sign-on with OpenID Connect (OIDC).

use std::collections::BTreeMap;
use std::fmt;

use conduct_model::AccessRole;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A rule that grants a role to the CI jobs or users that an issuer vouches for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct OidcRule {
    /// URL of the issuer. For users, it defaults to the single sign-on provider.
    #[serde(default)]
    pub issuer: String,
    pub subject: OidcSubject,
    /// Role of the issued tokens: `view`, `logs`, `deploy` or `admin`.
    #[schema(value_type = String)]
    pub role: AccessRole,
    /// Scopes of the issued tokens. Empty means all projects.
    #[serde(default)]
    pub scopes: Vec<String>,
    /// Further claims that the ID token must have, such as `environment` or `repository_id`.
    #[serde(default)]
    pub claims: BTreeMap<String, String>,
}

impl OidcRule {
    /// Describes whom the rule trusts.
    pub fn conditions(&self) -> String {
        let claims = self.claims.iter().map(|(name, value)| format!(", {name}={value}"));
        format!("{}{}", self.subject, claims.collect::<String>())
    }
}

/// The address at which the CLI receives the authorization code of a single sign-on. The port is
/// fixed, because providers accept only registered redirect URIs.
pub const CLI_REDIRECT_ADDRESS: &str = "127.0.0.1:9250";

/// Returns the path of the CLI's redirect URI for `HOST:PORT#FINGERPRINT`. It names what the CLI
/// verifies during the TLS handshake, so one cluster cannot relay a login to another.
pub fn cli_redirect_path(cluster: &str) -> &str {
    let host = cluster.rsplit_once(':').map_or(cluster, |(host, _)| host);
    cluster.split_once('#').map_or(host, |(_, fingerprint)| fingerprint)
}

/// The CI jobs or users that a rule applies to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum OidcSubject {
    Branch { repository: String, branch: String },
    PullRequests { repository: String },
    Email(String),
    Group(String),
}

impl OidcSubject {
    pub fn is_user(&self) -> bool {
        matches!(self, OidcSubject::Email(_) | OidcSubject::Group(_))
    }
}

impl fmt::Display for OidcSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OidcSubject::Branch { repository, branch } => {
                write!(f, "branch {branch} of {repository}")
            }
            OidcSubject::PullRequests { repository } => write!(f, "pull requests of {repository}"),
            OidcSubject::Email(email) => write!(f, "user {email}"),
            OidcSubject::Group(group) => write!(f, "group {group}"),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NamedOidcRule {
    pub name: String,
    pub rule: OidcRule,
}

/// The public identity of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct OidcAudience {
    /// The value for `CONDUCT_CLUSTER`, as `HOST:PORT#FINGERPRINT`.
    pub cluster: String,
}

#[derive(Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct CiLogin {
    /// The job's ID token. Its audience must be the value of `CONDUCT_CLUSTER`.
    pub id_token: String,
}

/// The cluster's client registration at the single sign-on provider.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SsoSettings {
    pub issuer: String,
    pub client_id: String,
    pub client_secret: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct SsoStatus {
    /// URL of the provider. Not set if single sign-on is disabled.
    pub issuer: Option<String>,
}

#[derive(Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SsoStart {
    /// Where the provider sends the browser afterward. It must be registered at the provider.
    pub redirect_uri: String,
}

/// A login in progress. Only the client stores it.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct SsoAttempt {
    /// The provider's login page.
    pub url: String,
    /// The client must ignore redirects that do not carry this `state`.
    pub state: String,
    /// The secret that is required to finish this login.
    pub verifier: String,
}

#[derive(Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SsoLogin {
    pub redirect_uri: String,
    pub verifier: String,
    /// The authorization code from the provider's redirect.
    pub code: String,
}
