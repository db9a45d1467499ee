//! Sends the logs, events and traces of this node to the log targets.
//!
//! Each target has its own task and its own [`Spool`], so a dead one delays no other. A cursor moves
//! only after the target has confirmed a batch: after a crash, the last batch is sent again.

use std::io::ErrorKind;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use conduct_access::claims::LOG_STORE_SERVICE;
use conduct_api::{Forwarding, LogContent, LogLevel, LogStream, LogTargetAccess};
use conduct_base::app::{App, host_of};
use conduct_base::clock;
use conduct_base::first_voter::{LOOK_INTERVAL, retry_delay};
use conduct_base::log::DaemonLog;
use conduct_ingress::Tracer;
use conduct_io::tasks::{lock, spawn_blocking, supervise};
use conduct_model::{BundleId, SortedMap};
use conduct_node::{EventKind, View};
use conduct_runtime::{Spool, SpoolBatch, SpoolSettings};
use conduct_traffic::ingress::routing::Traces;
use conduct_traffic::services::locator::Locator;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::connection::{Connection, Rejected};
use super::formats::{self, Origin, Record};
use super::progress::Progress;
use super::relay::{self, Batch};
use super::spans;
use crate::event_store::{EventStore, StoredEvent};
use crate::events::{event_line, is_reported_by_all};
use crate::log_targets::routes::{LogTarget, access_of, secret_version};

/// Between two looks for new lines.
const PAUSE: Duration = Duration::from_millis(250);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(8);
/// How long a target without waiting records shows its last problem.
const PROBLEM_TIME_MAX: Duration = Duration::from_secs(45);
const BATCH_EVENTS_MAX: usize = 256;
const BATCH_SPANS_MAX: usize = 1_024;
/// In the state folder. It has the spool of each target.
const FOLDER: &str = "log-targets";

/// Runs a task for each target, until the daemon stops.
pub(super) async fn run(app: App) {
    let tracer = Arc::clone(&app.part::<Traces>().tracer);
    let state = (app.node.clone(), Arc::clone(&tracer));
    let spans = supervise("spans", state, |(node, tracer)| spans::record(node, tracer));
    let _spans = AbortOnDropHandle::new(spans);
    let (mut views, mut tasks, mut cleaned) = (app.node.views(), SortedMap::new(), None);
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let targets = LogTarget::all(&view);
        let versions =
            |name: &str| (view.objects.version::<LogTarget>(name), secret_version(&view, name));
        tasks.retain(|name: &String, (version, _)| {
            targets.contains_key(name) && *version == versions(name)
        });
        for (name, target) in &targets {
            let task = Task {
                app: app.clone(),
                tracer: Arc::clone(&tracer),
                name: name.clone(),
                target: target.clone(),
            };
            tasks.entry(name.clone()).or_insert_with(|| {
                (versions(name), AbortOnDropHandle::new(supervise("log-target", task, Task::run)))
            });
        }
        let traced = targets
            .values()
            .map(|it| &it.settings)
            .filter(|it| it.content.contains(&LogContent::Traces));
        let percent = traced.map(|it| it.trace_percent).max();
        app.part::<Traces>()
            .percent
            .send_if_modified(|it| std::mem::replace(it, percent) != percent);
        sleep(LOOK_INTERVAL).await;
        app.part::<Progress>().retain(&targets);
        let names = Some(targets.into_keys().collect::<Vec<_>>());
        // Without a quorum, the node may not know all targets.
        if names != cleaned && view.quarantine.is_none() {
            match remove_other_spools(&app, names.as_deref().unwrap_or_default()).await {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    tracing::warn!(%error, "could not remove the spool of a log target");
                }
                _ => cleaned = names,
            }
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

async fn remove_other_spools(app: &App, names: &[String]) -> std::io::Result<()> {
    let mut entries = tokio::fs::read_dir(app.settings.state_dir.join(FOLDER)).await?;
    while let Some(entry) = entries.next_entry().await? {
        if names.iter().all(|it| entry.file_name() != it.as_str()) {
            tokio::fs::remove_dir_all(entry.path()).await?;
        }
    }
    Ok(())
}

/// Forwards to one target.
#[derive(Clone)]
struct Task {
    app: App,
    tracer: Arc<Tracer>,
    name: String,
    target: LogTarget,
}

type SharedSpool = Arc<Mutex<Spool>>;

/// What the sender of records remembers.
#[derive(Default)]
struct Sender {
    connection: Option<Connection>,
    /// The last line of the daemon's log that was sent.
    daemon_line: u64,
    idle_since: Option<Instant>,
}

impl Task {
    async fn run(self) {
        let spool = loop {
            match self.open_spool().await {
                Ok(spool) => break spool,
                Err(error) => self.fail(&error, u32::MAX).await,
            }
        };
        self.app.part::<Progress>().begin(&self.name, spool.dropped());
        let spool = Arc::new(Mutex::new(spool));
        tokio::join!(self.collect(&spool), self.send_records(&spool), self.send_spans());
    }

    async fn open_spool(&self) -> anyhow::Result<Spool> {
        let (state_dir, target) = (&self.app.settings.state_dir, self.target.clone());
        let (runs, folder) = (state_dir.join("runs"), state_dir.join(FOLDER).join(&self.name));
        let settings = SpoolSettings {
            since: target.since,
            joins_lines: target.settings.multiline,
            bytes_max: self.app.settings.spool_bytes_max,
        };
        let open = move || {
            Spool::open(&runs, &folder, settings, |bundle| target.wants(LogContent::Logs, bundle))
        };
        spawn_blocking(open).await?.context("could not open its spool")
    }

    fn report(&self, change: impl FnOnce(&mut Forwarding)) {
        self.app.part::<Progress>().change(&self.name, change);
    }

    async fn fail(&self, error: &anyhow::Error, failures: u32) {
        self.report(|it| it.problem = Some(format!("{error:#}")));
        sleep(retry_delay(failures).min(RETRY_PAUSE_MAX)).await;
    }

    /// Keeps the log files of instances, also while the target does not answer.
    async fn collect(&self, spool: &SharedSpool) {
        while self.target.settings.content.contains(&LogContent::Logs) {
            let (view, target) = (self.app.node.latest_view(), self.target.clone());
            let name_of = move |id| {
                Some(bundle_name(&view, Some(id))).filter(|it| target.wants(LogContent::Logs, it))
            };
            match with_spool(spool, |it| Ok((it.collect(name_of)?, it.dropped()))).await {
                Ok(now) => self.report(|it| (it.pending_bytes, it.dropped) = now),
                Err(error) => self.fail(&error, 1).await,
            }
            sleep(PAUSE).await;
        }
    }

    async fn send_records(&self, spool: &SharedSpool) {
        let (mut sender, mut failures) = (Sender::default(), 0);
        self.report(|_| ());
        loop {
            match self.send_batch(spool, &mut sender).await {
                Ok(has_more) => {
                    failures = 0;
                    if !has_more {
                        sleep(PAUSE).await;
                    }
                }
                Err(error) => {
                    // The log store may have moved.
                    (failures, sender.connection) = (failures + 1, None);
                    self.fail(&error, failures).await;
                }
            }
        }
    }

    /// Returns whether more is waiting.
    async fn send_batch(&self, spool: &SharedSpool, sender: &mut Sender) -> anyhow::Result<bool> {
        let (mut batch, position) =
            with_spool(spool, |it| Ok((it.read(clock::wall())?, it.event_position()))).await?;
        let view = self.app.node.latest_view();
        let host = host_of(&view, view.node);
        let mut records = instance_records(&mut batch, &host);
        let events = match self.target.settings.content.contains(&LogContent::Events) {
            true => {
                self.app
                    .part::<EventStore>()
                    .after(
                        position.max(EventStore::position_at(self.target.since)),
                        BATCH_EVENTS_MAX,
                    )
                    .await?
            }
            false => Vec::new(),
        };
        records.extend(events.iter().filter_map(|it| self.event_record(&view, it)));
        let daemon_line = self.add_daemon_records(&mut records, sender.daemon_line, &host);
        if let Some(first) = records.first_mut() {
            first.dropped += batch.untold;
        }
        let (count, mut rejected) = (records.len() as u64, None);
        if count > 0 {
            rejected = self.send(&mut sender.connection, Batch::Records(records)).await?;
        }
        let lost = rejected.as_ref().map_or(0, |it| it.records.min(count));
        let (has_more, position) = (
            batch.has_more || events.len() == BATCH_EVENTS_MAX,
            events.last().map_or(position, |it| it.position),
        );
        sender.daemon_line = daemon_line;
        if lost == count {
            batch.untold = 0;
        }
        let dropped = with_spool(spool, move |it| {
            it.count_dropped(lost);
            it.confirm(&batch, position).map(|()| it.dropped())
        });
        let dropped = dropped.await?;
        if count == 0 {
            // Nothing waits, so an earlier problem is over, unless it comes again.
            if sender.idle_since.get_or_insert_with(Instant::now).elapsed() > PROBLEM_TIME_MAX {
                sender.idle_since = None;
                self.report(|it| it.problem = None);
            }
        } else {
            sender.idle_since = None;
            self.report(|it| {
                (it.sent, it.dropped) = (it.sent + count - lost, dropped);
                it.problem =
                    rejected.map(|it| format!("it has rejected {lost} records: {}", it.reason));
            });
        }
        Ok(has_more)
    }

    fn event_record(
        &self,
        view: &View,
        StoredEvent { position, event }: &StoredEvent,
    ) -> Option<Record> {
        if event.node != view.node || is_reported_by_all(event) && !view.is_first_voter() {
            return None;
        }
        let bundle = match &event.kind {
            EventKind::BundleAdded { name } => name.clone(),
            _ => bundle_name(view, event.bundle),
        };
        let line =
            self.target.wants(LogContent::Events, &bundle).then(|| event_line(view, event))?;
        let (digest, instance) =
            (line.bundle_id.clone().unwrap_or_default(), line.instance.clone().unwrap_or_default());
        Some(Record {
            text: formats::cloud_event(&line, &bundle),
            origin: Arc::new(Origin { host: line.host.clone(), bundle, digest, instance }),
            at: event.at,
            stream: "event",
            sequence: *position,
            dropped: 0,
            level: LogLevel::Info,
            event: Some(Box::new(line)),
        })
    }

    /// Returns the number of the last line.
    fn add_daemon_records(&self, records: &mut Vec<Record>, mut last: u64, host: &str) -> u64 {
        if !self.target.wants(LogContent::Daemon, "") {
            return last;
        }
        let origin = Arc::new(Origin { host: host.to_owned(), ..Origin::default() });
        for line in DaemonLog::after(last) {
            let dropped = if last == 0 { 0 } else { line.number - last - 1 };
            let (level, origin) =
                (LogLevel::of(&line.text, LogStream::Stdout), Arc::clone(&origin));
            let record = Record {
                origin,
                at: line.at,
                stream: "daemon",
                sequence: line.number,
                dropped,
                level,
                text: line.text,
                event: None,
            };
            records.extend((record.at >= self.target.since).then_some(record));
            last = line.number;
        }
        last
    }

    /// Spans wait only in memory, and are sent once.
    async fn send_spans(&self) {
        if !self.target.settings.content.contains(&LogContent::Traces) {
            return;
        }
        let (mut received, mut connection) = (self.tracer.subscribe(), None);
        loop {
            let mut spans = match received.recv().await {
                Ok(span) => vec![span],
                Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            if received.len() < BATCH_SPANS_MAX {
                sleep(PAUSE).await;
            }
            while spans.len() < BATCH_SPANS_MAX {
                match received.try_recv() {
                    Ok(span) => spans.push(span),
                    Err(TryRecvError::Lagged(_)) => {}
                    Err(_) => break,
                }
            }
            spans.retain(|it| self.target.wants(LogContent::Traces, &it.bundle));
            if spans.is_empty() {
                continue;
            }
            let view = self.app.node.latest_view();
            let json = formats::otlp_traces(&spans, &host_of(&view, view.node));
            match self.send(&mut connection, Batch::Spans(json)).await {
                Ok(_) => self.report(|it| {
                    (it.sent, it.problem) = (it.sent + spans.len() as u64, None);
                }),
                Err(error) => self.fail(&error.context("spans were lost"), 1).await,
            }
        }
    }

    async fn send(
        &self,
        connection: &mut Option<Connection>,
        batch: Batch,
    ) -> anyhow::Result<Option<Rejected>> {
        // The log store of the cluster has no password.
        if self.app.secrets_key.is_none() && self.target.origin.is_some() {
            let view = self.app.node.latest_view();
            return relay::send((&self.app.net, &view), &self.name, &batch).await;
        }
        let connection = self.connect(connection).await?;
        match batch {
            Batch::Records(records) => connection.send(&records).await,
            Batch::Spans(json) => connection.send_spans(json).await.map(|()| None),
        }
    }

    async fn connect<'c>(
        &self,
        connection: &'c mut Option<Connection>,
    ) -> anyhow::Result<&'c Connection> {
        let view = self.app.node.latest_view();
        if self.target.origin.is_none() {
            // Another program may have got the port of an instance that has ended.
            let ready =
                Locator::default().addresses(&view, LOG_STORE_SERVICE).await.unwrap_or_default();
            let urls: Vec<String> = ready.iter().map(|it| format!("http://{it}")).collect();
            let url = urls.first().context("no instance of the log store is ready")?.clone();
            let known = connection.take().filter(|it| urls.contains(&it.access.url));
            let new = || {
                Connection::new(
                    self.target.settings.protocol,
                    LogTargetAccess { url, ..LogTargetAccess::default() },
                )
            };
            return Ok(connection.insert(known.map_or_else(new, Ok)?));
        }
        let known = match connection.take() {
            Some(known) => known,
            None => {
                let key =
                    self.app.secrets_key.as_ref().context("the node has no key for secrets")?;
                Connection::new(self.target.settings.protocol, access_of(&view, key, &self.name)?)?
            }
        };
        Ok(connection.insert(known))
    }
}

/// Empty if the bundle is not loaded any more.
fn bundle_name(view: &View, id: Option<BundleId>) -> String {
    id.and_then(|id| Some(view.bundles.get(&id)?.descriptor.as_ref()?.name.clone()))
        .unwrap_or_default()
}

fn instance_records(batch: &mut SpoolBatch, host: &str) -> Vec<Record> {
    let mut records = Vec::new();
    for output in batch.instances.drain(..) {
        let (digest, instance) = (output.bundle.to_string(), output.instance.to_string());
        let origin =
            Arc::new(Origin { host: host.to_owned(), bundle: output.name, digest, instance });
        records.extend(output.records.into_iter().map(|it| Record {
            origin: Arc::clone(&origin),
            at: it.at,
            stream: if it.stream == LogStream::Stdout { "stdout" } else { "stderr" },
            sequence: it.number,
            dropped: it.dropped,
            level: LogLevel::of(&it.text, it.stream),
            text: it.text,
            event: None,
        }));
    }
    records
}

async fn with_spool<T: Send + 'static>(
    spool: &SharedSpool,
    work: impl FnOnce(&mut Spool) -> std::io::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let spool = Arc::clone(spool);
    spawn_blocking(move || work(&mut lock(&spool))).await?.context("could not use its spool")
}
