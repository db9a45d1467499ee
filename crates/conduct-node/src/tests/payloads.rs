//! Every version reads what the first one wrote, although records have got fields since.

use std::fmt::Debug;

use conduct_scheduler::{Cause, Offer, Phase, ReportedInstance, Revision, Seed, Termination};
use conduct_state::codec;
use serde::de::DeserializeOwned;

use super::instances::assignment;
use super::*;
use crate::cluster::{DesiredScale, Endpoint, ListedInstance, NodeReport, SetObject};

/// For each payload its name and the bytes of the first version. Never change a line.
const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/payloads.txt");

/// Returns the line of a payload that is not in the file yet.
fn check<T>(name: &str, value: &T) -> Option<String>
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let file = std::fs::read_to_string(FILE).expect("the file is there");
    let line = file.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let Some(line) = line else {
        return Some(format!("{name}: {:?}", codec::encode(value)));
    };
    let bytes = line.trim_matches(['[', ']']).split(", ");
    let bytes: Vec<u8> = bytes.map(|byte| byte.parse().expect("a byte")).collect();
    // A field that came later has to be empty in `value`.
    assert_eq!(codec::decode_record::<T>(&bytes).as_ref(), Ok(value), "{name}");
    None
}

#[test]
fn payloads_of_the_first_version_are_still_read() {
    let (bundle, request) = (BundleId::plain(Digest::of(b"web")), RequestId::from_u128(5));
    let mut web = Descriptor::clone(&descriptor("web"));
    web.tags = vec!["1.4".to_owned()];
    let endpoint = Endpoint { protocol: "http".to_owned(), bind_port: 80, ..Endpoint::default() };
    web.endpoints.insert("web".to_owned(), endpoint);
    let load = LoadedBundle {
        by: key(1),
        request,
        at: Wall::from_millis(7),
        bundle_bytes: 100,
        configuration_bytes: 0,
        descriptor: Arc::new(web),
    };
    let scale = DesiredScale {
        request,
        affinity: Some(bundle),
        replaced: vec![request],
        overtook: Vec::new(),
        scale_before_stop: 0,
    };
    let report = NodeReport {
        address: config(1).address,
        duty: Duty::Both,
        build: "1.0".to_owned(),
        routing: None,
        offer: Offer { capacity: config(1).capacity, ..Offer::default() },
        tunnel: None,
        platform: String::new(),
    };
    let instance = |n: u128, state| ListedInstance {
        scheduled: ReportedInstance {
            id: InstanceId::from_u128(n),
            bundle,
            state,
            revision: Revision { generation: 1, change: 2 },
            address: Some(Arc::new(Seed {
                host: [10, 0, 0, 1].into(),
                endpoints: std::collections::BTreeMap::new(),
            })),
            is_outdated: false,
        },
        pid: Some(7),
        since: Wall::from_millis(9),
        bind_ports: std::collections::BTreeMap::new(),
        fails_check: false,
        passed_names: 0,
        address: None,
    };
    let ended = Termination {
        cause: Cause::Exited(1),
        was_ready: true,
        daemon_away: false,
        lasted: conduct_model::Span::secs(3),
    };
    let instances = vec![
        instance(1, crate::InstanceState::Ended(ended)),
        instance(2, crate::InstanceState::Ready),
    ];
    let ids = [1, 2].map(InstanceId::from_u128);
    let assignment = assignment(3, &ids.map(|id| (id, Phase::Running)));
    let lines = [
        check("load", &load),
        check("scale", &scale),
        check("report", &report),
        check("instances", &instances),
        check("assignment", &assignment),
        check("object", &SetObject { request, value: Some(vec![1, 2]) }),
    ];
    let lines: Vec<String> = lines.into_iter().flatten().collect();
    assert!(lines.is_empty(), "add to {FILE}:\n{}", lines.join("\n"));
}
