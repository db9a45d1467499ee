//! Domains and their certificates.
//!
//! `store.rs` keeps certificates as secrets of the cluster, and hands them to the ingress. `authority.rs` signs
//! those for private names. `orders.rs` decides when to order from an authority of ACME, `check.rs` whether a
//! name leads here, and `acme.rs` makes one order, with `dns.rs` for wildcards.

pub mod acme;
pub mod authority;
mod check;
mod dns;
pub mod orders;
pub mod routes;
pub mod store;

use std::sync::Arc;

use conduct_base::setup::Setup;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.keep(Arc::new(store::Certificates::default()));
    setup.peers.answer::<store::ShareCertificates>();
    if setup.app.settings.duty.is_core() {
        setup.server_task("domain-authority", authority::sign_missing);
        setup.server_task("certificate-orders", orders::order_due);
    }
    Ok(())
}
