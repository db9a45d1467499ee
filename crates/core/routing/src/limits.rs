//! Rate limits, by the generic cell rate algorithm: one time for each client stands for its bucket of
//! tokens.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use conduct_model::{Rate, RateLimit, SortedMap};

/// Further clients of a service share one bucket until others have been idle for long enough.
const CLIENTS_MAX: usize = 50_000;
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

/// Counts the requests to one service. Times are measured from any fixed moment.
#[derive(Debug, Default)]
pub struct Limiter {
    /// When each bucket is full again.
    service: Duration,
    clients: SortedMap<IpAddr, Duration>,
    other_clients: Duration,
    next_cleanup: Duration,
}

impl Limiter {
    /// Counts a request, or says how long the client has to wait. A refused request does not count.
    pub fn admit(
        &mut self,
        now: Duration,
        limit: &RateLimit,
        client: IpAddr,
    ) -> Result<(), Duration> {
        if now >= self.next_cleanup {
            self.clients.retain(|_, full_at| *full_at > now);
            self.next_cleanup = now + CLEANUP_INTERVAL;
        }
        let service = limit.per_service.map(|rate| take(now, self.service, rate)).transpose()?;
        if let Some(rate) = limit.per_client {
            let client = network_of(client);
            let full_at = match self.clients.len() < CLIENTS_MAX {
                true => self.clients.entry(client).or_default(),
                false => self.clients.get_mut(&client).unwrap_or(&mut self.other_clients),
            };
            *full_at = take(now, *full_at, rate)?;
        }
        self.service = service.unwrap_or_default();
        Ok(())
    }
}

/// Takes a token from a bucket that is full at `full_at`.
fn take(now: Duration, full_at: Duration, rate: Rate) -> Result<Duration, Duration> {
    let period = Duration::from_millis(rate.period().as_millis());
    let next = full_at.max(now) + period / rate.requests.get();
    match next.checked_sub(now + period) {
        None | Some(Duration::ZERO) => Ok(next),
        Some(wait) => Err(wait),
    }
}

/// With IPv6, one client has a whole network of 64 bits.
pub fn network_of(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_its_burst_and_then_its_rate_and_its_refused_requests_cost_others_nothing() {
        let limit = RateLimit { per_client: "2/s".parse().ok(), per_service: "5/s".parse().ok() };
        let mut limiter = Limiter::default();
        let mut wait = |millis, client: &str| {
            let admitted =
                limiter.admit(Duration::from_millis(millis), &limit, client.parse().unwrap());
            admitted.err().map_or(0, |it| it.as_millis())
        };
        assert_eq!([0; 4].map(|at| wait(at, "10.0.0.1")), [0, 0, 500, 500]);
        assert_eq!(
            ["2001:db8::1", "2001:db8::2", "2001:db8::3"].map(|it| wait(0, it)),
            [0, 0, 500]
        );
        assert_eq!([0; 2].map(|at| wait(at, "10.0.0.2")), [0, 200]);
        assert_eq!([499, 500, 500].map(|at| wait(at, "10.0.0.1")), [1, 0, 500]);
    }

    #[test]
    fn many_clients_take_limited_memory() {
        let limit = RateLimit { per_client: "1/h".parse().ok(), per_service: None };
        let mut limiter = Limiter::default();
        let clients = (0..CLIENTS_MAX as u32 + 9).map(|it| IpAddr::from(it.to_be_bytes()));
        let admitted =
            clients.filter(|it| limiter.admit(Duration::ZERO, &limit, *it).is_ok()).count();
        assert_eq!((admitted, limiter.clients.len()), (CLIENTS_MAX + 1, CLIENTS_MAX));
    }
}
