//! Removes finished one-off jobs, including those whose client has disconnected.

use std::time::Duration;

use conduct_base::app::App;
use conduct_io::tasks::next_tick;
use conduct_model::{BundleId, SortedMap};
use conduct_node::Command;
use tokio::time::Instant;

/// How long a finished job is kept for `conduct why` and `conduct logs`.
const RETENTION: Duration = Duration::from_secs(600);
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn remove_finished(app: App) {
    let mut finished_at: SortedMap<BundleId, Instant> = SortedMap::new();
    loop {
        next_tick(CHECK_INTERVAL).await;
        let view = app.node.latest_view();
        let previous = std::mem::take(&mut finished_at);
        for (&id, job) in &view.bundles {
            let is_one_off =
                job.descriptor.as_ref().is_some_and(|descriptor| descriptor.is_one_off);
            // A job that cannot start would otherwise be retried forever.
            let is_finished =
                job.is_crash_loop || job.remaining_scale() == 0 && job.instances.is_empty();
            if !is_one_off || !is_finished {
                continue;
            }

            let since = previous.get(&id).copied().unwrap_or_else(Instant::now);
            finished_at.insert(id, since);
            if since.elapsed() >= RETENTION
                && view.is_first_voter()
                && let Err(error) = app.send(Command::Unload { bundle: id }).await
            {
                tracing::warn!(job = %id.short(), "could not remove a finished job: {}", error.text);
            }
        }
    }
}
