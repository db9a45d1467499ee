//! Distribution of image layers to nodes, and access control for them.
//!
//! Layers come from a registry (`pull`, `fetch`) or are pushed by a client (`registry`). They wait
//! in a staging area (`staged`) until a spec that references them is loaded. From then on, they are
//! stored, replicated and garbage-collected like spec archives. `sweep` removes unused layers that
//! are staged or unpacked.
//!
//! `unpack` extracts a spec's layers on the nodes, and `disks` reports disk usage. Agents can only
//! fetch the layers of their own instances (`base/peer_access.rs`).

pub mod access;
pub mod disks;
pub mod fetch;
pub mod pull;
pub mod registry;
pub mod staged;
pub mod unpack;

use std::sync::Arc;
use std::time::Duration;

use conduct_base::app::App;
use conduct_base::first_voter;
use conduct_base::route::Route;
use conduct_base::setup::Setup;
use conduct_io::tasks::spawn_blocking;
use conduct_node::Command;

use crate::images::access::{PushedImage, expired_images};
use crate::images::staged::StagingArea;
use crate::transfers::Transfers;

const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let transfers = Transfers::clone(setup.app.extension::<Transfers>());
    setup.add_extension(Arc::new(StagingArea::new(&setup.app.settings.state_dir, transfers)));
    setup.add_extension(Arc::new(unpack::Tasks::default()));
    setup.peers.register::<unpack::Unpack>();
    setup.peers.register::<unpack::VerifyLayers>();
    setup.peers.register::<disks::MeasureDisk>();
    setup.task("image-cleanup", sweep_periodically);
    setup.task("mirror-images", unpack::prefetch_for_failover);
    Ok(())
}

pub fn routes() -> Vec<Route> {
    [fetch::routes(), unpack::routes(), disks::routes()].concat()
}

async fn sweep_periodically(app: App) {
    loop {
        conduct_io::tasks::next_tick(SWEEP_INTERVAL).await;
        if let Err(error) = sweep(&app).await {
            tracing::warn!("could not remove unused layers: {error:#}");
        }
    }
}

async fn sweep(app: &App) -> anyhow::Result<()> {
    let view = app.node.latest_view();
    let task_app = app.clone();
    let expired = expired_images(&view);
    let on_disk = spawn_blocking(move || {
        task_app.extension::<Transfers>().report_missing(&view);
        task_app.extension::<StagingArea>().sweep(&view)?;
        task_app.runtime.remove_unused_layers()?;
        anyhow::Ok(task_app.extension::<Transfers>().report_free_space()?)
    });
    on_disk.await??;

    for name in expired {
        first_voter::commit(&app.node, Command::delete::<PushedImage>(&name)).await?;
    }
    Ok(())
}
