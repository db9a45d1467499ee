//! Requests a change to a volume and follows it until its instances run again.

use std::time::Duration;

use conduct_api::{ReplicaStatus, Volume, VolumeChange, VolumeLocation};
use tokio::time::{Instant, sleep};

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, format_seconds};

/// How often to poll a volume during an operation such as a move. Kept short because it determines
/// how precisely the downtime is measured.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long to wait for a volume's instances to become ready after a move or restore.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) async fn check_stopped(volume: &Volume, session: &mut Session<'_>) -> Result<(), Error> {
    let Some(user) = volume.users.iter().find(|user| user.scale > 0) else { return Ok(()) };
    let stop = session.command_for("stop", &user.spec_id).await?;
    let message = format!("{} uses the volume {}", user.name, volume.id);
    Err(Failure::new(Exit::Rejected, message).hint(format_args!("Stop it first: {stop}")).into())
}

pub(super) fn is_readable(volume: &Volume) -> bool {
    ["ready", "degraded", "full", "locked", "moving", "growing"].contains(&volume.state.as_str())
}

/// Waits until a replicated volume has grown to `size_bytes`, unless its replica is unavailable.
pub(super) async fn wait_for_growth(
    session: &mut Session<'_>,
    mut volume: Volume,
    size_bytes: u64,
) -> Result<Volume, Error> {
    let id = volume.id.clone();
    // A primary that has just lost its replica is suspended for a moment, and grows afterward.
    while volume.state == "growing"
        || (volume.state == "suspended" && volume.size_bytes != Some(size_bytes))
    {
        if let Some(replica) = &volume.replica
            && matches!(replica.status, ReplicaStatus::NodeDown | ReplicaStatus::Missing)
        {
            let message = format!("{id} cannot grow until its replica is available ({replica}).");
            let list = session.command("volume list");
            return Err(Failure::unfinished(message)
                .hint(format_args!("The resize is pending. Check it with: {list}"))
                .into());
        }

        session.output.status(format_args!("{id}: growing once both copies are in sync"));
        sleep(POLL_INTERVAL).await;
        volume = session.client()?.volume(&volume.id).await?;
    }
    Ok(volume)
}

/// The result of a volume operation.
pub(crate) struct ChangeOutcome {
    pub(crate) volume: Volume,
    /// How long the volume's instances were unavailable during the operation.
    pub(super) downtime: Option<Duration>,
    pub(crate) text: String,
}

impl ChangeOutcome {
    pub(super) const fn new(volume: Volume) -> ChangeOutcome {
        ChangeOutcome { volume, downtime: None, text: String::new() }
    }

    pub(super) fn with_text(self, text: String) -> ChangeOutcome {
        ChangeOutcome { text, ..self }
    }

    /// Sets the result message of a volume operation to a summary such as
    /// `Moved shop/data to 10.0.0.3.`. Appends the downtime if there was any.
    pub(crate) fn with_summary(self, verb: &str, preposition: &str) -> ChangeOutcome {
        let host = self.volume.copy.as_ref().map_or("", |copy| &copy.host);
        let pause = self
            .downtime
            .map(|duration| format!(" Instances were paused for {}.", format_seconds(duration)));
        let text =
            format!("{verb} {} {preposition} {host}.{}", self.volume.id, pause.unwrap_or_default());
        self.with_text(text)
    }
}

/// Starts an operation that creates a new copy of a volume, such as a move or restore, and waits
/// until the volume's instances use the new copy. The operation continues in the cluster if the
/// client disconnects.
pub(crate) async fn apply_change(
    session: &mut Session<'_>,
    id: &str,
    change: &VolumeChange,
) -> Result<ChangeOutcome, Error> {
    let client = session.client()?;
    let volume = session.request(client.change_volume(id, change)).await?;
    let target = match (&volume.next_copy, &volume.copy) {
        (Some(next), _) => next.clone(),
        // Switching to an existing copy can finish before the response is sent.
        (None, Some(current)) if change.copy.is_some() => current.clone(),
        (None, _) => return Ok(ChangeOutcome::new(volume)),
    };
    follow_change(session, volume, &target).await
}

/// Waits until a volume and its instances use the copy `target`.
pub(super) async fn follow_change(
    session: &mut Session<'_>,
    mut volume: Volume,
    target: &VolumeLocation,
) -> Result<ChangeOutcome, Error> {
    let client = session.client()?;
    let id = &volume.id.clone();
    let started_at = Instant::now();
    let initially_ready = ready(&volume);
    let mut last_ready = started_at;
    // A replica on a third node is assigned its epoch later, so the target epoch may be empty.
    let is_target = |copy: &Option<VolumeLocation>| {
        let matches_epoch =
            |location: &VolumeLocation| target.epoch.is_empty() || location.epoch == target.epoch;
        copy.as_ref()
            .is_some_and(|location| location.node == target.node && matches_epoch(location))
    };

    while is_target(&volume.next_copy) {
        if ready(&volume) >= initially_ready && !is_target(&volume.copy) {
            last_ready = Instant::now();
        }
        let stage = if volume.is_switching { "switching to" } else { "copying to" };
        let host = &target.host;
        let elapsed = started_at.elapsed().as_secs();
        session.output.status(format_args!("{id}: {stage} {host} ({elapsed} s)"));
        sleep(POLL_INTERVAL).await;
        volume = client.volume(id).await?;
    }
    if !is_target(&volume.copy) {
        let reason = volume.failure.unwrap_or_else(|| format!("another request changed {id}"));
        return Err(Failure::new(Exit::Failed, reason).into());
    }

    let volume = wait_for_instances(session, id, volume, &target.host, initially_ready).await?;

    let downtime = (initially_ready > 0).then(|| last_ready.elapsed());
    Ok(ChangeOutcome { downtime, ..ChangeOutcome::new(volume) })
}

/// Waits until as many instances are ready as before the volume switched to its copy on `host`.
async fn wait_for_instances(
    session: &mut Session<'_>,
    id: &str,
    mut volume: Volume,
    host: &str,
    initially_ready: u32,
) -> Result<Volume, Error> {
    let client = session.client()?;
    let switched_at = Instant::now();
    let mut error_since = None;
    let is_in_use = |volume: &Volume| volume.users.iter().any(|user| user.scale > 0);
    while ready(&volume) < initially_ready.max(1) && is_in_use(&volume) {
        let mut waiting = volume.users.iter().filter(|user| user.ready < user.scale);
        let Some(user) = waiting.next() else { break };
        let specs = client.bundles().await?;
        let spec = specs.iter().find(|spec| spec.bundle_id == user.spec_id);
        // The error may be stale or transient, so only fail if it persists.
        let has_error = spec.is_some_and(|spec| spec.has_error);
        error_since = has_error.then(|| error_since.unwrap_or_else(Instant::now));
        let has_failed = error_since.is_some_and(|since| since.elapsed().as_secs() >= 5);
        if spec.is_some_and(|spec| spec.completed >= user.scale) {
            break;
        }
        if has_failed || switched_at.elapsed() > RESTART_TIMEOUT {
            let name = &user.name;
            let why_command = session.command(&format!("why {}", session.id(&user.spec_id)));
            let message = format!("{id} is on {host} now, but {name} is not ready.");
            return Err(Failure::unfinished(message)
                .hint(format_args!("Details: {why_command}"))
                .into());
        }

        session.output.status(format_args!("{id}: starting {}", user.name));
        sleep(POLL_INTERVAL).await;
        volume = client.volume(id).await?;
    }
    Ok(volume)
}

fn ready(volume: &Volume) -> u32 {
    volume.users.iter().map(|user| user.ready).sum()
}
