//! Many instances at once.

use std::time::Instant;

use conduct_model::SortedSet;
use conduct_model::runtime::RuntimeEvent;
use conduct_tests::runs_long_tests;

use crate::host::{Host, next_instance};
use crate::tools::alive;

#[tokio::test]
async fn many_instances_run_at_once_and_leave_nothing() {
    let count = if runs_long_tests() { 200 } else { 40 };
    let mut host = Host::new().await;
    // They have no endpoint: a test has but twenty ports.
    let conf = format!(
        "{} components.one {{ description = x, file-system-type = universal, endpoints {{}}
          start-command = [sleep, \"1000\"] }}",
        crate::host::CONF
    );
    let mut packing = crate::host::packing();
    packing.bytes("bundle.conf", conduct_bundle::archive::Mode::FILE, conf).unwrap();
    let bundle = conduct_model::BundleId::plain(host.folder.store(&packing));
    let started_at = Instant::now();
    let mut waiting = SortedSet::new();
    for _ in 0..count {
        let instance = next_instance();
        for order in host.orders(instance, bundle, None, Vec::new()) {
            host.runtime.order(order);
        }
        waiting.insert(instance);
    }
    let all = waiting.clone();
    let mut pids = Vec::new();
    while !waiting.is_empty() {
        let (instance, pid) = host
            .wait(|event| match event {
                RuntimeEvent::Launched { instance, pid, .. } => Some((*instance, *pid)),
                _ => None,
            })
            .await;
        waiting.remove(&instance);
        pids.push(pid);
    }
    println!("{count} instances launched in {:?}", started_at.elapsed());
    assert!(pids.iter().all(|pid| alive(*pid)));
    for instance in &all {
        host.stop(*instance, conduct_model::Span::secs(5));
    }
    let started_at = Instant::now();
    for _ in &all {
        host.wait(|event| matches!(event, RuntimeEvent::Ended { .. }).then_some(())).await;
    }
    println!("{count} instances ended in {:?}", started_at.elapsed());
    assert!(!pids.into_iter().any(alive));
    host.wait_until_nothing_is_left().await;
}
