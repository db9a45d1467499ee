//! Simulates the daemon's event loop. Each step takes CPU time, and the inputs that arrive meanwhile
//! wait in bounded queues. A node with too little CPU therefore responds late and drops packets.

use std::collections::VecDeque;

use conduct_node::{Effect, Input};

use crate::time::{SimTime, micros};
use crate::world::{Requires, World};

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
    busy_until: SimTime,
    datagrams: VecDeque<Input>,
    frames: VecDeque<Input>,
    disk: VecDeque<Input>,
    local: VecDeque<Input>,
    /// Number of datagrams handled since the last other input.
    burst: usize,
    turn: usize,
}

impl NodeLoop {
    fn has_inputs(&self) -> bool {
        self.datagrams.len() + self.frames.len() + self.disk.len() + self.local.len() > 0
    }

    /// Returns false if the input was dropped.
    fn push(&mut self, input: Input) -> bool {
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

    fn pop(&mut self) -> Option<Input> {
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

impl World {
    /// Limits the daemon on `node` to `1 / divisor` of a CPU.
    pub fn throttle(&mut self, node: usize, divisor: u64) {
        self.machines[node].cpu_divisor = divisor;
        self.record_disruption(node);
    }

    /// Feeds an input to the node, or queues it if the node is busy.
    pub(crate) fn step(&mut self, node: usize, input: Input) {
        let now = self.now;
        let Some(node_loop) = self.node_loop(node) else { return };
        let is_scheduled = node_loop.has_inputs();
        if !is_scheduled && node_loop.busy_until <= now {
            return self.execute_step(node, input);
        }

        if !node_loop.push(input) {
            self.coverage.count("input dropped");
        }
        if !is_scheduled {
            self.schedule_next_step(node);
        }
    }

    fn schedule_next_step(&mut self, node: usize) {
        let requires = Requires::Generation(self.machines[node].generation);
        let Some(node_loop) = self.node_loop(node).filter(|node_loop| node_loop.has_inputs())
        else {
            return;
        };

        let at = node_loop.busy_until;
        self.schedule_event(at.max(self.now), node, requires, |world, node| {
            if let Some(input) = world.node_loop(node).and_then(NodeLoop::pop) {
                world.execute_step(node, input);
                world.schedule_next_step(node);
            }
        });
    }

    pub(crate) fn charge_input(&mut self, node: usize, input: &Input) {
        let packet = match input {
            Input::Datagram { bytes, .. } | Input::Frame { bytes, .. } => packet_micros(bytes),
            _ => 0,
        };
        self.charge(node, STEP_MICROS + packet);
    }

    pub(crate) fn charge_effect(&mut self, node: usize, effect: &Effect) {
        let machine = &mut self.machines[node];
        let cost = match effect {
            Effect::Datagram { bytes, .. } | Effect::Frame { bytes, .. } => {
                machine.payload_bytes += bytes.len() as u64;
                packet_micros(bytes)
            }
            Effect::Persist { .. } => {
                machine.commits += 1;
                COMMIT_MICROS
            }
            Effect::Publish(_) => EVENT_MICROS,
            _ => return,
        };
        self.charge(node, cost);
    }

    fn charge(&mut self, node: usize, cpu_micros: u64) {
        let now = self.now;
        let duration = micros(cpu_micros * self.machines[node].cpu_divisor);
        if let Some(node_loop) = self.node_loop(node) {
            node_loop.busy_until = node_loop.busy_until.max(now) + duration;
        }
    }

    fn node_loop(&mut self, node: usize) -> Option<&mut NodeLoop> {
        Some(&mut self.machines[node].daemon.as_mut()?.node_loop)
    }
}

/// The size is rounded down, so that the encoded length of a timestamp rarely affects the timing.
fn packet_micros(bytes: &[u8]) -> u64 {
    PACKET_MICROS + bytes.len() as u64 / 1024 * KIB_MICROS
}
