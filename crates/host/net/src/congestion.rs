//! How much a connection may send without an answer.
//!
//! During a split, what is sent in vain can fill QUIC's window. QUIC then sends only on a timer that
//! doubles, so a split of seven seconds could last fourteen. Here a connection may always send after a
//! short pause.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// After this long without a packet, one batch is sent whatever the window says.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// More than a connection ever has under way.
const OPEN_WINDOW_BYTES: u64 = 1 << 30;

pub(crate) struct Congestion;

impl ControllerFactory for Congestion {
    fn build(self: Arc<Self>, now: Instant, mtu_bytes: u16) -> Box<dyn Controller> {
        let cubic = Arc::new(CubicConfig::default()).build(now, mtu_bytes);
        Box::new(Window { cubic, sent_at: now })
    }
}

struct Window {
    cubic: Box<dyn Controller>,
    sent_at: Instant,
}

impl Controller for Window {
    fn window(&self) -> u64 {
        if self.sent_at.elapsed() < PAUSE_MAX { self.cubic.window() } else { OPEN_WINDOW_BYTES }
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

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, lasts: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, lasts, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu_bytes: u16) {
        self.cubic.on_mtu_update(mtu_bytes);
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Window { cubic: self.cubic.clone_box(), sent_at: self.sent_at })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
