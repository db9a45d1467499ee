//! Deploys Compose files that users upload through the web console.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, to_bytes};
use conduct_api::{
    CliMessage, ComposeRequest, ComposeResult, LoadQuery, NewVolume, PreparedRelease, quoted,
};
use conduct_base::app::App;
use conduct_base::client::{Client, Role};
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_base::route::{BODY_TIMEOUT, Route};
use conduct_io::tasks::spawn_once;
use conduct_model::SortedMap;
use conduct_storage::images::unpack::wait_until_unpacked;
use conduct_storage::volumes;
use tokio::sync::Semaphore;

use crate::bundles::uploads;
use crate::projects::cli_runner::{CliOutput, CliRunner};

const COMPOSE_BYTES_MAX: usize = 2 * 1024 * 1024;
const COMPOSE_FILES_MAX: usize = 100;
const VOLUME_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum number of concurrent Compose deployments from the console.
const COMPOSE_RUNS_MAX: usize = 2;

pub fn routes() -> Vec<Route> {
    vec![
        Route::post(
            Role::Admin,
            "/v2/compose",
            compose,
            "Deploys uploaded Compose files, or previews the changes. The deployment continues if \
             the client disconnects. Images are pulled but not built.",
        )
        .upload()
        .raw_body::<ComposeRequest>("application/json")
        .error(429, "Too many uploads are in progress"),
    ]
}

pub(crate) struct ComposeSlots(Arc<Semaphore>);

impl Default for ComposeSlots {
    fn default() -> ComposeSlots {
        ComposeSlots(Arc::new(Semaphore::new(COMPOSE_RUNS_MAX)))
    }
}

/// Deploys or diffs the uploaded Compose files. Requires the admin role, because the node fetches
/// whatever the files reference. A client could abuse this to reach the node's internal network.
async fn compose(app: App, client: Client, body: Body) -> Result<Json<ComposeResult>, ApiError> {
    let busy = |_| {
        ApiError::too_many(
            "uploads-busy",
            "this node is deploying other Compose files; try again later",
        )
    };
    let slot = app.extension::<ComposeSlots>().0.clone().try_acquire_owned().map_err(busy)?;

    let body = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, COMPOSE_BYTES_MAX)).await;
    let body = body
        .map_err(|_| ApiError::too_slow())?
        .map_err(|_| ApiError::too_large(COMPOSE_BYTES_MAX as u64))?;
    let request: ComposeRequest = serde_json::from_slice(&body).map_err(ApiError::malformed)?;
    validate(&request).map_err(ApiError::malformed)?;

    let work = spawn_once("compose", async move {
        let result = run(&app, client, request).await;
        drop(slot);
        result
    });
    work.await.map_err(ApiError::internal)?.map(Json)
}

/// Runs the CLI on the uploaded files. Returns an error if the CLI cannot be started or times out.
/// If the CLI runs but the deployment fails, the `Ok` value describes the failure.
async fn run(
    app: &App,
    client: Client,
    request: ComposeRequest,
) -> Result<ComposeResult, ApiError> {
    const DIR: &str = "project";
    let command: &[&str] = if request.dry_run { &["diff"] } else { &["up", "--prepare"] };
    let mut arguments: Vec<_> = command.iter().map(|argument| (*argument).to_owned()).collect();
    // Otherwise `${CONDUCT_TOKEN}` in a Compose file would leak the token to a container.
    arguments.extend(["--ignore-environment".to_owned(), format!("--project={}", request.project)]);
    // An uploaded file must not run commands on this node.
    arguments.push("--secret-commands=skip".to_owned());
    arguments.extend(request.compose_files.iter().map(|name| format!("--file={DIR}/{name}")));
    let files = request.files.into_iter().map(|(name, text)| (Path::new(DIR).join(name), text));

    let output = app.extension::<CliRunner>().run(app, &client, arguments, files.collect()).await;
    let output =
        output.map_err(|error| ApiError::internal(format!("could not run conduct: {error:#}")))?;

    // Strip the temporary directory, so that users see their own file names.
    let mut messages = output.messages.clone();
    for entry in &mut messages {
        entry.message = entry.message.replace(&format!(" {DIR}/"), " ");
    }

    let mut result = ComposeResult { has_succeeded: false, messages, changes: Vec::new() };
    let Some(document) = &output.document else { return Ok(result) };
    if request.dry_run {
        result.changes = serde_json::from_slice(document).map_err(ApiError::internal)?;
    } else if let Some(release) = serde_json::from_slice(document).map_err(ApiError::internal)?
        && let Err(error) = deploy(app, client, &request.project, release, &output).await
    {
        let level = "error".to_owned();
        result.messages.push(CliMessage { level, message: error.text, ..CliMessage::default() });
        return Ok(result);
    }
    Ok(ComposeResult { has_succeeded: true, ..result })
}

/// Loads the prepared archives, creates the volumes and writes the release, with the same checks as
/// if the client had sent each request.
async fn deploy(
    app: &App,
    client: Client,
    project: &str,
    release: PreparedRelease,
    output: &CliOutput,
) -> Result<(), ApiError> {
    for id in release.uploads {
        let archives = output.archives(app, id).await?;
        let uploader = client.with_request_id(random_id());
        drop(uploads::store(app, uploader, LoadQuery::default(), archives, None).await?);
    }
    for service in release.request.services.values() {
        wait_until_unpacked(app, &client, &service.bundle, service.stops_first).await?;
    }

    let mut hosts: SortedMap<String, String> = SortedMap::new();
    for NewVolume { name, mut change, beside } in release.volumes {
        change.node = beside.and_then(|other| hosts.get(&other).cloned()).or(change.node);
        let creator = client.with_request_id(random_id());
        let creation = volumes::routes::create(app, creator, format!("{project}/{name}"), change);
        let host = tokio::time::timeout(VOLUME_TIMEOUT, creation).await.map_err(|_| {
            ApiError::conflict(format!("the volume {name} is still being created; try again later"))
        })??;
        hosts.insert(name, host);
    }

    super::routes::deploy(app.clone(), client, project.to_owned(), release.request).await.map(drop)
}

fn validate(request: &ComposeRequest) -> Result<(), String> {
    let is_name = |name: &str| {
        !["", ".", ".."].contains(&name) && !name.contains(['/', '\0']) && name.len() <= 255
    };
    if let Some(name) = request.files.keys().find(|name| !is_name(name)) {
        return Err(format!(
            "{} is not a valid file name; directories are not supported",
            quoted(name)
        ));
    }
    if request.files.len() > COMPOSE_FILES_MAX {
        return Err(format!(
            "at most {COMPOSE_FILES_MAX} files can be uploaded; use conduct up instead"
        ));
    }

    let are_uploaded = request.compose_files.iter().all(|name| request.files.contains_key(name));
    if are_uploaded && (1..=request.files.len()).contains(&request.compose_files.len()) {
        Ok(())
    } else {
        Err("composeFiles must name one or more of the files".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploaded_files_cannot_escape_the_project_directory() {
        for (name, is_valid) in
            [(".env", true), ("../x", false), ("/etc/x", false), ("..", false), ("", false)]
        {
            let files = [name, "compose.yaml"].map(|file| (file.to_owned(), String::new())).into();
            let compose_files = vec!["compose.yaml".to_owned()];
            let request =
                ComposeRequest { project: "shop".to_owned(), files, compose_files, dry_run: true };
            assert_eq!(validate(&request).is_ok(), is_valid, "{name}");
        }
    }
}
