//! Node administration: membership, joining, key rotation, draining, rebooting and recovery.

pub mod admin;
pub mod faults;
pub mod firewall;
pub mod joining;
pub mod key_rotation;
pub mod losses;
pub mod machine;
pub mod members;
pub mod reboots;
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
use crate::nodes::machine::{ReadBoot, RebootMachine};
use crate::nodes::recovery::ReadStateSummary;

const ADDRESS_WRITE_DELAY: Duration = Duration::from_millis(500);

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.peers.register::<DrainSender>();
    setup.peers.register::<ReadStateSummary>();
    setup.peers.register::<ReportKeys>();
    setup.peers.register::<FetchKeys>();
    setup.peers.register::<ReadBoot>();
    setup.peers.register::<RebootMachine>();
    setup.peers.register::<faults::InjectFault>();
    setup.task("stale-isolation", faults::remove_stale_rules);
    setup.server_task("reboots", reboots::finish_reboots);
    setup.task("certificate-renewal", |app| {
        Arc::clone(app.extension::<Keyring>()).run_renewal_loop(app.node.views())
    });
    setup.task("key-rotation", key_rotation::run);
    setup.peers.register::<firewall::AnnounceSource>();
    setup.add_extension(Arc::new(firewall::SourceIps::default()));
    setup.task("source-address", firewall::announce_source);
    if firewall::has_firewall(&setup.app.settings) {
        setup.task("firewall", firewall::maintain);
    }
    setup.task("other-addresses", persist_peer_addresses);
    Ok(())
}

/// Saves the addresses at which peers were actually reached, where they differ from the advertised
/// ones. This lets nodes behind NAT find each other after a full cluster restart.
async fn persist_peer_addresses(app: App) {
    let mut addresses = app.net.observed_addresses();
    let mut written = read_other_addresses(&app.settings.state_dir).unwrap_or_default();
    loop {
        // Debounce: a new member's address counts as alternate until its member record arrives.
        sleep(ADDRESS_WRITE_DELAY).await;
        let dir = app.settings.state_dir.clone();
        let current = addresses.borrow_and_update().clone();
        if current != written {
            match spawn_blocking(move || write_other_addresses(&dir, &current).map(|()| current))
                .await
            {
                Ok(Ok(current)) => written = current,
                error => tracing::warn!(?error, "could not persist peer addresses"),
            }
        }
        if addresses.changed().await.is_err() {
            return;
        }
    }
}
