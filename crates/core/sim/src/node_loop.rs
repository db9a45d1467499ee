//! Simulates the daemon's event loop. Each step takes CPU time, and the inputs that arrive meanwhile
//! wait in bounded queues. A node with too little CPU therefore responds late and drops packets.

use std::collections::VecDeque;

use conduct_node::{Effect, EventKind, Input};

use crate::time::SimTime;

/// Capacities of the daemon's queues for network input. The real transport holds further frames at
/// the sender, and drops them there.
const DATAGRAMS_MAX: usize = 256;
const FRAMES_MAX: usize = 4096;
const DATAGRAM_BURST_MAX: usize = 32;

/// Estimated CPU time of an optimized build, including the work that a step causes on other threads.
const STEP_MICROS: u64 = 20;
const PACKET_MICROS: u64 = 30;
const KIB_MICROS: u64 = 20;
const COMMIT_MICROS: u64 = 200;
const EVENT_MICROS: u64 = 50;

#[derive(Default)]
pub(crate) struct NodeLoop {
    pub(crate) busy_until: SimTime,
    datagrams: VecDeque<Input>,
    frames: VecDeque<Input>,
    disk: VecDeque<Input>,
    local: VecDeque<Input>,
    /// Number of datagrams handled since the last other input.
    burst: usize,
    turn: usize,
}

impl NodeLoop {
    pub(crate) fn has_inputs(&self) -> bool {
        self.datagrams.len() + self.frames.len() + self.disk.len() + self.local.len() > 0
    }

    /// Returns false if the input was dropped.
    pub(crate) fn push(&mut self, input: Input) -> bool {
        let (queue, capacity) = match input {
            Input::Datagram { .. } => (&mut self.datagrams, DATAGRAMS_MAX),
            Input::Frame { .. } => (&mut self.frames, FRAMES_MAX),
            Input::Link { .. } => (&mut self.frames, usize::MAX),
            Input::Stored(_) | Input::StoreFailed { .. } => (&mut self.disk, usize::MAX),
            Input::Timer if self.local.contains(&Input::Timer) => return true,
            _ => (&mut self.local, usize::MAX),
        };
        let fits = queue.len() < capacity;
        if fits {
            queue.push_back(input);
        }
        fits
    }

    pub(crate) fn pop(&mut self) -> Option<Input> {
        if self.burst < DATAGRAM_BURST_MAX && !self.datagrams.is_empty() {
            self.burst += 1;
            return self.datagrams.pop_front();
        }

        self.burst = 0;
        let queues = [&mut self.frames, &mut self.disk, &mut self.local];
        let next = (0..queues.len()).find_map(|_| {
            self.turn = (self.turn + 1) % queues.len();
            queues[self.turn].pop_front()
        });
        next.or_else(|| self.datagrams.pop_front())
    }
}

pub(crate) fn input_micros(input: &Input) -> u64 {
    match input {
        Input::Datagram { bytes, .. } | Input::Frame { bytes, .. } => {
            STEP_MICROS + packet_micros(bytes)
        }
        _ => STEP_MICROS,
    }
}

pub(crate) fn effect_micros(effect: &Effect) -> u64 {
    match effect {
        Effect::Datagram { bytes, .. } | Effect::Frame { bytes, .. } => packet_micros(bytes),
        Effect::Persist { .. } => COMMIT_MICROS,
        // The warning is free, so that runs with and without clock jumps stay comparable.
        Effect::Publish(event) if matches!(event.kind, EventKind::ClockSkew { .. }) => 0,
        Effect::Publish(_) => EVENT_MICROS,
        _ => 0,
    }
}

/// The size is rounded down, so that the encoded length of a timestamp rarely affects the timing.
fn packet_micros(bytes: &[u8]) -> u64 {
    PACKET_MICROS + bytes.len() as u64 / 1024 * KIB_MICROS
}
