//! The paths to a peer. See "Paths between nodes" in `docs/protocol.md`.
//!
//! A node is *listed* at the address that it binds. NAT can give it another one, or none that others
//! reach. Then core nodes that are connected to both ends pass on its packets, which they cannot read.
//! QUIC knows such a peer by a made-up address, its *stand-in*.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use conduct_model::{Digest, NodeKey, SortedMap};
use tokio::sync::watch;

/// The first byte of a packet to a relay. The key of the receiver and the packet of QUIC follow. Packets
/// of QUIC itself begin with 64 or more.
const TO_RELAY: u8 = 1;
/// From a relay: the key of the sender, its address, the seal of both, and the packet of QUIC.
const FROM_RELAY: u8 = 2;
const SEAL_BYTES: usize = 8;

/// No network routes these addresses. The port tells the peers apart.
const STAND_IN_IPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(240, 0, 0, 1)),
    IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1)),
];

/// A relay is used alone for so long after it has delivered a packet of the peer.
const RELAY_TRUSTED_TIME: Duration = Duration::from_secs(1);
/// Otherwise a packet goes to so many relays. QUIC drops the copies.
const RELAYS_TRIED_MAX: usize = 3;

/// Where peers were reached, if that is not where they are listed.
pub type OtherAddresses = SortedMap<NodeKey, SocketAddr>;

/// The best comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Path {
    Listed,
    Other,
    Relayed,
}

/// A peer with a direct connection.
pub(crate) struct Neighbour {
    pub(crate) address: SocketAddr,
    pub(crate) is_core: bool,
    /// One of each connection, the newest last. Only its two ends know it.
    pub(crate) secrets: Vec<[u8; 16]>,
}

/// What becomes of a packet for which [`is_relayed`] holds.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Relayed {
    /// It goes on to this address.
    PassOn(SocketAddr, Vec<u8>),
    /// It is for this node, and comes from this stand-in.
    Deliver(SocketAddr, Vec<u8>),
}

pub(crate) fn is_relayed(packet: &[u8]) -> bool {
    matches!(packet.first(), Some(&(TO_RELAY | FROM_RELAY)))
}

pub(crate) fn is_stand_in(address: SocketAddr) -> bool {
    STAND_IN_IPS.contains(&address.ip())
}

pub(crate) struct SharedPaths(Mutex<Paths>);

impl SharedPaths {
    pub(crate) fn new(own: SocketAddr, others: OtherAddresses) -> SharedPaths {
        let (peers, neighbours, stand_ins, turn) = Default::default();
        let (stand_in_ip, others) =
            (STAND_IN_IPS[usize::from(own.is_ipv6())], watch::Sender::new(others));
        SharedPaths(Mutex::new(Paths { peers, others, neighbours, stand_in_ip, stand_ins, turn }))
    }

    /// The socket calls it while QUIC holds its own locks. So never call QUIC with the guard.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Paths> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct Paths {
    peers: SortedMap<NodeKey, Known>,
    pub(crate) others: watch::Sender<OtherAddresses>,
    neighbours: SortedMap<SocketAddr, NodeKey>,
    stand_in_ip: IpAddr,
    /// By port, from 1 on.
    stand_ins: Vec<NodeKey>,
    turn: usize,
}

#[derive(Default)]
struct Known {
    listed: Option<SocketAddr>,
    /// Where a relay sees it.
    heard: Option<SocketAddr>,
    neighbour: Option<Neighbour>,
    /// The relay in use, and when it last delivered a packet.
    relay: Option<(SocketAddr, Instant)>,
    stand_in: Option<SocketAddr>,
}

impl Paths {
    pub(crate) fn set_listed(&mut self, key: NodeKey, address: SocketAddr) {
        let before = self.peers.entry(key).or_default().listed.replace(address);
        // What is known of a node that has moved is out of date.
        let has_moved = before.is_some_and(|it| it != address);
        self.others.send_if_modified(|others| {
            (has_moved || others.get(&key) == Some(&address)) && others.remove(&key).is_some()
        });
    }

    pub(crate) fn set_neighbour(&mut self, key: NodeKey, neighbour: Option<Neighbour>) {
        let known = self.peers.entry(key).or_default();
        self.neighbours.retain(|_, it| *it != key);
        if let Some(&Neighbour { address, .. }) = neighbour.as_ref() {
            self.neighbours.insert(address, key);
            self.others.send_if_modified(|others| match known.listed == Some(address) {
                true => others.remove(&key).is_some(),
                false => others.insert(key, address) != Some(address),
            });
        }
        known.neighbour = neighbour;
    }

    /// Where the peer was last reached without a relay, or else where it is listed.
    pub(crate) fn address(&self, key: NodeKey) -> Option<SocketAddr> {
        self.others.borrow().get(&key).copied().or(self.peers.get(&key)?.listed)
    }

    /// A port that NAT has chosen is closed to all but one caller.
    pub(crate) fn address_with_own_port(&self, key: NodeKey) -> Option<SocketAddr> {
        let listed = self.peers.get(&key)?.listed?;
        self.address(key).filter(|it| it.port() == listed.port())
    }

    /// The address behind a stand-in, as a relay sees it. Any other address stays as it is.
    pub(crate) fn real_address(&self, address: SocketAddr) -> SocketAddr {
        let key = self.stand_ins.get(usize::from(address.port()).wrapping_sub(1));
        let known = key.filter(|_| is_stand_in(address)).and_then(|it| self.peers.get(it));
        known.and_then(|it| it.heard.or(it.listed)).unwrap_or(address)
    }

    pub(crate) fn path(&self, key: NodeKey, address: SocketAddr) -> Path {
        match self.peers.get(&key).and_then(|it| it.listed) {
            _ if is_stand_in(address) => Path::Relayed,
            Some(listed) if listed != address => Path::Other,
            _ => Path::Listed,
        }
    }

    /// The addresses at which the peer may answer, the best first.
    pub(crate) fn candidates(&mut self, key: NodeKey) -> Vec<(Path, SocketAddr)> {
        let Some(&Known { listed, heard, .. }) = self.peers.get(&key) else {
            return self.address(key).map(|it| (Path::Other, it)).into_iter().collect();
        };
        // A gateway that forwards the port may still give outgoing packets another one.
        let forwarded = heard.zip(listed).map(|(it, listed)| (it.ip(), listed.port()).into());
        let has_relay = self.relays(key).next().is_some();
        let stand_in = self.stand_in(key).filter(|_| has_relay);
        let mut candidates = Vec::new();
        for address in [listed, self.address(key), heard, forwarded, stand_in].into_iter().flatten()
        {
            let candidate = (self.path(key, address), address);
            if !candidates.contains(&candidate) {
                candidates.push(candidate);
            }
        }
        candidates
    }

    fn stand_in(&mut self, key: NodeKey) -> Option<SocketAddr> {
        let known = self.peers.get_mut(&key)?;
        if known.stand_in.is_none() {
            let port = u16::try_from(self.stand_ins.len() + 1).ok()?;
            self.stand_ins.push(key);
            known.stand_in = Some(SocketAddr::new(self.stand_in_ip, port));
        }
        known.stand_in
    }

    fn neighbour(&self, key: &NodeKey) -> Option<&Neighbour> {
        self.peers.get(key)?.neighbour.as_ref()
    }

    fn relays(&self, to: NodeKey) -> impl Iterator<Item = SocketAddr> + Clone {
        let others = self.neighbours.iter().filter(move |(_, key)| **key != to);
        others.filter(|(_, key)| self.neighbour(key).is_some_and(|it| it.is_core)).map(|it| *it.0)
    }

    /// The header of packets for a stand-in, and the relays that get them.
    pub(crate) fn wrap(
        &mut self,
        stand_in: SocketAddr,
        now: Instant,
    ) -> (Vec<u8>, Vec<SocketAddr>) {
        let Some(&key) = self.stand_ins.get(usize::from(stand_in.port()).wrapping_sub(1)) else {
            return Default::default();
        };
        let header = [&[TO_RELAY][..], key.digest().as_bytes()].concat();
        if let Some((relay, at)) = self.peers.get(&key).and_then(|it| it.relay)
            && now < at + RELAY_TRUSTED_TIME
        {
            return (header, vec![relay]);
        }
        self.turn = self.turn.wrapping_add(RELAYS_TRIED_MAX);
        let count = self.relays(key).count();
        let in_turn = self.relays(key).cycle().skip(self.turn % count.max(1));
        (header, in_turn.take(count.min(RELAYS_TRIED_MAX)).collect())
    }

    /// `None` drops the packet. A relay serves only its neighbours, so strangers gain nothing by it.
    pub(crate) fn unwrap(
        &mut self,
        from: SocketAddr,
        packet: &[u8],
        now: Instant,
    ) -> Option<Relayed> {
        let sender = *self.neighbours.get(&from)?;
        let ([kind], rest) = packet.split_first_chunk()?;
        let (key, rest) = rest.split_first_chunk()?;
        let key = NodeKey::from_digest(Digest::from_bytes(*key));
        if *kind == TO_RELAY {
            let receiver = self.neighbour(&key).filter(|_| key != sender)?;
            let ip = match from.ip() {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            let address = [&ip.octets()[..], &from.port().to_be_bytes()].concat();
            let seal = seal(receiver.secrets.last()?, sender, &address);
            let parts = [&[FROM_RELAY][..], sender.digest().as_bytes(), &address, &seal, rest];
            return Some(Relayed::PassOn(receiver.address, parts.concat()));
        }
        let (address @ [ip @ .., high, low], rest) = rest.split_first_chunk::<18>()?;
        let (given, rest) = rest.split_first_chunk()?;
        // Without the seal, an agent could forge its address, and meet the constraints of another node.
        let relay = self.neighbour(&sender).filter(|it| it.is_core)?;
        relay.secrets.iter().find(|it| seal(it, key, address) == *given)?;
        let known = self.peers.get_mut(&key)?;
        let ip = Ipv6Addr::from(*ip).to_canonical();
        known.heard = Some(SocketAddr::new(ip, u16::from_be_bytes([*high, *low])));
        if known.relay.is_none_or(|(it, at)| it == from || now >= at + RELAY_TRUSTED_TIME) {
            known.relay = Some((from, now));
        }
        Some(Relayed::Deliver(self.stand_in(key)?, rest.to_vec()))
    }
}

fn seal(secret: &[u8; 16], sender: NodeKey, address: &[u8]) -> [u8; SEAL_BYTES] {
    let digest = Digest::of(&[secret, &sender.digest().as_bytes()[..], address].concat());
    std::array::from_fn(|at| digest.as_bytes()[at])
}

/// Unwraps any packet of a neighbour, for fuzz targets. A relay must never send it back.
pub fn fuzz_relay(packet: &[u8]) {
    let at = |number: u8| SocketAddr::from(([203, 0, 113, number], 9004));
    let shared = SharedPaths::new(at(0), OtherAddresses::new());
    let mut paths = shared.lock();
    for number in 1..=2 {
        let key = NodeKey::from_digest(Digest::from_bytes([number; 32]));
        let neighbour = Neighbour { address: at(number), is_core: true, secrets: vec![[7; 16]] };
        paths.set_listed(key, at(number));
        paths.set_neighbour(key, Some(neighbour));
    }
    if let Some(Relayed::PassOn(to, _)) = paths.unwrap(at(1), packet, Instant::now()) {
        assert_eq!(to, at(2));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_serves_only_its_neighbours_and_only_a_core_node_is_believed() {
        let key = |number: u8| NodeKey::from_digest(Digest::of(&[number]));
        let at = |number: u8| SocketAddr::from(([203, 0, 113, number], 9004));
        let node = |neighbours: &[u8], is_core| {
            let paths = SharedPaths::new(at(0), OtherAddresses::new());
            for number in 1..=3 {
                paths.lock().set_listed(key(number), ([10, 0, 0, number], 9004).into());
                let neighbour = Neighbour { address: at(number), is_core, secrets: vec![[7; 16]] };
                let neighbour = neighbours.contains(&number).then_some(neighbour);
                paths.lock().set_neighbour(key(number), neighbour);
            }
            paths
        };
        let (one, relay, three) = (node(&[2], true), node(&[1, 3], true), node(&[2], true));
        let now = Instant::now();
        let (_, stand_in) = one.lock().candidates(key(3)).pop().unwrap();
        let (header, relays) = one.lock().wrap(stand_in, now);
        assert_eq!(relays, [at(2)]);
        let packet = [&header[..], b"@QUIC"].concat();
        assert_eq!(relay.lock().unwrap(at(9), &packet, now), None, "from a stranger");
        let Some(Relayed::PassOn(to, passed)) = relay.lock().unwrap(at(1), &packet, now) else {
            panic!("it is not passed on");
        };
        assert_eq!(to, at(3));
        assert_eq!(node(&[2], false).lock().unwrap(at(2), &passed, now), None, "from an agent");
        for end in 0..passed.len() - 5 {
            let mut forged = passed.clone();
            forged[end] ^= 4;
            assert_eq!(three.lock().unwrap(at(2), &passed[..end], now), None);
            assert!(end == 0 || three.lock().unwrap(at(2), &forged, now).is_none());
        }
        let Some(Relayed::Deliver(from, inner)) = three.lock().unwrap(at(2), &passed, now) else {
            panic!("it is not delivered");
        };
        assert_eq!((three.lock().real_address(from), &inner[..]), (at(1), &b"@QUIC"[..]));
        let paths: Vec<_> = three.lock().candidates(key(1)).iter().map(|it| it.0).collect();
        assert_eq!(paths, [Path::Listed, Path::Other, Path::Relayed]);
    }

    #[test]
    fn a_relay_reads_and_writes_its_golden_bytes() {
        let at = |number: u8| SocketAddr::from(([203, 0, 113, number], 9004));
        let paths = SharedPaths::new(at(0), OtherAddresses::new());
        for number in 1..=2 {
            let key = NodeKey::from_digest(Digest::from_bytes([number; 32]));
            let (address, secrets) = (at(number), vec![[7; 16]]);
            paths.lock().set_listed(key, address);
            paths.lock().set_neighbour(key, Some(Neighbour { address, is_core: true, secrets }));
        }
        let packet = [&b"\x01"[..], &[2; 32], b"@QUIC"].concat();
        let address = b"\0\0\0\0\0\0\0\0\0\0\xff\xff\xcb\0\x71\x01\x23\x2c";
        let seal = b"\x3c\xf0\x39\x70\xf7\xf4\x8a\x86";
        let passed = [&b"\x02"[..], &[1; 32], address, seal, b"@QUIC"].concat();
        let relayed = paths.lock().unwrap(at(1), &packet, Instant::now());
        assert_eq!(relayed, Some(Relayed::PassOn(at(2), passed)));
    }
}
