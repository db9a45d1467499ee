//! `conduct volume`: commands that manage persistent volumes and their snapshots.

pub(super) mod change;
mod clone;
mod recover;
pub(super) mod snapshots;
pub(super) mod tar;

use conduct_api::{
    NodeUsage, SnapshotReason, Volume, VolumeAction, VolumeChange, VolumeLocation, VolumeUsage,
};
use conduct_model::previews::is_preview;
use conduct_model::{AccessRole, SortedMap, SortedSet, VolumeEpoch, VolumeId};
use serde_json::{Value, json};

use self::change::{ChangeOutcome, apply_change, check_stopped, is_readable, wait_for_growth};
use super::info::render_fields;
use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, Table, binary_size, sanitize, times};

/// Manage persistent volumes and their snapshots
///
/// A volume belongs to a project and is stored on one node, and instances that use it run only on
/// that node. Volumes are created when a service first starts. With copies: 2, a volume is
/// replicated to a second node and fails over if the primary is lost.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct volume move shop/data --to 10.0.0.3")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List volumes with their nodes and the services that use them
    #[command(needs = AccessRole::View)]
    List,
    /// Show details of a volume
    #[command(needs = AccessRole::View)]
    Show(VolumeArg),
    /// Create an empty volume before any service uses it
    Create {
        #[command(flatten)]
        named: VolumeArg,
        /// Address or key of the node that will store the volume [default: a node with enough free
        /// space]
        #[arg(long)]
        node: Option<String>,
        /// Size limit, such as 10GiB
        #[arg(long, value_parser = size_bytes)]
        size: Option<u64>,
    },
    /// Move a volume and its instances to another node
    ///
    /// Files are copied while the instances keep running. The instances then stop for a final sync
    /// and restart on the new node. Volumes used by the same service move together. A replicated
    /// volume fails over to its replica; if you specify a third node, a replica is created there
    /// first.
    Move {
        #[command(flatten)]
        named: VolumeArg,
        /// Address or key of the target node [default: a node with enough free space]
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Return as soon as the volume has started moving
        #[arg(long)]
        no_wait: bool,
    },
    /// Resize a volume
    ///
    /// The volume is copied on the same node, which temporarily needs space for both copies. A
    /// replicated volume grows online and in place, but its size cannot be lowered.
    Resize {
        #[command(flatten)]
        named: VolumeArg,
        /// New size, such as 20GiB
        #[arg(value_parser = size_bytes)]
        size: u64,
    },
    /// Restore a volume from a snapshot, even if its node is lost
    ///
    /// The replaced data remains on its node as an unused copy until you remove it.
    Restore(Restore),
    /// Recover all volumes that wait for a permanently lost node
    ///
    /// Each volume continues from its remaining copy, or else from its latest snapshot. Shows what may
    /// be lost, and asks first. Nothing is deleted.
    Recover(recover::Args),
    /// Copy a volume to a new one, in the same or another project
    ///
    /// The copy is made from a new snapshot, so the volume can stay in use.
    Clone {
        #[command(flatten)]
        names: clone::NameArgs,
        /// Copy this existing snapshot instead: an ID, an ID prefix or `latest`
        #[arg(long, value_name = "ID")]
        snapshot: Option<String>,
        /// Address or key of the node that will store the copy [default: the source's node]
        #[arg(long)]
        node: Option<String>,
    },
    /// Rename a volume that no running service uses
    ///
    /// The data is copied, so the node temporarily needs space for both volumes. Earlier snapshots
    /// keep the old name and are deleted after 7 days.
    Rename(clone::NameArgs),
    /// Fill a volume from a directory or a tar archive
    ///
    /// Keeps owners, modes, links, extended attributes and sparse files. The volume changes only once all data
    /// has arrived. Replaced data remains on its node as an unused copy until you remove it.
    Import(tar::ImportArgs),
    /// Copy a volume's files to a directory or a tar archive
    ///
    /// With copy-on-write snapshots, the volume can stay in use. Otherwise, stop its services first.
    Export(tar::ExportArgs),
    /// Cancel a move, restore, import or rename, leaving the volume unchanged
    Cancel(VolumeArg),
    /// Delete a volume that no running service uses
    ///
    /// Takes a final snapshot first. All snapshots of the volume are deleted after 7 days. Only the
    /// active copy is deleted, and only if its node is reachable. Other copies remain until you
    /// delete them with --copy.
    Remove(Remove),
    #[command(flatten)]
    Snapshots(snapshots::Action),
}

#[derive(Debug, clap::Args)]
struct VolumeArg {
    /// Volume name, such as shop/data, or data with --project
    #[arg(value_name = "PROJECT/NAME")]
    volume: String,
}

impl VolumeArg {
    fn resolve(&self, session: &Session<'_>) -> Result<VolumeId, Failure> {
        session.resolve_name(&self.volume)
    }
}

#[derive(Debug, clap::Args)]
struct Restore {
    #[command(flatten)]
    named: VolumeArg,
    /// Additional volumes of the project to restore to the same instant
    #[arg(value_name = "OTHER", conflicts_with = "copy")]
    others: Vec<String>,
    /// Snapshot ID or ID prefix, of the first volume
    #[arg(long, value_name = "ID", default_value = "latest")]
    snapshot: String,
    /// New size limit, such as 20GiB, if the snapshot does not fit into the current one
    #[arg(long, value_parser = size_bytes, conflicts_with_all = ["copy", "others"])]
    size: Option<u64>,
    /// Restore from this unused copy of the volume instead of a snapshot; `conduct volume show`
    /// lists the copies
    #[arg(long, value_name = "EPOCH", conflicts_with_all = ["snapshot", "node"])]
    copy: Option<VolumeEpoch>,
    /// Address or key of the target node [default: the current node, if it is reachable]
    #[arg(long)]
    node: Option<String>,
    /// Do not snapshot the current data before replacing it
    #[arg(long)]
    no_snapshot: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
struct Remove {
    #[command(flatten)]
    named: VolumeArg,
    /// Only delete this inactive copy of the volume, as listed by `conduct volume show`. If the
    /// copy is a replica, the cluster recreates it
    #[arg(long, value_name = "EPOCH")]
    copy: Option<VolumeEpoch>,
    /// Do not take a snapshot before deleting the volume
    #[arg(long)]
    no_snapshot: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
}

fn size_bytes(text: &str) -> Result<u64, String> {
    let bytes = conduct_bndl::parse_size(text)?.as_bytes().map_err(|error| error.to_string())?;
    Ok(VolumeChange::check_size(bytes)?)
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let change = VolumeChange::new;
    let mut replaced = None;
    let outcome = match &args.action {
        Action::List => return list(session).await,
        Action::Snapshots(action) => return snapshots::run(action, session).await,
        Action::Recover(args) => return recover::run(args, session).await,
        Action::Show(named) => return show(session, named).await,
        Action::Create { named, node, size } => {
            let id = named.resolve(session)?.to_string();
            let create = VolumeChange {
                node: node.clone(),
                size_bytes: *size,
                ..change(VolumeAction::Create)
            };
            apply_change(session, &id, &create).await?.with_summary("Created", "on")
        }
        Action::Move { named, to, no_wait } => {
            let id = named.resolve(session)?.to_string();
            let to = to.clone();
            let request = VolumeChange { node: to, ..change(VolumeAction::Move) };
            if *no_wait {
                ChangeOutcome::new(session.request(client.change_volume(&id, &request)).await?)
                    .with_text(format!("{id} is being moved."))
            } else {
                apply_change(session, &id, &request).await?.with_summary("Moved", "to")
            }
        }
        Action::Resize { named, size } => {
            let id = named.resolve(session)?.to_string();
            let node = client.volume(&id).await?.copy.map(|copy| copy.node);
            let resize =
                VolumeChange { node, size_bytes: Some(*size), ..change(VolumeAction::Move) };
            let verb = format!("Allocated {} to", binary_size(*size));
            let mut resized = apply_change(session, &id, &resize).await?;
            resized.volume = wait_for_growth(session, resized.volume, *size).await?;
            if resized.volume.size_bytes != Some(*size) {
                let reason =
                    resized.volume.failure.unwrap_or(format!("{id} is {}", resized.volume.state));
                return Err(Failure::new(Exit::Failed, reason).into());
            }
            resized.with_summary(&verb, "on")
        }
        Action::Restore(args) => {
            let id = args.named.resolve(session)?.to_string();
            replaced = client
                .volumes()
                .await?
                .into_iter()
                .find(|volume| volume.id == id)
                .and_then(|volume| volume.copy);
            restore(session, args).await?
        }
        Action::Clone { names, snapshot, node } => {
            clone::clone(session, names, snapshot.as_deref(), node.clone()).await?
        }
        Action::Import(args) => {
            let imported;
            (imported, replaced) = Box::pin(tar::import(args, session)).await?;
            imported
        }
        Action::Export(args) => return Box::pin(tar::export(args, session)).await,
        Action::Rename(names) => clone::rename(session, names).await?,
        Action::Cancel(named) => {
            let id = named.resolve(session)?.to_string();
            let volume =
                session.request(client.change_volume(&id, &change(VolumeAction::Cancel))).await?;
            ChangeOutcome::new(volume).with_text(format!("{id} is unchanged."))
        }
        Action::Remove(args) => {
            let id = args.named.resolve(session)?;
            let volume = client.volume(&id.to_string()).await?;
            remove(session, args, &id, volume).await?
        }
    };

    let mut document = json!(outcome.volume);
    document["pauseMs"] = json!(outcome.downtime.map(|duration| duration.as_millis() as u64));
    session.report(&format!("{}\n", outcome.text), &document)?;
    if let Some(copy) = replaced.filter(|copy| outcome.volume.other_copies.contains(copy)) {
        let remove =
            session.command(&format!("volume remove {} --copy {}", outcome.volume.id, copy.epoch));
        session.hint(format_args!(
            "The replaced data remains on {}. Delete it with: {remove}",
            copy.host
        ));
    }
    Ok(Exit::Done)
}

async fn list(session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let mut volumes = session.request(client.volumes()).await?;
    volumes.retain(|volume| session.includes(&volume.id));
    let usage = client.usage().await?;

    let mut documents = Vec::new();
    let mut table =
        Table::new(&["NAME", "NODE", ">USED", ">ALLOCATED", ">SIZE", "STATE", "USED BY"]);
    for volume in &volumes {
        let users = volume.users.iter().filter(|user| !user.is_spare);
        let users: SortedSet<&str> = users.map(|user| user.name.as_str()).collect();
        let host = volume.copy.as_ref().map_or("", |copy| &copy.host);
        let size = volume.size_bytes.map_or_default(binary_size);
        let measure = |copy: Option<&VolumeLocation>| {
            let found = copy.and_then(|copy| find_usage(volume, copy, &usage));
            found.map_or_default(|found| [found.used_bytes, found.allocated_bytes].map(binary_size))
        };
        documents.push(with_usage(volume, &usage).1);

        let [used, allocated] = measure(volume.copy.as_ref());
        let users = Vec::from_iter(users).join(",");
        table.row([volume.id.as_str(), host, &used, &allocated, &size, &volume.state, &users]);
        if let Some(replica) = &volume.replica {
            let host = replica.copy.as_ref().map_or("", |copy| &copy.host);
            let [_, allocated] = measure(replica.copy.as_ref());
            let state = format!("replica: {replica}");
            table.row([volume.id.as_str(), host, "", &allocated, &size, &state, ""]);
        }
        for copy in &volume.other_copies {
            let [used, allocated] = measure(Some(copy));
            let state = format!("unused copy {}", copy.epoch);
            table.row([volume.id.as_str(), &copy.host, &used, &allocated, "", &state, ""]);
        }
    }

    let ids = || volumes.iter().map(|volume| format!("{}\n", sanitize(&volume.id))).collect();
    let text = if session.output.quiet { ids() } else { table.text() };
    session.show(&text, &json!(documents))?;
    if volumes.iter().any(|volume| !volume.other_copies.is_empty()) {
        let [restore, remove] = ["restore", "remove"]
            .map(|action| session.command(&format!("volume {action} NAME --copy EPOCH")));
        session.hint(format_args!("Use an unused copy: {restore}\nDelete it: {remove}"));
    }
    Ok(Exit::Done)
}

fn find_usage<'a>(
    volume: &Volume,
    copy: &VolumeLocation,
    nodes: &'a [NodeUsage],
) -> Option<&'a VolumeUsage> {
    let mut all = nodes.iter().flat_map(|node| &node.volumes);
    all.find(|usage| usage.volume == volume.id && usage.epoch == copy.epoch)
}

/// Returns the disk usage of a volume's current copy, if its node has measured it, and the volume's
/// JSON with that usage added.
fn with_usage<'a>(volume: &Volume, nodes: &'a [NodeUsage]) -> (Option<&'a VolumeUsage>, Value) {
    let usage = volume.copy.as_ref().and_then(|copy| find_usage(volume, copy, nodes));
    let mut document = json!(volume);
    document["usedBytes"] = json!(usage.map(|usage| usage.used_bytes));
    document["allocatedBytes"] = json!(usage.map(|usage| usage.allocated_bytes));
    (usage, document)
}

async fn show(session: &mut Session<'_>, named: &VolumeArg) -> Result<Exit, Error> {
    let id = named.resolve(session)?;
    let client = session.client()?;
    let volume = session.request(client.volume(&id.to_string())).await?;
    let nodes = client.usage().await?;
    let (usage, document) = with_usage(&volume, &nodes);

    let copy = |location: &VolumeLocation| format!("{} on {}", location.epoch, location.host);
    let mut users = SortedMap::<&str, (u32, u32)>::new();
    for user in volume.users.iter().filter(|user| !user.is_spare) {
        let (ready, scale) = users.entry(&user.name).or_default();
        *ready += user.ready;
        *scale += user.scale;
    }
    let users =
        users.iter().map(|(name, (ready, scale))| format!("{name} ({ready} of {scale} ready)"));

    let text = render_fields([
        ("Volume", Some(volume.id.clone())),
        ("State", Some(volume.state.clone())),
        ("Copy", volume.copy.as_ref().map(copy)),
        (
            "Replica",
            volume.replica.as_ref().map(|replica| {
                let prefix = replica
                    .copy
                    .as_ref()
                    .map_or_default(|location| format!("{}: ", copy(location)));
                format!("{prefix}{replica}")
            }),
        ),
        ("Problem", volume.replica.as_ref().and_then(|replica| replica.problem.clone())),
        ("Used", usage.map(|usage| binary_size(usage.used_bytes))),
        ("Allocated", usage.map(|usage| binary_size(usage.allocated_bytes))),
        ("Size", Some(volume.size_bytes.map_or_else(|| "no limit".to_owned(), binary_size))),
        ("Next copy", volume.next_copy.as_ref().map(copy)),
        ("Used by", Some(users.collect::<Vec<_>>().join(", "))),
        ("Other copies", Some(volume.other_copies.iter().map(copy).collect::<Vec<_>>().join(", "))),
        (
            "Snapshot",
            volume.snapshot_at.map(|time| format!("{} ago", times::age(&time.to_string()))),
        ),
        ("At risk", volume.possible_loss.clone()),
        ("Last failure", volume.failure.clone()),
    ]);
    session.show(&text, &document)?;
    Ok(Exit::Done)
}

async fn restore(session: &mut Session<'_>, args: &Restore) -> Result<ChangeOutcome, Error> {
    let first = args.named.resolve(session)?;
    let others = args.others.iter().map(|name| session.resolve_name::<VolumeId>(name));
    let others = others.collect::<Result<Vec<_>, _>>()?;
    let id = first.to_string();
    let all = Vec::from_iter([&first].into_iter().chain(&others));
    let names = Vec::from_iter(all.iter().map(ToString::to_string));
    let mut change = VolumeChange {
        node: args.node.clone(),
        size_bytes: args.size,
        others: names[1..].to_vec(),
        ..VolumeChange::new(VolumeAction::Restore)
    };
    let source = match args.copy {
        Some(epoch) => format!("the copy {}", change.copy.insert(epoch.to_string())),
        None => {
            let snapshot = snapshots::find(session, &first, &others, &args.snapshot).await?;
            change.snapshot = Some(if args.others.is_empty() {
                snapshot.id.clone()
            } else {
                snapshot.taken_at.to_string()
            });
            let age = times::age(&snapshot.taken_at.to_string());
            format!(
                "the snapshot {}, taken {age} ago. Data written since then will be lost",
                snapshot.short_id()
            )
        }
    };

    let subject = names.join(" and ");
    let volumes = session.client()?.volumes().await?;
    let (restored, kept): (Vec<_>, Vec<_>) =
        volumes.iter().partition(|volume| names.contains(&volume.id));
    for volume in kept.iter().filter(|volume| args.copy.is_none() && volume.snapshot_at.is_some()) {
        let mut users =
            restored.iter().flat_map(|volume| &volume.users).filter(|user| user.scale > 0);
        if let Some(user) =
            users.find(|user| volume.users.iter().any(|other| other.spec_id == user.spec_id))
        {
            session.output.warning(format!(
                "{} also uses {}; name it too to restore it to the same instant",
                user.name, volume.id
            ));
        }
    }

    let loss = format!("The instances of {subject} will restart with the data from {source}.");
    session.confirm(args.yes, &loss)?;
    if args.yes {
        session.output.note(&loss);
    }

    let mut saved: Vec<String> = Vec::new();
    for (volume, name) in all.into_iter().zip(&names) {
        let can_save = restored.iter().any(|volume| volume.id == *name && is_readable(volume));
        if args.no_snapshot || !can_save || saved.contains(name) {
            continue;
        }
        // A failed snapshot must not block the restore: the data may be corrupt, and it remains on
        // its node anyway.
        match snapshots::take(session, volume, SnapshotReason::BeforeRestore).await {
            Ok((report, text)) => {
                saved.extend(report.other_volumes);
                session.output.note(text);
            }
            Err(error) => session.output.warning(error.into_failure().message),
        }
    }
    let verb = change
        .others
        .iter()
        .fold("Restored".to_owned(), |text, other| format!("{text} {other} and"));
    Ok(apply_change(session, &id, &change).await?.with_summary(&verb, "on"))
}

/// Fails unless the volume can currently be snapshotted and deleted.
pub(super) fn check_deletable(volume: &Volume, session: &Session<'_>) -> Result<(), Failure> {
    if is_readable(volume) {
        return Ok(());
    }
    let id = &volume.id;
    let state = &volume.state;
    let remove = session.command(&format!("volume remove {id}"));
    Err(Failure::new(Exit::Rejected, format_args!("cannot delete {id}, whose state is: {state}"))
        .hint(format_args!("Try again later, or abandon the volume: {remove}")))
}

/// Deletes a volume after a final snapshot, without prompting. Returns the message to show to the
/// user.
pub(super) async fn remove_confirmed(
    session: &mut Session<'_>,
    volume: VolumeId,
) -> Result<String, Error> {
    let current = session.client()?.volume(&volume.to_string()).await?;
    let named = VolumeArg { volume: volume.to_string() };
    let args = Remove { named, copy: None, no_snapshot: false, yes: true };
    check_deletable(&current, session)?;
    Ok(remove(session, &args, &volume, current).await?.text)
}

async fn remove(
    session: &mut Session<'_>,
    args: &Remove,
    volume_id: &VolumeId,
    volume: Volume,
) -> Result<ChangeOutcome, Error> {
    let client = session.client()?;
    let id = volume_id.to_string();
    let copy = args.copy.map(|epoch| epoch.to_string());
    if copy.is_none() {
        check_stopped(&volume, session).await?;
    }

    let target =
        copy.as_ref().map_or_else(|| id.clone(), |epoch| format!("the copy {epoch} of {id}"));
    let takes_snapshot = copy.is_none()
        && !args.no_snapshot
        && is_readable(&volume)
        && !is_preview(volume_id.project.as_str());
    let snapshot_note =
        if takes_snapshot { "after a final snapshot" } else { "without a final snapshot" };
    // Choose the action before prompting, since the node may come back while the prompt is open.
    let (action, loss) = if copy.is_none() && !is_readable(&volume) {
        (
            VolumeAction::Abandon,
            format!(
                "{id} will be recreated empty on the next start, and its snapshots will \
                 expire. No copy will be deleted, because the volume's state is: {}.",
                volume.state
            ),
        )
    } else {
        (VolumeAction::Remove, format!("All data in {target} will be deleted, {snapshot_note}."))
    };
    session.confirm(args.yes, &loss)?;

    let mut text = format!("Removed {target}.");
    if takes_snapshot {
        let result = snapshots::take(session, volume_id, SnapshotReason::BeforeRemove).await;
        let (report, message) = result.map_err(|error| {
            let command = session.command(&format!("volume remove {id} --no-snapshot"));
            error
                .into_failure()
                .hint(format_args!("The volume was not removed. To remove it anyway: {command}"))
        })?;
        session.output.note(message);
        let expires_at = report.snapshot.expires_at.map(|time| time.to_string());
        let expiry = times::date(&expires_at.unwrap_or_default());
        let restore = session.command(&format!("volume restore {id}"));
        text += &format!(" You can restore it until {expiry}: {restore}");
    }

    let change = VolumeChange { copy, ..VolumeChange::new(action) };
    let volume = session.request(client.change_volume(&id, &change)).await?;
    if change.copy.is_none() {
        for kept in &volume.other_copies {
            let host = &kept.host;
            let epoch = &kept.epoch;
            let [restore, remove] = ["restore", "remove"]
                .map(|action| session.command(&format!("volume {action} {id} --copy {epoch}")));
            text +=
                &format!("\nThe copy on {host} is kept. Use it: {restore}. Or delete it: {remove}");
        }
    }
    Ok(ChangeOutcome::new(volume).with_text(text))
}
