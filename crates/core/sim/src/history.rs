//! History of client requests and their outcomes. The checkers use it to determine which instance
//! counts are valid for a spec.

use std::fmt;
use std::sync::Arc;

use conduct_model::runtime::{Descriptor, Endpoint};
use conduct_model::{
    Digest, InstanceId, RequestId, SortedMap, SortedSet, SpecId, VersionedProject,
};
use conduct_node::{ClientHandle, Release, Reply};

use crate::instance::Behavior;
use crate::time::{SimRng, SimTime};

/// A request that a simulated client sends to the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    Load,
    Unload,
    Scale(u32),
    /// Changes the scale by the given number of instances.
    Offset(i32),
    Drain(usize),
    Undrain(usize),
    /// Makes the receiving node leave the cluster.
    Leave,
}

/// The outcome of a request, as observed by the client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The client is still waiting or retrying.
    Pending,
    /// The request was acknowledged and is durable.
    Ok,
    /// The request is durable, but is applied only once a voter can read its project.
    OnHold,
    /// The request was rejected and had no effect.
    Rejected(String),
    /// The request may or may not have taken effect.
    Unknown,
    /// A retried request failed because the spec had been unloaded. It is unknown whether an
    /// earlier attempt succeeded, because unloading also deletes the records that would show it.
    NotLoaded,
    /// An unload request was retried, and the retry was rejected because the spec still had
    /// instances. The outcome is unknown, because an earlier attempt may have succeeded.
    StillRunning,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OperationId(pub(crate) u32);

/// A client request and all attempts to send it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    pub id: OperationId,
    /// Idempotency key shared by all attempts to send the request.
    pub request_id: RequestId,
    pub spec: SpecId,
    pub request: Request,
    pub started_at: SimTime,
    /// Time at which the client learned the outcome, or `NEVER` while the request is pending.
    pub completed_at: SimTime,
    pub outcome: Outcome,
    /// Target node and send time of each attempt to send the request.
    pub attempts: Vec<(usize, SimTime)>,
    /// Whether an attempt may have taken effect without the client receiving a confirmation.
    pub(crate) may_have_applied: bool,
    pub(crate) uploads: usize,
    /// Number of retries on other nodes.
    pub(crate) retries: usize,
}

impl Operation {
    pub fn is_ok(&self) -> bool {
        self.outcome == Outcome::Ok
    }

    pub const fn may_have_effect(&self) -> bool {
        !matches!(self.outcome, Outcome::Rejected(_))
    }

    /// Whether this operation was acknowledged before `other` was first sent.
    pub fn is_before(&self, other: &Operation) -> bool {
        self.is_ok() && self.completed_at < other.started_at
    }

    pub(crate) fn complete(&mut self, now: SimTime, outcome: Outcome) {
        self.completed_at = now;
        self.outcome = outcome;
    }

    /// Marks the operation as pending again, because a resent request can still take effect even if
    /// an earlier attempt got a response.
    pub(crate) fn reopen(&mut self) {
        self.complete(SimTime::NEVER, Outcome::Pending);
    }

    /// Returns whether the operation overwrites the spec's replica count. Unloading the spec does,
    /// because it stops all instances.
    pub(crate) fn sets_scale(&self) -> bool {
        matches!(self.request, Request::Scale(_) | Request::Unload)
    }
}

/// A spec that simulated clients can load, and the behavior of its instances.
#[derive(Clone, Debug)]
pub struct SimulatedSpec {
    pub descriptor: Arc<Descriptor>,
    pub behavior: Behavior,
}

/// Returns the descriptor of a spec with a single process and one HTTP endpoint.
pub fn descriptor(name: &str, project: &str) -> Descriptor {
    let name_of = |text: &str| text.parse().expect("simulated specs have simple names");
    let project = VersionedProject { name: name_of(project), version: name_of("1") };
    let endpoint = Endpoint {
        protocol: "http".to_owned(),
        service_name: Some(name.to_owned()),
        ..Endpoint::default()
    };
    let mut descriptor = Descriptor::plain(name, project);
    descriptor.endpoints.insert(name.to_owned(), endpoint);
    descriptor
}

/// Specs of the service that the simulated operator repeatedly rolls out.
#[derive(Clone, Debug, Default)]
pub struct RolloutSpecs {
    pub all: Vec<SpecId>,
    /// The spec that becomes ready but fails half of its requests.
    pub(crate) failing: Option<SpecId>,
    pub scale: u32,
}

#[derive(Clone, Debug, Default)]
pub struct History {
    pub operations: Vec<Operation>,
    pub specs: SortedMap<SpecId, SimulatedSpec>,
    /// Names of the specs whose scale is managed by rollouts, autoscaling or schedules.
    pub managed: SortedSet<String>,
    /// Project deployments in the order in which clients submitted them.
    pub(crate) releases: Vec<(RequestId, Release)>,
    pub(crate) claims: Vec<SentClaim>,
    pub(crate) secrets: Vec<SecretChange>,
}

#[derive(Clone, Debug)]
pub(crate) struct SentClaim {
    pub(crate) client: ClientHandle,
    pub(crate) spec: SpecId,
}

/// The last request that a client made for a secret.
#[derive(Clone, Debug)]
pub(crate) struct SecretChange {
    pub(crate) client: ClientHandle,
    pub(crate) name: String,
    /// Identifies the new value, or is `None` for a removal.
    pub(crate) changed_by: Option<String>,
    pub(crate) at: SimTime,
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
        now: SimTime,
        spec: SpecId,
        request: Request,
        request_id: RequestId,
    ) -> OperationId {
        let id = OperationId(self.operations.len() as u32);
        self.operations.push(Operation {
            id,
            request_id,
            spec,
            request,
            started_at: now,
            completed_at: SimTime::NEVER,
            outcome: Outcome::Pending,
            attempts: Vec::new(),
            may_have_applied: false,
            uploads: 0,
            retries: 0,
        });
        id
    }

    /// Returns the specs that are only scaled manually, and never by rollouts, autoscaling or
    /// schedules.
    pub fn manually_scaled(&self) -> impl Iterator<Item = (&SpecId, &SimulatedSpec)> {
        self.specs.iter().filter(|(_, spec)| !self.managed.contains(&spec.descriptor.name))
    }

    pub fn for_spec(&self, spec: SpecId) -> impl Iterator<Item = &Operation> {
        let operations = self.operations.iter();
        operations.filter(move |operation| operation.spec == spec)
    }

    /// Returns the operations on `spec` that match `request` and may have taken effect.
    pub fn effective(&self, spec: SpecId, request: Request) -> impl Iterator<Item = &Operation> {
        let operations = self.for_spec(spec);
        operations
            .filter(move |operation| operation.request == request && operation.may_have_effect())
    }

    /// Returns the size of the archive with this digest, or 0 if it is unknown.
    pub(crate) fn archive_bytes(&self, digest: Digest) -> u64 {
        let spec = self.specs.get(&SpecId::plain(digest));
        spec.map_or(0, |spec| spec.behavior.archive_bytes)
    }

    /// Returns the instance counts that are valid for `spec`, given all client requests so far.
    ///
    /// Nodes may briefly keep acting on a scale request that was superseded, so its count stays valid
    /// for the `grace` period.
    pub fn scales(&self, spec: SpecId, now: SimTime, grace: SimTime) -> Scales {
        let is_over = |operation: &Operation| now.since(operation.completed_at) >= grace;
        let history =
            Vec::from_iter(self.for_spec(spec).filter(|operation| operation.may_have_effect()));
        if !history.iter().any(|operation| operation.request == Request::Load) {
            return Scales::default();
        }

        let is_replaced = |old: &Operation| {
            let mut later = history.iter().filter(|new| new.sets_scale() && new.is_ok());
            later.any(|new| old.is_before(new) && is_over(new))
        };
        let cutoff = now.since(grace);
        let settings = || history.iter().filter(|operation| operation.sets_scale());
        let mut ranges: Vec<(u32, u32)> = settings()
            .filter(|setting| !is_replaced(setting))
            .map(|setting| with_offsets(Some(setting), &history, cutoff))
            .collect();
        if !settings().any(|setting| setting.is_ok() && is_over(setting)) {
            ranges.push(with_offsets(None, &history, cutoff));
        }
        Scales(ranges)
    }

    /// Whether `node` might be draining at `now`, in which case its instances may overlap with
    /// their replacements. Stays true for `grace` after a drain is canceled, because nodes do not
    /// react to the cancellation immediately.
    pub fn may_be_drained(&self, node: usize, now: SimTime, grace: SimTime) -> bool {
        let matching = |request: Request| {
            let operations = self.operations.iter();
            operations.filter(move |operation| {
                operation.request == request && operation.may_have_effect()
            })
        };
        matching(Request::Drain(node)).any(|drain| {
            let mut undrains = matching(Request::Undrain(node)).filter(|undrain| undrain.is_ok());
            !undrains
                .any(|undrain| drain.is_before(undrain) && now.since(undrain.completed_at) >= grace)
        })
    }
}

/// Returns the lowest and highest possible replica count. Starts from the count that `setting`
/// requested, and applies the increments and decrements that may have followed. A change moves both
/// bounds if it definitely came after `setting` and was acknowledged by `cutoff`. An uncertain
/// change only widens the range.
///
/// A decrement does nothing at zero, so a count is highest if concurrent decrements come first.
fn with_offsets(
    setting: Option<&Operation>,
    history: &[&Operation],
    cutoff: SimTime,
) -> (u32, u32) {
    let scale = match setting.map(|setting| setting.request) {
        Some(Request::Scale(scale)) => scale,
        _ => 0,
    };

    let bound = |is_upper: bool| {
        let mut offsets = Vec::from_iter(history.iter().filter_map(|operation| {
            let Request::Offset(by) = operation.request else { return None };
            let is_after = setting.is_none_or(|setting| setting.is_before(operation));
            let is_certain = operation.is_ok() && operation.completed_at <= cutoff && is_after;
            let latest = if operation.is_ok() { operation.completed_at } else { SimTime::NEVER };
            match (by > 0) == is_upper {
                _ if setting.is_some_and(|setting| operation.is_before(setting)) => None,
                true => Some((latest, true, by)),
                false => is_certain.then_some((operation.started_at, false, by)),
            }
        }));
        offsets.sort_unstable();
        offsets.iter().fold(scale, |count, (.., by)| count.saturating_add_signed(*by))
    };
    (bound(false), bound(true))
}

/// Tracks the simulated clients that are waiting for a response.
#[derive(Debug)]
pub(crate) struct Clients {
    waiting: SortedMap<ClientHandle, (usize, ClientKind)>,
    /// Replies to the commands sent by a test scenario.
    replies: SortedMap<ClientHandle, Reply>,
    last_handle: u64,
    pub(crate) rng: SimRng,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClientKind {
    Operator(OperationId),
    /// The client is an instance that signals its readiness. Includes the number of previous
    /// attempts.
    Instance(InstanceId, u8),
    Proxy,
    /// The client is an operator who changes a volume or rollout and never retries.
    OneShot,
    /// The client is a test scenario. Replies to it are stored for later inspection.
    Scenario,
}

impl Clients {
    pub(crate) fn new(seed: u64) -> Clients {
        Clients {
            waiting: SortedMap::new(),
            replies: SortedMap::new(),
            last_handle: 0,
            rng: SimRng::new(seed, "clients", 0),
        }
    }

    pub(crate) fn random_request_id(&mut self) -> RequestId {
        let high = self.rng.next_u64();
        let low = self.rng.next_u64();
        RequestId::from_u128((u128::from(high) << 64) | u128::from(low))
    }

    pub(crate) fn wait(&mut self, node: usize, kind: ClientKind) -> ClientHandle {
        self.last_handle += 1;
        let client = ClientHandle(self.last_handle);
        self.waiting.insert(client, (node, kind));
        client
    }

    /// Removes a simulated client from the waiting list after a response or timeout. Returns the
    /// node that it contacted and the client's kind.
    pub(crate) fn take(&mut self, client: ClientHandle) -> Option<(usize, ClientKind)> {
        self.waiting.remove(&client)
    }

    pub(crate) fn store_reply(&mut self, client: ClientHandle, reply: Reply) {
        self.replies.insert(client, reply);
    }

    pub(crate) fn reply_to(&self, client: ClientHandle) -> Option<&Reply> {
        self.replies.get(&client)
    }

    /// Removes and returns all clients that are waiting for a response from `node`. Called when
    /// their connections to it drop.
    pub(crate) fn take_all_at(&mut self, node: usize) -> Vec<ClientKind> {
        let lost = self.waiting.extract_if(.., |_, (at, _)| *at == node);
        lost.map(|(_, (_, kind))| kind).collect()
    }

    pub(crate) fn is_any(&self, kind: ClientKind) -> bool {
        self.waiting.values().any(|(_, waiting)| *waiting == kind)
    }

    pub(crate) fn is_any_at(&self, node: usize) -> bool {
        self.waiting.values().any(|(at, _)| *at == node)
    }
}

/// The instance counts that are valid for a spec, as inclusive ranges.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Scales(Vec<(u32, u32)>);

impl Scales {
    pub(crate) fn with(mut self, scale: u32) -> Scales {
        self.0.push((scale, scale));
        self
    }

    pub fn highest(&self) -> u32 {
        self.0.iter().map(|(_, max)| *max).max().unwrap_or(0)
    }

    pub fn contains(&self, scale: u32) -> bool {
        let mut ranges = self.0.iter();
        ranges.any(|(min, max)| (*min..=*max).contains(&scale)) || (self.0.is_empty() && scale == 0)
    }
}

impl fmt::Display for Scales {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("0");
        }
        let texts = self
            .0
            .iter()
            .map(|(min, max)| if min == max { min.to_string() } else { format!("{min} to {max}") });
        f.write_str(&texts.collect::<Vec<_>>().join(" or "))
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let spec = self.spec.short();
        match self.request {
            Request::Load => write!(f, "load {spec}"),
            Request::Unload => write!(f, "unload {spec}"),
            Request::Scale(scale) => write!(f, "run {spec} --scale {scale}"),
            Request::Offset(by) => write!(f, "scale {spec} by {by:+}"),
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
            Outcome::Rejected(reason) => write!(f, "rejected: {reason}"),
            Outcome::OnHold => f.write_str("stored, but on hold"),
            Outcome::Unknown => f.write_str("unknown"),
            Outcome::NotLoaded => f.write_str("no effect: the bundle is no longer loaded"),
            Outcome::StillRunning => f.write_str("no effect yet: instances are still running"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::secs;

    fn history(steps: &[(Request, u64, u64, Outcome)]) -> (History, SpecId) {
        let spec = SpecId::plain(Digest::of(b"web"));
        let mut history = History::default();
        for (request, started_at, completed_at, outcome) in steps {
            let id = RequestId::from_u128(u128::from(*started_at));
            let id = history.begin(secs(*started_at), spec, *request, id);
            history.get_mut(id).complete(secs(*completed_at), outcome.clone());
        }
        (history, spec)
    }

    #[test]
    fn later_scale_wins_unless_requests_overlap() {
        let (history, spec) = history(&[
            (Request::Load, 0, 1, Outcome::Ok),
            (Request::Scale(7), 2, 3, Outcome::Ok),
            (Request::Scale(2), 4, 6, Outcome::Ok),
            (Request::Scale(5), 5, 6, Outcome::Ok),
        ]);

        let scales = history.scales(spec, secs(60), secs(20));
        assert!(scales.contains(2) && scales.contains(5));
        assert!(!scales.contains(7) && !scales.contains(3));

        let soon = history.scales(spec, secs(7), secs(20));
        assert_eq!(soon.highest(), 7, "the instances had no time to stop");
    }

    #[test]
    fn acknowledged_offset_applies_and_unknown_offset_may_apply() {
        let (history, spec) = history(&[
            (Request::Load, 0, 1, Outcome::Ok),
            (Request::Scale(3), 2, 3, Outcome::Ok),
            (Request::Offset(1), 4, 5, Outcome::Ok),
            (Request::Offset(1), 6, 9, Outcome::Unknown),
            (Request::Offset(-2), 6, 9, Outcome::Rejected(String::new())),
        ]);

        let scales = history.scales(spec, secs(60), secs(20));
        assert_eq!(scales.to_string(), "4 to 5");
    }

    #[test]
    fn rejected_request_is_never_valid() {
        let rejected = || Outcome::Rejected("not loaded".to_owned());
        let (history, spec) = history(&[
            (Request::Load, 0, 1, Outcome::Ok),
            (Request::Scale(9), 2, 3, rejected()),
            (Request::Scale(4), 10, 12, rejected()),
            (Request::Unload, 11, 12, Outcome::Ok),
        ]);

        let max = |at| history.scales(spec, secs(at), secs(20)).highest();
        assert_eq!((max(13), max(32)), (0, 0));
    }

    #[test]
    fn drain_lasts_for_grace_period_after_undrain() {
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
