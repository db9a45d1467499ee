//! How callers reach services: proxies, the network of containers, the locator and DNS,
//! and which system owns a name.

pub mod dns;
pub mod external;
pub mod locator;
pub mod network;
pub mod network_routes;
pub mod proxies;
pub mod rate_limits;

use std::sync::Arc;

use conduct_base::app::Shared;
use conduct_base::setup::Setup;

use crate::services::locator::Locator;
use crate::services::proxies::{HeldPorts, Proxies};

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let Shared { settings, node, .. } = &setup.app;
    // The cluster does not need this server, so a port in use must not fail an upgrade.
    let address = settings.dns_address();
    if let Err(error) = dns::start(address, node.clone()) {
        tracing::error!(%address, %error, "could not start the DNS server; change conduct.dns.port");
    }
    let locator = Locator::new(settings.external_services.clone());
    setup.keep(Arc::new(locator));
    setup.keep(Arc::new(Proxies::default()));
    setup.peers.answer::<HeldPorts>();
    setup.peers.answer::<network::Links>();
    setup.server_task("network", network::follow_view);
    setup.server_task("subnets", network::grant_subnets);
    setup.server_task("proxies", |app| {
        Arc::clone(app.part::<Proxies>()).report_to(app.node.clone())
    });
    Ok(())
}
