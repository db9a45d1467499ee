//! Sends the events of this node to the core nodes, so that the history survives the loss of this one.

use std::sync::Arc;
use std::time::Duration;

use conduct_base::app::App;
use conduct_base::first_voter::LOOK_INTERVAL;
use conduct_base::node::NodeHandle;
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, ask};
use conduct_io::tasks::supervise;
use conduct_model::{NodeKey, SortedMap};
use conduct_net::{Net, Sender};
use conduct_node::View;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::event_store::{EventStore, StoredEvent};
use crate::events::is_reported_by_all;

/// Voters come first.
const RECIPIENTS_MAX: usize = 16;
const BATCH_EVENTS_MAX: usize = 256;
/// A request to a peer has at most 128 KiB.
const BATCH_BYTES_MAX: usize = 96 * 1024;
/// For each [`RECIPIENTS_MAX`] members: all send to the same recipients.
const BATCH_PAUSE: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub(crate) async fn run(store: Arc<EventStore>, node: NodeHandle, net: Net) {
    let (mut views, mut tasks) = (node.views(), SortedMap::new());
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let recipients = recipients(&view);
        tasks.retain(|peer, _| recipients.contains(peer));
        for peer in recipients {
            tasks.entry(peer).or_insert_with(|| {
                let state = (node.clone(), Arc::clone(&store), net.clone());
                let copy = move |(node, store, net)| copy_to(peer, node, store, net);
                AbortOnDropHandle::new(supervise("event-copy", state, copy))
            });
        }
        sleep(LOOK_INTERVAL).await;
        if views.changed().await.is_err() {
            return;
        }
    }
}

fn recipients(view: &View) -> Vec<NodeKey> {
    let mut cores = view.alive_cores();
    cores.truncate(RECIPIENTS_MAX);
    cores
}

async fn copy_to(peer: NodeKey, node: NodeHandle, store: Arc<EventStore>, net: Net) {
    let own = node.latest_view().node;
    // The last event that the peer has, and how far the store was searched for others.
    let (mut positions, mut progress) = (store.positions(), None);
    loop {
        positions.mark_unchanged();
        let step = async {
            let Some((after, searched)) = progress else {
                let known = ask(&net, peer, &StoreEvents { after: 0, events: Vec::new() }).await?;
                return anyhow::Ok(Some((known, known)));
            };
            let (events, searched) =
                next_batch(store.after(searched, BATCH_EVENTS_MAX).await?, own, searched);
            let Some(last) = events.last().map(|it| it.position) else {
                return Ok(Some((after, searched)));
            };
            let known: u64 = ask(&net, peer, &StoreEvents { after, events }).await?;
            Ok(Some((known, if known == last { searched } else { known })))
        };
        match step.await {
            Ok(next) if next != progress => progress = next,
            Ok(_) if positions.changed().await.is_err() => return,
            Ok(_) => {
                let members = node.latest_view().members.len();
                sleep(BATCH_PAUSE * members.div_ceil(RECIPIENTS_MAX) as u32).await;
            }
            Err(error) => {
                tracing::debug!(peer = %peer.short(), "could not copy events: {error:#}");
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// The events to send, and the last position that was looked at.
fn next_batch(found: Vec<StoredEvent>, own: NodeKey, mut searched: u64) -> (Vec<StoredEvent>, u64) {
    let (mut events, mut bytes) = (Vec::new(), 0);
    for stored in found {
        let position = stored.position;
        if stored.event.node == own && !is_reported_by_all(&stored.event) {
            bytes += serde_json::to_vec(&stored).map_or(0, |it| it.len());
            match bytes <= BATCH_BYTES_MAX {
                true => events.push(stored),
                // An event that fills a request alone stays on this node.
                false if events.is_empty() => bytes = 0,
                false => break,
            }
        }
        searched = position;
    }
    (events, searched)
}

/// Events of the sender that follow the position `after`. The response is how far they have arrived.
#[derive(Serialize, Deserialize)]
pub struct StoreEvents {
    after: u64,
    events: Vec<StoredEvent>,
}

impl PeerRequest for StoreEvents {
    const NAME: &'static str = "storeEvents";
    type Response = u64;

    fn need(&self) -> Need<'_> {
        Need::Room
    }

    async fn answer(self, app: &App, from: Sender) -> anyhow::Result<Self::Response> {
        let StoreEvents { after, mut events } = self;
        // This node has seen for itself what happened to members and bundles.
        events.retain(|it| !is_reported_by_all(&it.event));
        Ok(app.part::<EventStore>().add_copies(from.key, after, events))
    }
}
