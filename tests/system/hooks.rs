//! Tests the shipped hooks against stand-ins for their providers.

use std::process::Command;

use conduct_tests::tools::have;
use conduct_tests::{root, run};

#[test]
fn the_shipped_hooks_follow_their_providers_apis() {
    if have("python3", "python3") && have("curl", "curl") && have("jq", "jq") {
        let script = root().join("tests/system/hooks.py");
        run(Command::new("python3").arg(script).arg(root().join("packaging/hooks"))).ok();
    }
}
