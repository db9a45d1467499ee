//! The way between the two copies of a mirrored volume. DRBD has no encryption, and makes its connections
//! in the network of the machine. So it calls its router on loopback, and the routers use their tunnel:
//!
//! ```text
//! DRBD ─▶ 127.x.y.z:789 ─ router ═ WireGuard ═ router ─▶ 127.u.v.w:788 DRBD
//! ```
//!
//! Only one of the two copies calls. Two calls that cross would make DRBD begin again.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use conduct_model::{Digest, Subnet, VolumeCopy};
use serde::{Deserialize, Serialize};

use crate::namespace::nft;

/// Only root can listen at these.
const DEVICE_PORT: u16 = 788;
const RELAY_PORT: u16 = 789;

/// The upper half of the loopback addresses, without its last one.
const FIRST_IP: Ipv4Addr = Ipv4Addr::new(127, 128, 0, 0);
const IPS: u64 = (1 << 23) - 1;

/// One copy, as the network knows it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct MirrorEnd(pub(crate) u64);

/// A copy on this node, and the other one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MirrorPath {
    pub own: MirrorEnd,
    pub other: MirrorEnd,
    pub other_subnet: Subnet,
}

impl MirrorEnd {
    pub fn of(copy: &VolumeCopy) -> MirrorEnd {
        let digest = Digest::of(format!("{} {}", copy.volume, copy.epoch).as_bytes());
        MirrorEnd(digest.as_bytes()[..8].iter().fold(0, |all, it| all << 8 | u64::from(*it)))
    }

    pub fn id(self) -> u64 {
        self.0
    }

    /// Where its device listens.
    pub fn device(self) -> SocketAddr {
        (Ipv4Addr::from_bits(FIRST_IP.to_bits() + (self.0 % IPS) as u32), DEVICE_PORT).into()
    }

    /// Where its device looks for the other copy.
    pub fn relay(self) -> SocketAddr {
        SocketAddr::new(self.device().ip(), RELAY_PORT)
    }

    /// Other users of the machine, and instances in its network, must not pose as a copy.
    pub fn keep_users_out() -> io::Result<()> {
        let ports = format!("ip daddr {FIRST_IP}/9 tcp dport {{ {DEVICE_PORT}, {RELAY_PORT} }}");
        let rules = format!(
            "table ip conduct {{\nchain mirrors {{ type filter hook output priority 0; }}\n}}
             flush chain ip conduct mirrors
             add rule ip conduct mirrors {ports} tcp flags syn meta skuid != 0 reject\n"
        );
        nft(&rules).map(drop)
    }
}
