//! Observability: events, metrics, alerts, notifiers, log forwarding and the web console.

pub mod alerts;
pub mod console;
pub mod event_replication;
pub mod event_store;
pub mod events;
pub mod log_targets;
pub mod metrics;
pub mod notifiers;
mod problems;
mod series;
mod statsd;
pub mod support;

use std::sync::Arc;

use conduct_base::log;
use conduct_base::setup::Setup;

use crate::alerts::AlertLog;
use crate::event_replication::StoreEvents;
use crate::event_store::{EventRequest, EventStore};
use crate::metrics::Metrics;
use crate::support::Diagnostics;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    log::register(&mut setup.app.registry);
    let metrics = Arc::new(Metrics::new(&mut setup.app.registry));
    setup.add_extension(Arc::clone(&metrics));

    setup.peers.register::<EventRequest>();
    setup.peers.register::<StoreEvents<serde_json::Value>>();
    setup.peers.register::<AlertLog>();
    setup.peers.register::<Diagnostics>();

    // These tasks subscribe before the first event is published, so they miss none.
    setup.task("event-feed", |app| events::fill_feed(app.clone(), app.node.events()));
    setup.server_task("event-counts", move |app| {
        metrics::count_events(Arc::clone(&metrics), app.node.events())
    });
    setup.task("event-store", |app| Arc::clone(app.extension::<EventStore>()).flush_loop());
    setup.task("event-copies", |app| {
        event_replication::run(
            Arc::clone(app.extension::<EventStore>()),
            app.node.clone(),
            app.net.clone(),
        )
    });
    setup.server_task("alerts", alerts::watch);
    setup.server_task("usage", |app| async move {
        app.extension::<Metrics>().refresh_after_scrapes(&app).await;
    });

    if let Some(socket) =
        setup.app.settings.statsd_address.and_then(statsd::open_statsd).map(Arc::new)
    {
        setup.server_task("statsd", move |app| {
            let socket = Arc::clone(&socket);
            async move { app.extension::<Metrics>().statsd.receive(&socket).await }
        });
    }

    if let Some(key) = setup.app.secrets_key.clone() {
        setup.task("notifiers", move |app| notifiers::run(app.node.clone(), key.clone()));
    }

    log_targets::start(setup);
    Ok(())
}
