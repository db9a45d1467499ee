//! Volume snapshots in restic's repository format. `store.rs` lists and restores snapshots,
//! `schedule.rs` decides when to take one, and `take.rs` takes it. `releases.rs` takes the one that
//! precedes a release.
//!
//! Snapshots are taken by the node that hosts the volume. Each volume has its own repository, which
//! is replicated on other nodes. `offsite.rs` copies from there to the backup destination.
//! Only the repository lists all snapshots. The cluster state records just the newest one.

pub mod bucket;
mod capture;
mod changes;
pub mod credentials;
mod gateway;
pub mod offsite;
pub mod offsite_status;
pub mod releases;
pub mod replicas;
pub mod restic;
pub mod routes;
pub mod rules;
pub mod schedule;
pub mod status;
pub mod store;
pub mod take;
mod verify;

use std::sync::Arc;

use conduct_base::setup::Setup;

use crate::snapshots::bucket::UseBucket;
use crate::snapshots::credentials::CredentialsRequest;
use crate::snapshots::replicas::UseReplica;
use crate::snapshots::schedule::RecordSnapshots;
use crate::snapshots::store::Snapshots;
use crate::snapshots::take::TakeSnapshot;

pub(super) fn start(setup: &mut Setup) {
    let snapshots = Snapshots::new(setup);
    setup.add_extension(snapshots);

    setup.peers.register::<CredentialsRequest>();
    setup.peers.register::<RecordSnapshots>();
    setup.peers.register_stream::<TakeSnapshot>();
    setup.peers.register_stream::<releases::CaptureVolumes>();
    setup.peers.register_stream::<UseReplica>();
    setup.peers.register_stream::<UseBucket>();
    setup.task("snapshot-volumes", |app| Arc::clone(app.extension::<Snapshots>()).watch_volumes());
    setup.server_task("release-snapshots", releases::watch_releases);
    setup.task("snapshot-verification", |app| {
        Arc::clone(app.extension::<Snapshots>()).verify_local()
    });
    setup.task("snapshot-expiry", |app| Arc::clone(app.extension::<Snapshots>()).expire_removed());
}
