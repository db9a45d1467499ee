//! Snapshots of volumes, in the format of restic. `store.rs` lists and restores them;
//! `schedule.rs` says when one is taken, and `take.rs` has its steps.
//!
//! The node of a volume takes its snapshots. The repositories are the record of them: a volume has
//! one below the cluster's destination, or one of which other nodes keep replicas. The replicated state
//! names only the newest snapshot.

pub mod bucket;
mod changes;
pub mod credentials;
mod gateway;
pub mod replicas;
pub mod restic;
pub mod routes;
mod rules;
pub mod schedule;
pub mod status;
pub mod store;
pub mod take;

use std::sync::Arc;

use conduct_base::app::Shared;
use conduct_base::setup::Setup;

use crate::snapshots::bucket::UseBucket;
use crate::snapshots::credentials::AskCredentials;
use crate::snapshots::replicas::UseReplica;
use crate::snapshots::restic::Restic;
use crate::snapshots::schedule::RecordSnapshots;
use crate::snapshots::store::{SnapshotSettings, Snapshots};
use crate::snapshots::take::TakeSnapshot;

pub(super) fn start(setup: &mut Setup) {
    let Shared { settings, node, net, runtime, secrets_key, registry, .. } = &mut setup.app;
    let settings = SnapshotSettings {
        restic: Restic {
            program: settings.restic.clone(),
            daemon: setup.program.clone(),
            can_confine: setup.isolates_instances,
        },
        state_dir: settings.state_dir.clone(),
        undo_span: settings.volume_undo_span,
        first_span: settings.first_snapshot_span,
    };
    let base = (node.clone(), net.clone(), runtime.clone());
    let snapshots = Snapshots::new(settings, base, secrets_key.clone(), registry);
    setup.keep(snapshots);
    setup.peers.answer::<AskCredentials>();
    setup.peers.answer::<RecordSnapshots>();
    setup.peers.serve::<TakeSnapshot>();
    setup.peers.serve::<UseReplica>();
    setup.peers.serve::<UseBucket>();
    setup.task("snapshot-volumes", |app| Arc::clone(app.part::<Snapshots>()).follow_volumes());
    setup.task("snapshot-expiry", |app| Arc::clone(app.part::<Snapshots>()).expire_removed());
}
