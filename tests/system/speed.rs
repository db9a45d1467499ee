//! Instances start and restart without unnecessary pauses.
//!
//! The limits are generous, because tests run unoptimised programs on busy machines. `cargo xtask bench`
//! measures exact times.

use std::time::Duration;

use conduct_tests::{Cluster, figures};

/// Times the limits for optimised programs on an idle machine.
const BUSY_FACTOR: u32 = 6;

#[test]
fn a_killed_instance_is_replaced_at_once() {
    let (cluster, id) = Cluster::running(1, 1);
    let restart = figures::restart(&cluster, &id);
    println!("{restart:?}");
    assert!(restart.seen <= Duration::from_millis(50) * BUSY_FACTOR, "{restart:?}");
    assert!(restart.healthy <= Duration::from_millis(500) * BUSY_FACTOR, "{restart:?}");
    let events = cluster[0].events(&id).unwrap();
    assert!(
        events.iter().any(|it| it.contains("SIGKILL") || it.contains("signal 9")),
        "{events:#?}"
    );
}

#[test]
fn instances_of_one_system_start_one_after_the_other_without_pauses() {
    let cluster = Cluster::start(1);
    let took = figures::start_in_sequence(&cluster, 20);
    println!("20 starts in sequence: {took:?}");
    assert!(took <= Duration::from_secs(5) * BUSY_FACTOR, "{took:?}");
}

#[test]
fn instances_of_different_systems_do_not_wait_for_each_other() {
    let cluster = Cluster::start(1);
    let ids = figures::load_systems(&cluster, 15);
    let took = figures::start_in_parallel(&cluster, &ids);
    println!("15 starts in parallel: {took:?}");
    assert!(took <= Duration::from_secs(3) * BUSY_FACTOR, "{took:?}");
}
