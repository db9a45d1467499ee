//! `conduct restore`: compares a backup or a state snapshot with the cluster, shows the difference, and
//! removes it. Each step can be repeated, so an interrupted restore is simply run again.

mod plan;
mod volumes;

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use conduct_api::{
    AuditQuery, RestoreEffect, RestoreItem, SavedBundle, SavedObject, SavedState, SavedVolume,
    Timestamp,
};
use conduct_client::backup::Backup;
use conduct_client::{ByteCounter, Client};
use conduct_model::{Digest, SecretId, SortedSet};
use serde_json::{Value, json};
use tokio::time::Instant;

use self::plan::{Mode, Step, plan};
use crate::archive::{self, Archive};
use crate::backups::{DecryptOptions, Place, temporary_file};
use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::sources::{Fetched, Temporary};
use crate::wait::{Goal, wait};
use crate::{Exit, Failure, OrFail as _, Table, count, layers, plain, seconds, times};

/// Of audit entries in one request. A node takes twice as much.
const AUDIT_BATCH_BYTES: usize = 512 << 10;
/// A bundle may have an error for so long, for example until the bundle that it runs beside has started.
const ERROR_PATIENCE: Duration = Duration::from_secs(10);
const REDRAW: Duration = Duration::from_secs(1);

/// Restore a backup, or undo the changes since an earlier time
///
/// Shows what it will do first. After an interruption, run it again. It never replaces or removes an
/// access token, never changes a volume that exists, and runs no job again.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct restore cluster.backup --dry-run")]
pub(crate) struct Args {
    /// File, http(s) or s3 URL; without it, or with -, stdin is read
    #[arg(value_name = "FILE|URL")]
    backup: Option<String>,
    /// Go back to the last state snapshot before this time: an age such as 2h, or a time as in RFC 3339
    #[arg(long, value_name = "TIME", value_parser = times::parse,
          conflicts_with_all = ["backup", "merge", "without_tokens", "passphrase_file", "identity"])]
    undo: Option<Timestamp>,
    /// Restore although the cluster has other bundles, scales or secrets. Other bundles stay
    #[arg(long, alias = "force")]
    merge: bool,
    /// Leave out the access tokens of the backup
    #[arg(long)]
    without_tokens: bool,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    keys: DecryptOptions,
    #[command(flatten)]
    wait: WaitOptions,
}

/// An object or a secret that the cluster does not have like this.
struct Item {
    item: RestoreItem,
    effect: RestoreEffect,
}

/// What did not work.
#[derive(Default)]
struct Problems {
    /// The cluster refused a bundle.
    failed: Vec<String>,
    /// Bundles that do not run, and volumes without data.
    waiting: Vec<String>,
    hints: Vec<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let (mode, backup, wanted) = match args.undo {
        Some(time) => (Mode::Undo, None, read_snapshot(time, session).await?),
        None => {
            let place = Place::parse(args.backup.as_deref().unwrap_or("-"))?;
            let (backup, _) = place.read(&args.keys, session.output).await?;
            let state = backup.state.clone();
            (Mode::Restore, Some(backup), state)
        }
    };
    let present = client.state().await?;
    let steps = plan(&present, &wanted, mode);
    let has_tokens = mode == Mode::Restore && !args.without_tokens;
    let mut items = plan_items(&client, &wanted, backup.as_ref(), has_tokens).await?;
    let volumes =
        if mode == Mode::Restore { volumes::missing(&present, &wanted) } else { Vec::new() };
    show_plan(&steps, &items, &volumes, &wanted, mode, session)?;
    items.retain(|it| it.effect != RestoreEffect::Keep);

    let is_other = |it: &&SavedBundle| wanted.bundles.iter().all(|saved| saved.id != it.id);
    let changes_something = !steps.is_empty() || !items.is_empty() || !volumes.is_empty();
    let overwrites = steps.iter().any(Step::overwrites)
        || items.iter().any(|it| it.effect == RestoreEffect::Replace);
    let is_in_use = overwrites || present.bundles.iter().any(|it| is_other(&it));
    if mode == Mode::Restore && changes_something && is_in_use && !args.merge {
        let message = match present.bundles.len() {
            0 => "the cluster has other values than the backup".to_owned(),
            all => format!("the cluster has {} already", count(all, "bundle", "bundles")),
        };
        return Err(Failure::new(Exit::Refused, message + "; nothing was changed")
            .hint("To make these changes anyway, add --merge. Other bundles stay.")
            .into());
    }
    if args.dry_run {
        return Ok(Exit::Done);
    }
    // Without a terminal, a restore that only adds needs no confirmation: `backup | restore -` clones.
    let has_terminal = io::stdin().is_terminal() && io::stderr().is_terminal();
    if changes_something && (has_terminal || overwrites || mode == Mode::Undo) {
        session.confirm(args.yes, "The cluster changes as listed above.")?;
    }
    let begin = Instant::now();
    if changes_something && (overwrites || !present.bundles.is_empty() || mode == Mode::Undo) {
        let before = client.take_state_snapshot().await?.taken_at;
        let undo = session.command(&format!("restore --undo {before}"));
        session.hint(format_args!("To go back to the present state: {undo}"));
    }

    let mut problems = Problems::default();
    volumes::reserve(&volumes, &client).await?;
    let is_of = |it: &RestoreItem, kind| matches!(it, RestoreItem::Object(it) if it.kind == kind);
    // The cluster refuses to load a bundle whose external network is missing.
    let (networks, others): (Vec<_>, Vec<_>) =
        items.iter().map(|it| &it.item).partition(|it| is_of(it, SavedObject::NETWORK_KIND));
    for item in networks {
        client.restore(item, false).await?;
    }
    let steps = load_all(steps, backup.as_ref(), &mut problems, session).await?;
    // The owner of a project unloads the stopped releases that leave its history. So that comes last.
    let (history, others): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|it| is_of(it, SavedObject::APPLY_KIND));
    for item in others {
        client.restore(item, false).await?;
    }
    for (volume, why) in volumes::restore(&volumes, session).await? {
        problems.waiting.push(format!("the volume {} is not restored: {why}", plain(&volume)));
        problems.hint(volume_hint(&volume, session));
    }
    let destination = SecretId::snapshot_destination().to_string();
    if items.iter().any(|it| matches!(&it.item, RestoreItem::Secret(it) if it.name == destination))
    {
        session.output.note(format!(
            "This cluster now uses the saved destination for snapshots. If the saved cluster still \
             runs, choose another one: {}",
            session.command("volume destination")
        ));
    }
    let started = scale_all(&steps, &mut problems, session).await?;
    for item in history {
        client.restore(item, false).await?;
    }
    for step in steps.iter().filter(|step| step.unloads) {
        let id = step.after.id.to_string();
        wait(session, &id, None, Goal::Ready(0), args.wait.limit()).await?;
        note_refusal(client.unload(&id).await.map_err(Error::from), step, &mut problems)?;
    }
    if let Some(backup) = &backup {
        restore_audit(&client, backup).await?;
    }
    if !args.wait.no_wait {
        wait_until_ready(&started, args.wait.limit(), &mut problems, session).await?;
    }
    if let Some(failure) = problems.into_failure() {
        return Err(failure.into());
    }
    if changes_something && session.is_for_people() && !session.output.quiet {
        let state = if args.wait.no_wait { "requested" } else { "ready" };
        let instances = started.iter().map(|it| it.scale.unwrap_or(0) as usize).sum();
        let (took, instances) = (begin.elapsed(), count(instances, "instance", "instances"));
        session.output.print(&format!("Restored in {}: {instances} {state}.\n", seconds(took)))?;
    }
    Ok(Exit::Done)
}

impl Problems {
    fn into_failure(self) -> Option<Failure> {
        let failure = match (self.failed.len(), self.waiting.len()) {
            (0, 0) => return None,
            (0, _) => Failure::unfinished("Restored, but not everything is ready:"),
            (failed, _) => Failure::new(
                Exit::Failed,
                format_args!("could not restore {}:", count(failed, "bundle", "bundles")),
            ),
        };
        let failure = self.failed.iter().chain(&self.waiting).fold(failure, Failure::detail);
        Some(self.hints.iter().fold(failure, Failure::hint))
    }

    fn hint(&mut self, hint: String) {
        if !self.hints.contains(&hint) {
            self.hints.push(hint);
        }
    }
}

async fn read_snapshot(time: Timestamp, session: &mut Session<'_>) -> Result<SavedState, Error> {
    let client = session.client()?;
    let snapshots = client.state_snapshots().await?;
    if let Some(found) = snapshots.iter().rfind(|it| it.taken_at <= time) {
        return Ok(client.state_snapshot(found.taken_at).await?);
    }
    let mut failure =
        Failure::new(Exit::NotFound, "this node has no state snapshot that is so old");
    if let Some(oldest) = snapshots.first().map(|it| it.taken_at.to_string()) {
        let (age, undo) = (times::age(&oldest), format!("restore --undo {oldest}"));
        failure = failure.hint(format_args!("The oldest is {age} old: {}", session.command(&undo)));
    }
    Err(failure.hint("Each core node has its own snapshots: choose another with --host.").into())
}

async fn plan_items(
    client: &Client,
    wanted: &SavedState,
    backup: Option<&Backup>,
    has_tokens: bool,
) -> Result<Vec<Item>, Error> {
    let secrets = backup.into_iter().flat_map(|it| &it.secrets).flat_map(|it| &it.secrets);
    let objects =
        wanted.objects.iter().filter(|it| has_tokens || it.kind != SavedObject::TOKEN_KIND);
    let mut items = Vec::new();
    for item in
        secrets.cloned().map(RestoreItem::Secret).chain(objects.cloned().map(RestoreItem::Object))
    {
        match client.restore(&item, true).await? {
            RestoreEffect::None => {}
            effect => items.push(Item { item, effect }),
        }
    }
    Ok(items)
}

fn show_plan(
    steps: &[Step],
    items: &[Item],
    volumes: &[&SavedVolume],
    wanted: &SavedState,
    mode: Mode,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let mut rows: Vec<[String; 3]> = Vec::new();
    for step in steps {
        let name = format!("{} {}", step.after.name, session.id(&step.after.id.to_string()));
        rows.push(["bundle".to_owned(), name, describe(step, session)]);
    }
    for Item { item, effect } in items {
        let (kind, name) = match item {
            RestoreItem::Object(object) => (object.kind.as_str(), &object.name),
            RestoreItem::Secret(secret) => ("secret", &secret.name),
            RestoreItem::Bundle(bundle) => ("bundle", &bundle.name),
        };
        let change = match effect {
            RestoreEffect::Add => "add",
            RestoreEffect::Replace => "replace",
            RestoreEffect::Keep | RestoreEffect::None => "none: the cluster keeps its own",
        };
        rows.push([kind, name, change].map(str::to_owned));
    }
    for volume in volumes {
        rows.push(["volume", &volume.name, "restore from its latest snapshot"].map(str::to_owned));
    }
    let source = if mode == Mode::Undo { "state snapshot" } else { "backup" };
    let age = times::age(&wanted.taken_at.to_string());
    let mut text = format!("The {source} is {age} old.");
    if rows.is_empty() {
        text += " The cluster has this state already.\n";
    } else {
        let mut table = Table::new(&["KIND", "NAME", "CHANGE"]);
        rows.iter().for_each(|row| table.row(row));
        text += &format!("\n{}", table.text());
    }
    let change = |[kind, name, change]: &[String; 3]| -> Value {
        json!({"kind": kind, "name": name, "change": change})
    };
    let changes: Vec<Value> = rows.iter().map(change).collect();
    let document = json!({"takenAt": wanted.taken_at, "changes": changes});
    session.show(if session.output.quiet { "" } else { &text }, &document)
}

fn describe(step: &Step, session: &Session<'_>) -> String {
    let (before, after) = (step.before.as_ref(), &step.after);
    let (from, to) = (step.scale_before(), step.scale());
    let affinity = after.affinity.map(|id| format!("beside {}", session.id(&id.to_string())));
    let parts = [
        before.is_none().then(|| "load".to_owned()),
        (from != to).then(|| format!("{from} → {to} instances")),
        (before.and_then(|it| it.affinity) != after.affinity && !step.unloads)
            .then(|| affinity.unwrap_or_else(|| "on any node".to_owned())),
        before
            .is_some_and(|it| it.claim != after.claim && from == to)
            .then(|| "service names, paths and ports as before".to_owned()),
        step.skips_job.then(|| "do not run: it is a job".to_owned()),
        step.unloads.then(|| "unload".to_owned()),
    ];
    let text = parts.into_iter().flatten().collect::<Vec<_>>().join(", ");
    if text.is_empty() { "stay stopped".to_owned() } else { text }
}

/// The refusal of one bundle does not stop the others. Returns whether the request worked.
fn note_refusal<T>(
    result: Result<T, Error>,
    step: &Step,
    problems: &mut Problems,
) -> Result<bool, Error> {
    match result {
        Ok(_) => Ok(true),
        Err(Error::Client(error))
            if matches!(error.status(), Some(400 | 403 | 404 | 409 | 413)) =>
        {
            let why = Error::Client(error).into_failure().message;
            problems.failed.push(format!("{}: {why}", plain(&step.after.name)));
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Returns the steps whose bundles are loaded now.
async fn load_all(
    steps: Vec<Step>,
    backup: Option<&Backup>,
    problems: &mut Problems,
    session: &mut Session<'_>,
) -> Result<Vec<Step>, Error> {
    let mut loaded = Vec::new();
    for step in steps {
        if step.before.is_some()
            || note_refusal(load(&step.after, backup, session).await, &step, problems)?
        {
            loaded.push(step);
        }
    }
    if backup.is_none() && !problems.failed.is_empty() {
        // The bundles that run now may be the replacements of the missing ones.
        problems.hint("Nothing was stopped or started. Load these bundles, and undo again.".into());
        let failure = std::mem::take(problems).into_failure();
        return Err(failure.expect("a bundle has failed").into());
    }
    Ok(loaded)
}

async fn load(
    saved: &SavedBundle,
    backup: Option<&Backup>,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let (client, name) = (session.client()?, plain(&saved.name));
    session.output.status(format_args!("loading {name}"));
    let bundle = fetch_archive(&client, backup, saved.id.bundle, &name).await?;
    let configuration = match saved.id.configuration {
        Some(digest) => Some(fetch_archive(&client, backup, digest, &name).await?),
        None => None,
    };
    let overlay = configuration.as_ref().and_then(|it| it.text.as_deref());
    let conf = conduct_bundle::conf::read(bundle.text.as_deref().unwrap_or_default(), overlay);
    // The person has agreed to a plan with the names in the list of bundles.
    if let Some(found) = conf.descriptor.map(|it| it.name).filter(|it| it.as_str() != saved.name) {
        let message = format!("the backup lists {name}, but its archive contains {found}");
        return Err(Failure::new(Exit::Failed, message).hint("Use another backup.").into());
    }
    for layer in layers::gather(&saved.layers, None, &name, session).await?.0 {
        let file = fetch_file(&client, backup, layer.digest, &name).await?;
        layers::push(&[(layer, file.path().to_owned())], &name, session).await?;
    }
    // An undo gives names back to the systems that had them.
    let query = conduct_api::LoadQuery {
        take_over: backup.is_none(),
        untrusted: saved.is_untrusted,
        scoped: saved.is_scoped,
    };
    crate::upload::load((&bundle, configuration.as_ref()), query, &name, session).await.map(drop)
}

async fn fetch_file(
    client: &Client,
    backup: Option<&Backup>,
    digest: Digest,
    name: &str,
) -> Result<tempfile::NamedTempFile, Error> {
    let mut file = temporary_file()?;
    match backup {
        Some(backup) => backup
            .copy_archive(digest, &mut file)
            .or_fail(Exit::Failed, format_args!("could not take {name} out of the backup"))?,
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
    let fetched = Fetched { temporary: vec![Temporary::File(file)], ..Fetched::file(path, name) };
    let mut archive = archive::open(fetched, None)?;
    // The digest of an archive may include its trailer, and must stay the same.
    (archive.bytes, archive.file_name.digest) = (bytes, digest);
    Ok(archive)
}

/// Returns the bundles that should have instances now.
async fn scale_all(
    steps: &[Step],
    problems: &mut Problems,
    session: &mut Session<'_>,
) -> Result<Vec<SavedBundle>, Error> {
    let client = session.client()?;
    // Only the cluster knows what the bundles of ConductR's backups need.
    let present = client.state().await?;
    let mut started = Vec::new();
    for step in steps {
        let mut bundle = step.after.clone();
        let loaded = present.bundles.iter().find(|it| it.id == bundle.id).unwrap_or(&step.after);
        let starts = step.scale() > step.scale_before();
        if starts && !has_what_it_needs(loaded, step.scale(), &present, problems, session) {
            (bundle.scale, bundle.affinity) = (loaded.scale, loaded.affinity);
        }
        session.output.status(format_args!("scaling {}", plain(&bundle.name)));
        let restored = client.restore(&RestoreItem::Bundle(bundle.clone()), false).await;
        if note_refusal(restored.map_err(Error::from), step, problems)?
            && bundle.scale > Some(0)
            && !bundle.is_job
        {
            started.push(bundle);
        }
    }
    Ok(started)
}

/// A bundle without its secrets cannot start. One without its volumes would start on empty ones.
fn has_what_it_needs(
    bundle: &SavedBundle,
    scale: u32,
    present: &SavedState,
    problems: &mut Problems,
    session: &Session<'_>,
) -> bool {
    let name = plain(&bundle.name);
    let mut missing = Vec::new();
    for secret in bundle.secrets.iter().filter(|it| !present.secrets.contains(it)) {
        missing.push(format!("the secret {} is not set", plain(secret)));
        let set = session.command(&format!("secret set {}", plain(secret)));
        problems.hint(format!("Set the secret: {set}"));
    }
    for volume in bundle.volumes.iter().filter(|it| !present.has_volume(it)) {
        missing.push(format!("the volume {} has no data", plain(volume)));
        problems.hint(volume_hint(volume, session));
    }
    if !missing.is_empty() {
        problems.waiting.push(format!("{name} stays stopped: {}", missing.join(", ")));
        let run = format!("run {} --scale {scale}", session.id(&bundle.id.to_string()));
        problems.hint(format!("Then start {name}: {}", session.command(&run)));
    }
    missing.is_empty()
}

fn volume_hint(volume: &str, session: &Session<'_>) -> String {
    let command = |action| session.command(&format!("volume {action} {}", plain(volume)));
    format!(
        "Restore the data: {}    Or begin without it: {}",
        command("restore"),
        command("create")
    )
}

/// Adds the entries that the cluster does not have. Both logs are in the order of time.
async fn restore_audit(client: &Client, backup: &Backup) -> Result<(), Error> {
    const FAILED: &str = "could not read the audit log of the backup";
    let mut saved = backup.audit().or_fail(Exit::Failed, FAILED)?.peekable();
    if saved.peek().is_none() {
        return Ok(());
    }
    let mut present = client.audit(&AuditQuery::default()).await?;
    let mut next = present.next().await?;
    // Of the entries that the cluster has at the time of the present one.
    let mut known = SortedSet::new();
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for entry in saved {
        let entry = entry.or_fail(Exit::Failed, FAILED)?;
        known.retain(|(time, _)| *time == entry.timestamp);
        while let Some(other) = next.take_if(|it| it.timestamp <= entry.timestamp) {
            if other.timestamp == entry.timestamp {
                known.insert((other.timestamp, other.request_id));
            }
            next = present.next().await?;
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

async fn wait_until_ready(
    started: &[SavedBundle],
    limit: Duration,
    problems: &mut Problems,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let client = session.client()?;
    let mut watch = client.watch();
    let (deadline, mut last_progress) = (Instant::now() + limit, Instant::now());
    let mut all = client.bundles().await?;
    loop {
        let find = |saved: &SavedBundle| {
            let id = saved.id.to_string();
            let bundle = all.iter().find(|it| it.bundle_id == id);
            let ready = bundle.map_or(0, |it| it.started() as u32 + it.completed);
            (ready, bundle.and_then(|it| it.error.as_deref()))
        };
        let pending: Vec<_> = started.iter().map(|it| (it, find(it))).collect();
        let pending: Vec<_> =
            pending.into_iter().filter(|(it, (ready, _))| Some(*ready) < it.scale).collect();
        if pending.iter().any(|(_, (_, error))| error.is_none()) {
            last_progress = Instant::now();
        }
        if pending.is_empty() || Instant::now() >= deadline.min(last_progress + ERROR_PATIENCE) {
            for (bundle, (ready, error)) in pending {
                let (name, scale) = (plain(&bundle.name), bundle.scale.unwrap_or(0));
                let why = plain(error.unwrap_or("still starting"));
                problems.waiting.push(format!("{name} has {ready} of {scale} instances: {why}"));
                let why = session.command(&format!("why {}", session.id(&bundle.id.to_string())));
                problems.hint(format!("Details on {name}: {why}"));
            }
            return Ok(());
        }
        let waiting = count(pending.len(), "bundle", "bundles");
        session.output.status(format_args!("waiting for {waiting}"));
        if let Some(next) = watch.next((Instant::now() + REDRAW).min(deadline)).await? {
            all = next;
        }
    }
}
