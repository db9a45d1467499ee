//! Forward authentication: another service of the project approves or denies each request.
//!
//! The service is looked up in the routing table, so a route cannot make the ingress connect to an
//! arbitrary address or to another project.

use conduct_model::{
    BundleName, FieldName, ForwardAuth, SortedMap, SortedSet, SystemName, service_bundle_name,
};
use conduct_routing::RoutingTable;

use crate::head::Head;

/// Headers that their receiver verifies, so clients may send them even if they are in `copy_headers`.
const CREDENTIAL_HEADERS: [&str; 2] = ["authorization", "cookie"];

/// The parts of a routing table that forward authentication needs.
#[derive(Default)]
pub(crate) struct AuthIndex {
    /// The routes of each authentication service, keyed by project and bundle name.
    services: SortedMap<(SystemName, String), Vec<usize>>,
    identity_headers: SortedMap<BundleName, SortedSet<FieldName>>,
}

impl AuthIndex {
    pub(crate) fn new(table: &RoutingTable) -> AuthIndex {
        let mut index = AuthIndex::default();
        for route in &table.http {
            let Some(auth) = &route.rule.options().forward_auth else { continue };
            index.services.insert(service_key(&route.project, auth), Vec::new());
            let names = auth
                .copy_headers
                .iter()
                .filter(|name| !CREDENTIAL_HEADERS.contains(&name.as_str()));
            index
                .identity_headers
                .entry(route.endpoint.bundle.clone())
                .or_default()
                .extend(names.cloned());
        }

        if !index.services.is_empty() {
            for (position, route) in table.http.iter().enumerate() {
                let key = (route.project.clone(), route.endpoint.bundle.to_string());
                if let Some(routes) = index.services.get_mut(&key) {
                    routes.push(position);
                }
            }
        }
        index
    }

    pub(crate) fn service_routes(
        &self,
        project: &SystemName,
        auth: &ForwardAuth,
    ) -> Option<&[usize]> {
        self.services.get(&service_key(project, auth)).map(Vec::as_slice)
    }

    /// Returns the headers that `bundle` trusts to identify the user. Clients must not set them on
    /// any of its routes, because the application cannot tell which route a request took.
    pub(crate) fn identity_headers(&self, bundle: &BundleName) -> Option<&SortedSet<FieldName>> {
        self.identity_headers.get(bundle)
    }
}

fn service_key(project: &SystemName, auth: &ForwardAuth) -> (SystemName, String) {
    (project.clone(), service_bundle_name(project.as_str(), &auth.service))
}

pub(crate) fn build_subrequest(request: &Head, auth: &ForwardAuth) -> Option<Head> {
    let target = match &auth.query {
        Some(query) => format!("{}?{query}", auth.path),
        None => auth.path.to_string(),
    };
    let mut subrequest = request.subrequest(&target).ok()?;

    // These headers select the access policy, so not even a trusted proxy may set them.
    subrequest.set("x-forwarded-method", request.method());
    subrequest.set("x-forwarded-host", request.authority());
    subrequest.set("x-forwarded-uri", &[request.path(), request.query()].concat());
    for name in ["x-original-method", "x-original-uri", "x-original-url"] {
        subrequest.set(name, "");
    }
    Some(subrequest)
}
