//! `conduct cluster snapshot`

use serde_json::json;

use crate::Exit;
use crate::errors::Error;
use crate::session::Session;

/// Take a snapshot of the desired state now, for conduct restore --undo
#[derive(Debug, clap::Args)]
pub(crate) struct Args {}

pub(crate) async fn run(_: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let time = session.answer(client.take_state_snapshot()).await?.taken_at;
    session.show(&format!("{time}\n"), &json!({"id": time}))?;
    let undo = session.command(&format!("restore --undo {time}"));
    session.hint(format_args!("To go back to this state: {undo}"));
    Ok(Exit::Done)
}
