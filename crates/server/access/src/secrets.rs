//! Secrets: values that instances get, and that no route returns.
//!
//! Every node has the encrypted values. A core node decrypts them itself. An agent asks a core node,
//! which answers only for bundles that are assigned to that agent. It keeps them in memory as long as
//! they are, so that it can restart instances while it is cut off. The runtime gets the values before each
//! start, and again whenever one of them changes.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use bytes::Bytes;
use conduct_api::{Done, SecretInfo, Timestamp, paths, quoted};
use conduct_base::app::{App, current_view, name_of, no_key, schedule_of};
use conduct_base::audit::changes::change;
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::host_access;
use conduct_base::node::random_id;
use conduct_base::openapi::List;
use conduct_base::peer_access::Need;
use conduct_base::peers::{self, PeerRequest};
use conduct_base::route::Route;
use conduct_base::secrets_key::SecretsKey;
use conduct_model::{
    BundleId, Digest, InstanceId, RequestId, SecretId, SecretName, SecretUse, SortedMap, SortedSet,
    SystemName,
};
use conduct_net::{Net, Sender};
use conduct_node::{Command, Duty, InstanceState, Object as _, Secret, Status, View};
use conduct_runtime::{Runtime, SecretValue};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::quotas;

/// Every node has all secrets in memory, encrypted.
const SECRETS_MAX: u32 = 4_096;
/// The values that projects keep for going back: of the cluster, and of the projects of one scope.
const KEPT_MAX: usize = 8_192;
const KEPT_PER_SCOPE_MAX: usize = 1_024;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::Deploy, paths::SECRETS, list, "Lists secrets, without their values."),
        Route::put(
            Role::Deploy,
            paths::SECRET,
            set,
            "Sets a secret to the bytes of the body, at most 64 KiB. Running instances get the new \
             value as their bundles say.",
        )
        .error(400, "The name is not valid, or the body is empty")
        .error(409, "The cluster has too many secrets, or a quota has no room"),
        Route::post(
            Role::Deploy,
            paths::SECRET,
            compare,
            "Compares a secret with the bytes of the body, and changes nothing.",
        )
        .error(409, "The secret has another value, or none"),
        Route::delete(Role::Deploy, paths::SECRET, remove, "Removes a secret.")
            .error(404, "There is no secret with this name")
            .error(409, "A running bundle uses the secret"),
    ]
}

async fn list(app: App, caller: Caller) -> Result<List<SecretInfo>, ApiError> {
    let view = app.view().await?;
    let secrets = view.objects.iter::<Secret>().filter_map(|(name, secret)| {
        Some(describe(&view, &allowed_id(&caller, name).ok()?, secret))
    });
    Ok(List(secrets.collect()))
}

async fn set(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    value: Bytes,
) -> Result<Json<SecretInfo>, ApiError> {
    let id = allowed_id(&caller, &name)?;
    if value.is_empty() {
        return Err(ApiError::malformed(format!("the value for {id} is empty")));
    }
    let mut view = app.view().await?;
    let is_limited = quotas::limits_secrets(&view, &caller, &id.system);
    if is_limited || caller.person.role < Role::Admin {
        view = current_view(&app).await?;
    }
    host_access::check_secret(&view, &caller, &id)?;
    check_no_apply_sets(&view, &id)?;
    let is_counted = is_limited && !exists(&view, &id);
    if is_counted {
        quotas::check_secrets(&view, &caller, &id.system, 1)?;
    }
    if !exists(&view, &id) {
        check_room(&view, 1)?;
    }
    let key = app.secrets_key.as_ref().ok_or_else(no_key)?;
    let secret = Secret {
        encrypted: key.encrypt(&id, &value),
        changed_at: wall(),
        changed_by: caller.person.name.clone(),
    };
    let command = Command::set(&name, &secret);
    if is_counted {
        // A caller that hangs up must not keep the secret out of the count.
        let added = conduct_io::tasks::spawn_once(
            "secret",
            add_counted(app.clone(), caller, id.clone(), command),
        );
        added.await.map_err(ApiError::internal)??;
    } else {
        app.change(caller, "set secret", &name, command).await?;
    }
    // A repeated request has no second effect, even if it has another value.
    let stored = app.view().await?.objects.get::<Secret>(&name);
    match stored.filter(|it| key.decrypt(&id, &it.encrypted).is_some_and(|it| it == value)) {
        Some(stored) => Ok(Json(describe(&view, &id, stored))),
        None => Err(ApiError::conflict(format!(
            "{id} has another value: the id of this request was used before, or somebody changed \
             the secret at the same time\nset it again with a new request"
        ))),
    }
}

/// Adds a secret, and takes it back if it is one too many. Of requests at the same time, through any
/// nodes, the later one sees the earlier one.
async fn add_counted(
    app: App,
    mut caller: Caller,
    id: SecretId,
    set: Command,
) -> Result<(), ApiError> {
    let name = id.to_string();
    app.change(caller.clone(), "set secret", &name, set).await?;
    let counted = quotas::check_secrets(&*current_view(&app).await?, &caller, &id.system, 0);
    if counted.is_err() {
        caller.author.request_id = random_id();
        app.change(caller, "take back secret", &name, Command::delete::<Secret>(&name)).await?;
    }
    counted
}

/// The caller could also run a bundle that prints the secret, so the answer gives away nothing more.
async fn compare(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    value: Bytes,
) -> Result<Json<SecretInfo>, ApiError> {
    let id = allowed_id(&caller, &name)?;
    let key = app.secrets_key.as_ref().ok_or_else(no_key)?;
    let view = app.view().await?;
    // With digests, the time does not tell how many bytes of a guess are right.
    let is_equal = |secret: &Secret| {
        key.decrypt(&id, &secret.encrypted).is_some_and(|it| Digest::of(&it) == Digest::of(&value))
    };
    match view.objects.get::<Secret>(&name).filter(is_equal) {
        Some(secret) => {
            app.audit()
                .record_use(caller.author, format!("confirm the value of the secret {id}"))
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
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let id = allowed_id(&caller, &name)?;
    let view = app.view().await?;
    host_access::check_secret(&view, &caller, &id)?;
    // A release that has gone back leaves only these.
    let mut kept = view.objects.secret_versions(&id.system);
    kept.retain(|(name, _, is_kept)| *is_kept && *name == id.name);
    if !exists(&view, &id) && kept.is_empty() {
        let text = format!("there is no secret {id}\nsee all: conduct secret list");
        return Err(ApiError::new(StatusCode::NOT_FOUND, "unknown-secret", text));
    }
    if let Some((bundle, name)) = users(&view, &id).next() {
        let is_ambiguous = view.bundles.values().filter(|it| name_of(it) == name).count() > 1;
        let reference = if is_ambiguous { bundle.short() } else { name.to_owned() };
        let text = format!("{name} uses the secret {id}\nstop it first: conduct stop {reference}");
        return Err(ApiError::conflict(text));
    }
    check_no_apply_sets(&view, &id)?;
    for (_, version, _) in kept {
        app.send(Command::delete::<Secret>(&Secret::kept_name(&id, version))).await?;
    }
    change(&app, caller, "remove secret", &name, Command::delete::<Secret>(&name)).await
}

/// The owner of the project would undo another change.
fn check_no_apply_sets(view: &View, id: &SecretId) -> Result<(), ApiError> {
    let applies = view.objects.applies(&id.system).0;
    let open = applies.values().find(|it| it.ended.is_none() && it.secrets.contains_key(&id.name));
    open.map_or(Ok(()), |it| {
        Err(ApiError::conflict(format!(
            "release {} of {} sets the secret {id}, and has not ended\nwait for it, or apply the new value",
            it.number, id.system
        )))
    })
}

/// The values that projects keep, with their versions.
pub fn kept(view: &View) -> impl Iterator<Item = (SecretId, RequestId)> {
    let names = view.objects.encoded().filter(|(kind, ..)| *kind == Secret::KIND);
    names.filter_map(|(_, name, _)| Secret::parse_name(name).and_then(|(id, it)| Some((id, it?))))
}

fn check_room_to_keep(view: &View, caller: &Caller, more: usize) -> Result<(), ApiError> {
    let own = kept(view).filter(|(id, _)| caller.check_system(id.system.as_str()).is_ok()).count();
    let limit = match () {
        () if more == 0 => return Ok(()),
        () if !caller.sees_all() && own + more > KEPT_PER_SCOPE_MAX => KEPT_PER_SCOPE_MAX,
        () if kept(view).count() + more > KEPT_MAX => KEPT_MAX,
        () => return Ok(()),
    };
    Err(ApiError::conflict(format!(
        "the projects keep {limit} values of secrets for going back, which is the most\n\
         remove a project that is not needed: conduct down --project NAME"
    )))
}

fn check_room(view: &View, more: u32) -> Result<(), ApiError> {
    if view.count_secrets(|_| true) + more > SECRETS_MAX {
        let text = format!("a cluster has at most {SECRETS_MAX} secrets: remove unused ones");
        return Err(ApiError::conflict(text));
    }
    Ok(())
}

/// The version that an apply gives a secret.
pub struct Version {
    pub id: SecretId,
    pub version: RequestId,
    /// They keep the value of this version, and the present one, which the project may go back to.
    pub writes: Vec<Command>,
}

/// A secret without a value, or with the one that it has, keeps its version.
pub fn plan_versions(
    app: &App,
    view: &View,
    caller: &Caller,
    project: &SystemName,
    values: SortedMap<SecretName, Option<Vec<u8>>>,
) -> Result<Vec<Version>, ApiError> {
    let (mut versions, mut added) = (Vec::new(), 0);
    for (name, value) in values {
        let (key, name) =
            (app.secrets_key.as_ref().ok_or_else(no_key)?, format!("{project}/{name}"));
        let id = allowed_id(caller, &name)?;
        let present = view.objects.version::<Secret>(&name).zip(view.objects.get::<Secret>(&name));
        let keep = |version, secret: &Secret| {
            let name = Secret::kept_name(&id, version);
            view.objects.version::<Secret>(&name).is_none().then(|| Command::set(&name, secret))
        };
        let mut writes = Vec::from_iter(present.as_ref().and_then(|(version, it)| {
            // A rotation of keys may have passed this name already.
            let encrypted =
                key.reencrypt(&id, &it.encrypted).unwrap_or_else(|| it.encrypted.clone());
            keep(*version, &Secret { encrypted, ..it.clone() })
        }));
        let is_present = |value: &Vec<u8>| {
            let present = present.as_ref().and_then(|(_, it)| key.decrypt(&id, &it.encrypted));
            present.is_some_and(|it| Digest::of(&it) == Digest::of(value))
        };
        let version = match (value.filter(|it| !is_present(it)), &present) {
            (Some(value), _) => {
                host_access::check_secret(view, caller, &id)?;
                let (version, changed_by) = (random_id(), caller.person.name.clone());
                let secret =
                    Secret { encrypted: key.encrypt(&id, &value), changed_at: wall(), changed_by };
                writes.extend(keep(version, &secret));
                added += u32::from(present.is_none());
                version
            }
            (None, Some((version, _))) => *version,
            (None, None) => {
                return Err(ApiError::conflict(format!(
                    "the secret {id} has no value; apply again"
                )));
            }
        };
        versions.push(Version { id, version, writes });
    }
    if added > 0 {
        quotas::check_secrets(view, caller, project, added)?;
        check_room(view, added)?;
    }
    check_room_to_keep(view, caller, versions.iter().map(|it| it.writes.len()).sum())?;
    Ok(versions)
}

/// The value that a secret had in an earlier release.
pub fn kept_value(
    app: &App,
    view: &View,
    id: &SecretId,
    version: RequestId,
) -> Result<Vec<u8>, ApiError> {
    let key = app.secrets_key.as_ref().ok_or_else(no_key)?;
    let kept = view.objects.get::<Secret>(&Secret::kept_name(id, version));
    kept.and_then(|it| key.decrypt(id, &it.encrypted)).ok_or_else(|| {
        ApiError::conflict(format!(
            "the cluster no longer has the value that the secret {id} had then\napply the files of that release"
        ))
    })
}

/// Refuses a release that needs a secret which neither the cluster nor its apply has.
pub fn check_secrets_will_be_set(
    view: &View,
    release: BundleId,
    applied: &SortedMap<SecretName, RequestId>,
) -> Result<(), ApiError> {
    missing_secret(view, release, |id| applied.contains_key(&id.name))
        .map_or(Ok(()), |it| Err(ApiError::conflict(it)))
}

fn missing_secret(
    view: &View,
    bundle: BundleId,
    will_be_set: impl Fn(&SecretId) -> bool,
) -> Option<String> {
    let descriptor = view.bundles.get(&bundle)?.descriptor.as_ref()?;
    let id = descriptor
        .secrets
        .iter()
        .map(|it| &it.id)
        .find(|id| !exists(view, id) && !will_be_set(id))?;
    Some(format!(
        "{} needs the secret {id}, which is not set\nset it: conduct secret set {id}",
        descriptor.name
    ))
}

/// Refuses to start a bundle while one of its secrets has no value.
pub async fn check_secrets_are_set(app: &App, bundle: BundleId) -> Result<(), ApiError> {
    /// A secret that was set through another node arrives within this time.
    const GOSSIP_TIME_MAX: Duration = Duration::from_secs(1);
    let missing = |view: &View| missing_secret(view, bundle, |_| false);
    let Some(text) = missing(&*app.view().await?) else {
        return Ok(());
    };
    let mut views = app.node.views();
    let arrived = views.wait_for(|it| it.bundles.contains_key(&bundle) && missing(it).is_none());
    match timeout(GOSSIP_TIME_MAX, arrived).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(ApiError::conflict(text)),
    }
}

fn allowed_id(caller: &Caller, name: &str) -> Result<SecretId, ApiError> {
    let wrong =
        |why| ApiError::malformed(format!("{} is no name for a secret: {why}", quoted(name)));
    let id: SecretId = name.parse().map_err(wrong)?;
    if id.is_of_cluster() {
        return Err(ApiError::malformed(format!(
            "the secrets of {} belong to the cluster",
            id.system
        )));
    }
    caller.check_system(id.system.as_str())?;
    Ok(id)
}

fn exists(view: &View, id: &SecretId) -> bool {
    !id.is_of_cluster() && view.objects.version::<Secret>(&id.to_string()).is_some()
}

/// The names of the bundles that should run and use a secret.
fn users<'v>(view: &'v View, id: &'v SecretId) -> impl Iterator<Item = (BundleId, &'v str)> {
    let running =
        view.bundles.iter().filter(|(id, it)| it.scale() > 0 || schedule_of(view, **id).is_some());
    let descriptors = running.filter_map(|(key, it)| Some((*key, it.descriptor.as_deref()?)));
    let users = descriptors.filter(move |(_, it)| it.secrets.iter().any(|secret| secret.id == *id));
    users.map(|(bundle, descriptor)| (bundle, descriptor.name.as_str()))
}

fn describe(view: &View, id: &SecretId, secret: Secret) -> SecretInfo {
    SecretInfo {
        id: id.to_string(),
        changed_at: Timestamp(secret.changed_at),
        changed_by: secret.changed_by,
        used_by: SortedSet::from_iter(users(view, id).map(|(_, name)| name.to_owned()))
            .into_iter()
            .collect(),
    }
}

/// How long a start waits for gossip that brings a secret or an assignment.
const START_WAIT_MAX: Duration = Duration::from_secs(5);
const START_RETRY_PAUSE: Duration = Duration::from_millis(50);
const UPDATE_RETRY_PAUSE: Duration = Duration::from_secs(1);
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Secrets {
    /// `None` on an agent.
    pub key: Option<SecretsKey>,
    pub views: watch::Receiver<Arc<View>>,
    pub net: Net,
    pub received: Arc<Mutex<Received>>,
}

/// What an agent got from core nodes, with the version of each value.
type Received = SortedMap<SecretId, (RequestId, Vec<u8>)>;

impl Secrets {
    fn received(&self) -> MutexGuard<'_, Received> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The values for an instance that starts.
    pub async fn fetch_for_start(self, bundle: BundleId) -> Result<Vec<SecretValue>, String> {
        let deadline = Instant::now() + START_WAIT_MAX;
        loop {
            let view = self.views.borrow().clone();
            match self.fetch(&view, &bundle).await {
                Err(_) if Instant::now() < deadline => sleep(START_RETRY_PAUSE).await,
                outcome => return outcome,
            }
        }
    }

    /// Gives the runtime the present values for each ready instance, until the daemon stops. An
    /// instance that is still starting may not handle signals yet.
    pub(crate) async fn keep_current(mut self, runtime: Runtime) {
        let mut delivered: SortedMap<InstanceId, Vec<Option<RequestId>>> = SortedMap::new();
        loop {
            let view = self.views.borrow_and_update().clone();
            self.received().retain(|id, _| is_needed(&view, id));
            let before = std::mem::take(&mut delivered);
            let mut has_failed = false;
            for (bundle, instance) in ready_with_secrets(&view) {
                let secrets = secrets_of(&view, bundle).iter();
                let versions: Vec<_> = secrets.map(|it| version_of(&view, &it.id)).collect();
                // An instance keeps the value of a secret that was removed.
                if before.get(&instance) != Some(&versions) && !versions.contains(&None) {
                    match self.fetch(&view, bundle).await {
                        Ok(values) => runtime.update_secrets(instance, values).await,
                        Err(why) => {
                            tracing::warn!(instance = %instance.short(), why, "secrets not updated yet");
                            has_failed = true;
                            continue;
                        }
                    }
                }
                delivered.insert(instance, versions);
            }
            if has_failed {
                sleep(UPDATE_RETRY_PAUSE).await;
            } else if self.views.changed().await.is_err() {
                return;
            }
        }
    }

    async fn fetch(&self, view: &View, bundle: &BundleId) -> Result<Vec<SecretValue>, String> {
        if !view.bundles.contains_key(bundle) {
            return Err(format!("the release {} is not loaded", bundle.short()));
        }
        let mut values = Vec::new();
        for secret in secrets_of(view, bundle) {
            let id = &secret.id;
            let version = version_of(view, id);
            let version = version.ok_or_else(|| format!("the secret {id} is not set"))?;
            let value = match &self.key {
                Some(key) => decrypt(key, &Arc::clone(&self.views.borrow()), id, version),
                None => self.ask_core_nodes(view, id, version).await,
            };
            let value = value.map_err(|why| format!("could not get the secret {id}: {why}"))?;
            values.push(SecretValue { secret: secret.clone(), value });
        }
        Ok(values)
    }

    async fn ask_core_nodes(
        &self,
        view: &View,
        id: &SecretId,
        version: RequestId,
    ) -> Result<Vec<u8>, String> {
        if let Some((_, value)) = self.received().get(id).filter(|it| it.0 == version) {
            return Ok(value.clone());
        }
        let request = DecryptSecret { id: id.clone(), version };
        let mut why = "no core node answers".to_owned();
        for (node, member) in &view.members {
            if member.status == Status::Alive && member.duty.is_some_and(Duty::is_core) {
                match timeout(PEER_TIMEOUT, peers::ask(&self.net, *node, &request)).await {
                    Ok(Ok(value)) => {
                        self.received().insert(id.clone(), (version, value.clone()));
                        return Ok(value);
                    }
                    Ok(Err(error)) => why = error.to_string(),
                    Err(_) => {
                        why =
                            format!("node {} did not answer within {PEER_TIMEOUT:?}", node.short());
                    }
                }
            }
        }
        Err(why)
    }
}

fn secrets_of<'a>(view: &'a View, bundle: &BundleId) -> &'a [SecretUse] {
    let descriptor = view.bundles.get(bundle).and_then(|bundle| bundle.descriptor.as_ref());
    descriptor.map_or(&[], |descriptor| &descriptor.secrets)
}

fn is_needed(view: &View, id: &SecretId) -> bool {
    let mut own = view.bundles.iter().filter(|(_, it)| it.assigned.contains(&view.node));
    own.any(|(bundle, _)| secrets_of(view, bundle).iter().any(|it| it.id == *id))
}

fn version_of(view: &View, id: &SecretId) -> Option<RequestId> {
    view.objects.version::<Secret>(&id.to_string())
}

/// The ready instances on this node that have secrets.
fn ready_with_secrets(view: &View) -> Vec<(&BundleId, InstanceId)> {
    let bundles = view.bundles.iter();
    let bundles = bundles.filter(|(_, it)| it.descriptor.iter().any(|it| !it.secrets.is_empty()));
    let instances = bundles.flat_map(|(id, bundle)| {
        let own = bundle.instances.iter().filter(|(_, it)| it.node == view.node);
        own.filter(|(_, it)| it.state == InstanceState::Ready).map(move |(it, _)| (id, *it))
    });
    instances.collect()
}

fn decrypt(
    key: &SecretsKey,
    view: &View,
    id: &SecretId,
    version: RequestId,
) -> Result<Vec<u8>, String> {
    if id.is_of_cluster() {
        return Err("it belongs to the cluster".to_owned());
    }
    let secret = view.objects.get::<Secret>(&id.to_string());
    let secret = secret.filter(|_| version_of(view, id) == Some(version));
    let secret = secret.ok_or("its value is changing")?;
    Ok(key.decrypt(id, &secret.encrypted).ok_or("it was encrypted with another key")?)
}

/// Asks for the value of a secret, for an instance of the sender.
#[derive(Serialize, Deserialize)]
pub struct DecryptSecret {
    id: SecretId,
    version: RequestId,
}

impl PeerRequest for DecryptSecret {
    const NAME: &'static str = "secret";
    type Response = Vec<u8>;

    fn need(&self) -> Need<'_> {
        Need::Secret(&self.id)
    }

    async fn answer(self, app: &App, from: Sender) -> anyhow::Result<Self::Response> {
        let key = app.secrets_key.as_ref().context("the node has no key for secrets")?;
        let view = app.node.latest_view();
        let value = decrypt(key, &view, &self.id, self.version).map_err(anyhow::Error::msg)?;
        tracing::info!(secret = %self.id, node = %from.key.short(), "secret sent to an agent");
        Ok(value)
    }
}
