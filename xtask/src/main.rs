//! Development tasks for this repository, run through the aliases in `.cargo/config.toml`.
//!
//! The crate depends only on the standard library, so that it compiles quickly.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "xtask is a command-line tool")]

mod bench;
mod bundles;
mod command;
mod demo;
mod dist;
mod files;
mod fuzz;
mod manual;
mod simulate;
mod site;
#[cfg(test)]
mod style;
mod suites;
mod tools;
mod verify;
mod versions;

use std::process::ExitCode;

const USAGE: &str = "\
usage: cargo xtask COMMAND

  verify [--full]         run the tests without a daemon and those of the README, or all checks
  verify LAYER…           run some checks (--list shows them, --quick picks the fast ones, and
                          --rest those that --full adds)
  demo [--stop]           start or stop a local cluster with the demo application
  sim [ARGS…]             run the simulator (--help lists its options)
  soak [MINUTES]          simulate new seeds (default: 60 minutes), then run the long tests
  chaos MINUTES           inject faults into five real daemons under load (root on Debian)
  test-servers [CASE…]    test the packages on Debian servers in QEMU (root on Debian)
  test-versions MINUTES   run an older and a newer build in one cluster (root on Debian)
  differential DIR…       compare Compose projects under Docker and conduct (--help lists options)
  fuzz SECONDS [TARGET…]  fuzz each parser for this long (needs a C++ compiler; avoid root)
  bench [NAME…]           benchmark real daemons and compare the results with their targets
  bundles [--release]     build the demo application and pack its bundles
  dist-all [--help]       build the release packages
  site                    build the documentation website and check its links

Shortcuts: cargo verify, cargo demo, cargo sim";

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    let task = args.next().unwrap_or_default();
    let rest: Vec<String> = args.skip_while(|arg| arg == "--").collect();

    let outcome = match task.as_str() {
        "verify" => verify::run(&rest),
        "sim" => simulate::sim(&rest),
        "bundles" => bundles::run(&rest),
        "soak" => verify::soak(&rest),
        "chaos" => suites::chaos(&rest),
        "test-servers" => suites::test_servers(&rest),
        "test-versions" => versions::run(&rest),
        "differential" => suites::differential(&rest),
        "fuzz" => fuzz::run(&rest),
        "demo" => demo::run(&rest),
        "bench" => bench::run(&rest),
        "dist-all" => dist::run(&rest),
        "site" => site::run(&rest),
        "" | "help" | "--help" | "-h" => {
            println!("{USAGE}");
            Ok(())
        }
        other => Err(format!("unknown command {other:?}\n{USAGE}")),
    };

    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}
