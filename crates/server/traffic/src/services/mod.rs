//! Service discovery and connectivity: proxies, the container network, the service locator, DNS and
//! name ownership.

pub mod dns;
pub mod external;
pub mod locator;
pub mod network;
pub mod network_routes;
pub mod proxies;
pub mod rate_limits;
pub(crate) mod stranded;

use std::sync::Arc;

use conduct_base::app::AppState;
use conduct_base::setup::Setup;

use crate::services::locator::Locator;
use crate::services::proxies::{PortsInUseRequest, Proxies};

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let AppState { settings, node, .. } = &setup.app;
    // The cluster does not need this server, so a port in use must not fail an upgrade.
    let address = settings.dns_address();
    if let Err(error) = dns::start(address, node.clone()) {
        tracing::error!(%address, %error, "could not start the DNS server; change conduct.dns.port");
    }

    let locator = Locator::new(settings.external_services.clone());
    setup.add_extension(Arc::new(locator));
    setup.add_extension(Arc::new(Proxies::default()));
    setup.add_extension(Arc::new(stranded::Survivors::default()));
    setup.peers.register::<PortsInUseRequest>();
    setup.peers.register::<network::LinksRequest>();
    setup.server_task("survivors", stranded::watch_survivors);
    setup.server_task("network", network::sync_router);
    setup.server_task("subnets", network::grant_subnets);
    setup.server_task("proxies", |app| {
        Arc::clone(app.extension::<Proxies>()).report_to(app.node.clone())
    });
    Ok(())
}
