//! How a handler changes the cluster: each change has an entry in the audit log.

use axum::Json;
use conduct_api::Done;
use conduct_model::NodeKey;
use conduct_node::Command;

use crate::app::{App, Shared, host_of};
use crate::audit::log::Audit;
use crate::caller::Caller;
use crate::error::ApiError;

impl Shared {
    pub fn audit(&self) -> &Audit {
        self.part::<Audit>()
    }

    /// Sends a command to the node and records it in the audit log, as `action` and `subject`: they
    /// must contain no secret. Returns the number of disks that have the change.
    pub async fn change(
        &self,
        caller: Caller,
        action: &'static str,
        subject: &str,
        command: Command,
    ) -> Result<u32, ApiError> {
        let view = self.view().await?;
        // An upload can take longer than the revocation of its token.
        caller.check_token(&view)?;
        let bundle = match &command {
            Command::Load(load) => Some(load.bundle),
            Command::Scale { bundle, .. }
            | Command::Offset { bundle, .. }
            | Command::Unload { bundle } => Some(*bundle),
            _ => None,
        };
        // People know nodes by their addresses.
        let change = match subject.parse::<NodeKey>() {
            Ok(node) => format!("{action} {} {}", host_of(&view, node), node.short()),
            Err(_) => format!("{action} {subject}"),
        };
        let reply = self.audit().change(caller.author, change, bundle, command).await;
        let outcome = reply.map_err(ApiError::from).and_then(|it| self.outcome(caller.request, it));
        outcome.map_err(|error| ApiError { is_recorded: true, ..error })
    }
}

pub async fn change(
    app: &App,
    caller: Caller,
    action: &'static str,
    subject: &str,
    command: Command,
) -> Result<Json<Done>, ApiError> {
    let request_id = caller.request.to_string();
    app.change(caller, action, subject, command).await?;
    Ok(Json(Done { request_id }))
}
