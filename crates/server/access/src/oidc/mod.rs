//! CI login and single sign-on with OpenID Connect (OIDC).
//!
//! Both exchange an ID token for an ordinary, short-lived access token, so only the login itself
//! depends on the issuer. `issuers` verifies ID tokens, `ci` and `sso` interpret their claims, and
//! `rules` decides which access token they get.

mod ci;
mod issuers;
mod rules;
mod sso;

use std::sync::Arc;

use conduct_base::route::Route;
use conduct_base::setup::Setup;

pub use self::rules::{SsoProvider, TrustRule, granted_access};

pub(crate) fn start(setup: &mut Setup) {
    setup.add_extension(Arc::new(issuers::Issuers::default()));
    setup.add_extension(Arc::new(rules::Logins::default()));
    setup.server_task("oidc-tokens", rules::clean_up);
}

pub fn routes() -> Vec<Route> {
    [rules::routes(), ci::routes(), sso::routes()].concat()
}
