//! Finds the path to each other node, and the largest packet that it carries. A node that does not answer
//! directly, as when both are behind NAT, is tried through one core node after the other.
//!
//! [`Links`] only decides. The router sends its probes through the tunnel, and reports the answers.

use std::net::Ipv4Addr;
use std::time::Duration;

use conduct_model::{SortedMap, SortedSet, Subnet};
use serde::{Deserialize, Serialize};

use crate::plan::Peer;

/// Also keeps the way through a NAT open.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A probe without an answer is repeated after this time.
pub(crate) const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// The instances of a node get no new connections after so long without an answer.
const LOSS_TIME: Duration = Duration::from_secs(2);
/// A path counts as broken after so long without an answer.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// A router that had no processor time for a while must not take all others for lost.
const UNANSWERED_MAX: u8 = 3;
/// How long each core node is tried.
const RELAY_TRIAL_SECONDS: u64 = 4;
const MTU_CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// What WireGuard leaves of 1,500 bytes over IPv6.
pub(crate) const MTU_BYTES_MAX: u16 = 1420;
/// What it leaves of the 1,280 bytes that the nodes need anyway.
const MTU_BYTES_MIN: u16 = 1200;
const MTU_STEP_BYTES: usize = 20;
/// A probe that only asks for an answer.
pub(crate) const SMALL_BYTES: u16 = 64;

/// The path to another node, as people see it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Link {
    pub to: Subnet,
    pub via: Option<Subnet>,
    /// `None` if the path is broken.
    pub round_trip: Option<Duration>,
    /// The time since the last answer.
    pub silence: Duration,
    /// `None` until it is measured.
    pub mtu_bytes: Option<u16>,
}

impl Link {
    pub(crate) fn usable_mtu_bytes(&self) -> u16 {
        self.mtu_bytes.unwrap_or(MTU_BYTES_MIN)
    }
}

/// Times count from the start of the router.
#[derive(Default)]
pub(crate) struct Links(SortedMap<Subnet, Path>);

struct Path {
    /// Rounds of probes since the last answer.
    unanswered: u8,
    probed_at: Option<Duration>,
    is_core: bool,
    via: Option<Subnet>,
    chosen_at: Duration,
    direct_answer_at: Option<Duration>,
    /// The last answer on the chosen path: when it came, and how long it took.
    answer: Option<(Duration, Duration)>,
    mtu_bytes: Option<u16>,
    /// When the large probes were last sent, and the largest of them that has arrived.
    mtu_check: Option<(Duration, u16)>,
}

impl Path {
    fn is_direct(&self, now: Duration) -> bool {
        self.direct_answer_at.is_some_and(|at| now < at + SILENCE_MAX)
    }

    fn is_lost(&self, now: Duration) -> bool {
        self.unanswered > UNANSWERED_MAX && self.answer.is_none_or(|(at, _)| now >= at + LOSS_TIME)
    }

    fn round_trip(&self, now: Duration) -> Option<Duration> {
        self.answer.filter(|(at, _)| now < *at + SILENCE_MAX).map(|(_, took)| took)
    }
}

impl Links {
    pub(crate) fn set_peers(&mut self, peers: &[Peer], now: Duration) {
        let mut known = std::mem::take(&mut self.0);
        for Peer { subnet, is_core, .. } in peers.iter().cloned() {
            let (via, direct_answer_at, answer, mtu_check) = Default::default();
            let new = Path {
                unanswered: 0,
                probed_at: None,
                is_core,
                via,
                chosen_at: now,
                direct_answer_at,
                answer,
                mtu_bytes: None,
                mtu_check,
            };
            self.0.insert(subnet, known.remove(&subnet).unwrap_or(new));
        }
    }

    /// Chooses the paths, and returns the probes to send: each with its address and its size as a packet.
    /// The kernel's WireGuard needs the same core node at both ends, so they take turns by the `wall` clock.
    pub(crate) fn tick(&mut self, now: Duration, wall: Duration) -> Vec<(Ipv4Addr, u16)> {
        let cores = self.0.iter().filter(|(_, it)| it.is_core);
        let cores: Vec<_> = cores.map(|(subnet, it)| (*subnet, it.is_direct(now))).collect();
        let turn = (wall.as_secs() / RELAY_TRIAL_SECONDS) as usize;
        let mut probes = Vec::new();
        for (to, path) in &mut self.0 {
            let works = path.round_trip(now).is_some();
            let via = match path.is_direct(now) {
                true => None,
                false if works || (path.via.is_none() && now < path.chosen_at + SILENCE_MAX) => {
                    path.via
                }
                false => {
                    let others = cores.iter().filter(|(it, _)| it != to);
                    let count = others.clone().count();
                    let mut in_turn = others.cycle().skip(turn % count.max(1)).take(count);
                    in_turn.find(|(_, is_reached)| *is_reached).map(|(it, _)| *it)
                }
            };
            if via != path.via {
                *path = Path {
                    via,
                    chosen_at: now,
                    answer: None,
                    mtu_bytes: None,
                    mtu_check: None,
                    ..*path
                };
            }
            if path.unanswered > 0 || path.probed_at.is_none_or(|at| now >= at + PROBE_INTERVAL) {
                (path.unanswered, path.probed_at) = (path.unanswered.saturating_add(1), Some(now));
                probes.push((to.probe(), SMALL_BYTES));
                probes.extend(via.map(|_| (to.gateway(), SMALL_BYTES)));
            }
            match path.mtu_check {
                _ if !works => {}
                Some((at, _)) if now < at + PROBE_INTERVAL => {}
                Some((at, found)) if now < at + MTU_CHECK_INTERVAL => path.mtu_bytes = Some(found),
                _ => {
                    path.mtu_check = Some((now, MTU_BYTES_MIN));
                    let sizes = (MTU_BYTES_MIN..=MTU_BYTES_MAX).step_by(MTU_STEP_BYTES);
                    probes.extend(sizes.skip(1).map(|bytes| (to.gateway(), bytes)));
                }
            }
        }
        probes
    }

    pub(crate) fn add_answer(
        &mut self,
        from: Ipv4Addr,
        bytes: u16,
        sent_at: Duration,
        now: Duration,
    ) {
        let subnet = Subnet::of(from);
        let Some(path) =
            self.0.get_mut(&subnet).filter(|it| (it.chosen_at..=now).contains(&sent_at))
        else {
            return;
        };
        path.unanswered = 0;
        if from == subnet.probe() {
            path.direct_answer_at = Some(now);
        }
        if bytes == SMALL_BYTES && (from == subnet.probe()) == path.via.is_none() {
            path.answer = Some((now, now - sent_at));
        }
        if let Some((_, found)) = &mut path.mtu_check {
            *found = bytes.clamp(*found, MTU_BYTES_MAX);
        }
    }

    /// The nodes that answer on no path.
    pub(crate) fn lost(&self, now: Duration) -> SortedSet<Subnet> {
        self.0.iter().filter(|(_, it)| it.is_lost(now)).map(|(subnet, _)| *subnet).collect()
    }

    pub(crate) fn links(&self, now: Duration) -> Vec<Link> {
        let link = |(to, it): (&Subnet, &Path)| Link {
            to: *to,
            via: it.via,
            round_trip: it.round_trip(now).filter(|_| !it.is_lost(now)),
            silence: now.saturating_sub(it.answer.map_or(it.chosen_at, |(at, _)| at)),
            mtu_bytes: it.mtu_bytes,
        };
        self.0.iter().map(link).collect()
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::AddressRange;

    use super::*;

    #[test]
    fn a_node_without_a_direct_path_is_reached_through_the_core_node_that_reaches_it() {
        let subnet = |number| AddressRange::DEFAULT.subnet(number).unwrap();
        let peer = |number, is_core| Peer {
            public_key: [0; 32],
            endpoint: ([0; 4], 1).into(),
            subnet: subnet(number),
            is_core,
        };
        let mut links = Links::default();
        links.set_peers(
            &[peer(1, true), peer(2, false), peer(3, true), peer(4, false)],
            Duration::ZERO,
        );
        let mut play = |seconds: std::ops::Range<u64>, is_direct: bool, mtu_bytes: u16| {
            for now in seconds.clone().map(Duration::from_secs) {
                for (to, bytes) in links.tick(now, now) {
                    let is_relayed =
                        to == subnet(4).gateway() && links.0[&subnet(4)].via == Some(subnet(3));
                    if (Subnet::of(to) != subnet(4) || is_direct || is_relayed)
                        && bytes <= mtu_bytes
                    {
                        links.add_answer(to, bytes, now, now + Duration::from_millis(80));
                    }
                }
            }
            let link = links.links(Duration::from_secs(seconds.end)).remove(3);
            (link.via, link.round_trip.map(|it| it.as_millis()), link.mtu_bytes)
        };
        assert_eq!(play(0..2, false, 1500), (None, None, None));
        assert_eq!(play(2..12, false, 1340), (Some(subnet(3)), Some(80), Some(1340)));
        assert_eq!(play(12..17, true, 1500), (None, Some(80), Some(1420)));
        assert_eq!(play(17..40, true, 1300), (None, Some(80), Some(1300)));
    }
}
