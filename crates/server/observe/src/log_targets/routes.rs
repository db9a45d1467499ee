//! The log targets of the cluster, and their routes. Each daemon sends its own part: `forwarder.rs`.

use anyhow::Context as _;
use axum::Json;
use axum::extract::Path;
use axum::http::{HeaderName, HeaderValue};
use conduct_access::claims::LOG_STORE_SERVICE;
use conduct_access::with_secret::{WithSecret, check_name, origin, remove, store_secret};
use conduct_api as api;
use conduct_api::{
    Done, LogContent, LogProtocol, LogTargetAccess, LogTargetRequest, LogTargetSettings, paths,
    quoted,
};
use conduct_base::app::{App, current_view, host_of};
use conduct_base::audit::changes::change;
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::openapi::List;
use conduct_base::peers::{ask_nodes, reachable};
use conduct_base::route::Route;
use conduct_base::secrets_key::SecretsKey;
use conduct_model::{RequestId, SortedMap, Wall};
use conduct_node::{Command, Object, Secret, View, matches};
use conduct_traffic::services::locator::service_endpoints;
use serde::{Deserialize, Serialize};

use crate::log_targets::progress::ReadProgress;

const TARGETS_MAX: usize = 8;
const PATTERNS_MAX: usize = 64;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::Admin,
            paths::LOG_TARGETS,
            list,
            "Lists the log targets, and how far each node is with them.",
        ),
        Route::put(
            Role::Admin,
            paths::LOG_TARGET,
            set,
            "Adds or replaces a log target. A replaced target gets the lines that were waiting.",
        ),
        Route::delete(
            Role::Admin,
            paths::LOG_TARGET,
            remove_target,
            "Removes a log target, and the lines that wait for it.",
        )
        .error(404, "There is no such log target"),
    ]
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogTarget {
    pub(crate) settings: LogTargetSettings,
    /// Scheme and host. `None` for the log store in the cluster.
    pub(crate) origin: Option<String>,
    /// It gets nothing older.
    pub(crate) since: Wall,
}

impl Object for LogTarget {
    const KIND: &'static str = "log-target";
}

impl WithSecret for LogTarget {
    type Secret = LogTargetAccess;
}

impl LogTarget {
    /// Those that were added, and the log store in the cluster while it should run.
    pub(crate) fn all(view: &View) -> SortedMap<String, LogTarget> {
        let has_store =
            service_endpoints(view, LOG_STORE_SERVICE).iter().any(|(it, ..)| it.scale() > 0);
        let store = has_store.then(|| {
            let settings = LogTargetSettings {
                protocol: LogProtocol::Elasticsearch,
                content: vec![LogContent::Logs, LogContent::Events],
                bundles: Vec::new(),
                multiline: true,
                trace_percent: 0,
            };
            (LOG_STORE_SERVICE, LogTarget { settings, origin: None, since: Wall::default() })
        });
        store
            .into_iter()
            .chain(view.objects.iter())
            .map(|(name, it)| (name.to_owned(), it))
            .collect()
    }

    /// `bundle` is empty for what concerns no bundle.
    pub(crate) fn wants(&self, content: LogContent, bundle: &str) -> bool {
        let LogTargetSettings { content: wanted, bundles, .. } = &self.settings;
        wanted.contains(&content)
            && (bundles.is_empty() || bundles.iter().any(|it| matches(it, bundle)))
    }
}

async fn list(app: App) -> Result<List<api::LogTarget>, ApiError> {
    let view = app.view().await?;
    let answers =
        ask_nodes(reachable(&view, |_, _| true), |node| app.call(node, ReadProgress)).await;
    let describe = |(id, LogTarget { settings, origin, .. }): (String, LogTarget)| {
        let nodes = answers.iter().filter_map(|(node, answer)| {
            Some((host_of(&view, *node), answer.as_ref().ok()?.get(&id)?.clone()))
        });
        let target = origin.unwrap_or_else(|| format!("the service {LOG_STORE_SERVICE}"));
        api::LogTarget { nodes: nodes.collect(), id, target, settings }
    };
    Ok(List(LogTarget::all(&view).into_iter().map(describe).collect()))
}

async fn set(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Json(LogTargetRequest { mut settings, access }): Json<LogTargetRequest>,
) -> Result<Json<Done>, ApiError> {
    check_name(&name)?;
    let origin = check(&mut settings, &access).map_err(ApiError::malformed)?;
    let view = current_view(&app).await?;
    let before = view.objects.get::<LogTarget>(&name);
    if before.is_none() && view.objects.count::<LogTarget>() >= TARGETS_MAX {
        return Err(ApiError::conflict(format_args!(
            "a cluster has at most {TARGETS_MAX} log targets"
        )));
    }
    store_secret::<LogTarget>(&app, &caller, &name, &access).await?;
    let subject = format!("{name} to {origin}");
    let target = LogTarget {
        settings,
        origin: Some(origin),
        since: before.map_or_else(wall, |it| it.since),
    };
    change(&app, caller, "set the log target", &subject, Command::set(&name, &target)).await
}

/// Fills in the content, and returns the origin.
fn check(settings: &mut LogTargetSettings, access: &LogTargetAccess) -> Result<String, String> {
    use LogContent::{Daemon, Events, Logs, Traces};
    let protocol = settings.protocol;
    let (schemes, possible): ([&str; 2], &[LogContent]) = match protocol {
        LogProtocol::Syslog => (["tcp", "tls"], &[Logs, Events, Daemon]),
        LogProtocol::Elasticsearch | LogProtocol::Loki => {
            (["http", "https"], &[Logs, Events, Daemon])
        }
        LogProtocol::Otlp => (["http", "https"], &[Logs, Events, Daemon, Traces]),
        LogProtocol::Webhook => (["http", "https"], &[Events]),
    };
    let [plain, secure] = schemes;
    let origin = origin(&access.url, &schemes)
        .ok_or_else(|| format!("the URL for {protocol} begins with {secure}:// or {plain}://"))?;
    if let Some(content) = settings.content.iter().find(|it| !possible.contains(it)) {
        return Err(format!("{protocol} cannot carry {content}"));
    }
    settings.content = possible
        .iter()
        .copied()
        .filter(|it| settings.content.is_empty() || settings.content.contains(it))
        .collect();
    let is_header = |(name, value): &(&String, &String)| {
        HeaderName::try_from(*name).is_ok() && HeaderValue::try_from(*value).is_ok()
    };
    if let Some((name, _)) = access.headers.iter().find(|it| !is_header(it)) {
        return Err(format!(
            "the header {} has a character that HTTP does not allow",
            quoted(name)
        ));
    }
    let mistakes = [
        (settings.trace_percent > 100, "the share of traced requests is from 0 to 100 %"),
        (settings.bundles.len() > PATTERNS_MAX, "a log target has at most 64 patterns for bundles"),
        (protocol == LogProtocol::Syslog && !access.headers.is_empty(), "syslog has no headers"),
        (
            access.ca_pem.is_some() && !origin.starts_with(&format!("{secure}:")),
            "an authority is only for tls:// and https://",
        ),
        (
            access.ca_pem.as_ref().is_some_and(|it| !it.contains("BEGIN CERTIFICATE")),
            "the authority is no certificate in the PEM format",
        ),
    ];
    mistakes
        .iter()
        .find(|(is_made, _)| *is_made)
        .map_or(Ok(origin), |(_, mistake)| Err((*mistake).to_owned()))
}

async fn remove_target(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    if LogTarget::all(&*app.view().await?).get(&name).is_some_and(|it| it.origin.is_none()) {
        return Err(ApiError::conflict(format_args!(
            "{name} is the log store in the cluster\nto end it, stop its bundle"
        )));
    }
    remove::<LogTarget>(&app, caller, "remove the log target", &name).await
}

pub(crate) fn secret_version(view: &View, name: &str) -> Option<RequestId> {
    view.objects.version::<Secret>(&LogTarget::secret_id(name).to_string())
}

pub(crate) fn access_of(
    view: &View,
    key: &SecretsKey,
    name: &str,
) -> anyhow::Result<LogTargetAccess> {
    LogTarget::secret(view, key, name).context("its URL is not known; add it again")
}
