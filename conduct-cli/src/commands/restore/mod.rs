//! `conduct restore`: diffs a backup or state snapshot against the cluster, shows the changes and
//! applies them. Every step is idempotent, so an interrupted restore can be rerun.

mod plan;
mod volumes;

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_api::{
    AuditQuery, Bundle, Execution, OffsiteSource, RestoreEffect, RestoreItem, SavedObject,
    SavedSpec, SavedState, SavedVolume, Timestamp,
};
use conduct_client::backup::Backup;
use conduct_client::terminal::can_prompt;
use conduct_client::{ByteCounter, Client};
use conduct_model::{
    Digest, SecretId, SortedMap, SortedSet, object_kinds, split_display_name, to_bundle_name,
};
use serde_json::{Value, json};
use tokio::time::Instant;

use self::plan::{Mode, Step, new_release, plan, project_of, surplus_releases, unchanged_services};
use crate::archive::{self, Archive};
use crate::backups::{BackupLocation, count_services, parse_destination};
use crate::errors::Error;
use crate::progress::with_progress;
use crate::session::{Session, WaitOptions};
use crate::sources::{FetchedSource, Temporary};
use crate::wait::{Goal, wait};
use crate::{
    Exit, Failure, OrFail as _, Table, format_seconds, layers, pluralize, temporary, times,
};

/// Target size of each batch of audit log entries that a restore uploads. Nodes accept requests of
/// up to twice this size.
const AUDIT_BATCH_BYTES: usize = 512 << 10;
/// How long a restore keeps waiting when all remaining bundles report errors. Errors can be
/// transient: for example, a bundle with an affinity rule may be waiting for another bundle to
/// start.
const ERROR_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How long an instance must stay ready. Without a health check, a process is ready until it exits,
/// and a restored secret restarts its instances only a moment later.
const MIN_READY: Duration = Duration::from_secs(2);
/// Replaces [`MIN_READY`] for a service that has crashed before, and may be in a crash loop.
const MIN_READY_AFTER_CRASH: Duration = Duration::from_secs(10);
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);

/// Restore a backup, or roll the cluster state back to an earlier time
///
/// Shows the planned changes first. If the restore is interrupted, run it again. A restore never
/// replaces or removes access tokens, modifies existing volumes, or reruns jobs.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct restore s3://backups/production --recovery-key-file key.txt"
)]
pub(crate) struct Args {
    /// Destination of an off-site backup, a backup file, or - for stdin [default: stdin]
    #[arg(value_name = "FILE|URL")]
    backup: Option<String>,
    /// Restore an off-site backup, using the recovery key in this file
    #[arg(long, value_name = "FILE", requires = "backup", conflicts_with = "undo")]
    recovery_key_file: Option<PathBuf>,
    /// Roll back to the last state snapshot before this time: a duration such as 2h, or an RFC 3339
    /// timestamp
    #[arg(long, value_name = "TIME", value_parser = times::parse,
          conflicts_with_all = ["backup", "merge", "without_tokens"])]
    undo: Option<Timestamp>,
    /// Restore even if the cluster has different services, instance counts or secrets. Projects that
    /// are not in the backup are kept
    #[arg(long)]
    merge: bool,
    /// Do not restore access tokens, OIDC rules or single sign-on
    #[arg(long)]
    without_tokens: bool,
    /// Do not restore floating IPs, for example because the original cluster still uses them
    #[arg(long)]
    without_floating_ips: bool,
    /// Show the changes without applying them
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: WaitOptions,
}

/// A cluster object or secret to restore, because the cluster lacks it or has a different version.
struct PlannedItem {
    item: RestoreItem,
    effect: RestoreEffect,
}

/// Problems collected during a restore and reported together at the end.
#[derive(Default)]
struct Problems {
    /// One message for each bundle that the cluster rejected.
    failed: Vec<String>,
    /// One message for each bundle that is not running, each volume that has no data, and each
    /// object that lacks its credentials.
    waiting: Vec<String>,
    hints: Vec<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let (mode, backup, desired) = Box::pin(read_source(args, session)).await?;

    let is_offsite = args.recovery_key_file.is_some();
    let current = client.state().await?;
    let mut steps = plan(&current, &desired, mode);
    let secrets =
        backup.iter().flat_map(|backup| &backup.secrets).cloned().map(RestoreItem::Secret);
    let objects = desired.objects.iter().filter(|object| is_restored(object, mode, args));
    let surplus = surplus_releases(&current, &desired, mode).map(|release| {
        RestoreItem::SurplusRelease { name: release.name.clone(), saved_at: desired.taken_at }
    });
    let wanted = secrets.chain(objects.cloned().map(RestoreItem::Object)).chain(surplus);
    let mut items = plan_items(&client, wanted.collect()).await?;
    let volumes = match mode {
        Mode::Restore => volumes::missing(&current, &desired),
        Mode::Undo => Vec::new(),
    };
    if is_offsite && !volumes.is_empty() {
        check_volumes_are_readable(&items, session)?;
    }
    show_plan(&steps, &items, &volumes, &desired, mode, session)?;
    items.retain(|planned| planned.effect != RestoreEffect::Keep);
    if is_offsite {
        warn_about_existing_volumes(&current, &desired, session);
    }

    let impact = Impact::of(&current, &steps, &items, &volumes);
    let has_changes = impact != Impact::Nothing;
    if mode == Mode::Restore && has_changes && !args.merge {
        check_cluster_is_unused(&current, &desired, impact)?;
    }

    if args.dry_run {
        return Ok(Exit::Done);
    }

    // Without a terminal, a purely additive restore needs no confirmation, so that
    // `backup | restore -` can clone a cluster.
    let is_destructive = impact == Impact::Overwrites || mode == Mode::Undo;
    if has_changes && (is_destructive || can_prompt()) {
        session.confirm(args.yes, "The changes listed above will be applied to the cluster.")?;
    }

    let started_at = Instant::now();
    if has_changes && (is_destructive || !current.specs.is_empty()) {
        let before = client.take_state_snapshot().await?.taken_at;
        let undo = session.command(&format!("restore --undo {before}"));
        session.hint(format_args!("To roll back to the current state: {undo}"));
    }

    let mut problems = Problems::default();
    volumes::reserve(&volumes, &client).await?;
    // Restore networks first: the cluster rejects a bundle whose external network is missing.
    let (networks, others): (Vec<_>, Vec<_>) = items
        .iter()
        .map(|planned| &planned.item)
        .partition(|item| has_kind(item, object_kinds::NETWORK));
    for item in networks {
        client.restore(item, false).await?;
    }

    // A service that failed with another value of a secret is retried. Any other failed service may be
    // a one-time task, which must not run again.
    let (retried, unchanged): (Vec<_>, Vec<_>) = unchanged_services(&current, &desired, &steps)
        .partition(|spec| uses_restored_secret(spec, &items));
    steps.extend(retried.into_iter().map(Step::keep));
    let steps = load_all(steps, backup.as_ref(), &mut problems, session).await?;
    // Add the saved releases last, when the surplus ones are gone. A project's owner would otherwise
    // prune them, and unload their stopped specs.
    let (history, others): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|item| has_kind(item, object_kinds::RELEASE));
    for item in others {
        client.restore(item, false).await?;
    }

    for (volume, reason) in volumes::restore(&volumes, &desired, session).await? {
        problems.waiting.push(format!("the volume {volume} was not restored: {reason}"));
        problems.add_hint(volume_hint(&volume, reason != volumes::NO_SNAPSHOT, session));
    }
    if effect_on(&items, &SecretId::snapshot_destination()).is_some() {
        session.output.note(format!(
            "This cluster only reads the old backup. Give it its own: {}",
            session.command("backup enable DESTINATION")
        ));
    }

    check_no_new_release(&current, &client.state().await?, &desired, mode)?;
    let mut started = scale_all(&steps, &mut problems, session).await?;
    started.extend(unchanged.into_iter().cloned());
    for item in history {
        client.restore(item, false).await?;
    }
    for step in steps.iter().filter(|step| step.unloads) {
        let id = step.after.id.to_string();
        wait(session, &id, None, Goal::Ready(0), args.wait.limit()).await?;
        record_rejection(client.unload_spec(&id).await.map_err(Error::from), step, &mut problems)?;
    }

    if let Some(backup) = &backup {
        restore_audit(&client, backup).await?;
        check_credentials(&desired, &client.state().await?, &mut problems, session);
    }
    if !args.wait.no_wait {
        wait_until_ready(&started, args.wait.limit(), &mut problems, session).await?;
    }
    if let Some(failure) = problems.into_failure() {
        return Err(failure.into());
    }

    if has_changes {
        print_result(&started, args.wait.no_wait, started_at.elapsed(), session)?;
    }
    Ok(Exit::Done)
}

/// Returns the state to restore, and the backup that contains it unless it is a state snapshot.
async fn read_source(
    args: &Args,
    session: &mut Session<'_>,
) -> Result<(Mode, Option<Backup>, SavedState), Error> {
    Ok(match args.undo {
        Some(time) => (Mode::Undo, None, read_snapshot(time, session).await?),
        None => {
            let location = args.backup.as_deref().unwrap_or("-");
            let backup = match &args.recovery_key_file {
                Some(key_file) => read_offsite(location, key_file, session).await?,
                None => BackupLocation::parse(location)?.read(session.output)?,
            };
            let state = backup.state.clone();
            (Mode::Restore, Some(backup), state)
        }
    })
}

fn is_restored(object: &SavedObject, mode: Mode, args: &Args) -> bool {
    match object.kind.as_str() {
        object_kinds::TOKEN | object_kinds::OIDC_RULE | object_kinds::SSO_PROVIDER => {
            mode == Mode::Restore && !args.without_tokens
        }
        object_kinds::FLOATING_IP => mode == Mode::Restore && !args.without_floating_ips,
        // An undo must not grant access that has been revoked.
        object_kinds::DOMAIN_AGENT => mode == Mode::Restore,
        _ => true,
    }
}

fn warn_about_existing_volumes(
    current: &SavedState,
    desired: &SavedState,
    session: &mut Session<'_>,
) {
    for volume in desired.volumes.iter().filter(|volume| current.has_volume(&volume.name)) {
        let list = session.command(&format!("volume snapshots {}", volume.name));
        session.output.warning(format!(
            "the volume {} exists, so its data is not restored; choose a snapshot: {list}",
            volume.name
        ));
    }
}

/// What a restore does to the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Impact {
    Nothing,
    Adds,
    Overwrites,
}

impl Impact {
    fn of(
        current: &SavedState,
        steps: &[Step],
        items: &[PlannedItem],
        volumes: &[&SavedVolume],
    ) -> Impact {
        let replaces = items.iter().any(|planned| planned.effect == RestoreEffect::Replace);
        if replaces || steps.iter().any(|step| step.overwrites(current)) {
            Impact::Overwrites
        } else if steps.is_empty() && items.is_empty() && volumes.is_empty() {
            Impact::Nothing
        } else {
            Impact::Adds
        }
    }
}

/// Fails if the restore overwrites something, or the cluster has services that the backup lacks.
fn check_cluster_is_unused(
    current: &SavedState,
    desired: &SavedState,
    impact: Impact,
) -> Result<(), Failure> {
    let is_extra = |bundle: &SavedSpec| desired.specs.iter().all(|saved| saved.id != bundle.id);
    if impact != Impact::Overwrites && !current.specs.iter().any(is_extra) {
        return Ok(());
    }

    let message = match current.specs.len() {
        0 => "the cluster has values that differ from the backup".to_owned(),
        _ => format!("the cluster already has {}", count_services(current)),
    };
    Err(Failure::new(Exit::Rejected, message + "; nothing was changed").hint(
        "To make these changes anyway, add --merge. Projects that are not in the backup are kept.",
    ))
}

/// Fails if a project was deployed while the restore loaded its specs and volumes. The saved services
/// would run beside the deployed ones.
fn check_no_new_release(
    before: &SavedState,
    now: &SavedState,
    desired: &SavedState,
    mode: Mode,
) -> Result<(), Failure> {
    let Some(release) = new_release(before, now, desired, mode) else { return Ok(()) };
    let project = project_of(&release.name);
    let message = format!("another command changed {project}, so the restore is incomplete");
    let option = if mode == Mode::Restore { " with --merge" } else { "" };
    Err(Failure::new(Exit::Rejected, message)
        .hint(format_args!("To finish it and replace that change, repeat it{option}.")))
}

fn uses_restored_secret(spec: &SavedSpec, items: &[PlannedItem]) -> bool {
    items.iter().any(|planned| match &planned.item {
        RestoreItem::Secret(secret) => spec.secrets.contains(&secret.name),
        RestoreItem::Object(object) => {
            object.kind == object_kinds::SECRET && spec.secrets.contains(&object.name)
        }
        RestoreItem::Spec(_) | RestoreItem::SurplusRelease { .. } => false,
    })
}

fn print_result(
    started: &[SavedSpec],
    no_wait: bool,
    elapsed: Duration,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    if !session.is_human_readable() || session.output.quiet {
        return Ok(());
    }

    let state = if no_wait { "requested" } else { "ready" };
    let instances = started.iter().map(|bundle| bundle.scale.unwrap_or(0) as usize).sum();
    let instances = pluralize(instances, "instance", "instances");
    session
        .output
        .print(&format!("Restored in {}: {instances} {state}.\n", format_seconds(elapsed)))
}

impl Problems {
    fn into_failure(self) -> Option<Failure> {
        let failure = match (self.failed.len(), self.waiting.len()) {
            (0, 0) => return None,
            (0, _) => Failure::unfinished("Restored, but not everything is ready:"),
            (failed, _) => Failure::new(
                Exit::Failed,
                format_args!("could not restore {}:", pluralize(failed, "service", "services")),
            ),
        };
        let failure = self.failed.iter().chain(&self.waiting).fold(failure, Failure::detail);
        Some(self.hints.iter().fold(failure, Failure::hint))
    }

    fn add_hint(&mut self, hint: String) {
        if !self.hints.contains(&hint) {
            self.hints.push(hint);
        }
    }
}

async fn read_offsite(
    location: &str,
    key_file: &Path,
    session: &mut Session<'_>,
) -> Result<Backup, Error> {
    let key = std::fs::read_to_string(key_file)
        .or_fail(Exit::Usage, format_args!("could not read {}", key_file.display()))?;
    let source = OffsiteSource {
        destination: parse_destination(location)?,
        recovery_key: key.trim().to_owned(),
    };

    let client = session.client()?;
    let file = temporary::file()?;
    let counter = ByteCounter::default();
    let download = client.download_offsite_backup(&source, file.path(), &counter);
    with_progress(download, &counter, session.output.progress("downloading", None)).await?;

    let opened = Backup::open_offsite(file.into_file(), &source.recovery_key);
    let verified = opened.and_then(|backup| backup.verify().map(|()| backup));
    let mut backup = verified.or_fail(Exit::Failed, "could not use the backup")?;

    // The backup may have moved, and the credentials in it may have been revoked.
    let name = SecretId::snapshot_destination().to_string();
    let destination = serde_json::to_vec(&source.destination).expect("it serializes to JSON");
    for secret in &mut backup.secrets {
        if secret.name == name {
            secret.value = BASE64_STANDARD.encode(&destination);
        }
    }
    Ok(backup)
}

fn has_kind(item: &RestoreItem, kind: &str) -> bool {
    matches!(item, RestoreItem::Object(object) if object.kind == kind)
}

fn effect_on(items: &[PlannedItem], id: &SecretId) -> Option<RestoreEffect> {
    items.iter().find_map(|planned| match &planned.item {
        RestoreItem::Secret(secret) if secret.name == id.to_string() => Some(planned.effect),
        _ => None,
    })
}

/// Fails if the cluster keeps a recovery key or a destination other than that of the backup.
fn check_volumes_are_readable(items: &[PlannedItem], session: &Session<'_>) -> Result<(), Failure> {
    let is_kept = |id| effect_on(items, &id) == Some(RestoreEffect::Keep);
    let (setting, remedy) = if is_kept(SecretId::snapshot_password()) {
        ("recovery key", "Restore to a new cluster.".to_owned())
    } else if is_kept(SecretId::snapshot_destination()) {
        ("backup destination", format!("Remove it first: {}", session.command("backup disable")))
    } else {
        return Ok(());
    };
    let message = format!("the cluster already has another {setting}; nothing was changed");
    Err(Failure::new(Exit::Rejected, message).hint(remedy))
}

async fn read_snapshot(time: Timestamp, session: &mut Session<'_>) -> Result<SavedState, Error> {
    let client = session.client()?;
    let snapshots = client.state_snapshots().await?;
    if let Some(snapshot) = snapshots.iter().rfind(|snapshot| snapshot.taken_at <= time) {
        return Ok(client.state_snapshot(snapshot.taken_at).await?);
    }

    let mut failure = Failure::new(Exit::NotFound, "this node has no state snapshot that old");
    if let Some(oldest) = snapshots.first().map(|snapshot| snapshot.taken_at.to_string()) {
        let age = times::age(&oldest);
        let undo = format!("restore --undo {oldest}");
        failure = failure.hint(format_args!("The oldest is {age} old: {}", session.command(&undo)));
    }
    Err(failure.hint("Each core node has its own snapshots: choose another with --host.").into())
}

async fn plan_items(client: &Client, wanted: Vec<RestoreItem>) -> Result<Vec<PlannedItem>, Error> {
    let mut items = Vec::new();
    for item in wanted {
        match client.restore(&item, true).await? {
            RestoreEffect::None => {}
            effect => items.push(PlannedItem { item, effect }),
        }
    }
    Ok(items)
}

fn show_plan(
    steps: &[Step],
    items: &[PlannedItem],
    volumes: &[&SavedVolume],
    desired: &SavedState,
    mode: Mode,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let mut rows: Vec<[String; 3]> = Vec::new();
    for step in steps {
        let name = format!("{} {}", step.after.name, session.id(&step.after.id.to_string()));
        rows.push(match split_display_name(&step.after.name) {
            Some((project, _)) if step.before.is_none() && step.scale() == 0 && !step.skips_job => {
                ["history", project, "add"].map(str::to_owned)
            }
            Some(_) => ["service".to_owned(), name, describe_step(step, session)],
            None => ["bundle".to_owned(), name, describe_step(step, session)],
        });
    }
    for PlannedItem { item, effect } in items {
        let (kind, name) = describe_item(item);
        let change = match effect {
            RestoreEffect::Add => "add",
            RestoreEffect::Replace => "replace",
            RestoreEffect::Keep | RestoreEffect::None => "none: the existing one is kept",
        };
        rows.push([kind, name, change].map(str::to_owned));
    }
    for volume in volumes {
        rows.push(["volume", &volume.name, "restore from its latest snapshot"].map(str::to_owned));
    }

    let mut seen = SortedSet::new();
    rows.retain(|row| seen.insert(row.clone()));

    let source = if mode == Mode::Undo { "state snapshot" } else { "backup" };
    let age = times::age(&desired.taken_at.to_string());
    let mut text = format!("The {source} is {age} old.");
    if rows.is_empty() {
        text += " The cluster is already in this state.\n";
    } else {
        let mut table = Table::new(&["KIND", "NAME", "CHANGE"]);
        rows.iter().for_each(|row| table.row(row));
        text += &format!("\n{}", table.text());
    }

    let change = |[kind, name, change]: &[String; 3]| -> Value {
        json!({"kind": kind, "name": name, "change": change})
    };
    let changes: Vec<Value> = rows.iter().map(change).collect();
    let document = json!({"takenAt": desired.taken_at, "changes": changes});
    session.report(&text, &document)
}

/// Returns the kind and name under which the plan lists an item. Records that users do not manage
/// directly are listed as the thing that they are part of.
fn describe_item(item: &RestoreItem) -> (&str, &str) {
    let (kind, name) = match item {
        RestoreItem::Object(object) => (object.kind.as_str(), object.name.as_str()),
        RestoreItem::Secret(secret) => ("secret", secret.name.as_str()),
        RestoreItem::Spec(bundle) => ("service", bundle.name.as_str()),
        RestoreItem::SurplusRelease { name, .. } => (object_kinds::RELEASE, name.as_str()),
    };
    let history = ("history", project_of(name));
    match kind {
        object_kinds::RELEASE => history,
        object_kinds::SECRET => match name.parse::<SecretId>() {
            Ok(id) if id.is_internal() => ("cluster", "certificates and credentials"),
            Ok(_) => (kind, name),
            // An earlier version of a secret, which is kept for rollbacks.
            Err(_) => history,
        },
        "acme-thumbprint" => ("cluster", "certificates and credentials"),
        object_kinds::FLOATING_IP => ("floating-ip", name),
        "trigger-status" => ("trigger", name),
        _ => (kind, name),
    }
}

fn describe_step(step: &Step, session: &Session<'_>) -> String {
    let before = step.before.as_ref();
    let after = &step.after;
    let from = step.scale_before();
    let to = step.scale();
    let affinity =
        after.affinity.map(|id| format!("colocate with {}", session.id(&id.to_string())));
    let parts = [
        before.is_none().then(|| "load".to_owned()),
        (from != to).then(|| format!("{from} → {to} instances")),
        (before.and_then(|bundle| bundle.affinity) != after.affinity && !step.unloads)
            .then(|| affinity.unwrap_or_else(|| "on any node".to_owned())),
        before
            .is_some_and(|bundle| bundle.claim != after.claim && from == to)
            .then(|| "restore service names, paths and ports".to_owned()),
        step.skips_job.then(|| "do not rerun the job".to_owned()),
        step.unloads.then(|| "unload".to_owned()),
    ];
    let text = parts.into_iter().flatten().collect::<Vec<_>>().join(", ");
    if text.is_empty() { "stay stopped".to_owned() } else { text }
}

/// Handles the result of a restore request, and returns whether it succeeded. If the cluster
/// rejected the bundle, adds the rejection to `problems` so that the restore can continue. Other
/// errors are propagated.
fn record_rejection<T>(
    result: Result<T, Error>,
    step: &Step,
    problems: &mut Problems,
) -> Result<bool, Error> {
    match result {
        Ok(_) => Ok(true),
        Err(Error::Client(error))
            if matches!(error.status(), Some(400 | 403 | 404 | 409 | 413)) =>
        {
            let reason = Error::Client(error).into_failure().message;
            problems.failed.push(format!("{}: {reason}", step.after.name));
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Loads the bundles that the cluster is missing. Returns the steps of the restore plan whose
/// bundles are now loaded.
async fn load_all(
    steps: Vec<Step>,
    backup: Option<&Backup>,
    problems: &mut Problems,
    session: &mut Session<'_>,
) -> Result<Vec<Step>, Error> {
    let must_be_complete = backup.is_none() || steps.iter().any(|step| step.unloads);
    let mut loaded = Vec::new();
    for step in steps {
        if step.before.is_some()
            || record_rejection(load(&step.after, backup, session).await, &step, problems)?
        {
            loaded.push(step);
        }
    }

    if must_be_complete && !problems.failed.is_empty() {
        // Going on would stop specs that may be the replacements for the missing ones.
        problems.add_hint("Nothing was stopped or started. Fix these errors, then retry.".into());
        let failure = std::mem::take(problems).into_failure();
        return Err(failure.expect("a bundle has failed").into());
    }
    Ok(loaded)
}

async fn load(
    saved: &SavedSpec,
    backup: Option<&Backup>,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let client = session.client()?;
    let name = &saved.name;
    session.output.status(format_args!("loading {name}"));
    let bundle = fetch_archive(&client, backup, saved.id.archive, name).await?;
    let configuration = match saved.id.configuration {
        Some(digest) => Some(fetch_archive(&client, backup, digest, name).await?),
        None => None,
    };

    let conf = conduct_bundle::conf::ConfTexts {
        bundle: bundle.text.clone().unwrap_or_default(),
        overlay: configuration.as_ref().and_then(|archive| archive.text.clone()),
        spec: configuration.as_ref().and_then(|archive| archive.spec.clone()),
    }
    .read();
    // The user confirmed a plan based on the names in the bundle list, so the archive must match.
    if let Some(found) = conf
        .descriptor
        .map(|descriptor| descriptor.name)
        .filter(|actual| actual.as_str() != to_bundle_name(&saved.name))
    {
        let message = format!("the backup lists {name}, but its archive contains {found}");
        return Err(Failure::new(Exit::Failed, message).hint("Use another backup.").into());
    }

    for layer in layers::gather_layers(&saved.layers, None, name, session).await?.0 {
        let file = fetch_file(&client, backup, layer.digest, name).await?;
        layers::push(&[(layer, file.path().to_owned())], name, session).await?;
    }

    // An undo returns claimed names to the systems that previously owned them.
    let query = conduct_api::LoadQuery {
        take_over: backup.is_none(),
        untrusted: saved.is_untrusted,
        scoped: saved.is_scoped,
    };
    crate::upload::load(&bundle, configuration.as_ref(), query, name, session).await.map(drop)
}

async fn fetch_file(
    client: &Client,
    backup: Option<&Backup>,
    digest: Digest,
    name: &str,
) -> Result<tempfile::NamedTempFile, Error> {
    let mut file = temporary::file()?;
    match backup {
        Some(backup) => backup
            .copy_archive(digest, &mut file)
            .or_fail(Exit::Failed, format_args!("could not extract {name} from the backup"))?,
        None => client.archive(digest, file.path(), &ByteCounter::default()).await?,
    }
    Ok(file)
}

async fn fetch_archive(
    client: &Client,
    backup: Option<&Backup>,
    digest: Digest,
    name: &str,
) -> Result<Archive, Error> {
    let file = fetch_file(client, backup, digest, name).await?;
    let bytes = file.as_file().metadata().or_fail(Exit::Failed, name)?.len();
    let path = file.path().to_owned();
    let mut fetched = FetchedSource::file(path, name);
    fetched.temporary.push(Temporary::File(file));
    let mut archive = archive::open(fetched, None)?;
    // Preserve the original digest, which may cover the archive's trailer.
    archive.bytes = bytes;
    archive.file_name.digest = digest;
    Ok(archive)
}

/// Restores each bundle's instance count, and returns the bundles that should now be running.
async fn scale_all(
    steps: &[Step],
    problems: &mut Problems,
    session: &mut Session<'_>,
) -> Result<Vec<SavedSpec>, Error> {
    let client = session.client()?;
    // ConductR backups do not list the secrets and volumes of a bundle, so get those from the
    // cluster.
    let current = client.state().await?;
    let mut started = Vec::new();
    for step in steps {
        let mut bundle = step.after.clone();
        let loaded =
            current.specs.iter().find(|candidate| candidate.id == bundle.id).unwrap_or(&step.after);
        let starts = step.scale() > step.scale_before();
        if starts && !check_prerequisites(loaded, step.scale(), &current, problems, session) {
            bundle.scale = loaded.scale;
            bundle.affinity = loaded.affinity;
        }

        session.output.status(format_args!("scaling {}", bundle.name));
        let restored = client.restore(&RestoreItem::Spec(bundle.clone()), false).await;
        if record_rejection(restored.map_err(Error::from), step, problems)?
            && bundle.scale > Some(0)
            && !bundle.is_job
        {
            started.push(bundle);
        }
    }
    Ok(started)
}

/// Returns whether all secrets and volumes of `bundle` exist, and records a problem if not. A
/// bundle cannot start without its secrets, and missing volumes would be created empty.
fn check_prerequisites(
    bundle: &SavedSpec,
    scale: u32,
    current: &SavedState,
    problems: &mut Problems,
    session: &Session<'_>,
) -> bool {
    let name = &bundle.name;
    let mut missing = Vec::new();
    for secret in bundle.secrets.iter().filter(|secret| !current.secrets.contains(secret)) {
        missing.push(format!("the secret {secret} is not set"));
        let set = session.command(&format!("secret set {secret}"));
        problems.add_hint(format!("Set the secret: {set}"));
    }
    for volume in bundle.volumes.iter().filter(|volume| !current.has_volume(volume)) {
        missing.push(format!("the volume {volume} has no data"));
        problems.add_hint(volume_hint(volume, true, session));
    }

    if !missing.is_empty() {
        problems.waiting.push(format!("{name} stays stopped: {}", missing.join(", ")));
        let run = match split_display_name(name) {
            Some(_) => format!("scale {name}={scale}"),
            None => format!("run {} --scale {scale}", session.id(&bundle.id.to_string())),
        };
        problems.add_hint(format!("Then start {name}: {}", session.command(&run)));
    }
    missing.is_empty()
}

/// Records a problem for each restored object whose credentials the cluster lacks. They are stored
/// as secrets, so a backup file does not have them.
fn check_credentials(
    desired: &SavedState,
    current: &SavedState,
    problems: &mut Problems,
    session: &Session<'_>,
) {
    for SavedObject { kind, name, .. } in &current.objects {
        let (kind, problem, repair) = match kind.as_str() {
            object_kinds::TRIGGER => (
                object_kinds::TRIGGER,
                format!("the trigger of {name} has no webhook secret or registry credentials"),
                format!("rollout trigger set {name} IMAGE"),
            ),
            object_kinds::NOTIFIER => (
                object_kinds::NOTIFIER,
                format!("the notifier {name} has no URL"),
                format!("monitor notifier set {name} URL"),
            ),
            object_kinds::LOG_TARGET => (
                object_kinds::LOG_TARGET,
                format!("the log target {name} has no URL"),
                format!("monitor log-target set {name} PROTOCOL URL"),
            ),
            object_kinds::SSO_PROVIDER => (
                object_kinds::SSO_PROVIDER,
                "single sign-on has no client credentials".to_owned(),
                "oidc enable-sso --issuer URL --client-id ID".to_owned(),
            ),
            _ => continue,
        };

        let secret = SecretId::credentials(kind, name).to_string();
        if desired.secrets.contains(&secret) && !current.secrets.contains(&secret) {
            problems.waiting.push(problem);
            let repair = session.command(&repair);
            problems.add_hint(format!("Set it again, with its original options: {repair}"));
        }
    }
}

fn volume_hint(volume: &str, has_snapshot: bool, session: &Session<'_>) -> String {
    let command = |action| session.command(&format!("volume {action} {volume}"));
    if !has_snapshot {
        return format!("Start with an empty volume: {}", command("create"));
    }
    format!(
        "Restore the data: {}    Or start with an empty volume: {}",
        command("restore"),
        command("create")
    )
}

/// Restores the audit log entries that are missing from the cluster. Assumes that the backup's log
/// and the cluster's log are both sorted by time.
async fn restore_audit(client: &Client, backup: &Backup) -> Result<(), Error> {
    const FAILED: &str = "could not read the audit log of the backup";
    let mut saved = backup.audit().or_fail(Exit::Failed, FAILED)?.peekable();
    if saved.peek().is_none() {
        return Ok(());
    }

    let mut cluster_log = client.audit(&AuditQuery::default()).await?;
    let mut next = cluster_log.next().await?;
    // Keys of the cluster's entries that have the same timestamp as the current backup entry.
    let mut known = SortedSet::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for entry in saved {
        let entry = entry.or_fail(Exit::Failed, FAILED)?;
        known.retain(|(time, _)| *time == entry.timestamp);
        while let Some(other) = next.take_if(|existing| existing.timestamp <= entry.timestamp) {
            if other.timestamp == entry.timestamp {
                known.insert((other.timestamp, other.request_id));
            }
            next = cluster_log.next().await?;
        }
        if known.contains(&(entry.timestamp, entry.request_id.clone())) {
            continue;
        }

        bytes += json!(entry).to_string().len();
        batch.push(entry);
        if bytes >= AUDIT_BATCH_BYTES {
            client.restore_audit(&std::mem::take(&mut batch)).await?;
            bytes = 0;
        }
    }
    if !batch.is_empty() {
        client.restore_audit(&batch).await?;
    }
    Ok(())
}

/// Waits until the instances of `specs` have stayed ready for a while, and records a problem for
/// each spec that does not get there.
async fn wait_until_ready(
    specs: &[SavedSpec],
    timeout: Duration,
    problems: &mut Problems,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let client = session.client()?;
    let mut watch = client.watch();
    let deadline = Instant::now() + timeout.max(MIN_READY + REDRAW_INTERVAL);
    let mut last_progress = Instant::now();
    let mut bundles = client.bundles().await?;
    let mut ready_since = SortedMap::new();
    loop {
        let now = Instant::now();
        let executions = bundles.iter().flat_map(|bundle| &bundle.bundle_executions);
        let ready = executions.filter(|execution| execution.is_started);
        ready_since = ready
            .map(|Execution { instance, .. }| {
                (instance.clone(), ready_since.get(instance).copied().unwrap_or(now))
            })
            .collect();
        let uptime = |execution: &Execution| Some(now - *ready_since.get(&execution.instance)?);

        let pending =
            specs.iter().filter_map(|spec| Some((spec, shortfall(spec, &bundles, uptime)?)));
        let pending = Vec::from_iter(pending);
        if pending.iter().any(|(_, shortfall)| shortfall.error.is_none()) {
            last_progress = now;
        }

        if pending.is_empty() || now >= deadline.min(last_progress + ERROR_GRACE_PERIOD) {
            for (SavedSpec { id, name, .. }, shortfall) in pending {
                let Shortfall { ready, scale, error, last_crash } = shortfall;
                let reason = match (error, last_crash) {
                    (Some(error), _) => error.to_owned(),
                    (None, Some(crash)) => format!("an instance {crash}"),
                    (None, None) => "still starting".to_owned(),
                };
                problems.waiting.push(format!("{name} has {ready} of {scale} instances: {reason}"));
                let why_command = session.command_for("why", &id.to_string()).await?;
                problems.add_hint(format!("Details on {name}: {why_command}"));
            }
            return Ok(());
        }

        let waiting = pluralize(pending.len(), "service", "services");
        session.output.status(format_args!("waiting for {waiting}"));
        if let Some(next) = watch.next((now + REDRAW_INTERVAL).min(deadline)).await? {
            bundles = next;
        }
    }
}

/// How far a spec is from its replica count.
struct Shortfall<'a> {
    ready: u32,
    scale: u32,
    error: Option<&'a str>,
    last_crash: Option<&'a str>,
}

/// Returns `None` if all instances of `spec` are stable or have completed successfully.
fn shortfall<'a>(
    spec: &SavedSpec,
    bundles: &'a [Bundle],
    uptime: impl Fn(&Execution) -> Option<Duration>,
) -> Option<Shortfall<'a>> {
    let id = spec.id.to_string();
    let bundle = bundles.iter().find(|bundle| bundle.bundle_id == id);
    let error = bundle.and_then(|bundle| bundle.error.as_deref());
    let Some(bundle) = bundle.filter(|bundle| bundle.scale() > 0) else {
        let error = error.or(Some("another command has stopped or replaced it"));
        return Some(Shortfall {
            ready: 0,
            scale: spec.scale.unwrap_or(0),
            error,
            last_crash: None,
        });
    };

    let last_crash = bundle.last_failure.as_ref().map(|failure| failure.reason.as_str());
    let required = if last_crash.is_some() { MIN_READY_AFTER_CRASH } else { MIN_READY };
    let uptimes = bundle.bundle_executions.iter().filter_map(uptime);
    let stable = uptimes.filter(|uptime| *uptime >= required).count();
    let completed = if bundle.has_error { 0 } else { bundle.completed };
    let ready = stable as u32 + completed;
    (ready < bundle.scale()).then_some(Shortfall {
        ready,
        scale: bundle.scale(),
        error,
        last_crash,
    })
}
