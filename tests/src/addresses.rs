//! Loopback addresses that no other test on this machine uses.

use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

/// A bound socket at this address reserves the block.
const RESERVATION_PORT: u16 = 19_005;
const RESERVATION_HOST: u8 = 250;

/// Blocks use addresses from 127.100.0.0 on. Lower addresses are left to people.
const FIRST: u32 = 100;
const SECONDS: u32 = 100;

/// A TCP port of 127.0.0.1 that stays free until the test binds it. The kernel could give a port that
/// it has assigned to the next test, so this one is below its range.
pub fn free_port() -> SocketAddr {
    let mut ports = (16_000..19_000).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    // The same port for UDP reserves it until this process ends.
    let free = ports.find(|it| {
        UdpSocket::bind(it).map(std::mem::forget).is_ok() && TcpStream::connect(it).is_err()
    });
    free.expect("a port is free")
}

/// A block of 249 addresses, reserved until it is dropped.
#[derive(Debug)]
pub struct Addresses {
    second: u8,
    third: u8,
    _reservation: UdpSocket,
}

impl Addresses {
    /// Reserves a free block.
    pub fn reserve() -> Addresses {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let blocks = SECONDS * 256;
        // Processes start at different blocks, so that most attempts succeed at once.
        let begin = std::process::id().wrapping_mul(37) % blocks;
        for _ in 0..blocks {
            let at = (begin + NEXT.fetch_add(1, Ordering::Relaxed)) % blocks;
            let (second, third) = ((FIRST + at / 256) as u8, (at % 256) as u8);
            let reservation = Ipv4Addr::new(127, second, third, RESERVATION_HOST);
            if let Ok(reservation) = UdpSocket::bind((reservation, RESERVATION_PORT)) {
                return Addresses { second, third, _reservation: reservation };
            }
        }
        panic!("no block of loopback addresses is free");
    }

    /// An address of the block. Numbers start at 1.
    pub fn ip(&self, number: u8) -> Ipv4Addr {
        assert!((1..RESERVATION_HOST).contains(&number), "a block has 249 addresses");
        Ipv4Addr::new(127, self.second, self.third, number)
    }
}
