//! How callers reach services: the ingress and other proxies, service addresses, the locator and DNS,
//! and which system owns a name.

pub(crate) mod addresses;
pub(crate) mod claims;
pub(crate) mod dns;
pub(crate) mod external;
pub(crate) mod ingress;
pub(crate) mod locator;
pub(crate) mod proxies;
