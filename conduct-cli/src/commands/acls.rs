//! `conduct acls`

use std::cmp::Reverse;

use clap::ValueEnum;
use conduct_api::{Acl, Bundle, HttpRequest};
use serde_json::{Value, json};

use crate::bundles::routes_table;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, plain};

/// List the paths and ports at which the ingress serves running bundles
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct acls http")]
pub(crate) struct Args {
    /// Only these [default: both]
    family: Option<Family>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Family {
    /// HTTP requests, in the order in which they are matched
    Http,
    /// TCP ports
    Tcp,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let bundles = session.bundles().await?;
    let mut running: Vec<&Bundle> =
        bundles.iter().filter(|it| !it.bundle_executions.is_empty()).collect();
    // Rules of equal weight stay in this order.
    running.sort_by_key(|it| (it.name(), &it.bundle_id));
    match session.client()?.routes().await {
        Ok(routes) => {
            routes.clashes.iter().for_each(|clash| session.output.warning(plain(clash)));
        }
        // Nodes of ConductR have no such list.
        Err(error) if error.status() == Some(404) => {}
        Err(error) => {
            let message = session.explain(error).message;
            session.output.warning(format_args!("could not check for clashes: {message}"));
        }
    }
    let (mut tables, mut documents) = (Vec::new(), Vec::new());
    if args.family != Some(Family::Tcp) {
        let rules = http_rules(&running);
        tables.push(http_table(session, &rules, false));
        documents.extend(rules.iter().map(|(request, bundle)| {
            let own = json!({
                "method": request.method,
                "path": request.path,
                "pathBeg": request.path_beg,
                "pathRegex": request.path_regex,
                "rewrite": request.rewrite,
            });
            with_bundle(own, bundle)
        }));
    }
    let ports = tcp_ports(&running);
    // Few bundles have ports: a table without any is shown only on request.
    if args.family == Some(Family::Tcp) || (args.family.is_none() && !ports.is_empty()) {
        tables.push(tcp_table(session, &ports, false));
        documents
            .extend(ports.iter().map(|(port, bundle)| with_bundle(json!({"port": port}), bundle)));
    }
    session.show(&tables.join("\n"), &documents.into())?;
    Ok(Exit::Done)
}

/// Warns of public ports of a bundle that the ingress cannot serve.
pub(crate) async fn warn_of_ports(session: &mut Session<'_>, bundle: &Bundle) -> Result<(), Error> {
    if tcp_ports(&[bundle]).is_empty()
        || bundle.bundle_scale.as_ref().is_none_or(|it| it.scale == 0)
    {
        return Ok(());
    }
    let warnings = match session.client()?.why(&bundle.bundle_id).await {
        Ok(why) => why.clashes,
        // Nodes of ConductR have no such route.
        Err(error) if error.status() == Some(404) => Vec::new(),
        Err(error) => {
            vec![format!("could not check its ports: {}", session.explain(error).message)]
        }
    };
    for warning in warnings {
        session.output.warning(plain(&format!("{}: {warning}", bundle.name())));
    }
    Ok(())
}

fn with_bundle(mut document: Value, bundle: &Bundle) -> Value {
    document["bundleId"] = json!(bundle.bundle_id);
    document["bundleName"] = json!(bundle.name());
    document["isReady"] = json!(bundle.started() > 0);
    document
}

fn acls<'b>(bundles: &[&'b Bundle]) -> impl Iterator<Item = (&'b Acl, &'b Bundle)> {
    bundles.iter().flat_map(|bundle| {
        let acls = bundle.bundle_config.endpoints.values().flat_map(|it| it.acls.iter().flatten());
        acls.map(|acl| (acl, *bundle))
    })
}

/// In the order in which the ingress matches them: regular expressions, prefixes, exact paths, and of
/// each kind the most specific first.
pub(crate) fn http_rules<'b>(bundles: &[&'b Bundle]) -> Vec<(&'b HttpRequest, &'b Bundle)> {
    let rules = acls(bundles).flat_map(|(acl, bundle)| {
        acl.http.iter().flat_map(|http| &http.requests).map(move |request| (request, bundle))
    });
    let mut rules: Vec<_> = rules.collect();
    let pieces = |path: &str| Reverse(path.split('/').count());
    rules.sort_by_key(|(request, _)| {
        match (&request.path_regex, &request.path_beg, &request.path) {
            (Some(regex), _, _) => {
                let runs = regex.split(['(', ')']).filter(|run| !run.is_empty());
                (0, Reverse(runs.count()))
            }
            (_, Some(prefix), _) => (1, pieces(prefix)),
            (_, _, path) => (2, pieces(path.as_deref().unwrap_or_default())),
        }
    });
    rules
}

pub(crate) fn http_table(
    session: &Session<'_>,
    rules: &[(&HttpRequest, &Bundle)],
    is_single: bool,
) -> String {
    let rows = rules.iter().map(|(request, bundle)| {
        let prefix = request.path_beg.as_ref().map(|path| format!("^{path}"));
        let path = request.path.clone().or(prefix).or_else(|| request.path_regex.clone());
        let method = request.method.clone().unwrap_or_else(|| "*".to_owned());
        (
            vec![method, path.unwrap_or_default(), request.rewrite.clone().unwrap_or_default()],
            *bundle,
        )
    });
    routes_table(session, &["METHOD", "PATH", "REWRITE"], rows, is_single)
}

pub(crate) fn tcp_ports<'b>(bundles: &[&'b Bundle]) -> Vec<(u16, &'b Bundle)> {
    let ports = acls(bundles).flat_map(|(acl, bundle)| {
        acl.tcp.iter().flat_map(|tcp| &tcp.requests).map(move |port| (*port, bundle))
    });
    let mut ports: Vec<_> = ports.collect();
    ports.sort_by_key(|(port, _)| *port);
    ports
}

pub(crate) fn tcp_table(
    session: &Session<'_>,
    ports: &[(u16, &Bundle)],
    is_single: bool,
) -> String {
    let rows = ports.iter().map(|(port, bundle)| (vec![port.to_string()], *bundle));
    routes_table(session, &["TCP/PORT"], rows, is_single)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_come_before_prefixes_and_these_before_paths() {
        let requests = json!([
            {"path": "/a"}, {"path": "/a/b"}, {"pathBeg": "/"}, {"pathBeg": "/x/y"},
            {"pathRegex": "/one"}, {"pathRegex": "/(two)/(three)"}, {"pathRegex": "(/)(four)"},
        ]);
        let bundle: Bundle = serde_json::from_value(json!({
            "bundleId": "0123456789",
            "bundleConfig": {"endpoints": {"web": {"acls": [{"http": {"requests": requests}}]}}},
        }))
        .expect("a bundle");
        let rules = http_rules(&[&bundle]);
        let path =
            |it: &HttpRequest| it.path_regex.clone().or(it.path_beg.clone()).or(it.path.clone());
        let paths: Vec<String> = rules.iter().filter_map(|(request, _)| path(request)).collect();
        assert_eq!(paths, ["/(two)/(three)", "(/)(four)", "/one", "/x/y", "/", "/a/b", "/a"]);
    }
}
