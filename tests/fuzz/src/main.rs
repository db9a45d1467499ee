//! One libFuzzer program for all parsers of outside input. `cargo xtask fuzz` builds and runs it.
//!
//! `CONDUCT_FUZZ_TARGET` names the target; without it, the program lists all names. If
//! `CONDUCT_FUZZ_SEEDS` names a folder, the program first writes its valid examples there.
//! A parser may refuse an input. A panic, a hang and too much memory are findings.
#![no_main]

mod archives;
mod cluster;
#[cfg(feature = "daemon")]
mod daemon;
mod network;
mod support;
mod texts;

use std::path::Path;
use std::sync::OnceLock;
use std::{env, fs, process};

use support::Target;

const TABLES: &[&[Target]] = &[
    archives::TARGETS,
    cluster::TARGETS,
    network::TARGETS,
    texts::TARGETS,
    #[cfg(feature = "daemon")]
    daemon::TARGETS,
];

static CHOSEN: OnceLock<fn(&[u8])> = OnceLock::new();

fn choose() {
    let mut targets = TABLES.iter().copied().flatten();
    let Ok(name) = env::var("CONDUCT_FUZZ_TARGET") else {
        targets.for_each(|it| println!("{}", it.name));
        process::exit(0);
    };
    let Some(target) = targets.find(|it| it.name == name) else {
        eprintln!("error: there is no target {name}");
        process::exit(2);
    };
    if let Some(folder) = env::var_os("CONDUCT_FUZZ_SEEDS") {
        let seeds = (target.seeds)();
        assert!(!seeds.is_empty(), "{name} has no examples");
        for (number, seed) in seeds.iter().enumerate() {
            let path = Path::new(&folder).join(format!("seed-{number}"));
            fs::write(path, seed).expect("the folder for seeds exists");
        }
    }
    CHOSEN.get_or_init(|| target.run);
}

fn run(bytes: &[u8]) {
    CHOSEN.get().expect("a target was chosen")(bytes);
}

libfuzzer_sys::fuzz_target!(init: choose(), |bytes: &[u8]| run(bytes));
