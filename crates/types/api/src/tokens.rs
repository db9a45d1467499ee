//! Credentials: access tokens, the login string that hands one over, and secrets.

use std::fmt;
use std::str::FromStr;

use conduct_model::{AccessRole, Digest};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

/// Asks for a new access token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct TokenRequest {
    /// The person or program that gets it: letters, digits, dots, dashes and underscores.
    pub name: String,
    /// `view`, `logs`, `deploy` or `admin`. Each includes those before it.
    #[schema(value_type = String)]
    pub role: AccessRole,
    /// Patterns for the names of the bundles that it may see and change, such as `shop-*`. None means
    /// all bundles.
    #[serde(default)]
    pub scopes: Vec<String>,
    /// Seconds until it expires. Default: 90 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub life_seconds: Option<u64>,
}

/// A secret of a system, without its value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SecretInfo {
    /// `SYSTEM/NAME`.
    pub id: String,
    pub changed_at: Timestamp,
    pub changed_by: String,
    /// The names of the running bundles that use it.
    pub used_by: Vec<String>,
}

/// An access token, without its secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Token {
    pub name: String,
    /// `view`, `logs`, `deploy` or `admin`.
    #[schema(value_type = String)]
    pub role: AccessRole,
    /// Patterns for the names of the bundles that it may see and change. None means all bundles.
    pub scopes: Vec<String>,
    pub created_at: Timestamp,
    pub created_by: String,
    pub expires_at: Timestamp,
}

/// A new access token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct NewToken {
    /// What its owner gives to `conduct login`. It is shown only here.
    pub login: String,
    pub expires_at: Timestamp,
}

/// Who the caller is, and what they may do.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Access {
    pub name: String,
    /// `view`, `logs`, `deploy` or `admin`.
    #[schema(value_type = String)]
    pub role: AccessRole,
    /// Patterns for the names of the bundles that they may see and change. None means all bundles.
    pub scopes: Vec<String>,
}

/// All that a client needs to use a cluster, written as `TOKEN@HOST:PORT#FINGERPRINT`. Only the token
/// is always there.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    pub token: String,
    pub host: Option<String>,
    /// Digest of the certificate of the cluster's authority. Without it, the server needs a certificate
    /// that the client's machine trusts.
    pub authority: Option<Digest>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this is not a login as conductd init and conduct token create print it; was all of it copied?"
)]
pub struct LoginError;

impl FromStr for Login {
    type Err = LoginError;

    fn from_str(text: &str) -> Result<Login, LoginError> {
        let text = text.trim();
        let (text, authority) = match text.split_once('#') {
            Some((text, digest)) => (text, Some(digest.parse().map_err(|_| LoginError)?)),
            None => (text, None),
        };
        let (token, host) = match text.split_once('@') {
            Some((token, host)) => (token, Some(host.to_owned())),
            None => (text, None),
        };
        let has_secret = token.rsplit_once('.').is_some_and(|(name, secret)| {
            !name.is_empty()
                && secret.len() == SECRET_DIGITS
                && !token.contains(char::is_whitespace)
        });
        let login = Login { token: token.to_owned(), host, authority };
        has_secret.then_some(login).ok_or(LoginError)
    }
}

/// Length of what stands behind the name in a token.
const SECRET_DIGITS: usize = 32;

impl Login {
    /// The text of a token: its name, and 128 random bits.
    pub fn token(name: &str, random: u128) -> String {
        format!("{name}.{random:0SECRET_DIGITS$x}")
    }
}

impl fmt::Display for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.token)?;
        self.host.iter().try_for_each(|host| write!(f, "@{host}"))?;
        self.authority.iter().try_for_each(|authority| write!(f, "#{authority}"))
    }
}

/// Without the secret, which must not appear in logs.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("Login");
        out.field("host", &self.host).field("authority", &self.authority).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_read_as_it_was_written() {
        let token = Login::token("anna.b", 7);
        let authority = Some(Digest::of(b"authority"));
        for (host, authority) in
            [(Some("[::1]:9005"), authority), (Some("10.0.0.1:9005"), None), (None, None)]
        {
            let login = Login { token: token.clone(), host: host.map(str::to_owned), authority };
            assert_eq!(format!("{login}\n").parse(), Ok(login.clone()));
            assert!(!format!("{login:?}").contains(&token));
        }
        for text in ["", "anna", "anna.", ".x", "anna.0@a", &format!("{token}@a#12"), &token[..38]]
        {
            assert_eq!(text.parse::<Login>(), Err(LoginError), "{text}");
        }
    }
}
