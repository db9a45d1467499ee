//! The requests of clients, their outcomes, and the possible scales of a bundle.

use std::fmt;
use std::sync::Arc;

use conduct_model::runtime::{Descriptor, Endpoint};
use conduct_model::{BundleId, Digest, InstanceId, RequestId, SortedMap, SortedSet, System, Uid};
use conduct_node::{Apply, ClientHandle, Reply};

use crate::instance::Program;
use crate::time::{Dice, Moment};

/// A request of a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    Load,
    Unload,
    Scale(u32),
    /// This many instances more or fewer.
    Offset(i32),
    Drain(usize),
    Undrain(usize),
    /// The node that is asked leaves the cluster.
    Leave,
}

/// The outcome of a request, as its client knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The client is still trying.
    Pending,
    /// Acknowledged: it will not be lost.
    Ok,
    /// It has no effect.
    Refused(String),
    /// It may have an effect or not.
    Unknown,
    /// An earlier try may have had an effect. At a later try the bundle was not loaded any more,
    /// and requests about a bundle end with the bundle.
    NotLoaded,
    /// An earlier try may have had an effect. At a later try the bundle still had instances.
    StillRunning,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OperationId(pub(crate) u32);

/// A request with all its tries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    pub id: OperationId,
    /// The same for all tries.
    pub request_id: RequestId,
    pub bundle: BundleId,
    pub request: Request,
    pub begun: Moment,
    /// When the client learned the outcome.
    pub settled: Moment,
    pub outcome: Outcome,
    /// The node and the moment of each try.
    pub tries: Vec<(usize, Moment)>,
    /// A try may have had an effect although no answer confirmed it.
    pub(crate) may_have_worked: bool,
    pub(crate) uploads: usize,
    /// How often the client had to try another node.
    pub(crate) retries: usize,
}

impl Operation {
    pub fn is_ok(&self) -> bool {
        self.outcome == Outcome::Ok
    }

    pub const fn may_have_effect(&self) -> bool {
        !matches!(self.outcome, Outcome::Refused(_))
    }

    /// Whether it was acknowledged before the other was first sent.
    pub fn is_before(&self, other: &Operation) -> bool {
        self.is_ok() && self.settled < other.begun
    }

    pub(crate) fn settle(&mut self, now: Moment, outcome: Outcome) {
        (self.settled, self.outcome) = (now, outcome);
    }

    /// The request is sent again: it may have its effect later than its last answer.
    pub(crate) fn reopen(&mut self) {
        self.settle(Moment::NEVER, Outcome::Pending);
    }

    /// A new scale replaces the previous one; so does an unload, which ends all instances.
    pub(crate) fn sets_scale(&self) -> bool {
        matches!(self.request, Request::Scale(_) | Request::Unload)
    }
}

/// A bundle that clients have.
#[derive(Clone, Debug)]
pub struct Bundle {
    pub descriptor: Arc<Descriptor>,
    pub program: Program,
}

/// A bundle of one plain process with one endpoint.
pub fn descriptor(name: &str, system: &str) -> Descriptor {
    let name_of = |text: &str| text.parse().expect("simulated bundles have simple names");
    let system = System { name: name_of(system), version: name_of("1") };
    let endpoint = Endpoint {
        protocol: "http".to_owned(),
        service_name: Some(name.to_owned()),
        ..Endpoint::default()
    };
    let mut descriptor = Descriptor::plain(name, system);
    descriptor.endpoints.insert(name.to_owned(), endpoint);
    descriptor
}

/// The service that an operator deploys again and again.
#[derive(Clone, Debug, Default)]
pub struct Releases {
    pub all: Vec<BundleId>,
    /// It becomes ready, and fails every second request.
    pub(crate) failing: Option<BundleId>,
    pub scale: u32,
}

#[derive(Clone, Debug, Default)]
pub struct History {
    pub operations: Vec<Operation>,
    pub bundles: SortedMap<BundleId, Bundle>,
    /// The names of the bundles whose scales rollouts, autoscaling or schedules set.
    pub deployed: SortedSet<String>,
    /// In the order in which clients have sent them.
    pub(crate) applies: Vec<(RequestId, Apply)>,
    pub(crate) claims: Vec<SentClaim>,
}

#[derive(Clone, Debug)]
pub(crate) struct SentClaim {
    pub(crate) client: ClientHandle,
    pub(crate) bundle: BundleId,
    pub(crate) node: usize,
    /// Of that node then.
    pub(crate) uid: Uid,
}

impl History {
    pub fn get(&self, operation: OperationId) -> &Operation {
        &self.operations[operation.0 as usize]
    }

    pub(crate) fn get_mut(&mut self, operation: OperationId) -> &mut Operation {
        &mut self.operations[operation.0 as usize]
    }

    pub(crate) fn begin(
        &mut self,
        now: Moment,
        bundle: BundleId,
        request: Request,
        request_id: RequestId,
    ) -> OperationId {
        let id = OperationId(self.operations.len() as u32);
        self.operations.push(Operation {
            id,
            request_id,
            bundle,
            request,
            begun: now,
            settled: Moment::NEVER,
            outcome: Outcome::Pending,
            tries: Vec::new(),
            may_have_worked: false,
            uploads: 0,
            retries: 0,
        });
        id
    }

    /// The bundles whose scales follow from the requests here.
    pub fn scaled(&self) -> impl Iterator<Item = (&BundleId, &Bundle)> {
        self.bundles.iter().filter(|(_, it)| !self.deployed.contains(&it.descriptor.name))
    }

    pub fn about(&self, bundle: BundleId) -> impl Iterator<Item = &Operation> {
        let operations = self.operations.iter();
        operations.filter(move |operation| operation.bundle == bundle)
    }

    /// The requests of this kind about a bundle that may have an effect.
    pub fn effective(
        &self,
        bundle: BundleId,
        request: Request,
    ) -> impl Iterator<Item = &Operation> {
        let operations = self.about(bundle);
        operations.filter(move |o| o.request == request && o.may_have_effect())
    }

    /// The size of the archive that clients upload under this digest.
    pub(crate) fn archive_bytes(&self, digest: Digest) -> u64 {
        let bundle = self.bundles.get(&BundleId::plain(digest));
        bundle.map_or(0, |bundle| bundle.program.archive_bytes)
    }

    /// The possible scales of a bundle after all requests so far. A request that was replaced, or
    /// ended by a concurrent unload, still counts for `grace`, while nodes may act on it.
    pub fn scales(&self, bundle: BundleId, now: Moment, grace: Moment) -> Scales {
        let is_over = |operation: &Operation| now.since(operation.settled) >= grace;
        let history: Vec<&Operation> = self
            .about(bundle)
            .filter(|o| o.may_have_effect() || (!is_over(o) && self.met_unload(o)))
            .collect();
        if !history.iter().any(|o| o.request == Request::Load) {
            return Scales::default();
        }
        let is_replaced = |old: &Operation| {
            let mut later = history.iter().filter(|new| new.sets_scale() && new.is_ok());
            later.any(|new| old.is_before(new) && is_over(new))
        };
        let settled_by = now.since(grace);
        let settings = || history.iter().filter(|o| o.sets_scale());
        let mut ranges: Vec<(u32, u32)> = settings()
            .filter(|setting| !is_replaced(setting))
            .map(|setting| with_offsets(Some(setting), &history, settled_by))
            .collect();
        if !settings().any(|setting| setting.is_ok() && is_over(setting)) {
            ranges.push(with_offsets(None, &history, settled_by));
        }
        Scales(ranges)
    }

    /// Whether the bundle was unloaded during this request. The node may have sent the request to
    /// others before it learned of the unload, and refused.
    fn met_unload(&self, asked: &Operation) -> bool {
        let mut unloads = self.effective(asked.bundle, Request::Unload);
        unloads.any(|unload| unload.begun <= asked.settled && asked.begun <= unload.settled)
    }

    /// Whether a machine may be drained at this moment: an instance there is one too many while its
    /// replacement starts elsewhere. For `grace` after the undrain nodes may still act on the
    /// drain.
    pub fn may_be_drained(&self, node: usize, now: Moment, grace: Moment) -> bool {
        let asked = |request: Request| {
            let operations = self.operations.iter();
            operations.filter(move |o| o.request == request && o.may_have_effect())
        };
        asked(Request::Drain(node)).any(|drain| {
            let mut undrains = asked(Request::Undrain(node)).filter(|undrain| undrain.is_ok());
            !undrains.any(|undrain| drain.is_before(undrain) && now.since(undrain.settled) >= grace)
        })
    }
}

/// The lowest and the highest scale after the offsets that came after `setting`, or may have.
/// Offsets that were acknowledged by `settled_by` always count.
fn with_offsets(
    setting: Option<&Operation>,
    history: &[&Operation],
    settled_by: Moment,
) -> (u32, u32) {
    let scale = match setting.map(|setting| setting.request) {
        Some(Request::Scale(scale)) => i64::from(scale),
        _ => 0,
    };
    let (mut least, mut most) = (scale, scale);
    for operation in history {
        let Request::Offset(by) = operation.request else {
            continue;
        };
        if setting.is_some_and(|setting| operation.is_before(setting)) {
            continue;
        }
        let is_after = setting.is_none_or(|setting| setting.is_before(operation));
        let counts = operation.is_ok() && operation.settled <= settled_by && is_after;
        if counts || by < 0 {
            least += i64::from(by);
        }
        if counts || by > 0 {
            most += i64::from(by);
        }
    }
    let clamp = |scale: i64| u32::try_from(scale.max(0)).unwrap_or(u32::MAX);
    (clamp(least), clamp(most))
}

/// The clients that wait for answers of nodes.
#[derive(Debug)]
pub(crate) struct Clients {
    waiting: SortedMap<ClientHandle, (usize, ClientKind)>,
    /// Answers to commands of a scenario.
    replies: SortedMap<ClientHandle, Reply>,
    last_handle: u64,
    pub(crate) dice: Dice,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClientKind {
    Operator(OperationId),
    /// An instance that reports that it is ready, and how often it tried before.
    Instance(InstanceId, u8),
    Proxy,
    /// An operator who changes a volume or a rollout, and does not try again.
    Changer,
    /// A scenario.
    Driver,
}

impl Clients {
    pub(crate) fn new(seed: u64) -> Clients {
        Clients {
            waiting: SortedMap::new(),
            replies: SortedMap::new(),
            last_handle: 0,
            dice: Dice::of(seed, "clients", 0),
        }
    }

    pub(crate) fn draw_request_id(&mut self) -> RequestId {
        let (high, low) = (self.dice.bits(), self.dice.bits());
        RequestId::from_u128((u128::from(high) << 64) | u128::from(low))
    }

    pub(crate) fn wait(&mut self, node: usize, kind: ClientKind) -> ClientHandle {
        self.last_handle += 1;
        let client = ClientHandle(self.last_handle);
        self.waiting.insert(client, (node, kind));
        client
    }

    /// The client whose answer has come or is given up, and the node that it asked.
    pub(crate) fn take(&mut self, client: ClientHandle) -> Option<(usize, ClientKind)> {
        self.waiting.remove(&client)
    }

    pub(crate) fn keep_reply(&mut self, client: ClientHandle, reply: Reply) {
        self.replies.insert(client, reply);
    }

    pub(crate) fn reply_to(&self, client: ClientHandle) -> Option<&Reply> {
        self.replies.get(&client)
    }

    /// All clients that wait at this node: their connections broke.
    pub(crate) fn take_all_at(&mut self, node: usize) -> Vec<ClientKind> {
        let lost = self.waiting.extract_if(.., |_, (at, _)| *at == node);
        lost.map(|(_, (_, kind))| kind).collect()
    }

    pub(crate) fn is_any(&self, kind: ClientKind) -> bool {
        self.waiting.values().any(|(_, it)| *it == kind)
    }

    pub(crate) fn is_any_at(&self, node: usize) -> bool {
        self.waiting.values().any(|(at, _)| *at == node)
    }
}

/// The possible scales of a bundle: ranges, each with its lowest and highest.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Scales(Vec<(u32, u32)>);

impl Scales {
    pub(crate) fn with(mut self, scale: u32) -> Scales {
        self.0.push((scale, scale));
        self
    }

    pub fn most(&self) -> u32 {
        self.0.iter().map(|(_, most)| *most).max().unwrap_or(0)
    }

    pub fn contains(&self, scale: u32) -> bool {
        let mut ranges = self.0.iter();
        ranges.any(|(least, most)| (*least..=*most).contains(&scale))
            || (self.0.is_empty() && scale == 0)
    }
}

impl fmt::Display for Scales {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("0");
        }
        let texts = self.0.iter().map(|(least, most)| match least == most {
            true => least.to_string(),
            false => format!("{least} to {most}"),
        });
        f.write_str(&texts.collect::<Vec<_>>().join(" or "))
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bundle = self.bundle.short();
        match self.request {
            Request::Load => write!(f, "load {bundle}"),
            Request::Unload => write!(f, "unload {bundle}"),
            Request::Scale(scale) => write!(f, "run {bundle} --scale {scale}"),
            Request::Offset(by) => write!(f, "scale {bundle} by {by:+}"),
            Request::Drain(node) => write!(f, "drain n{node}"),
            Request::Undrain(node) => write!(f, "undrain n{node}"),
            Request::Leave => write!(f, "leave"),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Pending => f.write_str("pending"),
            Outcome::Ok => f.write_str("acknowledged"),
            Outcome::Refused(why) => write!(f, "refused: {why}"),
            Outcome::Unknown => f.write_str("unknown"),
            Outcome::NotLoaded => f.write_str("without effect: the bundle is not loaded any more"),
            Outcome::StillRunning => f.write_str("without effect yet: instances run"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::secs;

    fn history(steps: &[(Request, u64, u64, Outcome)]) -> (History, BundleId) {
        let bundle = BundleId::plain(Digest::of(b"web"));
        let mut history = History::default();
        for (request, begun, settled, outcome) in steps {
            let id = RequestId::from_u128(u128::from(*begun));
            let id = history.begin(secs(*begun), bundle, *request, id);
            history.get_mut(id).settle(secs(*settled), outcome.clone());
        }
        (history, bundle)
    }

    #[test]
    fn of_two_that_overlap_either_may_win_and_of_two_in_a_row_the_later() {
        let (history, bundle) = history(&[
            (Request::Load, 0, 1, Outcome::Ok),
            (Request::Scale(7), 2, 3, Outcome::Ok),
            (Request::Scale(2), 4, 6, Outcome::Ok),
            (Request::Scale(5), 5, 6, Outcome::Ok),
        ]);
        let scales = history.scales(bundle, secs(60), secs(20));
        assert!(scales.contains(2) && scales.contains(5));
        assert!(!scales.contains(7) && !scales.contains(3));
        let soon = history.scales(bundle, secs(7), secs(20));
        assert_eq!(soon.most(), 7, "the instances had no time to stop");
    }

    #[test]
    fn an_unknown_offset_may_count_or_not_and_an_acknowledged_one_counts() {
        let (history, bundle) = history(&[
            (Request::Load, 0, 1, Outcome::Ok),
            (Request::Scale(3), 2, 3, Outcome::Ok),
            (Request::Offset(1), 4, 5, Outcome::Ok),
            (Request::Offset(1), 6, 9, Outcome::Unknown),
            (Request::Offset(-2), 6, 9, Outcome::Refused(String::new())),
        ]);
        let scales = history.scales(bundle, secs(60), secs(20));
        assert_eq!(scales.to_string(), "4 to 5");
    }

    #[test]
    fn a_request_that_met_an_unload_and_was_refused_may_be_acted_on_for_a_while() {
        let refused = || Outcome::Refused("not loaded".to_owned());
        let (history, bundle) = history(&[
            (Request::Load, 0, 1, Outcome::Ok),
            (Request::Scale(9), 2, 3, refused()),
            (Request::Scale(4), 10, 12, refused()),
            (Request::Unload, 11, 12, Outcome::Ok),
        ]);
        let most = |at| history.scales(bundle, secs(at), secs(20)).most();
        assert_eq!((most(13), most(32)), (4, 0));
    }

    #[test]
    fn a_machine_is_drained_until_a_while_after_the_undrain() {
        let (history, _) = history(&[
            (Request::Drain(1), 10, 11, Outcome::Ok),
            (Request::Undrain(1), 30, 31, Outcome::Ok),
            (Request::Drain(2), 40, 41, Outcome::Ok),
            (Request::Undrain(2), 50, 60, Outcome::Unknown),
        ]);
        let drained = |node, at| history.may_be_drained(node, secs(at), secs(20));
        assert!(!drained(0, 45));
        assert!(drained(1, 45) && !drained(1, 51));
        assert!(drained(2, 900), "the undrain may have had no effect");
    }
}
