//! The support bundle: state, logs and metrics of all nodes, without secrets.

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use conduct_admin::upgrades::Upgrades;
use conduct_api::{SupportFile, paths};
use conduct_base::app::{App, host_of, name_of, no_key};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::{ApiError, with_causes};
use conduct_base::log::DaemonLog;
use conduct_base::openapi::List;
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, ask_nodes, reachable};
use conduct_base::route::Route;
use conduct_base::secrets_key::SecretsKey;
use conduct_model::SortedSet;
use conduct_net::Sender;
use conduct_node::{Secret, View};
use conduct_traffic::domains::store::CERTIFICATES;
use conduct_workloads::bundles::describe::describe_bundle;
use conduct_workloads::instances::logs::newest_lines;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::alerts::firing;
use crate::event_store::{EventRequest, EventStore};
use crate::events::event_line;
use crate::metrics::Metrics;

const EVENTS: usize = 2_000;
const LINES_PER_BUNDLE: usize = 100;
const BUNDLES_AT_ONCE: usize = 8;
/// Of all files together. The logs of further bundles are left out.
const BYTES_MAX: usize = 32 * 1024 * 1024;
/// Shorter parts of secrets are also in harmless words.
const SECRET_BYTES_MIN: usize = 4;
const REMOVED: &str = "[secret]";

pub fn routes() -> Vec<Route> {
    let purpose = "Returns the state, the newest events and logs, and the metrics, settings and versions of all nodes. The values of secrets are removed.";
    vec![Route::get(Role::Admin, paths::SUPPORT_BUNDLE, collect, purpose)]
}

async fn collect(app: App, caller: Caller) -> Result<List<SupportFile>, ApiError> {
    let view = app.view().await?;
    let secrets = secret_texts(&view, app.secrets_key.as_ref().ok_or_else(no_key)?);
    app.audit().record(caller.author, "make a support bundle".to_owned()).await?;
    let file = |path: &str, text: String| SupportFile { path: path.to_owned(), text };
    let bundles = view
        .bundles
        .iter()
        .map(|(id, it)| describe_bundle(&view, *id, it, &app.settings.archive_folder()));
    let events = app
        .part::<EventStore>()
        .newest(EventRequest { bundle: None, count: EVENTS, since: None }, |_| true)
        .await;
    let events = events.map_err(ApiError::internal)?.into_iter().map(|it| event_line(&view, &it));
    let View { node, quarantine, members, voters, volumes, rollouts, schedules, .. } = &*view;
    let mut files = vec![
        file("alerts.json", format!("{:#}\n", json!(firing(&view)))),
        file("bundles.json", format!("{:#}\n", json!(bundles.collect::<Vec<_>>()))),
        file(
            "events.log",
            events
                .map(|it| format!("{} {} {} {}\n", it.timestamp, it.host, it.event, it.description))
                .collect(),
        ),
        file(
            "state.txt",
            format!(
                "node: {node}\nquarantine: {quarantine:#?}\nvoters: {voters:#?}\nmembers: {members:#?}\nvolumes: {volumes:#?}\nrollouts: {rollouts:#?}\nschedules: {schedules:#?}\n"
            ),
        ),
    ];
    let mut answers =
        ask_nodes(reachable(&view, |_, _| true), |node| app.call(node, Diagnostics)).await;
    let mut missing = String::new();
    for node in members.keys() {
        let host = host_of(&view, *node);
        match answers.iter_mut().find(|(asked, _)| asked == node).map(|(_, answer)| answer) {
            Some(Ok(own)) => files.extend(
                own.drain(..).map(|it| file(&format!("nodes/{host}/{}", it.path), it.text)),
            ),
            Some(Err(error)) => missing += &format!("{host}: {}\n", with_causes(error)),
            None => missing += &format!("{host}: the node is not reachable\n"),
        }
    }
    let bundles: Vec<_> = view
        .bundles
        .iter()
        .map(|(id, it)| (*id, format!("{}-{}", name_of(it), id.short())))
        .collect();
    for part in bundles.chunks(BUNDLES_AT_ONCE) {
        if files.iter().map(|it| it.text.len()).sum::<usize>() > BYTES_MAX {
            missing += "logs of further bundles: the support bundle is full\n";
            break;
        }
        let logs =
            join_all(part.iter().map(|(id, _)| newest_lines(&app, *id, LINES_PER_BUNDLE))).await;
        for ((_, name), lines) in part.iter().zip(logs) {
            match lines {
                Ok(lines) if lines.is_empty() => {}
                Ok(lines) => {
                    let lines = lines.iter().map(|it| {
                        format!("{} {} {:.7} {}\n", it.timestamp, it.host, it.instance, it.message)
                    });
                    files.push(file(&format!("logs/{name}.log"), lines.collect()));
                }
                Err(error) => missing += &format!("logs of {name}: {}\n", error.text),
            }
        }
    }
    files.extend((!missing.is_empty()).then(|| file("missing.txt", missing)));
    let clean = move || {
        files
            .into_iter()
            .map(|it| SupportFile { text: without_secrets(it.text, &secrets), ..it })
            .collect()
    };
    Ok(List(conduct_io::tasks::spawn_blocking(clean).await.map_err(ApiError::internal)?))
}

/// The forms in which the secrets of the cluster may appear in a text, the longest first.
fn secret_texts(view: &View, key: &SecretsKey) -> Vec<String> {
    let mut texts = SortedSet::new();
    // A certificate has the name of its domain, which the reader needs. No text has its key.
    for (name, secret) in
        view.objects.iter::<Secret>().filter(|(name, _)| !name.starts_with(CERTIFICATES))
    {
        let value =
            Secret::parse_name(name).and_then(|(id, _)| key.decrypt(&id, &secret.encrypted));
        add_forms(&value.unwrap_or_default(), &mut texts);
    }
    let mut texts: Vec<String> =
        texts.into_iter().filter(|it| it.len() >= SECRET_BYTES_MIN).collect();
    texts.sort_by_key(|it| std::cmp::Reverse(it.len()));
    texts
}

/// Logs are cut into lines, and programs print parts of a secret: a value of its JSON, the value of
/// `NAME=VALUE`, the password of a URL, or a long word.
fn add_forms(value: &[u8], texts: &mut SortedSet<String>) {
    const WORD_BYTES_MIN: usize = 12;
    texts.insert(BASE64_STANDARD_NO_PAD.encode(value));
    for line in String::from_utf8_lossy(value).lines().map(str::trim) {
        let escaped = json!(line).to_string();
        texts.extend([line.to_owned(), escaped[1..escaped.len() - 1].to_owned()]);
        let assigned = line.split_once('=').map(|(_, it)| it.trim().trim_matches(['"', '\'']));
        let password = || Some(line.split_once("://")?.1.rsplit_once('@')?.0.split_once(':')?.1);
        let words = line.split([' ', '=', '"', '\'']).filter(|it| it.len() >= WORD_BYTES_MIN);
        texts.extend(words.chain(assigned).chain(password()).map(str::to_owned));
    }
    if let Ok(Value::Object(fields)) = serde_json::from_slice(value) {
        for field in fields.values().filter(|it| it.is_string() || it.is_object()) {
            add_forms(
                field.as_str().map_or_else(|| field.to_string(), str::to_owned).as_bytes(),
                texts,
            );
        }
    }
}

/// Also removes the user and password of each URL.
fn without_secrets(mut text: String, secrets: &[String]) -> String {
    for secret in secrets {
        if memchr::memmem::find(text.as_bytes(), secret.as_bytes()).is_some() {
            text = text.replace(secret, REMOVED);
        }
    }
    let parts = text.split("://").enumerate().map(|(index, part)| {
        let authority =
            part.split(|c: char| c.is_whitespace() || "/\"".contains(c)).next().unwrap_or_default();
        match authority.rfind('@').filter(|_| index > 0) {
            Some(at) => format!("{REMOVED}{}", &part[at..]),
            None => part.to_owned(),
        }
    });
    parts.collect::<Vec<_>>().join("://")
}

/// Asks a daemon for its part of a support bundle.
#[derive(Serialize, Deserialize)]
pub struct Diagnostics;

impl PeerRequest for Diagnostics {
    const NAME: &'static str = "diagnostics";
    type Response = Vec<SupportFile>;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let kernel = std::fs::read_to_string("/proc/version").unwrap_or_else(|it| it.to_string());
        let (version, architecture) = (env!("CARGO_PKG_VERSION"), std::env::consts::ARCH);
        let log = DaemonLog::after(0).into_iter().map(|it| it.text + "\n").collect();
        let metrics = app.part::<Metrics>().scrape(app).await.unwrap_or_else(|error| error.text);
        let files = [
            ("version.txt", format!("conductd {version} {architecture}\n{kernel}")),
            ("settings.txt", app.part::<Upgrades>().listing().to_owned()),
            ("daemon.log", log),
            ("metrics.txt", metrics),
        ];
        Ok(files.map(|(path, text)| SupportFile { path: path.to_owned(), text }).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_removed_in_all_its_forms() {
        let mut forms = SortedSet::new();
        add_forms(b"pa\"ss\nKEY=01234\npg://me:sesame@db", &mut forms);
        add_forms(br#"{"headers":{"a":"hunter2"}}"#, &mut forms);
        let forms: Vec<String> = forms.into_iter().collect();
        let text =
            r#"pa"ss {"p":"pa\"ss"} 01234 sesame hunter2 aHVudGVyMg== me@home pg://me:p@w@db/a@b"#;
        let clean = r#"[secret] {"p":"[secret]"} [secret] [secret] [secret] [secret]== me@home pg://[secret]@db/a@b"#;
        assert_eq!(without_secrets(text.to_owned(), &forms), clean);
    }
}
