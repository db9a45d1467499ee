//! Commands of the project, with aliases in `.cargo/config.toml`.
//!
//! Uses only the standard library, so that it compiles quickly.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the program prints its results")]

mod bundles;
mod command;
mod demo;
mod dist;
mod figures;
mod files;
mod fuzz;
mod manual;
mod simulate;
mod site;
mod tools;
mod verify;
mod versions;

use std::process::ExitCode;

const USAGE: &str = "\
usage:
  cargo verify [LAYER…]     check everything, or only the layers named (cargo verify -- --list)
  cargo verify --quick      format, lints, unit tests and 50 simulated clusters: a few minutes
  cargo sim [-- ARGS…]      run the simulator (cargo sim -- --help)
  cargo soak [MINUTES]      simulate new seeds for some minutes (default 60), then all tests in full
  cargo soak --real MINUTES five real daemons under load and faults (root on Debian): docs/simulation.md
  cargo soak --server       test the package on a stock Debian server in QEMU (root on Debian)
  cargo soak --fuzz SECONDS fuzz each parser for so long, or the targets named after the number
  cargo soak --versions MINUTES
                            run an older and a newer build in one cluster, also under faults
  cargo bundles [--release] build the demo application and pack its bundles
  cargo figures [-- NAME…]  measure real daemons and print the results with their targets
  cargo dist-all [--help]   build the packages of a release
  cargo site                build the documentation as a website, and check its links
  cargo demo [-- --stop]    start a sandbox with the demo application, or stop it";

fn main() -> ExitCode {
    let mut words = std::env::args().skip(1);
    let task = words.next().unwrap_or_default();
    let rest: Vec<String> = words.skip_while(|word| word == "--").collect();
    let outcome = match task.as_str() {
        "verify" => verify::run(&rest),
        "sim" => simulate::sim(&rest),
        "bundles" => bundles::run(&rest),
        "soak" => simulate::soak(&rest),
        "demo" => demo::run(&rest),
        "figures" => figures::run(&rest),
        "dist-all" => dist::run(&rest),
        "site" => site::run(&rest),
        "help" | "--help" | "-h" => {
            println!("{USAGE}");
            Ok(())
        }
        other => Err(format!("unknown command {other:?}\n{USAGE}")),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("error: {why}");
            ExitCode::FAILURE
        }
    }
}
