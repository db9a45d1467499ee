//! QUIC congestion controller that recovers quickly from network partitions.
//!
//! During a partition, unacknowledged data can fill the congestion window. QUIC then sends only
//! with exponential backoff, so a 7 s partition could cause a 14 s outage. This controller wraps
//! CUBIC, but always allows sending after a short idle period.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// Once a QUIC connection has sent nothing for this long, it may send one batch of packets even if
/// its congestion window is full.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);
/// An effectively unlimited congestion window, larger than any connection's data in flight.
const OPEN_WINDOW_BYTES: u64 = 1 << 30;

pub(crate) struct CongestionControllerFactory;

impl ControllerFactory for CongestionControllerFactory {
    fn build(self: Arc<Self>, now: Instant, mtu_bytes: u16) -> Box<dyn Controller> {
        let cubic = Arc::new(CubicConfig::default()).build(now, mtu_bytes);
        Box::new(CongestionController { cubic, sent_at: now })
    }
}

struct CongestionController {
    cubic: Box<dyn Controller>,
    sent_at: Instant,
}

impl Controller for CongestionController {
    fn window(&self) -> u64 {
        // Quinn takes its time from Tokio, whose clock tests can replace.
        let stalled_for = tokio::time::Instant::from_std(self.sent_at).elapsed();
        if stalled_for < STALL_TIMEOUT { self.cubic.window() } else { OPEN_WINDOW_BYTES }
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet: u64) {
        self.sent_at = now;
        self.cubic.on_sent(now, bytes, last_packet);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, idle: bool, rtt: &RttEstimator) {
        self.cubic.on_ack(now, sent, bytes, idle, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, bytes: u64, idle: bool, last_packet: Option<u64>) {
        self.cubic.on_end_acks(now, bytes, idle, last_packet);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent: bool,
        lost_bytes: u64,
    ) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu_bytes: u16) {
        self.cubic.on_mtu_update(mtu_bytes);
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(CongestionController { cubic: self.cubic.clone_box(), sent_at: self.sent_at })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
