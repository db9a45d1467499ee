//! The versions of nodes, and upgrades of their programs. The node that is upgraded decides which
//! programs it accepts; this node only checks the caller, writes the audit log and passes the file on.

use std::io;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use conduct_api::{
    NodeVersion, Program, Upgrade, UpgradeFile, UpgradeRequest, UpgradeSource, paths,
};
use conduct_base::app::{App, host_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::{ApiError, SourceError, with_causes};
use conduct_base::members::{find, verdict_name};
use conduct_base::openapi::List;
use conduct_base::peers::open_stream;
use conduct_base::route::{BODY_TIME_MAX, Route};
use conduct_io::tasks::spawn_once;
use conduct_model::{Digest, NodeKey};
use conduct_node::{Status, View};
use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _};
use tokio::time::timeout;
use tokio_util::io::StreamReader;

use crate::upgrades::{ReadVersion, StartUpgrade, Upgrades, copy};

const NODES_AT_ONCE: usize = 64;

pub fn routes() -> Vec<Route> {
    let upgrade_purpose = "Replaces the program of a node; its instances keep running. The body is \
        one line of JSON, followed by the bytes of the file that it describes. Answers when the node \
        has checked the program, with `null` if it runs that program already. The version of the \
        node shows how the upgrade ends.";
    vec![
        Route::get(Role::View, paths::VERSIONS, list, "Lists the versions of all nodes."),
        Route::get(Role::View, paths::VERSION, get, "Returns the version of a node.")
            .error(404, "No node has this name"),
        Route::post(Role::Admin, paths::UPGRADE, upgrade, upgrade_purpose)
            .upload()
            .raw_body::<UpgradeRequest>("application/octet-stream")
            .may_return::<Json<Upgrade>>()
            .error(404, "No node has this name")
            .error(409, "The node refuses the program")
            .error(502, "The node does not answer"),
    ]
}

async fn list(app: App, caller: Caller) -> Result<List<NodeVersion>, ApiError> {
    let view = app.view().await?;
    let members = view.members.iter().filter(|(_, it)| it.status != Status::Left);
    let nodes: Vec<NodeKey> = members.map(|(key, _)| *key).collect();
    let mut versions = Vec::new();
    for part in nodes.chunks(NODES_AT_ONCE) {
        versions
            .extend(join_all(part.iter().map(|node| version(&app, &caller, &view, *node))).await);
    }
    Ok(List(versions))
}

async fn get(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<NodeVersion>, ApiError> {
    let view = app.view().await?;
    Ok(Json(version(&app, &caller, &view, find(&view, &name)?).await))
}

async fn version(app: &App, caller: &Caller, view: &View, node: NodeKey) -> NodeVersion {
    let member = &view.members[&node];
    let answer = match node == view.node || member.status == Status::Alive {
        true => app.call(node, ReadVersion).await.map_err(|error| match error {
            SourceError::Silent(_) => "not answering".to_owned(),
            error => with_causes(&error),
        }),
        false => Err(verdict_name(member.status).to_owned()),
    };
    let mut own = answer.unwrap_or_else(|problem| NodeVersion {
        problem: Some(problem),
        running: Program { version: member.build.clone(), digest: String::new() },
        ..NodeVersion::default()
    });
    // A reason can quote the settings of the node, which may contain passwords.
    if let Some(upgrade) = own.last_upgrade.as_mut().filter(|_| caller.person.role < Role::Admin) {
        upgrade.reason.clear();
    }
    let is_core = member.counts_as_core();
    NodeVersion { id: node.to_string(), host: host_of(view, node), is_core, ..own }
}

async fn upgrade(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Response, ApiError> {
    caller.check_sees_all()?;
    let view = app.view().await?;
    let node = find(&view, &name)?;
    let mut body = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let (mut line, mut head) = (String::new(), (&mut body).take(UpgradeRequest::LINE_BYTES_MAX));
    let read = timeout(BODY_TIME_MAX, head.read_line(&mut line)).await;
    read.map_err(|_| ApiError::too_slow())?.map_err(ApiError::malformed)?;
    let request: UpgradeRequest = serde_json::from_str(&line).map_err(|error| {
        ApiError::malformed(format_args!("the first line is not a valid request: {error}"))
    })?;
    if request.file_bytes() > UpgradeFile::BYTES_MAX {
        return Err(ApiError::too_large(UpgradeFile::BYTES_MAX));
    }
    let parsed = |digest: &str| digest.parse::<Digest>().map_err(ApiError::malformed);
    let program = match &request.source {
        UpgradeSource::Installed => "the installed program".to_owned(),
        UpgradeSource::Previous(digest) => format!("the previous program {}", parsed(digest)?),
        UpgradeSource::File(file) => format!("the file {}", parsed(&file.digest)?),
    };
    let host = host_of(&view, node);
    let entry = format!("upgrade {host} {} to {program}", node.short());
    app.audit().record(caller.author, entry).await?;
    // A caller that goes away must not leave an upgrade half prepared.
    let sent = spawn_once("upgrade", send(app.clone(), node, request, body)).await;
    match sent.map_err(anyhow::Error::from).flatten() {
        Ok(Ok(upgrade)) => Ok(Json(upgrade).into_response()),
        Ok(Err(reason)) => {
            let text = format!("{host} refuses the upgrade: {reason}");
            Err(ApiError::new(StatusCode::CONFLICT, "upgrade-refused", text))
        }
        Err(error) => {
            let text = format!("could not send the upgrade to {host}: {error:#}");
            Err(ApiError::new(StatusCode::BAD_GATEWAY, "silent", text))
        }
    }
}

/// The outer error says why the node was not reached, the inner one why it refuses.
async fn send(
    app: App,
    node: NodeKey,
    request: UpgradeRequest,
    file: impl AsyncRead + Unpin,
) -> anyhow::Result<Result<Option<Upgrade>, String>> {
    /// How long a node may take to unpack, check and install a program.
    const ANSWER_TIME_MAX: Duration = Duration::from_secs(600);
    if node == app.own {
        let upgrades = app.part::<Upgrades>();
        let answer = upgrades.receive(&request, file).await;
        // The daemon answers its callers before it stops.
        upgrades.start();
        return Ok(answer);
    }
    let mut stream = open_stream(&app.net, node, &StartUpgrade(request.clone())).await?;
    copy(&mut file.take(request.file_bytes()), &mut stream).await?;
    let (mut answer, mut stream) = (Vec::new(), stream.take(UpgradeRequest::LINE_BYTES_MAX));
    let late = |_| anyhow::anyhow!("the node did not check the program within {ANSWER_TIME_MAX:?}");
    timeout(ANSWER_TIME_MAX, stream.read_to_end(&mut answer)).await.map_err(late)??;
    Ok(serde_json::from_slice(&answer)?)
}
