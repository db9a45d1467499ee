//! The audit log of the cluster: who changed what, and who was refused.
//!
//! A change is made only when its entry is on the disks of a quorum of the voters. Its result follows
//! in a second line, for whose copies nobody waits. Core nodes fetch from the voters what they have
//! missed. `files.rs` has the files; `docs/decisions/0005-audit-log.md` has the reasons.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::Context;
use axum::http::StatusCode;
use conduct_api::{AuditEntry, AuditQuery, AuditResult, AuditVerification, Timestamp};
use conduct_io::tasks::{lock, spawn_blocking, spawn_once};
use conduct_model::{AccessRole, BundleId, NodeKey, RequestId, SortedMap, SortedSet, Voters};
use conduct_net::{Net, Sender};
use conduct_node::{AccessToken, Command, Duty, Reply, Status, View};
use futures_util::stream::{self, BoxStream, FuturesUnordered, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::TaskTracker;

use crate::app::{App, host_of};
use crate::audit::files::{
    AuditFiles, Chunk, FileName, Kind, Listing, Position, has_room_for_agent, missing,
};
use crate::caller::Author;
use crate::clock;
use crate::error::{ApiError, SourceError};
use crate::node::{NodeGone, NodeHandle, random_id};
use crate::peer_access::Need;
use crate::peers::{self, PeerRequest};

/// Longer than a node needs to notice that it has no quorum, which is the better reason to give.
const RECORD_TIME_MAX: Duration = Duration::from_secs(8);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a reader waits for entries that only other nodes have.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(3);
/// Nodes also catch up whenever other voters are alive than before.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Nodes without a vote fetch one after the other.
const FETCH_TURN: Duration = Duration::from_millis(100);
/// For the last entries when the daemon ends.
const CLOSE_TIME_MAX: Duration = Duration::from_millis(300);
/// As many commands as can wait for the node.
const AUTHORS_MAX: usize = 1024;

const REFUSAL_WINDOW: Duration = Duration::from_secs(60);
const REFUSALS_PER_WINDOW_MAX: u32 = 120;
const REFUSALS_PER_ADDRESS_MAX: u32 = 10;

/// What one caller without the role admin can add on one node to the entries that are kept for 90 days:
/// about 500 changes a day. Further entries push out only each other.
const SHARE_BYTES_MAX: u64 = 512 * 1024;
const SHARE_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);

/// A use that is repeated within this time has one entry.
const USE_WINDOW: Duration = Duration::from_secs(10 * 60);
const USES_MAX: usize = 4_096;

#[derive(Clone)]
pub struct Audit(Arc<Inner>);

struct Inner {
    files: Arc<AuditFiles>,
    node: NodeHandle,
    host: IpAddr,
    duty: Duty,
    /// The network needs the log to answer requests, so it comes later.
    net: OnceLock<Net>,
    /// Locked while lines are sent to the voter, so that concurrent changes share a request and a sync.
    sent: Mutex<SortedMap<NodeKey, Arc<tokio::sync::Mutex<SyncedBytes>>>>,
    /// Locked while files are fetched, so that each comes from one voter only.
    fetching: tokio::sync::Mutex<()>,
    authors: Mutex<VecDeque<Author>>,
    refusals: Mutex<RefusalLimit>,
    /// The bytes that each caller has added.
    shares: Mutex<Window<SortedMap<String, u64>>>,
    /// Who did what from where.
    uses: Mutex<Window<SortedSet<[String; 3]>>>,
    tasks: TaskTracker,
    runtime: Handle,
}

/// How much a voter has confirmed of the newest files of this node.
type SyncedBytes = SortedMap<FileName, u64>;
const SYNCED_FILES_MAX: usize = 8;

/// A change that is recorded, and whose result is not yet.
pub struct PendingChange {
    entry: AuditEntry,
    position: Position,
    /// False on a quarantined node.
    has_quorum: bool,
}

/// The other voters that can be expected to answer.
fn alive_voters(view: &View) -> SortedSet<NodeKey> {
    let is_alive = |key| view.members.get(key).is_some_and(|it| it.status == Status::Alive);
    view.voters.iter().filter(|key| **key != view.node && is_alive(*key)).copied().collect()
}

/// Whether this node and these others are a quorum. One of two voters can be a quorum, but one disk
/// is too few while there is a second.
fn is_durable(view: &View, others: &SortedSet<NodeKey>) -> bool {
    let voters = Voters { epoch: view.voters_epoch, keys: view.voters.iter().copied().collect() };
    voters.is_quorum(others.iter().chain([&view.node]))
        && (!others.is_empty() || alive_voters(view).is_empty())
}

impl Audit {
    pub fn new(files: AuditFiles, node: NodeHandle, host: IpAddr, duty: Duty) -> Audit {
        Audit(Arc::new(Inner {
            files: Arc::new(files),
            node,
            host,
            duty,
            net: OnceLock::new(),
            sent: Mutex::default(),
            fetching: tokio::sync::Mutex::default(),
            authors: Mutex::default(),
            refusals: Mutex::default(),
            shares: Mutex::default(),
            uses: Mutex::default(),
            tasks: TaskTracker::new(),
            runtime: Handle::current(),
        }))
    }

    pub fn connect(&self, net: Net) {
        assert!(self.0.net.set(net).is_ok(), "the audit log is connected once");
    }

    /// Waits a moment for entries that are still being written or copied.
    pub async fn close(&self) {
        self.end_refusal_window();
        self.0.tasks.close();
        if timeout(CLOSE_TIME_MAX, self.0.tasks.wait()).await.is_err() {
            tracing::warn!("last audit entries not copied to all voters");
        }
    }

    /// The task goes on when its caller has gone.
    fn spawn<F>(&self, task: impl FnOnce(Audit) -> F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        self.0.tasks.spawn_on(task(self.clone()), &self.0.runtime)
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Arc<AuditFiles>) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let files = Arc::clone(&self.0.files);
        spawn_blocking(move || work(&files)).await?
    }

    async fn write_in_time<T: Send + 'static>(
        &self,
        write: impl FnOnce(&Arc<AuditFiles>) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        timeout(RECORD_TIME_MAX, self.on_disk(write))
            .await
            .with_context(|| format!("the disk does not answer within {RECORD_TIME_MAX:?}"))?
    }

    async fn ask<R: PeerRequest>(&self, peer: NodeKey, request: R) -> anyhow::Result<R::Response> {
        let net = self.0.net.get().context("this node is starting")?;
        peers::ask(net, peer, &request)
            .await
            .with_context(|| host_of(&self.0.node.latest_view(), peer))
    }

    /// Records a command, sends it to the node, and records the result. `change` describes it.
    pub async fn change(
        &self,
        author: Author,
        change: String,
        bundle: Option<BundleId>,
        command: Command,
    ) -> Result<Reply, ChangeError> {
        // A caller that hangs up must not keep the result out of the log.
        let task = self.spawn(|audit| audit.make_change(author, change, bundle, command));
        task.await.map_err(|_| NodeGone)?
    }

    /// Records that a caller has logged in, has learned something confidential, or influences decisions.
    /// It waits for no other node. Repetitions within some minutes have one entry.
    pub async fn record_use(&self, author: Author, what: String) {
        let is_new = {
            let mut uses = lock(&self.0.uses);
            let uses = uses.current(USE_WINDOW);
            if uses.len() >= USES_MAX {
                uses.clear();
            }
            uses.insert([author.by.clone(), author.from.clone(), what.clone()])
        };
        if is_new {
            let kind = self.kind_for(&author.by);
            let entry =
                AuditEntry { change: Some(what), result: AuditResult::Done, ..self.entry(author) };
            self.write_and_copy(entry, move |files, entry| files.append(kind, entry)).await;
        }
    }

    /// Never waits. Of many refusals with the same address and `code`, only the number is recorded.
    pub fn record_refusal(&self, author: Author, code: &'static str, reason: String) {
        let mut limit = lock(&self.0.refusals);
        if limit.recorded == 0 {
            let audit = self.clone();
            self.0.runtime.spawn(async move {
                sleep(REFUSAL_WINDOW).await;
                audit.end_refusal_window();
            });
        }
        if limit.admit(&author.from, code) {
            self.write_refusal(author, reason);
        }
    }

    /// Adds entries of a backup, oldest first.
    pub async fn import(&self, entries: Vec<AuditEntry>) -> Result<(), ChangeError> {
        let import = async {
            for end in self.on_disk(|files| files.import(entries)).await? {
                self.copy_to_quorum(end).await?;
            }
            anyhow::Ok(())
        };
        import.await.map_err(|error| ChangeError::NotRecorded(format!("{error:#}")))
    }

    /// Who sent a recent command through this node.
    pub fn author(&self, request: RequestId) -> Option<Author> {
        lock(&self.0.authors).iter().find(|author| author.request_id == request).cloned()
    }

    pub async fn read(&self, query: AuditQuery) -> Result<AuditEntries, SourceError> {
        let fetched = self.catch_up().await;
        let sources = fetched.iter().filter(|it| it.is_complete).map(|it| it.voter).collect();
        let is_complete = is_durable(&self.0.node.latest_view(), &sources);
        let reader = self.on_disk(|files| files.read(query)).await.map_err(unreadable)?;
        let batches = stream::try_unfold(reader, |mut reader| async move {
            spawn_blocking(move || Ok(reader.next_entries()?.map(|it| (it, reader)))).await?
        });
        let batches = batches.map(|batch| batch.map_err(unreadable)).boxed();
        Ok(AuditEntries { is_complete, batches })
    }

    pub async fn verify(&self) -> Result<AuditVerification, SourceError> {
        let (fetched, view) = (self.catch_up().await, self.0.node.latest_view());
        let others = fetched.into_iter().map(|it| (host_of(&view, it.voter), it.listing));
        let mut others: Vec<(String, Listing)> = others.collect();
        others.sort_by(|one, other| one.0.cmp(&other.0));
        let compared_with = others.iter().map(|(host, _)| host.clone()).collect();
        let problems = self.on_disk(move |files| files.verify(&others)).await;
        let problems = problems.map_err(unreadable)?;
        Ok(AuditVerification { host: self.0.host.to_string(), compared_with, problems })
    }

    // Writing.

    fn entry(&self, author: Author) -> AuditEntry {
        let Author { by, from, request, request_id } = author;
        AuditEntry {
            timestamp: Timestamp(clock::wall()),
            by,
            from,
            host: self.0.host.to_string(),
            request,
            request_id: request_id.to_string(),
            ..AuditEntry::default()
        }
    }

    /// The files for the next change or use by a caller.
    fn kind_for(&self, by: &str) -> Kind {
        let token = self.0.node.latest_view().objects.get::<AccessToken>(by);
        let is_limited = token.is_some_and(|it| it.role < AccessRole::Admin)
            || [Author::WEBHOOK, Author::TRIGGER].contains(&by);
        let used = lock(&self.0.shares).current(SHARE_WINDOW).get(by).copied();
        if is_limited && used >= Some(SHARE_BYTES_MAX) { Kind::Surplus } else { Kind::Changes }
    }

    fn charge(&self, by: &str, line: Position) {
        let mut shares = lock(&self.0.shares);
        *shares.current(SHARE_WINDOW).entry(by.to_owned()).or_default() += line.end - line.start;
    }

    /// Records a change that is about to be made. After an error, the change must not be made.
    ///
    /// A quarantined node records only on its own disk: it refuses changes anyway, except those
    /// with which operators end a quarantine.
    pub async fn begin(
        &self,
        author: Author,
        change: String,
        bundle: Option<BundleId>,
    ) -> Result<PendingChange, ChangeError> {
        let not_recorded = |error: anyhow::Error| ChangeError::NotRecorded(format!("{error:#}"));
        let bundle_id = bundle.map(|bundle| bundle.to_string());
        let entry = AuditEntry { change: Some(change), bundle_id, ..self.entry(author) };
        let (line, kind) = (entry.clone(), self.kind_for(&entry.by));
        let position = self.write_in_time(move |files| files.append(kind, line)).await;
        let position = position.map_err(not_recorded)?;
        self.charge(&entry.by, position);
        let pending = PendingChange { entry, position, has_quorum: false };
        let sync = self.write_in_time(move |files| files.sync(position.file));
        match tokio::try_join!(sync, self.copy_to_quorum(position)) {
            Ok(((), has_quorum)) => Ok(PendingChange { has_quorum, ..pending }),
            Err(error) => {
                let error = not_recorded(error);
                self.finish(pending, AuditResult::Refused, Some(error.to_string())).await;
                Err(error)
            }
        }
    }

    /// Records the result of a change. If that fails, the result stays `unknown`.
    pub async fn finish(
        &self,
        pending: PendingChange,
        result: AuditResult,
        reason: Option<String>,
    ) {
        let entry = AuditEntry { result, reason, ..pending.entry };
        self.write_and_copy(entry, move |files, entry| files.amend(pending.position, entry)).await;
    }

    /// Records a change that has been made, or that a caller enters an instance or makes a backup. After an
    /// error, such a caller must be refused.
    pub async fn record(&self, author: Author, change: String) -> Result<(), ChangeError> {
        let pending = self.begin(author, change, None).await?;
        self.finish(pending, AuditResult::Done, None).await;
        Ok(())
    }

    /// Writes to the disk and to the daemon's log. Does not wait for the copies.
    async fn write_and_copy(
        &self,
        entry: AuditEntry,
        write: impl FnOnce(&AuditFiles, AuditEntry) -> anyhow::Result<Position> + Send + 'static,
    ) {
        let AuditEntry { by, from, request, request_id, change, result, reason, .. } = &entry;
        let result = result.as_str();
        tracing::info!(target: "audit", by, from, request, request_id, change, reason, "{result}");
        let by = entry.change.is_some().then(|| by.clone());
        match self.write_in_time(|files| write(files, entry)).await {
            Ok(position) => {
                by.inspect(|by| self.charge(by, position));
                for voter in alive_voters(&self.0.node.latest_view()) {
                    self.start_copy(voter, position);
                }
            }
            Err(error) => tracing::error!("audit entry not written: {error:#}"),
        }
    }

    async fn make_change(
        self,
        author: Author,
        change: String,
        bundle: Option<BundleId>,
        command: Command,
    ) -> Result<Reply, ChangeError> {
        let id = author.request_id;
        let pending = self.begin(author.clone(), change, bundle).await?;
        {
            let mut authors = lock(&self.0.authors);
            authors.truncate(AUTHORS_MAX - 1);
            authors.push_front(author);
        }
        let reply = self.0.node.command(id, command).await?;
        // The quarantine has ended just before the command came.
        if !pending.has_quorum
            && matches!(reply, Reply::Acknowledged { .. })
            && let Err(error) = self.copy_to_quorum(pending.position).await
        {
            tracing::warn!("audit entry not copied yet: {error:#}");
        }
        let (result, reason) = match &reply {
            Reply::Acknowledged { .. } | Reply::Done => (AuditResult::Done, None),
            Reply::Refused(refusal) => (AuditResult::Refused, Some(refusal.to_string())),
            Reply::Quarantined(it) => {
                (AuditResult::Refused, Some(format!("the node is quarantined: {}", it.reason)))
            }
            Reply::Unknown { .. } => {
                (AuditResult::Unknown, Some("no quorum confirmed the change in time".to_owned()))
            }
        };
        self.finish(pending, result, reason).await;
        Ok(reply)
    }

    fn write_refusal(&self, author: Author, reason: String) {
        let entry =
            AuditEntry { result: AuditResult::Refused, reason: Some(reason), ..self.entry(author) };
        self.spawn(|audit| async move {
            audit.write_and_copy(entry, |files, entry| files.append(Kind::Refusals, entry)).await;
        });
    }

    /// Records how many refusals got no entry of their own.
    fn end_refusal_window(&self) {
        let limit = std::mem::take(&mut *lock(&self.0.refusals));
        for (from, count) in limit.omitted() {
            let author = Author::anyone(from, "further requests", random_id());
            self.write_refusal(author, format!("{count} more within a minute"));
        }
    }

    // Copying to the voters.

    /// Returns false as soon as this node is quarantined.
    async fn copy_to_quorum(&self, position: Position) -> anyhow::Result<bool> {
        let deadline = Instant::now() + RECORD_TIME_MAX;
        let mut views = self.0.node.views();
        let (mut asked, mut confirmed) = (SortedSet::new(), SortedSet::new());
        let mut copies = FuturesUnordered::new();
        let mut last_error = anyhow::anyhow!("too few voters answer");
        loop {
            let view = views.borrow_and_update().clone();
            if view.quarantine.is_some() {
                return Ok(false);
            }
            if is_durable(&view, &confirmed) {
                return Ok(true);
            }
            for voter in alive_voters(&view).into_iter().filter(|it| asked.insert(*it)) {
                let copy = self.start_copy(voter, position);
                copies.push(async move {
                    let copied = copy.await.unwrap_or_else(|error| Err(error.into()));
                    if copied.is_err() {
                        sleep(RETRY_PAUSE).await;
                    }
                    (voter, copied)
                });
            }
            tokio::select! {
                Some((voter, copied)) = copies.next() => match copied {
                    Ok(()) => _ = confirmed.insert(voter),
                    Err(error) => {
                        asked.remove(&voter);
                        last_error = error;
                    }
                },
                changed = views.changed() => changed.map_err(|_| NodeGone)?,
                () = tokio::time::sleep_until(deadline) => return Err(last_error),
            }
        }
    }

    /// A voter that misses the line gets it with the next one, or fetches it.
    fn start_copy(&self, voter: NodeKey, position: Position) -> JoinHandle<anyhow::Result<()>> {
        self.spawn(|audit| async move {
            let copied = timeout(RECORD_TIME_MAX, audit.copy(voter, position)).await;
            let copied = copied.context("a voter does not answer")?;
            copied.inspect_err(|error| tracing::debug!("audit entry not copied: {error:#}"))
        })
    }

    async fn copy(&self, voter: NodeKey, position: Position) -> anyhow::Result<()> {
        let Position { file, end, .. } = position;
        let sent = Arc::clone(lock(&self.0.sent).entry(voter).or_default());
        let mut sent = sent.lock().await;
        if sent.len() > SYNCED_FILES_MAX {
            sent.pop_first();
        }
        let synced = sent.entry(file).or_default();
        while *synced < end {
            let offset = *synced;
            let chunk = self.on_disk(move |files| files.read_chunk(file, offset)).await?;
            *synced = self.ask(voter, chunk).await?;
        }
        Ok(())
    }

    // Fetching from the voters.

    pub(crate) async fn maintain(self) {
        let mut views = self.0.node.views();
        let contact = |view: &View| (alive_voters(view), view.quarantine.is_some());
        loop {
            let before = contact(&views.borrow_and_update());
            if let Err(error) = self.on_disk(|files| files.remove_oldest(clock::wall())).await {
                tracing::error!("old audit entries not removed: {error:#}");
            }
            let mut pause = MAINTENANCE_INTERVAL;
            if self.0.duty.is_core() {
                let fetched = self.start_fetches().collect::<Vec<_>>().await;
                if fetched.iter().any(|it| !matches!(it, Ok(Some(_)))) {
                    pause = CATCH_UP_TIME_MAX;
                }
            }
            if let Ok(Err(_)) = timeout(pause, views.wait_for(|it| contact(it) != before)).await {
                return;
            }
            // All nodes notice a change of a voter at once, and the voters may be overloaded.
            let view = self.0.node.latest_view();
            if !view.voters.contains(&view.node) {
                let turn = view.members.range(..view.node).count() as u32;
                sleep(FETCH_TURN * turn).await;
            }
        }
    }

    /// One task for each voter, which gives `None` if the voter does not answer.
    fn start_fetches(&self) -> FuturesUnordered<JoinHandle<Option<Fetched>>> {
        let start = |voter| {
            let audit = self.clone();
            spawn_once("audit-fetch", async move {
                let fetched = audit.fetch(voter).await;
                fetched.inspect_err(|error| tracing::info!("audit log not fetched: {error:#}")).ok()
            })
        };
        alive_voters(&self.0.node.latest_view()).into_iter().map(start).collect()
    }

    async fn fetch(&self, voter: NodeKey) -> anyhow::Result<Fetched> {
        let listing: Listing = self.ask(voter, ListAudit).await?;
        let _fetching = self.0.fetching.lock().await;
        let own = self.on_disk(|files| files.list()).await?;
        let mut is_complete = true;
        for (file, tail) in missing(&own, &listing, clock::wall()).into_iter().rev() {
            let mut offset = own.get(&file).map_or(0, |it| it.bytes);
            while offset < tail.bytes {
                let chunk: Chunk = self.ask(voter, ReadAudit { file, offset }).await?;
                match self.on_disk(move |files| files.store_chunk(&chunk)).await {
                    Ok(bytes) if bytes > offset => offset = bytes,
                    // One damaged file does not hold up the others.
                    stored => {
                        tracing::warn!(%file, ?stored, "file of the audit log not fetched");
                        is_complete = false;
                        break;
                    }
                }
            }
        }
        Ok(Fetched { voter, listing, is_complete })
    }

    /// The voters from which this node could fetch in time.
    async fn catch_up(&self) -> Vec<Fetched> {
        let deadline = Instant::now() + CATCH_UP_TIME_MAX;
        let (mut fetches, mut all) = (self.start_fetches(), Vec::new());
        while let Ok(Some(fetched)) = timeout_at(deadline, fetches.next()).await {
            all.extend(fetched.into_iter().flatten());
        }
        all
    }
}

struct Fetched {
    voter: NodeKey,
    listing: Listing,
    /// This node now has everything in the listing.
    is_complete: bool,
}

fn unreadable(error: anyhow::Error) -> SourceError {
    SourceError::Failed(error.into())
}

/// A value that begins anew from time to time.
#[derive(Default)]
struct Window<T> {
    begun: Option<Instant>,
    value: T,
}

impl<T: Default> Window<T> {
    fn current(&mut self, length: Duration) -> &mut T {
        if self.begun.is_none_or(|at| at.elapsed() >= length) {
            *self = Window { begun: Some(Instant::now()), value: T::default() };
        }
        &mut self.value
    }
}

/// Decides which refusals of one window get an entry. The others are counted.
#[derive(Default)]
struct RefusalLimit {
    recorded: u32,
    addresses: SortedMap<String, AddressRefusals>,
}

#[derive(Default)]
struct AddressRefusals {
    recorded: u32,
    omitted: u64,
    codes: SortedSet<&'static str>,
}

impl RefusalLimit {
    fn admit(&mut self, from: &str, code: &'static str) -> bool {
        let has_room = self.recorded < REFUSALS_PER_WINDOW_MAX;
        let from = if has_room || self.addresses.contains_key(from) { from } else { "others" };
        let address = self.addresses.entry(from.to_owned()).or_default();
        // A flood of one kind does not hide an attack of another kind.
        let is_new_kind = address.codes.insert(code);
        if !has_room || (address.recorded >= REFUSALS_PER_ADDRESS_MAX && !is_new_kind) {
            address.omitted += 1;
            return false;
        }
        address.recorded += 1;
        self.recorded += 1;
        true
    }

    fn omitted(self) -> impl Iterator<Item = (String, u64)> {
        let counts = self.addresses.into_iter().map(|(from, address)| (from, address.omitted));
        counts.filter(|(_, count)| *count > 0)
    }
}

pub struct AuditEntries {
    /// This node has all entries that a quorum has.
    pub is_complete: bool,
    /// Oldest first.
    pub batches: BoxStream<'static, Result<Vec<AuditEntry>, SourceError>>,
}

#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error("nothing was changed, because the audit log could not record it: {0}")]
    NotRecorded(String),
    #[error(transparent)]
    NodeGone(#[from] NodeGone),
}

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> ApiError {
        match error {
            ChangeError::NodeGone(gone) => gone.into(),
            ChangeError::NotRecorded(_) => {
                let text = format!("{error}\ncheck the disks of the core nodes: conductd doctor");
                ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "not-recorded", text)
            }
        }
    }
}

/// Adds lines of the sender to the audit log. The response is how much of their file is on disk.
impl PeerRequest for Chunk {
    const NAME: &'static str = "storeAudit";
    type Response = u64;

    fn need(&self) -> Need<'_> {
        Need::Room
    }

    async fn answer(self, app: &App, from: Sender) -> anyhow::Result<Self::Response> {
        let audit = app.part::<Audit>();
        anyhow::ensure!(self.file.writer == from.key, "a node may send only its own entries");
        if !from.is_core {
            let listing = audit.on_disk(|files| files.list()).await?;
            let has_room = has_room_for_agent(&listing, self.file);
            anyhow::ensure!(has_room, "the entries of this agent fill its share of the audit log");
        }
        audit.on_disk(move |files| files.store_chunk(&self)).await
    }
}

/// Asks for the files of the audit log.
#[derive(Serialize, Deserialize)]
pub struct ListAudit;

impl PeerRequest for ListAudit {
    const NAME: &'static str = "listAudit";
    type Response = Listing;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        app.part::<Audit>().on_disk(|files| files.list()).await
    }
}

/// Asks for lines of one file.
#[derive(Serialize, Deserialize)]
pub struct ReadAudit {
    file: FileName,
    offset: u64,
}

impl PeerRequest for ReadAudit {
    const NAME: &'static str = "readAudit";
    type Response = Chunk;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        app.part::<Audit>().on_disk(move |files| files.read_chunk(self.file, self.offset)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_gets_few_entries_and_the_rest_is_counted() {
        let mut limit = RefusalLimit::default();
        assert_eq!((0..1000).filter(|_| limit.admit("10.0.0.1", "token")).count(), 10);
        assert!(limit.admit("10.0.0.1", "origin"));
        assert_eq!((0..1000).filter(|it| limit.admit(&format!("::{it}"), "token")).count(), 109);
        let omitted: Vec<_> = limit.omitted().collect();
        assert_eq!(omitted, [("10.0.0.1".to_owned(), 990), ("others".to_owned(), 891)]);
    }
}
