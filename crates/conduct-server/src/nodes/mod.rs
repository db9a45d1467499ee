//! The nodes of the cluster: members, joining, keys, drains and recovery.

pub(crate) mod admin;
pub(crate) mod identity;
pub(crate) mod joining;
pub(crate) mod key_rotation;
pub(crate) mod keys;
pub(crate) mod losses;
pub(crate) mod members;
pub(crate) mod rebalancing;
pub(crate) mod recovery;
pub(crate) mod shutdown;

use std::sync::Arc;

use crate::base::setup::Setup;
use crate::nodes::admin::DrainSender;
use crate::nodes::identity::Keyring;
use crate::nodes::key_rotation::FetchKeys;
use crate::nodes::keys::ReportKeys;
use crate::nodes::recovery::AskKnowledge;

pub(crate) fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.peers.answer::<DrainSender>();
    setup.peers.answer::<AskKnowledge>();
    setup.peers.answer::<ReportKeys>();
    setup.peers.answer::<FetchKeys>();
    setup.task("certificate-renewal", |app| {
        Arc::clone(app.part::<Keyring>()).keep_valid(app.node.views())
    });
    setup.task("key-rotation", key_rotation::run);
    Ok(())
}
