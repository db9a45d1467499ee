//! Secret storage and delivery. Secret values are passed to instances, but these API routes never
//! return them.
//!
//! Every node stores the encrypted values, but only core nodes can decrypt them. An agent requests
//! the plaintext from a core node, and gets only the secrets of the specs assigned to it. It caches
//! them in memory for as long as those specs are assigned, so that it can restart instances during
//! a network partition.
//!
//! The runtime receives the values before each instance starts, and whenever a value changes.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use bytes::Bytes;
use conduct_api::{Done, GenerateSecret, GeneratedSecret, SecretInfo, Timestamp, paths, quoted};
use conduct_base::app::{App, current_view, name_of, no_secrets_key_error, schedule_of};
use conduct_base::audit::changes::change;
use conduct_base::client::{Client, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::first_voter::commit;
use conduct_base::host_access;
use conduct_base::node::random_id;
use conduct_base::openapi::List;
use conduct_base::peer_access::PeerPermission;
use conduct_base::peers::{self, PeerRequest};
use conduct_base::previews::SECRETS_SCOPE;
use conduct_base::route::Route;
use conduct_base::secrets_key::{SecretsKey, random_secret};
use conduct_model::errors::with_causes;
use conduct_model::{
    Digest, InstanceId, ProjectName, RequestId, SecretId, SecretName, SecretUse, SortedMap,
    SortedSet, SpecId,
};
use conduct_net::{Net, Sender};
use conduct_node::{
    Command, InstanceState, NodeType, Object as _, Objects, ReleaseId, Secret, Status, View,
};
use conduct_runtime::{Runtime, SecretValue};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::quotas;

/// Maximum number of secrets in a cluster. Every node holds all of them in memory, encrypted.
const SECRETS_MAX: u32 = 4_096;
/// Maximum number of secret versions retained for rollbacks in the whole cluster.
const RETAINED_MAX: usize = 8_192;
/// Maximum number of secret versions retained for rollbacks across the projects of a scoped token.
const RETAINED_PER_SCOPE_MAX: usize = 1_024;
/// The upper 64 bits of a secret version that is a claim. See [`CreateSecret`].
const CLAIM_PREFIX: u128 = 0xffff_ffff_ffff_ffff;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::Deploy, paths::SECRETS, list, "Lists secrets, without their values."),
        Route::post(
            Role::Deploy,
            paths::SECRETS,
            generate,
            "Gives a secret a random value, unless it already has a value.",
        )
        .error(409, "The cluster has too many secrets, or a quota would be exceeded"),
        Route::put(
            Role::Deploy,
            paths::SECRET,
            set,
            "Stores the request body, up to 64 KiB, as the secret's value. Each service's \
             `on-change` setting determines how its running instances receive the new value.",
        )
        .error(400, "The name is not valid, or the body is empty")
        .error(409, "The cluster has too many secrets, or a quota would be exceeded"),
        Route::post(
            Role::Deploy,
            paths::SECRET,
            compare,
            "Checks whether a secret's value matches the request body. The secret is not changed.",
        )
        .error(409, "The secret has a different value or is not set"),
        Route::delete(Role::Deploy, paths::SECRET, remove, "Removes a secret.")
            .error(404, "There is no secret with this name")
            .error(409, "A running service uses the secret"),
    ]
}

async fn list(app: App, client: Client) -> Result<List<SecretInfo>, ApiError> {
    let view = app.view().await?;
    let secrets = view.objects.iter::<Secret>().filter_map(|(name, secret)| {
        Some(describe(&view, &parse_authorized_id(&client, name).ok()?, secret))
    });
    Ok(List(secrets.collect()))
}

async fn set(
    app: App,
    client: Client,
    Path(name): Path<String>,
    value: Bytes,
) -> Result<Json<SecretInfo>, ApiError> {
    let id = parse_authorized_id(&client, &name)?;
    if value.is_empty() {
        return Err(ApiError::malformed(format!("the value for {id} is empty")));
    }

    let mut view = app.view().await?;
    let is_limited = quotas::has_secret_limit(&view, &client, &id.project);
    if is_limited || client.principal.role < Role::Admin {
        view = current_view(&app).await?;
    }
    host_access::check_secret(&view, &client, &id)?;
    check_no_pending_deployment(&view, &id)?;
    let admission = if is_limited && !exists(&view, &id) {
        Some(admit_new(&app, &client, &id.project, std::slice::from_ref(&id)).await?)
    } else {
        None
    };
    if !exists(&view, &id) {
        check_cluster_limit(&view, 1)?;
    }

    let key = app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?;
    let secret = Secret {
        encrypted: key.encrypt(&id, &value),
        changed_at: wall(),
        changed_by: client.principal.name.clone(),
    };
    app.change(client, "set secret", &name, Command::set(&name, &secret)).await?;
    drop(admission);

    // Verify the stored value: a retried request is deduplicated even if its value differs.
    let stored = app.view().await?.objects.get::<Secret>(&name);
    match stored.filter(|secret| {
        key.decrypt(&id, &secret.encrypted).is_some_and(|plaintext| plaintext == value)
    }) {
        Some(stored) => Ok(Json(describe(&view, &id, stored))),
        None => Err(ApiError::conflict(format!(
            "{id} has a different value: the request ID was already used, or the secret was \
             changed concurrently\nset it again with a new request"
        ))),
    }
}

/// Copies a secret if it exists and the preview lacks it. Returns whether it was copied.
pub async fn copy_to_preview(
    app: &App,
    client: &Client,
    source: &SecretId,
    preview: &str,
) -> Result<bool, ApiError> {
    let view = app.view().await?;
    if !client.has_grant(SECRETS_SCOPE, source.project.as_str()) {
        client.check_project(source.project.as_str())?;
        host_access::check_secret(&view, client, source)?;
    }
    let target = parse_authorized_id(client, &format!("{preview}/{}", source.name))?;
    if exists(&view, &target) {
        return Ok(false);
    }
    let Some(version) = version_of(&view, source) else {
        return Ok(false);
    };

    let key = app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?;
    let value = decrypt(key, &view, source, version)
        .map_err(|reason| ApiError::conflict(format!("could not copy {source}: {reason}")))?;
    app.audit()
        .record_access(client.author.clone(), format!("copy the secret {source} to {preview}"))
        .await;
    let client = client.with_request_id(random_id());
    set(app.clone(), client, Path(target.to_string()), Bytes::from(value)).await.map(|_| true)
}

/// Fails if creating these secrets would exceed a limit. Keep the guard until they are stored.
async fn admit_new<'a>(
    app: &'a App,
    client: &Client,
    project: &ProjectName,
    ids: &[SecretId],
) -> Result<tokio::sync::MutexGuard<'a, ()>, ApiError> {
    let guard = app.extension::<quotas::AdmissionLocks>().secrets.lock().await;
    let view = current_view(app).await?;
    let reserved = view.objects.reserved_secrets(project);
    let added =
        ids.iter().filter(|id| !exists(&view, id) && !reserved.contains(&id.name)).count() as u32;
    if added > 0 {
        quotas::check_secrets(&view, client, project, added)?;
        check_cluster_limit(&view, added)?;
    }
    Ok(guard)
}

/// Gives a secret a random value, unless it already has a value.
pub async fn generate(
    app: App,
    client: Client,
    Json(GenerateSecret { id: name, length }): Json<GenerateSecret>,
) -> Result<Json<GeneratedSecret>, ApiError> {
    let id = parse_authorized_id(&client, &name)?;
    if !GenerateSecret::LENGTHS.contains(&i64::from(length)) {
        let (min, max) = GenerateSecret::LENGTHS.into_inner();
        return Err(ApiError::malformed(format!("the length of {id} must be {min} to {max}")));
    }

    let view = current_view(&app).await?;
    if exists(&view, &id) {
        return Ok(Json(GeneratedSecret { id: name, is_new: false }));
    }
    client.check_token(&view)?;
    host_access::check_secret(&view, &client, &id)?;
    check_no_pending_deployment(&view, &id)?;

    let voter =
        view.first_voter().ok_or_else(|| ApiError::conflict("no voter responds; try again"))?;
    // Run in a separate task, so that a client cannot skip the audit entry by disconnecting.
    let task = conduct_io::tasks::spawn_once("secret", async move {
        let _admission = admit_new(&app, &client, &id.project, std::slice::from_ref(&id)).await?;
        let request = CreateSecret { id: id.clone(), length, by: client.principal.name.clone() };
        let is_new = app.call(voter, request).await.map_err(|error| {
            let text = format!("could not generate {id}: {}", with_causes(&error));
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", text)
        })?;
        if is_new {
            app.audit().record(client.author.clone(), format!("generate secret {id}")).await?;
        }
        Ok::<_, ApiError>(Json(GeneratedSecret { id: name, is_new }))
    });
    task.await.map_err(ApiError::internal)?
}

#[derive(Default)]
pub(crate) struct GenerationLock(tokio::sync::Mutex<()>);

/// Asks the first voter to generate a secret, and returns whether it did.
///
/// Two nodes can both act as the first voter, and an unacknowledged write can surface much later. So
/// a node first stores its value on a quorum as a *claim*, and sets the secret only if a quorum read
/// then finds no claim with another value. Quorums overlap, so all nodes that set the secret write
/// the same value. Forwarding to one node only keeps requests from rejecting each other.
///
/// A claim is a retained version that no release uses, and is re-encrypted and removed like one. An
/// unacknowledged write that outlives its claim is an hour older than the next value, so it loses.
#[derive(Serialize, Deserialize)]
pub struct CreateSecret {
    id: SecretId,
    length: u16,
    by: String,
}

impl PeerRequest for CreateSecret {
    const NAME: &'static str = "createSecret";
    type Response = bool;

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let key = app.secrets_key.as_ref().context("the node has no secrets key")?;
        let _guard = app.extension::<GenerationLock>().0.lock().await;
        let view = current_view(app).await.map_err(|error| anyhow::Error::msg(error.text))?;
        anyhow::ensure!(view.is_first_voter(), "the cluster's members are changing; try again");
        if exists(&view, &self.id) {
            return Ok(false);
        }

        // The author of an earlier claim may already have set the secret on its own disk.
        let claimed = read_claims(key, &view, &self.id).into_values().flatten().next();
        let value = claimed.unwrap_or_else(|| random_secret(self.length));
        let encrypted = key.encrypt(&self.id, &value);
        let secret = Secret { encrypted, changed_at: wall(), changed_by: self.by };
        let version = RequestId::from_u128((CLAIM_PREFIX << 64) | random_id().as_u128());
        let own_claim = Secret::versioned_name(&self.id, version);
        commit(&app.node, Command::set(&own_claim, &secret)).await?;

        let view = current_view(app).await.map_err(|error| anyhow::Error::msg(error.text))?;
        let claims = read_claims(key, &view, &self.id);
        let is_uncontested = claims.contains_key(&own_claim)
            && claims.values().all(|other| other.as_ref() == Some(&value));
        if exists(&view, &self.id) || !is_uncontested {
            commit(&app.node, Command::delete::<Secret>(&own_claim)).await?;
            anyhow::ensure!(
                exists(&view, &self.id),
                "another request chose a different value\ntry again, or run: conduct secret set {}",
                self.id
            );
            return Ok(false);
        }

        commit(&app.node, Command::set(&self.id.to_string(), &secret)).await?;
        // A node's writes replicate in order, so every reader sees either a claim or the secret.
        for (claim, _) in claims {
            if let Err(error) = commit(&app.node, Command::delete::<Secret>(&claim)).await {
                tracing::warn!(%claim, %error, "could not remove an unused secret version");
            }
        }
        Ok(true)
    }
}

/// Returns the claims on a secret by object name, with their values if `key` can decrypt them.
fn read_claims(key: &SecretsKey, view: &View, id: &SecretId) -> SortedMap<String, Option<Vec<u8>>> {
    let versions = retained_versions(view)
        .filter(|(other, version)| other == id && version.as_u128() >> 64 == CLAIM_PREFIX);
    let claims = versions.map(|(_, version)| {
        let name = Secret::versioned_name(id, version);
        let claim = view.objects.get::<Secret>(&name);
        (name, claim.and_then(|claim| key.decrypt(id, &claim.encrypted)))
    });
    claims.collect()
}

/// Checks whether a secret has the given value. This discloses nothing new, since the client could
/// also run a spec that prints the secret.
async fn compare(
    app: App,
    client: Client,
    Path(name): Path<String>,
    value: Bytes,
) -> Result<Json<SecretInfo>, ApiError> {
    let id = parse_authorized_id(&client, &name)?;
    let key = app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?;
    let view = app.view().await?;

    // Compare digests, so that timing does not leak how many bytes of a guess are correct.
    let is_equal = |secret: &Secret| {
        key.decrypt(&id, &secret.encrypted)
            .is_some_and(|plaintext| Digest::of(&plaintext) == Digest::of(&value))
    };
    match view.objects.get::<Secret>(&name).filter(is_equal) {
        Some(secret) => {
            app.audit()
                .record_access(client.author, format!("confirm the value of the secret {id}"))
                .await;
            Ok(Json(describe(&view, &id, secret)))
        }
        None => Err(ApiError::new(
            StatusCode::CONFLICT,
            "other-value",
            format!("{id} does not have this value"),
        )),
    }
}

async fn remove(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let id = parse_authorized_id(&client, &name)?;
    let view = app.view().await?;
    host_access::check_secret(&view, &client, &id)?;

    // After a rollback, only retained versions of the secret may be left.
    let mut retained = view.objects.secret_versions(&id.project);
    retained.retain(|(name, _, is_retained)| *is_retained && *name == id.name);
    if !exists(&view, &id) && retained.is_empty() {
        let text = format!("there is no secret {id}\nsee all: conduct secret list");
        return Err(ApiError::new(StatusCode::NOT_FOUND, "unknown-secret", text));
    }

    if let Some((spec, name)) = specs_using(&view, &id).next() {
        let is_ambiguous = view.specs.values().filter(|other| name_of(other) == name).count() > 1;
        let reference = if is_ambiguous { spec.short() } else { name.clone() };
        let text = format!("{name} uses the secret {id}\nstop it first: conduct stop {reference}");
        return Err(ApiError::conflict(text));
    }
    check_no_pending_deployment(&view, &id)?;

    for (_, version, _) in retained {
        app.send(Command::delete::<Secret>(&Secret::versioned_name(&id, version))).await?;
    }
    change(&app, client, "remove secret", &name, Command::delete::<Secret>(&name)).await
}

/// Fails if a deployment in progress sets this secret, because the deployment would overwrite any
/// other change to it.
fn check_no_pending_deployment(view: &View, id: &SecretId) -> Result<(), ApiError> {
    let releases = view.objects.releases(&id.project).0;
    let pending = releases
        .values()
        .find(|release| release.finished.is_none() && release.secrets.contains_key(&id.name));
    pending.map_or(Ok(()), |release| {
        Err(ApiError::conflict(format!(
            "release {} of {} sets the secret {id} and is still in progress\n\
             wait for it, or deploy the new value",
            release.number, id.project
        )))
    })
}

/// Returns the ID and version of every secret value retained for rollbacks.
pub fn retained_versions(view: &View) -> impl Iterator<Item = (SecretId, RequestId)> {
    let names = view.objects.encoded().filter(|(kind, ..)| *kind == Secret::KIND);
    names.filter_map(|(_, name, _)| {
        Secret::parse_name(name).and_then(|(id, version)| Some((id, version?)))
    })
}

fn check_retention_limit(
    view: &View,
    client: &Client,
    project: &ProjectName,
    additional: usize,
) -> Result<(), ApiError> {
    let in_scope = retained_versions(view)
        .filter(|(id, _)| quotas::shares_limit(client, project, id.project.as_str()))
        .count();
    if additional == 0 {
        return Ok(());
    }

    let limit = if !client.is_unscoped() && in_scope + additional > RETAINED_PER_SCOPE_MAX {
        RETAINED_PER_SCOPE_MAX
    } else if retained_versions(view).count() + additional > RETAINED_MAX {
        RETAINED_MAX
    } else {
        return Ok(());
    };
    Err(ApiError::conflict(format!(
        "the projects have reached the limit of {limit} secret versions retained for rollbacks\n\
         remove a project that is not needed: conduct down --purge --project NAME"
    )))
}

fn check_cluster_limit(view: &View, additional: u32) -> Result<(), ApiError> {
    if view.count_secrets(|_| true) + additional > SECRETS_MAX {
        let text = format!("a cluster can have at most {SECRETS_MAX} secrets: remove unused ones");
        return Err(ApiError::conflict(text));
    }
    Ok(())
}

/// The version of a secret's value that a deployment will use.
pub struct Version {
    pub id: SecretId,
    pub version: RequestId,
    /// Commands that save both the old and the new value in the secret's version history, so that a
    /// rollback can restore the old value.
    writes: Vec<Command>,
    /// Whether the deployment creates the secret, as opposed to changing or keeping it.
    is_new: bool,
}

/// The value that a release gives a secret.
pub enum TargetValue {
    Current,
    New(Vec<u8>),
    /// A version that the cluster has kept.
    Stored(RequestId),
}

/// Assigns a version to each secret of a deployment. A secret whose value is omitted or unchanged
/// keeps its current version, and a value that a deployment in progress has staged keeps that one.
pub fn plan_versions(
    app: &App,
    view: &View,
    client: &Client,
    project: &ProjectName,
    values: SortedMap<SecretName, TargetValue>,
) -> Result<Vec<Version>, ApiError> {
    let mut versions = Vec::new();
    let staged = view.objects.staged_secrets(project);
    for (name, value) in values {
        let key = app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?;
        let name = format!("{project}/{name}");
        let id = parse_authorized_id(client, &name)?;
        let current = view.objects.version::<Secret>(&name).zip(view.objects.get::<Secret>(&name));

        let retain = |version, secret: &Secret| {
            let name = Secret::versioned_name(&id, version);
            view.objects.version::<Secret>(&name).is_none().then(|| Command::set(&name, secret))
        };
        let mut writes = Vec::from_iter(current.as_ref().and_then(|(version, secret)| {
            // Re-encrypt now, because a running key rotation may already be past the name of the
            // copy.
            let encrypted =
                key.reencrypt(&id, &secret.encrypted).unwrap_or_else(|| secret.encrypted.clone());
            retain(*version, &Secret { encrypted, ..secret.clone() })
        }));

        let has_value = |version: RequestId, value: &[u8]| {
            let stored = view.objects.secret_value(&id, version);
            let plaintext = stored.and_then(|secret| key.decrypt(&id, &secret.encrypted));
            plaintext.is_some_and(|plaintext| Digest::of(&plaintext) == Digest::of(value))
        };
        let pending = staged.get(&id.name);
        let is_new = current.is_none() && pending.is_none();
        let mut known = current
            .iter()
            .map(|(version, _)| *version)
            .chain(pending.into_iter().flatten().copied());
        let reused = known.find(|version| match &value {
            TargetValue::Current => true,
            TargetValue::New(value) => has_value(*version, value),
            TargetValue::Stored(stored) => version == stored,
        });
        let version = match (value, reused) {
            (_, Some(version)) => version,
            (TargetValue::New(value), None) => {
                host_access::check_secret(view, client, &id)?;
                let version = random_id();
                let changed_by = client.principal.name.clone();
                let secret =
                    Secret { encrypted: key.encrypt(&id, &value), changed_at: wall(), changed_by };
                writes.extend(retain(version, &secret));
                version
            }
            (TargetValue::Stored(version), None) => {
                host_access::check_secret(view, client, &id)?;
                let stored = view.objects.secret_value(&id, version);
                stored.and_then(|secret| key.decrypt(&id, &secret.encrypted)).ok_or_else(|| {
                    ApiError::conflict(format!(
                        "the cluster no longer has the value that the secret {id} had then\n\
                         deploy the files of that release"
                    ))
                })?;
                version
            }
            (TargetValue::Current, None) => {
                return Err(ApiError::conflict(format!(
                    "the secret {id} has no value; deploy again"
                )));
            }
        };
        versions.push(Version { id, version, writes, is_new });
    }

    check_retention_limit(
        view,
        client,
        project,
        versions.iter().map(|planned| planned.writes.len()).sum(),
    )?;
    Ok(versions)
}

/// Stores the secret versions of a deployment, unless its new secrets would exceed a limit.
pub async fn store_versions(
    app: &App,
    client: &Client,
    project: &ProjectName,
    versions: Vec<Version>,
) -> Result<(), ApiError> {
    let new = versions.iter().filter(|planned| planned.is_new);
    let new: Vec<SecretId> = new.map(|planned| planned.id.clone()).collect();
    let _admission =
        if new.is_empty() { None } else { Some(admit_new(app, client, project, &new).await?) };

    for Version { id, writes, .. } in versions {
        for write in writes {
            let client = client.with_request_id(random_id());
            app.change(client, "store a version of the secret", &id.to_string(), write).await?;
        }
    }
    Ok(())
}

/// Rejects a spec that needs a secret that is neither stored in the cluster nor set by its
/// deployment.
pub fn check_secrets_will_be_set(
    view: &View,
    spec: SpecId,
    applied: &SortedMap<SecretName, RequestId>,
) -> Result<(), ApiError> {
    missing_secret(view, spec, |id| applied.contains_key(&id.name))
        .map_or(Ok(()), |message| Err(ApiError::conflict(message)))
}

fn missing_secret(
    view: &View,
    spec: SpecId,
    will_be_set: impl Fn(&SecretId) -> bool,
) -> Option<String> {
    let descriptor = view.specs.get(&spec)?.descriptor.as_ref()?;
    let id = descriptor
        .secrets
        .iter()
        .map(|secret| &secret.id)
        .find(|id| !exists(view, id) && !will_be_set(id))?;
    Some(format!(
        "{} needs the secret {id}, which is not set\nset it: conduct secret set {id}",
        descriptor.display_name()
    ))
}

/// Fails if any secret that the spec needs is not set.
pub async fn check_secrets_are_set(app: &App, spec: SpecId) -> Result<(), ApiError> {
    /// How long to wait for a secret set on another node to arrive by gossip.
    const GOSSIP_TIMEOUT: Duration = Duration::from_secs(1);
    let missing = |view: &View| missing_secret(view, spec, |_| false);
    let Some(text) = missing(&*app.view().await?) else {
        return Ok(());
    };

    let mut views = app.node.views();
    let arrived = views.wait_for(|view| view.specs.contains_key(&spec) && missing(view).is_none());
    match timeout(GOSSIP_TIMEOUT, arrived).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(ApiError::conflict(text)),
    }
}

fn parse_authorized_id(client: &Client, name: &str) -> Result<SecretId, ApiError> {
    let invalid = |reason| {
        ApiError::malformed(format!("{} is not a valid secret name: {reason}", quoted(name)))
    };
    let id: SecretId = name.parse().map_err(invalid)?;
    if id.is_internal() {
        return Err(ApiError::malformed(format!(
            "the secrets of {} belong to the cluster",
            id.project
        )));
    }
    client.check_project(id.project.as_str())?;
    Ok(id)
}

fn exists(view: &View, id: &SecretId) -> bool {
    !id.is_internal() && view.objects.version::<Secret>(&id.to_string()).is_some()
}

/// Returns the ID and name of each running or scheduled spec that uses a secret.
fn specs_using<'v>(view: &'v View, id: &'v SecretId) -> impl Iterator<Item = (SpecId, String)> {
    let running = view
        .specs
        .iter()
        .filter(|(id, spec)| spec.scale() > 0 || schedule_of(view, **id).is_some());
    let running = running.filter(|(_, spec)| {
        spec.remaining_scale() > 0
            || spec.descriptor.iter().all(|descriptor| !descriptor.lifecycle.is_one_off)
    });
    let descriptors = running.filter_map(|(key, spec)| Some((*key, spec.descriptor.as_deref()?)));
    let users = descriptors
        .filter(move |(_, descriptor)| descriptor.secrets.iter().any(|secret| secret.id == *id));
    users.map(|(spec, descriptor)| (spec, descriptor.display_name()))
}

fn describe(view: &View, id: &SecretId, secret: Secret) -> SecretInfo {
    SecretInfo {
        id: id.to_string(),
        changed_at: Timestamp(secret.changed_at),
        changed_by: secret.changed_by,
        used_by: SortedSet::from_iter(specs_using(view, id).map(|(_, name)| name))
            .into_iter()
            .collect(),
    }
}

/// How long a starting instance waits for its secrets. They may not be available right away,
/// because gossip takes time to spread both the secrets and the decision to run the instance on
/// this node.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_RETRY_DELAY: Duration = Duration::from_millis(50);
const UPDATE_RETRY_DELAY: Duration = Duration::from_secs(1);
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Secrets {
    /// The key that decrypts secrets, or `None` on an agent node.
    pub key: Option<SecretsKey>,
    pub views: watch::Receiver<Arc<View>>,
    pub net: Net,
    pub cache: Arc<Mutex<SecretCache>>,
}

/// An agent's cache of the secret values fetched from core nodes, keyed by ID and version.
type SecretCache = SortedMap<(SecretId, RequestId), Vec<u8>>;

/// Memoizes [`Objects::staged_secrets`], which decodes a project's whole history.
#[derive(Default)]
struct StagedSecrets {
    objects: Objects,
    by_project: SortedMap<ProjectName, SortedMap<SecretName, SortedSet<RequestId>>>,
}

impl StagedSecrets {
    fn contains(&mut self, id: &SecretId) -> bool {
        let staged = self.by_project.entry(id.project.clone());
        staged.or_insert_with(|| self.objects.staged_secrets(&id.project)).contains_key(&id.name)
    }
}

impl Secrets {
    fn cache(&self) -> MutexGuard<'_, SecretCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fetches the secret values for a starting instance, retrying until [`START_TIMEOUT`].
    pub async fn fetch_for_start(
        self,
        spec: SpecId,
        release: Option<ReleaseId>,
    ) -> Result<Vec<SecretValue>, String> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let view = self.views.borrow().clone();
            let fetched = if view.specs.contains_key(&spec) {
                self.fetch(&view, secrets_of(&view, &spec), release).await
            } else {
                Err(format!("the spec {} is not loaded", spec.short()))
            };
            match fetched {
                Err(_) if Instant::now() < deadline => sleep(START_RETRY_DELAY).await,
                outcome => return outcome,
            }
        }
    }

    /// Pushes changed secret values to ready instances until the daemon stops. Starting instances
    /// are skipped, because they may not be able to handle the reload signal yet.
    pub(crate) async fn deliver_updates(mut self, runtime: Runtime) {
        let mut delivered: SortedMap<InstanceId, Vec<Option<RequestId>>> = SortedMap::new();
        let mut staged = StagedSecrets::default();
        loop {
            let view = self.views.borrow_and_update().clone();
            if staged.objects != view.objects {
                staged =
                    StagedSecrets { objects: view.objects.clone(), ..StagedSecrets::default() };
            }
            self.cache().retain(|(id, version), _| {
                is_needed(&view, id)
                    && (version_of(&view, id) == Some(*version) || staged.contains(id))
            });

            let previous = std::mem::take(&mut delivered);
            let mut has_failed = false;
            for (spec, instance) in ready_with_secrets(&view) {
                // An instance keeps its value of a secret that was removed, or that a deployment
                // is changing.
                let mut secrets = secrets_of(&view, spec).to_vec();
                secrets.retain(|secret| {
                    version_of(&view, &secret.id).is_some() && !staged.contains(&secret.id)
                });
                let versions: Vec<_> =
                    secrets.iter().map(|secret| version_of(&view, &secret.id)).collect();
                if previous.get(&instance) != Some(&versions) {
                    match self.fetch(&view, &secrets, None).await {
                        Ok(values) => runtime.update_secrets(instance, values).await,
                        Err(reason) => {
                            tracing::warn!(instance = %instance.short(), reason, "failed to update secrets; retrying");
                            has_failed = true;
                            continue;
                        }
                    }
                }
                delivered.insert(instance, versions);
            }

            if has_failed {
                sleep(UPDATE_RETRY_DELAY).await;
            } else if self.views.changed().await.is_err() {
                return;
            }
        }
    }

    async fn fetch(
        &self,
        view: &View,
        secrets: &[SecretUse],
        release: Option<ReleaseId>,
    ) -> Result<Vec<SecretValue>, String> {
        let mut values = Vec::new();
        for secret in secrets {
            let id = &secret.id;
            let version = view.objects.secret_version(id, release);
            let version = version.ok_or_else(|| format!("the secret {id} is not set"))?;
            let value = match &self.key {
                Some(key) => decrypt(key, &Arc::clone(&self.views.borrow()), id, version),
                None => self.fetch_from_core_nodes(view, id, version).await,
            };
            let value =
                value.map_err(|reason| format!("could not get the secret {id}: {reason}"))?;
            values.push(SecretValue { secret: secret.clone(), value });
        }
        Ok(values)
    }

    async fn fetch_from_core_nodes(
        &self,
        view: &View,
        id: &SecretId,
        version: RequestId,
    ) -> Result<Vec<u8>, String> {
        if let Some(value) = self.cache().get(&(id.clone(), version)) {
            return Ok(value.clone());
        }

        let request = DecryptSecret { id: id.clone(), version };
        let mut last_error = "no core node responds".to_owned();
        for (node, member) in &view.members {
            if member.status == Status::Alive && member.node_type.is_some_and(NodeType::is_core) {
                match timeout(PEER_TIMEOUT, peers::call_peer(&self.net, *node, &request)).await {
                    Ok(Ok(value)) => {
                        self.cache().insert((id.clone(), version), value.clone());
                        return Ok(value);
                    }
                    Ok(Err(error)) => last_error = with_causes(&error),
                    Err(_) => {
                        last_error = format!(
                            "node {} did not respond within {PEER_TIMEOUT:?}",
                            node.short()
                        );
                    }
                }
            }
        }
        Err(last_error)
    }
}

fn secrets_of<'a>(view: &'a View, spec: &SpecId) -> &'a [SecretUse] {
    let descriptor = view.specs.get(spec).and_then(|spec| spec.descriptor.as_ref());
    descriptor.map_or(&[], |descriptor| &descriptor.secrets)
}

fn is_needed(view: &View, id: &SecretId) -> bool {
    let mut assigned = view.specs.iter().filter(|(_, spec)| spec.assigned.contains(&view.node));
    assigned.any(|(spec, _)| secrets_of(view, spec).iter().any(|secret| secret.id == *id))
}

fn version_of(view: &View, id: &SecretId) -> Option<RequestId> {
    view.objects.version::<Secret>(&id.to_string())
}

/// Returns the ready instances on this node that use secrets.
fn ready_with_secrets(view: &View) -> Vec<(&SpecId, InstanceId)> {
    let specs = view.specs.iter();
    let specs = specs.filter(|(_, spec)| {
        spec.descriptor.iter().any(|descriptor| !descriptor.secrets.is_empty())
    });
    let instances = specs.flat_map(|(id, spec)| {
        let local = spec.instances.iter().filter(|(_, instance)| instance.node == view.node);
        local
            .filter(|(_, instance)| instance.state == InstanceState::Ready)
            .map(move |(instance_id, _)| (id, *instance_id))
    });
    instances.collect()
}

fn decrypt(
    key: &SecretsKey,
    view: &View,
    id: &SecretId,
    version: RequestId,
) -> Result<Vec<u8>, String> {
    if id.is_internal() {
        return Err("it belongs to the cluster".to_owned());
    }
    // An agent must not get the earlier values that are retained for rollbacks.
    let is_in_use = version_of(view, id) == Some(version)
        || view
            .objects
            .staged_secrets(&id.project)
            .get(&id.name)
            .is_some_and(|staged| staged.contains(&version));
    let secret = if is_in_use { view.objects.secret_value(id, version) } else { None };
    let secret = secret.ok_or("its value is changing")?;
    Ok(key.decrypt(id, &secret.encrypted).ok_or("it was encrypted with a different key")?)
}

/// Asks a core node to decrypt a secret for an instance on the requesting node.
#[derive(Serialize, Deserialize)]
pub struct DecryptSecret {
    id: SecretId,
    version: RequestId,
}

impl PeerRequest for DecryptSecret {
    const NAME: &'static str = "secret";
    type Response = Vec<u8>;

    fn permission(&self) -> PeerPermission<'_> {
        PeerPermission::Secret(&self.id)
    }

    async fn handle(self, app: &App, from: Sender) -> anyhow::Result<Self::Response> {
        let key = app.secrets_key.as_ref().context("the node has no secrets key")?;
        let view = app.node.latest_view();
        let value = decrypt(key, &view, &self.id, self.version).map_err(anyhow::Error::msg)?;
        tracing::info!(secret = %self.id, node = %from.key.short(), "secret sent to an agent");
        Ok(value)
    }
}
