//! Applies the Compose files that people drop on the console.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use axum::Json;
use axum::body::{Body, to_bytes};
use conduct_access::sessions::Sessions;
use conduct_api::{ComposeRequest, ComposeResult, Login, quoted};
use conduct_base::app::App;
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::route::{BODY_TIME_MAX, Route};
use conduct_io::tasks::spawn_once;
use conduct_model::Span;
use tokio::sync::Semaphore;

use crate::projects::client_program::{Answer, ClientProgram};

const COMPOSE_BYTES_MAX: usize = 2 * 1024 * 1024;
const COMPOSE_FILES_MAX: usize = 100;
/// To pull, pack and upload the images.
const COMPOSE_SPAN_MAX: Span = Span::secs(30 * 60);

/// Compose projects that are applied at a time.
const COMPOSE_RUNS_MAX: usize = 2;

pub fn routes() -> Vec<Route> {
    vec![
        Route::post(
            Role::Admin,
            "/v2/compose",
            compose,
            "Runs `conduct diff` or `conduct apply --detach` on this node, in the name of the caller. It goes on \
             if the caller hangs up. Images are pulled, but not built.",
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

/// It needs the role admin, because the node fetches whatever the files name, from its own network.
async fn compose(app: App, caller: Caller, body: Body) -> Result<Json<ComposeResult>, ApiError> {
    let busy = |_| {
        ApiError::too_many(
            "uploads-busy",
            "this node is applying other Compose files; try again later",
        )
    };
    let slot = app.part::<ComposeSlots>().0.clone().try_acquire_owned().map_err(busy)?;
    let body = tokio::time::timeout(BODY_TIME_MAX, to_bytes(body, COMPOSE_BYTES_MAX)).await;
    let body = body
        .map_err(|_| ApiError::too_slow())?
        .map_err(|_| ApiError::too_large(COMPOSE_BYTES_MAX as u64))?;
    let request: ComposeRequest = serde_json::from_slice(&body).map_err(ApiError::malformed)?;
    check(&request).map_err(ApiError::malformed)?;
    let work = spawn_once("compose", async move {
        let person = caller.person;
        let delegation = person
            .token
            .map(|it| app.part::<Sessions>().delegate(&person.name, it, COMPOSE_SPAN_MAX));
        let token = delegation.as_ref().map(|it| it.token.clone());
        let result = run(app.part::<ClientProgram>(), request, token)
            .await
            .map_err(|error| format!("{error:#}"));
        drop(slot);
        result
    });
    work.await.map_err(ApiError::internal)?.map(Json).map_err(ApiError::internal)
}

/// An error says why the program could not run, or did not end in time.
async fn run(
    program: &ClientProgram,
    request: ComposeRequest,
    token: Option<String>,
) -> anyhow::Result<ComposeResult> {
    const FOLDER: &str = "project";
    let command: &[&str] = if request.dry_run { &["diff"] } else { &["apply", "--detach"] };
    let mut arguments: Vec<_> = command.iter().map(|it| (*it).to_owned()).collect();
    // Otherwise `${CONDUCT_TOKEN}` in a file would hand the token to a container.
    arguments.extend(["--ignore-environment".to_owned(), format!("--project={}", request.project)]);
    arguments.extend(request.compose_files.iter().map(|name| format!("--file={FOLDER}/{name}")));
    let files = request.files.into_iter().map(|(name, text)| (Path::new(FOLDER).join(name), text));
    // A node that needs no token accepts any.
    let token = token.unwrap_or_else(|| Login::token("anyone", 0));
    let answer = program.run(arguments, files.collect(), token, COMPOSE_SPAN_MAX).await;
    let Answer { document, mut messages } = answer.context("could not run conduct")?;
    // People know their files without the folder.
    for it in &mut messages {
        it.message = it.message.replace(&format!(" {FOLDER}/"), " ");
    }
    let changes = match &document {
        Some(document) if request.dry_run => serde_json::from_slice(document)?,
        _ => Vec::new(),
    };
    Ok(ComposeResult { has_succeeded: document.is_some(), messages, changes })
}

fn check(request: &ComposeRequest) -> Result<(), String> {
    let is_name = |name: &str| {
        !["", ".", ".."].contains(&name) && !name.contains(['/', '\0']) && name.len() <= 255
    };
    if let Some(name) = request.files.keys().find(|it| !is_name(it)) {
        return Err(format!(
            "{} is not a valid file name; folders are not supported",
            quoted(name)
        ));
    }
    if request.files.len() > COMPOSE_FILES_MAX {
        return Err(format!(
            "a project has at most {COMPOSE_FILES_MAX} files here; use conduct apply"
        ));
    }
    let are_sent = request.compose_files.iter().all(|it| request.files.contains_key(it));
    match are_sent && (1..=request.files.len()).contains(&request.compose_files.len()) {
        true => Ok(()),
        false => Err("composeFiles must name one or more of the files".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_a_project_cannot_be_written_outside_of_its_folder() {
        for (name, is_valid) in
            [(".env", true), ("../x", false), ("/etc/x", false), ("..", false), ("", false)]
        {
            let files = [name, "compose.yaml"].map(|it| (it.to_owned(), String::new())).into();
            let compose_files = vec!["compose.yaml".to_owned()];
            let request =
                ComposeRequest { project: "shop".to_owned(), files, compose_files, dry_run: true };
            assert_eq!(check(&request).is_ok(), is_valid, "{name}");
        }
    }
}
