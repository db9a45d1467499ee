//! The nodes of the cluster: members, joining, keys, drains and recovery.

pub mod admin;
pub mod joining;
pub mod key_rotation;
pub mod losses;
pub mod members;
pub mod rebalancing;
pub mod recovery;
pub mod shutdown;

use std::sync::Arc;
use std::time::Duration;

use conduct_access::identity::Keyring;
use conduct_access::keys::ReportKeys;
use conduct_base::app::App;
use conduct_base::setup::Setup;
use conduct_base::state_dir::{read_other_addresses, write_other_addresses};
use conduct_io::tasks::spawn_blocking;
use tokio::time::sleep;

use crate::nodes::admin::DrainSender;
use crate::nodes::key_rotation::FetchKeys;
use crate::nodes::recovery::AskKnowledge;

const OTHER_ADDRESSES_PAUSE: Duration = Duration::from_millis(500);

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.peers.answer::<DrainSender>();
    setup.peers.answer::<AskKnowledge>();
    setup.peers.answer::<ReportKeys>();
    setup.peers.answer::<FetchKeys>();
    setup.task("certificate-renewal", |app| {
        Arc::clone(app.part::<Keyring>()).keep_valid(app.node.views())
    });
    setup.task("key-rotation", key_rotation::run);
    setup.task("other-addresses", keep_other_addresses);
    Ok(())
}

/// After a restart of all nodes, those behind NAT would not know where to find each other.
async fn keep_other_addresses(app: App) {
    let mut addresses = app.net.other_addresses();
    let mut written = read_other_addresses(&app.settings.state_dir).unwrap_or_default();
    loop {
        // A new member has one until the node knows its record.
        sleep(OTHER_ADDRESSES_PAUSE).await;
        let (folder, now) = (app.settings.state_dir.clone(), addresses.borrow_and_update().clone());
        if now != written {
            match spawn_blocking(move || write_other_addresses(&folder, &now).map(|()| now)).await {
                Ok(Ok(now)) => written = now,
                error => tracing::warn!(?error, "could not write down the addresses of peers"),
            }
        }
        if addresses.changed().await.is_err() {
            return;
        }
    }
}
