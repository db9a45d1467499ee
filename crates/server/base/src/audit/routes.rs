//! Reading the audit log. `changes.rs` records changes in it, and `access/check.rs` refusals.

use axum::Json;
use axum::body::Body;
use axum::extract::Query;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use conduct_api::{AuditEntry, AuditQuery, AuditVerification, INCOMPLETE_HEADER, paths};
use conduct_node::Refusal;
use futures_util::TryStreamExt as _;

use crate::app::App;
use crate::caller::Role;
use crate::error::{ApiError, with_causes};
use crate::route::{JSON_LINES, Route};

pub fn routes() -> Vec<Route> {
    const AGENT: &str = "This node is an agent: ask a core node";
    vec![
        Route::get(
            Role::Admin,
            paths::AUDIT,
            list,
            "Lists changes and refused requests of all nodes, oldest first, one a line. The header \
             `conduct-incomplete` says that entries may be missing: the node has not caught up with \
             a quorum.",
        )
        .json_lines::<AuditEntry>()
        .error(503, AGENT),
        Route::get(
            Role::Admin,
            paths::AUDIT_VERIFICATION,
            verify,
            "Checks the digests of this node's audit log, and compares it with those of the voters.",
        )
        .error(503, AGENT),
    ]
}

async fn check_core(app: &App) -> Result<(), ApiError> {
    let view = app.view().await?;
    match view.members.get(&view.node).and_then(|member| member.duty) {
        Some(duty) if !duty.is_core() => Err(ApiError {
            text: "this node is an agent and does not keep the audit log; ask a core node".into(),
            ..Refusal::NoCore(None).into()
        }),
        _ => Ok(()),
    }
}

async fn list(app: App, Query(query): Query<AuditQuery>) -> Result<Response, ApiError> {
    check_core(&app).await?;
    let entries = app.audit().read(query).await;
    let entries = entries.map_err(|error| ApiError::unreadable("the audit log", &error))?;
    let line = |entry: &AuditEntry| serde_json::to_string(entry).expect("an entry is JSON") + "\n";
    let lines = entries.batches.map_ok(move |batch| batch.iter().map(line).collect::<String>());
    // The client sees only that the response breaks off.
    let lines = lines.inspect_err(|it| tracing::error!("audit log not read: {}", with_causes(it)));
    let incomplete = (!entries.is_complete).then_some([(INCOMPLETE_HEADER, "true")]);
    let kind = [(header::CONTENT_TYPE, JSON_LINES)];
    Ok((kind, incomplete, Body::from_stream(lines)).into_response())
}

async fn verify(app: App) -> Result<Json<AuditVerification>, ApiError> {
    check_core(&app).await?;
    let verified = app.audit().verify().await;
    verified.map(Json).map_err(|error| ApiError::unreadable("the audit log", &error))
}
