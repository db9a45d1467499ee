//! What Chirper's users say: kept, listed, and streamed as it is said.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::sse::{self, KeepAlive, Sse};
use axum::routing::get;
use axum::{Json, Router};
use chirper_common::{Error, Event, Replica, Service, check_user};
use futures_util::{Stream, StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

const TEXT_LETTERS_MAX: usize = 280;
const LISTED_MAX: usize = 200;
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(3);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Said {
    user: String,
    text: String,
    /// Chosen by the sender. A chirp that is sent again, because the response was lost, has the
    /// same key and is kept once.
    #[serde(default)]
    key: String,
}

#[derive(Serialize)]
struct Chirp {
    id: String,
    user: String,
    text: String,
    /// Milliseconds since 1970.
    at: u64,
}

#[derive(Deserialize)]
struct Wanted {
    /// Names with commas between them; everybody if there are none.
    #[serde(default)]
    users: String,
    /// Only chirps that are older than the one with this id.
    before: Option<String>,
    limit: Option<usize>,
}

#[derive(Clone)]
struct Context {
    said: Replica<Said>,
    ending: CancellationToken,
}

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    let service = Service::new("chirp", 8102)?;
    let said = Replica::join(&service).await?;
    let ending = service.ending.clone();
    let routes = Router::new()
        .route("/api/chirps", get(list).post(say))
        .route("/api/chirps/live", get(stream_new))
        .with_state(Context { said: said.clone(), ending });
    service.run(routes.merge(said.routes())).await
}

async fn list(State(context): State<Context>, Query(wanted): Query<Wanted>) -> Json<Vec<Chirp>> {
    let users: BTreeSet<&str> = wanted.users.split(',').filter(|user| !user.is_empty()).collect();
    let is_wanted = |event: &&Event<Said>| {
        (users.is_empty() || users.contains(event.what.user.as_str()))
            && wanted.before.as_ref().is_none_or(|before| id(event) < *before)
    };
    let limit = wanted.limit.unwrap_or(50).min(LISTED_MAX);
    let latest = |said: &BTreeSet<Event<Said>>| {
        said.iter().rev().filter(is_wanted).take(limit).map(chirp).collect()
    };
    Json(context.said.read(latest))
}

async fn say(
    State(context): State<Context>,
    Json(new): Json<Said>,
) -> Result<(StatusCode, Json<Chirp>), Error> {
    check_user(&new.user)?;
    let letters = new.text.trim().chars().count();
    if !(1..=TEXT_LETTERS_MAX).contains(&letters) {
        let message =
            format!("a chirp has 1 to {TEXT_LETTERS_MAX} letters, this one has {letters}");
        return Err(Error::bad_request(message));
    }
    let is_same = |event: &&Event<Said>| {
        !new.key.is_empty() && event.what.key == new.key && event.what.user == new.user
    };
    if let Some(known) = context.said.read(|said| said.iter().rev().find(is_same).map(chirp)) {
        return Ok((StatusCode::OK, Json(known)));
    }
    let event = context.said.add(new).await?;
    Ok((StatusCode::CREATED, Json(chirp(&event))))
}

/// Server-sent events: `open`, then a `chirp` for each that is said at any instance. A listener
/// that is too slow is disconnected. Then it lists what it missed and connects again.
async fn stream_new(
    State(context): State<Context>,
) -> Sse<impl Stream<Item = Result<sse::Event, Infallible>>> {
    let open = sse::Event::default().event("open").data("-");
    let new = stream::unfold(context.said.listen(), async |mut said| {
        let chirp = chirp(&said.recv().await.ok()?);
        let event = sse::Event::default().event("chirp").json_data(chirp);
        Some((event.ok()?, said))
    });
    let events = stream::iter([open]).chain(new).map(Ok);
    let events = events.take_until(context.ending.cancelled_owned());
    let beat = sse::Event::default().event("beat").data("-");
    Sse::new(events).keep_alive(KeepAlive::new().interval(KEEP_ALIVE_EVERY).event(beat))
}

fn chirp(event: &Event<Said>) -> Chirp {
    Chirp {
        id: id(event),
        user: event.what.user.clone(),
        text: event.what.text.clone(),
        at: event.at,
    }
}

/// Ids are ordered as the chirps are.
fn id(event: &Event<Said>) -> String {
    format!("{:013}-{:08x}", event.at, event.id)
}
