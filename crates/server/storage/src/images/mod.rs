//! Images: how their layers reach a node, and who may use them.
//!
//! A bundle names the layers of its images, and the node stores and copies each like an archive. Before
//! the load, layers wait in `staged`. They come from a registry (`pull`, `gather`) or from a client
//! (`registry`). `unpack` prepares nodes for a release, and `disks` shows what it all takes.
//!
//! Unused layers go from three places: the node decides on stored ones as on archives, and `sweep` removes
//! staged and unpacked ones. Agents get only the layers of their own instances (`base/peer_access.rs`).

pub mod disks;
mod gather;
pub mod pull;
pub mod registry;
pub mod rights;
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

use crate::images::rights::{PushedImage, expired_images};
use crate::images::staged::Staged;
use crate::transfers::Transfers;

const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let transfers = Transfers::clone(setup.app.part::<Transfers>());
    setup.keep(Arc::new(Staged::new(&setup.app.settings.state_dir, transfers)));
    setup.keep(Arc::new(unpack::Tasks::default()));
    setup.peers.answer::<unpack::Unpack>();
    setup.peers.answer::<disks::MeasureDisk>();
    setup.task("image-cleanup", sweep_regularly);
    setup.task("mirror-images", unpack::unpack_for_mirrors);
    Ok(())
}

pub fn routes() -> Vec<Route> {
    [gather::routes(), unpack::routes(), disks::routes()].concat()
}

async fn sweep_regularly(app: App) {
    loop {
        conduct_io::tasks::next_tick(SWEEP_INTERVAL).await;
        if let Err(error) = sweep(&app).await {
            tracing::warn!("could not remove unused layers: {error:#}");
        }
    }
}

async fn sweep(app: &App) -> anyhow::Result<()> {
    let (view, own) = (app.node.latest_view(), app.clone());
    let expired = expired_images(&view);
    let on_disk = spawn_blocking(move || {
        own.part::<Staged>().sweep(&view)?;
        own.runtime.remove_unused_layers()?;
        anyhow::Ok(own.part::<Transfers>().report_room()?)
    });
    on_disk.await??;
    for name in expired {
        first_voter::change(&app.node, Command::delete::<PushedImage>(&name)).await?;
    }
    Ok(())
}
