//! `conduct volume`

mod snapshots;

use std::time::Duration;

use conduct_api::{NodeUsage, SnapshotReason, Volume, VolumeAction, VolumeChange, VolumeLocation};
use conduct_model::{AccessRole, SortedMap, VolumeEpoch, VolumeId};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::info::labelled;
use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, Table, binary_size, plain, seconds, times};

/// Short, because the pause of a move is measured with it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long the instances of a volume may take to become ready again.
const RESTART_TIME_MAX: Duration = Duration::from_secs(300);

/// Manage volumes: folders that keep the data of instances
///
/// A volume belongs to a project and is on one node. Instances start only there. The first start of a
/// service creates its volumes. With copies: 2, a mirror on another node takes over if the first is lost.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct volume move shop/data --to 10.0.0.3")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List volumes with their nodes and users
    #[command(needs = AccessRole::View)]
    List,
    /// Show everything about a volume
    #[command(needs = AccessRole::View)]
    Show(Named),
    /// Create an empty volume before a service needs it
    Create {
        #[command(flatten)]
        named: Named,
        /// Address or key of the node [default: one with room]
        #[arg(long)]
        node: Option<String>,
        /// The most that it can hold, such as 10GiB
        #[arg(long, value_parser = size_bytes)]
        size: Option<u64>,
    },
    /// Move a volume and its instances to another node
    ///
    /// The files are copied while the instances run. Then the instances stop, the rest is copied, and
    /// they start on the new node. Volumes that a service uses together move together. A mirrored
    /// volume switches to its mirror, which is built first if you name a third node.
    Move {
        #[command(flatten)]
        named: Named,
        /// Address or key of the node [default: one with room]
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Return when the move has begun
        #[arg(long)]
        no_wait: bool,
    },
    /// Change the size of a volume
    ///
    /// This is a move on the same node, which needs room for both sizes meanwhile. A mirrored volume
    /// grows in place while it is used, and cannot shrink.
    Resize {
        #[command(flatten)]
        named: Named,
        /// Such as 20GiB
        #[arg(value_parser = size_bytes)]
        size: u64,
    },
    /// Replace the data of a volume by a snapshot, also if its node is lost
    ///
    /// The data that is replaced stays on its node as another copy, until you remove it.
    Restore(Restore),
    /// Cancel a move or a restore. The volume stays as it was
    Cancel(Named),
    /// Delete a volume that no running service uses
    ///
    /// A last snapshot is taken. All snapshots of the volume are deleted after 7 days. Only the
    /// copy that instances use is deleted, and only if its node answers. Other copies stay until you
    /// name them with --copy.
    Remove(Remove),
    #[command(flatten)]
    Snapshots(snapshots::Action),
}

#[derive(Debug, clap::Args)]
struct Named {
    /// Such as shop/data
    #[arg(value_name = "PROJECT/NAME")]
    volume: VolumeId,
}

#[derive(Debug, clap::Args)]
struct Restore {
    #[command(flatten)]
    named: Named,
    /// Id of the snapshot, or its beginning
    #[arg(long, value_name = "ID", default_value = "latest")]
    snapshot: String,
    /// Use another copy that `conduct volume show` lists, instead of a snapshot
    #[arg(long, value_name = "EPOCH", conflicts_with_all = ["snapshot", "node"])]
    copy: Option<VolumeEpoch>,
    /// Address or key of the node [default: the present one, if it answers]
    #[arg(long)]
    node: Option<String>,
    /// Take no snapshot of the data that is replaced
    #[arg(long)]
    no_snapshot: bool,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
struct Remove {
    #[command(flatten)]
    named: Named,
    /// Delete only this other copy, which `conduct volume show` lists. A mirror is built again
    #[arg(long, value_name = "EPOCH")]
    copy: Option<VolumeEpoch>,
    /// Take no last snapshot
    #[arg(long)]
    no_snapshot: bool,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
}

fn size_bytes(text: &str) -> Result<u64, String> {
    let bytes = crate::bndl::size(text)?.as_bytes().map_err(|error| error.to_string())?;
    Ok(VolumeChange::check_size(bytes)?)
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let change = VolumeChange::new;
    let mut replaced = None;
    let done = match &args.action {
        Action::List => return list(session).await,
        Action::Snapshots(action) => return snapshots::run(action, session).await,
        Action::Show(named) => return show(session, &named.volume).await,
        Action::Create { named, node, size } => {
            let create = VolumeChange {
                node: node.clone(),
                size_bytes: *size,
                ..change(VolumeAction::Create)
            };
            carry_out(session, &named.volume.to_string(), &create).await?.said("Created", "on")
        }
        Action::Move { named, to, no_wait } => {
            let (id, to) = (named.volume.to_string(), to.clone());
            let moving = VolumeChange { node: to, ..change(VolumeAction::Move) };
            match no_wait {
                true => Done::at_once(session.answer(client.change_volume(&id, &moving)).await?)
                    .with_text(format!("{id} is being moved.")),
                false => carry_out(session, &id, &moving).await?.said("Moved", "to"),
            }
        }
        Action::Resize { named, size } => {
            let id = named.volume.to_string();
            let node = client.volume(&id).await?.copy.map(|it| it.node);
            let resize =
                VolumeChange { node, size_bytes: Some(*size), ..change(VolumeAction::Move) };
            let verb = format!("Gave {} to", binary_size(*size));
            let mut done = carry_out(session, &id, &resize).await?;
            while done.volume.state == "growing" {
                session.output.status(format_args!("{id}: growing, which needs both copies"));
                sleep(POLL_INTERVAL).await;
                done.volume = client.volume(&id).await?;
            }
            if done.volume.size_bytes != Some(*size) {
                let why = done.volume.failure.unwrap_or(format!("{id} is {}", done.volume.state));
                return Err(Failure::new(Exit::Failed, plain(&why)).into());
            }
            done.said(&verb, "on")
        }
        Action::Restore(args) => {
            let id = args.named.volume.to_string();
            replaced =
                client.volumes().await?.into_iter().find(|it| it.id == id).and_then(|it| it.copy);
            restore(session, args).await?
        }
        Action::Cancel(Named { volume }) => {
            let id = volume.to_string();
            let volume =
                session.answer(client.change_volume(&id, &change(VolumeAction::Cancel))).await?;
            Done::at_once(volume).with_text(format!("{id} stays as it is."))
        }
        Action::Remove(args) => {
            let volume = client.volume(&args.named.volume.to_string()).await?;
            remove(session, args, volume).await?
        }
    };
    let mut document = json!(done.volume);
    document["pauseMs"] = json!(done.pause.map(|it| it.as_millis() as u64));
    let text = if session.output.quiet { String::new() } else { format!("{}\n", done.text) };
    session.show(&text, &document)?;
    if let Some(copy) = replaced.filter(|it| done.volume.other_copies.contains(it)) {
        let remove =
            session.command(&format!("volume remove {} --copy {}", done.volume.id, copy.epoch));
        session.hint(format_args!(
            "The replaced data stays on {}. Delete it with: {remove}",
            plain(&copy.host)
        ));
    }
    Ok(Exit::Done)
}

async fn list(session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let volumes = session.answer(client.volumes()).await?;
    let usage = client.usage().await?;
    let mut documents = Vec::new();
    let mut table = Table::new(&["NAME", "NODE", ">USED", ">SIZE", "STATE", "USED BY"]);
    for volume in &volumes {
        let mut users: Vec<&str> = volume.users.iter().map(|it| it.name.as_str()).collect();
        users.sort_unstable();
        users.dedup();
        let host = volume.copy.as_ref().map_or("", |it| &it.host);
        let size = volume.size_bytes.map(binary_size).unwrap_or_default();
        let (used, document) = with_usage(volume, &usage);
        documents.push(document);
        table.row([
            volume.id.as_str(),
            host,
            &used.unwrap_or_default(),
            &size,
            &volume.state,
            &users.join(","),
        ]);
        if let Some(mirror) = &volume.mirror {
            let host = mirror.copy.as_ref().map_or("", |it| &it.host);
            table.row([volume.id.as_str(), host, "", &size, &format!("mirror: {mirror}"), ""]);
        }
        for copy in &volume.other_copies {
            let used = used_bytes(volume, copy, &usage).map(binary_size).unwrap_or_default();
            let state = format!("unused copy {}", copy.epoch);
            table.row([volume.id.as_str(), &copy.host, &used, "", &state, ""]);
        }
    }
    let ids = || volumes.iter().map(|it| format!("{}\n", plain(&it.id))).collect();
    let text = if session.output.quiet { ids() } else { table.text() };
    session.show(&text, &json!(documents))?;
    if volumes.iter().any(|it| !it.other_copies.is_empty()) {
        let [restore, remove] = ["restore", "remove"]
            .map(|it| session.command(&format!("volume {it} NAME --copy EPOCH")));
        session.hint(format_args!("Use an unused copy: {restore}\nDelete it: {remove}"));
    }
    Ok(Exit::Done)
}

fn used_bytes(volume: &Volume, copy: &VolumeLocation, nodes: &[NodeUsage]) -> Option<u64> {
    let mut all = nodes.iter().flat_map(|node| &node.volumes);
    all.find(|it| it.volume == volume.id && it.epoch == copy.epoch).map(|it| it.used_bytes)
}

/// What a volume holds, if its node has measured that, and its document with that number.
fn with_usage(volume: &Volume, nodes: &[NodeUsage]) -> (Option<String>, Value) {
    let used = volume.copy.as_ref().and_then(|it| used_bytes(volume, it, nodes));
    let mut document = json!(volume);
    document["usedBytes"] = json!(used);
    (used.map(binary_size), document)
}

async fn show(session: &mut Session<'_>, id: &VolumeId) -> Result<Exit, Error> {
    let client = session.client()?;
    let volume = session.answer(client.volume(&id.to_string())).await?;
    let (used, document) = with_usage(&volume, &client.usage().await?);
    let copy = |it: &VolumeLocation| format!("{} on {}", it.epoch, it.host);
    let mut users = SortedMap::<&str, (u32, u32)>::new();
    for user in &volume.users {
        let (ready, scale) = users.entry(&user.name).or_default();
        (*ready, *scale) = (*ready + user.ready, *scale + user.scale);
    }
    let users =
        users.iter().map(|(name, (ready, scale))| format!("{name} ({ready} of {scale} ready)"));
    let text = labelled([
        ("Volume", Some(volume.id.clone())),
        ("State", Some(volume.state.clone())),
        ("Copy", volume.copy.as_ref().map(copy)),
        (
            "Mirror",
            volume.mirror.as_ref().map(|it| {
                let place =
                    it.copy.as_ref().map(|it| format!("{}: ", copy(it))).unwrap_or_default();
                format!("{place}{it}")
            }),
        ),
        ("Problem", volume.mirror.as_ref().and_then(|it| it.problem.clone())),
        ("Used", used),
        ("Size", Some(volume.size_bytes.map_or_else(|| "no limit".to_owned(), binary_size))),
        ("Next copy", volume.next_copy.as_ref().map(copy)),
        ("Used by", Some(users.collect::<Vec<_>>().join(", "))),
        ("Other copies", Some(volume.other_copies.iter().map(copy).collect::<Vec<_>>().join(", "))),
        ("Snapshot", volume.snapshot_at.map(|it| format!("{} ago", times::age(&it.to_string())))),
        ("At risk", volume.possible_loss.clone()),
        ("Last failure", volume.failure.clone()),
    ]);
    session.show(&text, &document)?;
    Ok(Exit::Done)
}

async fn restore(session: &mut Session<'_>, args: &Restore) -> Result<Done, Error> {
    let id = args.named.volume.to_string();
    let mut change =
        VolumeChange { node: args.node.clone(), ..VolumeChange::new(VolumeAction::Restore) };
    let source = match args.copy {
        Some(epoch) => format!("the copy {}", change.copy.insert(epoch.to_string())),
        None => {
            let snapshot = snapshots::find(session, &args.named.volume, &args.snapshot).await?;
            change.snapshot = Some(snapshot.id.clone());
            let age = times::age(&snapshot.taken_at.to_string());
            format!(
                "the snapshot {}, taken {age} ago. What was written since is lost",
                snapshot.short_id()
            )
        }
    };
    let loss = plain(&format!("The instances of {id} restart with the data of {source}."));
    session.confirm(args.yes, &loss)?;
    if args.yes {
        session.output.note(&loss);
    }
    let volumes = session.client()?.volumes().await?;
    if !args.no_snapshot && volumes.iter().any(|it| it.id == id && is_readable(it)) {
        // A broken database is a reason to restore, and its data stays on its node anyway.
        match snapshots::take(session, &args.named.volume, SnapshotReason::BeforeRestore).await {
            Ok((_, text)) => session.output.note(text),
            Err(error) => session.output.warning(error.into_failure().message),
        }
    }
    Ok(carry_out(session, &id, &change).await?.said("Restored", "on"))
}

/// Fails unless the files of the volume can be saved and deleted now.
pub(super) fn check_deletable(volume: &Volume, session: &Session<'_>) -> Result<(), Failure> {
    if is_readable(volume) {
        return Ok(());
    }
    let (id, state) = (plain(&volume.id), plain(&volume.state));
    let remove = session.command(&format!("volume remove {id}"));
    Err(Failure::new(Exit::Refused, format_args!("cannot delete {id}, whose state is: {state}"))
        .hint(format_args!("Try again later, or give it up: {remove}")))
}

/// Deletes the files after a last snapshot. Returns what to tell the person.
pub(super) async fn remove_confirmed(
    session: &mut Session<'_>,
    volume: VolumeId,
) -> Result<String, Error> {
    let present = session.client()?.volume(&volume.to_string()).await?;
    let args = Remove { named: Named { volume }, copy: None, no_snapshot: false, yes: true };
    check_deletable(&present, session)?;
    Ok(remove(session, &args, present).await?.text)
}

async fn remove(session: &mut Session<'_>, args: &Remove, volume: Volume) -> Result<Done, Error> {
    let (client, id) = (session.client()?, args.named.volume.to_string());
    let copy = args.copy.map(|it| it.to_string());
    if let Some(user) = volume.users.iter().find(|it| it.scale > 0 && copy.is_none()) {
        let stop = session.command_for("stop", &user.bundle_id).await?;
        let message = format!("{} uses the volume {id}", plain(&user.name));
        return Err(Failure::new(Exit::Refused, message)
            .hint(format_args!("Stop it first: {stop}"))
            .into());
    }
    let what =
        copy.as_ref().map_or_else(|| id.clone(), |epoch| format!("the copy {epoch} of {id}"));
    let takes_snapshot = copy.is_none() && !args.no_snapshot && is_readable(&volume);
    let last = if takes_snapshot { "after a last snapshot" } else { "without a last snapshot" };
    // Its node can return while the person reads the question.
    let (action, loss) = match copy.is_none() && !is_readable(&volume) {
        true => (
            VolumeAction::Abandon,
            format!(
                "The next start creates {id} empty, and its snapshots expire. No copy is deleted, \
                 because the state of the volume is: {}.",
                plain(&volume.state)
            ),
        ),
        false => (VolumeAction::Remove, format!("All files of {what} are deleted, {last}.")),
    };
    session.confirm(args.yes, &loss)?;
    let mut text = format!("Removed {what}.");
    if takes_snapshot {
        let taken =
            snapshots::take(session, &args.named.volume, SnapshotReason::BeforeRemove).await;
        let (snapshot, told) = taken.map_err(|error| {
            let anyway = session.command(&format!("volume remove {id} --no-snapshot"));
            error
                .into_failure()
                .hint(format_args!("The volume stays. To remove it anyway: {anyway}"))
        })?;
        session.output.note(told);
        let end = times::date(snapshot["expiresAt"].as_str().unwrap_or_default());
        let restore = session.command(&format!("volume restore {id}"));
        text += &format!(" Until {end} you can get it back: {restore}");
    }
    let change = VolumeChange { copy, ..VolumeChange::new(action) };
    let volume = session.answer(client.change_volume(&id, &change)).await?;
    for kept in volume.other_copies.iter().filter(|_| change.copy.is_none()) {
        let (host, epoch) = (plain(&kept.host), plain(&kept.epoch));
        let [restore, remove] = ["restore", "remove"]
            .map(|it| session.command(&format!("volume {it} {id} --copy {epoch}")));
        text += &format!("\nThe copy on {host} is kept. Use it: {restore}. Or delete it: {remove}");
    }
    Ok(Done::at_once(volume).with_text(text))
}

fn is_readable(volume: &Volume) -> bool {
    ["ready", "degraded", "full", "moving", "growing"].contains(&volume.state.as_str())
}

/// A change that has ended.
pub(crate) struct Done {
    pub(crate) volume: Volume,
    /// For how long instances were not ready because of it.
    pause: Option<Duration>,
    pub(crate) text: String,
}

impl Done {
    const fn at_once(volume: Volume) -> Done {
        Done { volume, pause: None, text: String::new() }
    }

    fn with_text(self, text: String) -> Done {
        Done { text, ..self }
    }

    /// As in `Moved shop/data to 10.0.0.3.`
    pub(crate) fn said(self, verb: &str, preposition: &str) -> Done {
        let host = self.volume.copy.as_ref().map_or("", |it| &it.host);
        let pause = self.pause.map(|it| format!(" Its instances paused for {}.", seconds(it)));
        let text =
            format!("{verb} {} {preposition} {host}.{}", self.volume.id, pause.unwrap_or_default());
        self.with_text(plain(&text))
    }
}

/// Requests a new copy, and waits until the instances run on it. The cluster goes on without the
/// client.
pub(crate) async fn carry_out(
    session: &mut Session<'_>,
    id: &str,
    change: &VolumeChange,
) -> Result<Done, Error> {
    let client = session.client()?;
    let mut volume = session.answer(client.change_volume(id, change)).await?;
    let Some(target) = volume.next_copy.clone() else {
        return Ok(Done::at_once(volume));
    };
    let ready = |volume: &Volume| volume.users.iter().map(|it| it.ready).sum::<u32>();
    let (begin, was_ready) = (Instant::now(), ready(&volume));
    let mut last_ready = begin;
    // A mirror on a third node gets its epoch later.
    let is_target = |copy: &Option<VolumeLocation>| {
        let is_it = |it: &VolumeLocation| target.epoch.is_empty() || it.epoch == target.epoch;
        copy.as_ref().is_some_and(|it| it.node == target.node && is_it(it))
    };
    while is_target(&volume.next_copy) {
        if ready(&volume) >= was_ready && !is_target(&volume.copy) {
            last_ready = Instant::now();
        }
        let stage = if volume.is_switching { "switching to" } else { "copying to" };
        let (host, took) = (plain(&target.host), begin.elapsed().as_secs());
        session.output.status(format_args!("{id}: {stage} {host} ({took} s)"));
        sleep(POLL_INTERVAL).await;
        volume = client.volume(id).await?;
    }
    if !is_target(&volume.copy) {
        let why = volume.failure.unwrap_or_else(|| format!("another request has changed {id}"));
        return Err(Failure::new(Exit::Failed, plain(&why)).into());
    }
    let (switched, mut error_since) = (Instant::now(), None);
    let is_wanted = |volume: &Volume| volume.users.iter().any(|it| it.scale > 0);
    while ready(&volume) < was_ready.max(1) && is_wanted(&volume) {
        let mut waiting = volume.users.iter().filter(|it| it.ready < it.scale);
        let Some(user) = waiting.next() else { break };
        let bundles = client.bundles().await?;
        let bundle = bundles.iter().find(|it| it.bundle_id == user.bundle_id);
        // An error can be from before the switch, or end in a moment.
        let has_error = bundle.is_some_and(|it| it.has_error);
        error_since = has_error.then(|| error_since.unwrap_or_else(Instant::now));
        let has_failed = error_since.is_some_and(|it| it.elapsed().as_secs() >= 5);
        if bundle.is_some_and(|it| it.completed >= user.scale) {
            break;
        }
        if has_failed || switched.elapsed() > RESTART_TIME_MAX {
            let (host, name) = (plain(&target.host), plain(&user.name));
            let why = session.command(&format!("why {}", session.id(&user.bundle_id)));
            let message = format!("{id} is on {host} now, but {name} is not ready.");
            return Err(Failure::unfinished(message).hint(format_args!("Details: {why}")).into());
        }
        session.output.status(format_args!("{id}: starting {}", plain(&user.name)));
        sleep(POLL_INTERVAL).await;
        volume = client.volume(id).await?;
    }
    let pause = (was_ready > 0).then(|| last_ready.elapsed());
    Ok(Done { pause, ..Done::at_once(volume) })
}
