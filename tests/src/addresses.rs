//! Allocates loopback addresses and ports that no other test on the host uses.

use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

/// UDP port that is bound to mark an address block as reserved.
const RESERVATION_PORT: u16 = 19_005;
const RESERVATION_HOST: u8 = 250;

/// Second octet of the first address block. Addresses below 127.100.0.0 are left for manual use.
const SECOND_OCTET_MIN: u32 = 100;
const SECOND_OCTET_COUNT: u32 = 100;

/// Reserves a TCP port on 127.0.0.1 for the test to bind later. The port is below the ephemeral
/// range, so the kernel cannot assign it to another test in the meantime.
pub fn free_port() -> SocketAddr {
    let mut ports = (16_000..19_000).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    // Binding the same UDP port holds the reservation until this process exits.
    let free = ports.find(|address| {
        UdpSocket::bind(address).map(std::mem::forget).is_ok()
            && TcpStream::connect(address).is_err()
    });
    free.expect("a port is free")
}

/// A block of 249 loopback addresses, reserved until it is dropped.
#[derive(Debug)]
pub struct Addresses {
    second: u8,
    third: u8,
    _reservation: UdpSocket,
}

impl Addresses {
    /// Reserves a free block of loopback addresses.
    pub fn reserve() -> Addresses {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let blocks = SECOND_OCTET_COUNT * 256;
        // Each process starts at a different block, so that the first attempt usually succeeds.
        let start = std::process::id().wrapping_mul(37) % blocks;
        for _ in 0..blocks {
            let index = (start + NEXT.fetch_add(1, Ordering::Relaxed)) % blocks;
            let second = (SECOND_OCTET_MIN + index / 256) as u8;
            let third = (index % 256) as u8;
            let reservation = Ipv4Addr::new(127, second, third, RESERVATION_HOST);
            if let Ok(reservation) = UdpSocket::bind((reservation, RESERVATION_PORT)) {
                return Addresses { second, third, _reservation: reservation };
            }
        }
        panic!("no block of loopback addresses is free");
    }

    /// Returns the prefix of all addresses in this block, such as `127.100.7.`.
    pub fn prefix(&self) -> String {
        format!("127.{}.{}.", self.second, self.third)
    }

    /// Returns the address in this block whose last octet is `number` (1 to 249).
    pub fn ip(&self, number: u8) -> Ipv4Addr {
        assert!((1..RESERVATION_HOST).contains(&number), "a block has 249 addresses");
        Ipv4Addr::new(127, self.second, self.third, number)
    }
}
