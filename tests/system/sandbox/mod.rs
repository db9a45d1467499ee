//! Tests of the `sandbox` binary.

mod faults;
mod interrupts;
mod lifecycle;
mod multiple;
mod networks;

use std::fs;
use std::process::Child;

use conduct_tests::{CommandOutput, SandboxHome, eventually, holds};

#[track_caller]
fn wait_until(condition: &str, mut check: impl FnMut() -> bool) {
    eventually(condition, || holds(check(), false));
}

fn wait_for_output(child: Child) -> CommandOutput {
    child.wait_with_output().expect("the child is reaped").into()
}

/// Packs a bundle whose only component is the given shell script, and loads it.
fn load_script(home: &SandboxHome, name: &str, script: &str) {
    let dir = home.path().join(name);
    fs::create_dir_all(dir.join("main")).unwrap();
    fs::write(dir.join("main/run.sh"), script).unwrap();
    let conf = format!(
        "version = 1, name = {name}, compatibility-version = 1, system = {name}\n\
         system-version = 1, nr-of-cpus = 0.1, memory = 16 MiB, disk-space = 1 MB\n\
         roles = [web]\n\
         components.main {{\n\
           description = \"a test\", file-system-type = universal\n\
           start-command = [\"sh\", \"main/run.sh\"]\n\
           endpoints.web {{ bind-protocol = http, bind-port = 0, service-name = {name} }}\n\
         }}\n"
    );
    fs::write(dir.join("bundle.conf"), conf).unwrap();

    home.run_ok(&format!("bndl {name} -o {name}.zip"));
    home.run_ok(&format!("conduct load {name}.zip"));
}
