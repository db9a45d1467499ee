//! Who may do what: tokens, sessions of browsers, secrets and quotas.

pub(crate) mod check;
pub(crate) mod first_login;
pub(crate) mod quotas;
pub(crate) mod secret_delivery;
pub(crate) mod secrets;
pub(crate) mod sessions;
pub(crate) mod tokens;
