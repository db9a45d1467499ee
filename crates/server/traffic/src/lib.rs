//! How requests reach instances: service discovery, the container network, the ingress, domains and
//! floating IPs.

pub mod addresses;
pub mod domains;
pub mod ingress;
pub mod services;
