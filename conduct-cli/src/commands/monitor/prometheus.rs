//! `conduct monitor prometheus`

use std::io::Write as _;
use std::path::{Path, PathBuf};

use conduct_api::{ScrapeTarget, TokenRequest, paths};
use conduct_client::ClientError;
use conduct_model::AccessRole;
use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _};

const ALERTS: &str = include_str!("../../../monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../monitoring/dashboard.json");

/// Prometheus asks so many nodes for the list of all.
const DISCOVERY_NODES_MAX: usize = 3;
const TOKEN_DAYS: u64 = 3_650;

/// Write the configuration of Prometheus for this cluster, with alerts and a Grafana dashboard
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct monitor prometheus /etc/prometheus")]
pub(crate) struct Args {
    /// Folder for the files; existing ones are kept
    folder: PathBuf,
    /// Name of the new access token, which has the role view
    #[arg(long, value_name = "NAME", default_value = "prometheus")]
    token_name: String,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (client, folder) = (session.client()?, &args.folder);
    let targets: Vec<ScrapeTarget> = session.answer(client.list(paths::SCRAPE_TARGETS)).await?;
    let nodes =
        targets.iter().filter(|it| !it.labels.contains_key("bundle")).flat_map(|it| &it.targets);
    let mut files =
        vec![("alerts.yml", ALERTS.to_owned()), ("dashboard.json", DASHBOARD.to_owned())];
    let tls = match client.authority().await {
        Ok(pem) => {
            files.push(("authority.pem", pem));
            "ca_file: authority.pem".to_owned()
        }
        // Its certificate is from a public authority, and for a name.
        Err(ClientError::Status { status: 404, .. }) => {
            format!("server_name: {}", json!(client.target().host))
        }
        Err(error) => return Err(error.into()),
    };
    files.push((
        "prometheus.yml",
        configuration(&nodes.take(DISCOVERY_NODES_MAX).collect::<Vec<_>>(), &tls),
    ));
    std::fs::create_dir_all(folder)
        .or_fail(Exit::Failed, format_args!("could not create {}", folder.display()))?;
    if !folder.join("token").exists() {
        let life_seconds = Some(TOKEN_DAYS * 24 * 60 * 60);
        let request = TokenRequest {
            name: args.token_name.clone(),
            role: AccessRole::View,
            scopes: Vec::new(),
            life_seconds,
        };
        let login = session.checked(client.create_token(&request)).await?.login;
        write_private(
            &folder.join("token"),
            login.split('@').next().unwrap_or_default().as_bytes(),
        )?;
    }
    for (name, text) in &files {
        let path = folder.join(name);
        match std::fs::read_to_string(&path) {
            Ok(old) if old == *text => {}
            Ok(_) => session.output.warning(format_args!(
                "kept {}, which differs; delete it to get a new one",
                path.display()
            )),
            Err(_) => std::fs::write(&path, text)
                .or_fail(Exit::Failed, format_args!("could not write {}", path.display()))?,
        }
    }
    let folder = folder.display().to_string();
    session.done(
        &folder,
        format_args!("Wrote the configuration, alerts, a dashboard and a token to {folder}."),
    )?;
    session
        .hint(format_args!("Start Prometheus: prometheus --config.file {folder}/prometheus.yml"));
    Ok(Exit::Done)
}

/// Only its owner can read the file. It appears when it is complete, and replaces none.
pub(crate) fn write_private(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    let write = || {
        let folder =
            path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let mut file = tempfile::NamedTempFile::new_in(folder)?;
        file.write_all(bytes)?;
        file.persist_noclobber(path).map(drop).map_err(|it| it.error)
    };
    write().or_fail(Exit::Failed, format_args!("could not write {}", path.display()))
}

fn configuration(nodes: &[&String], tls: &str) -> String {
    let login = |indent: &str| {
        format!(
            "{indent}authorization: {{credentials_file: token}}\n{indent}tls_config: {{{tls}}}\n"
        )
    };
    let discovery = |kind: &str| {
        let one = |node| {
            format!(
                "      - url: https://{node}{}?kind={kind}\n        refresh_interval: 15s\n{}",
                paths::SCRAPE_TARGETS,
                login("        ")
            )
        };
        format!("    http_sd_configs:\n{}", nodes.iter().map(one).collect::<String>())
    };
    format!(
        "global:\n  scrape_interval: 10s\n  evaluation_interval: 10s\n\nrule_files: [alerts.yml]\n\nscrape_configs:\n  \
         - job_name: conduct\n    scheme: https\n{}{}\n  \
         # Instances do not get the token.\n  - job_name: conduct-bundles\n{}",
        login("    "),
        discovery("nodes"),
        discovery("bundles"),
    )
}
