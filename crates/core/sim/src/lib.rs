//! Simulates a cluster in one thread: hours of faults in seconds.
//!
//! `conduct-node` decides without clocks, sockets, disks and threads. Here an event queue in
//! virtual time drives it. So every situation of a cluster can be produced, and repeated in the
//! same order. Only the binary uses the real clock and files.
//!
//! To read on: [`world`] has the cluster and its loop, [`faults`] the faults, [`checkers`] the
//! rules, [`mod@run`] plays one seed, and [`Sim`] is for scenarios in tests.

mod addresses;
mod agents;
mod archives;
mod bugs;
pub mod checkers;
mod clients;
mod daemon;
mod disk;
mod fact;
pub mod faults;
mod folders;
mod history;
mod instance;
mod machine;
mod mirrors;
mod network;
mod plan;
mod policies;
pub mod projects;
mod rollouts;
pub mod run;
mod runtime;
mod scenario;
mod time;
mod timeline;
pub mod trace;
mod transport;
mod views;
mod volumes;
pub mod world;

pub use bugs::Bug;
pub use disk::DiskFault;
pub use fact::{Coverage, Decision, Line, Recording, Violation};
pub use history::{OperationId, Outcome, Request, descriptor};
pub use instance::{Ending, Instance, Program, Start};
pub use machine::{Machine, Pause, address_of};
pub use network::Conditions;
pub use plan::Plan;
pub use scenario::{BundleSpec, Setup, Sim, bundle};
pub use time::{Dice, Moment, PerMillion, hours, micros, millis, mins, secs};
pub use views::{NodeView, Views};
pub use world::World;
