//! Domains and their TLS certificates.
//!
//! - `store.rs` stores certificates as cluster secrets and passes them to the ingress.
//! - `ca.rs` issues certificates for private names.
//! - `issuance.rs` decides when to request a certificate from an ACME CA.
//! - `renewal_info.rs` detects certificates that the CA wants renewed early.
//! - `check.rs` checks that a domain resolves to the cluster.
//! - `acme.rs` performs one request, using `dns.rs` for DNS-01 challenges.
//! - `failover.rs` removes nodes that do not serve from a domain's DNS records.

pub mod acme;
pub mod ca;
mod check;
mod dns;
pub mod failover;
pub mod issuance;
mod renewal_info;
pub mod routes;
pub mod store;

use std::sync::Arc;

use conduct_base::setup::Setup;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.add_extension(Arc::new(store::CertificateCache::default()));
    setup.add_extension(Arc::new(renewal_info::EarlyRenewals::default()));
    setup.peers.register::<store::CertificatesRequest>();
    setup.add_extension(Arc::new(failover::Updates::default()));
    setup.peers.register::<failover::IsServing>();
    if setup.app.settings.node_type.is_core() {
        setup.server_task("dns-failover", failover::follow_nodes);
        setup.server_task("domain-ca", ca::issue_missing_certificates);
        setup.server_task("certificate-orders", issuance::request_due_certificates);
        setup.server_task("certificate-renewal-info", |app| {
            renewal_info::poll(app, issuance::LEASE)
        });
    }
    Ok(())
}
