//! Objects such as triggers, notifiers and log targets, whose URLs and logins are secrets of the cluster.

use axum::Json;
use axum::http::Uri;
use conduct_api::{Done, quoted};
use conduct_base::app::{App, current_view, no_key};
use conduct_base::audit::changes::change;
use conduct_base::caller::Caller;
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::secrets_key::SecretsKey;
use conduct_model::{Digest, SecretId};
use conduct_node::{Command, Object, Secret, View};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// An object whose confidential part is a secret of the cluster. So backups have that part only with a
/// passphrase.
pub trait WithSecret: Object {
    type Secret: Serialize + DeserializeOwned;

    /// Names of bundles can have characters that those of secrets cannot.
    fn secret_id(name: &str) -> SecretId {
        SecretId::of_cluster(&format!(
            "{}-{}",
            Self::KIND,
            &Digest::of(name.as_bytes()).to_string()[..16]
        ))
    }

    fn secret(view: &View, key: &SecretsKey, name: &str) -> Option<Self::Secret> {
        let id = Self::secret_id(name);
        let stored: Secret = view.objects.get(&id.to_string())?;
        serde_json::from_slice(&key.decrypt(&id, &stored.encrypted)?).ok()
    }
}

pub async fn store_secret<T: WithSecret>(
    app: &App,
    caller: &Caller,
    name: &str,
    secret: &T::Secret,
) -> Result<(), ApiError> {
    let (id, key) = (T::secret_id(name), app.secrets_key.as_ref().ok_or_else(no_key)?);
    let encrypted = key.encrypt(&id, &serde_json::to_vec(secret).expect("texts are JSON"));
    let secret = Secret { encrypted, changed_at: wall(), changed_by: caller.person.name.clone() };
    app.send(Command::set(&id.to_string(), &secret)).await.map(drop)
}

/// Removes an object and its secret.
pub async fn remove<T: WithSecret>(
    app: &App,
    caller: Caller,
    action: &'static str,
    name: &str,
) -> Result<Json<Done>, ApiError> {
    if current_view(app).await?.objects.version::<T>(name).is_none() {
        return Err(ApiError::not_found(format_args!("there is no {} {}", T::KIND, quoted(name))));
    }
    let done = change(app, caller, action, name, Command::delete::<T>(name)).await?;
    app.send(Command::delete::<Secret>(&T::secret_id(name).to_string())).await?;
    Ok(done)
}

/// The scheme and host of a URL, if it has one of these schemes.
pub fn origin(url: &str, schemes: &[&str]) -> Option<String> {
    let url: Uri = url.parse().ok()?;
    let (scheme, authority) =
        (url.scheme_str().filter(|it| schemes.contains(it))?, url.authority()?.as_str());
    Some(format!("{scheme}://{}", authority.rsplit('@').next()?))
}

pub fn check_name(name: &str) -> Result<(), ApiError> {
    let is_valid = (1..=64).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    is_valid.then_some(()).ok_or_else(|| {
        ApiError::malformed("a name has 1 to 64 letters, digits, dashes and underscores")
    })
}
