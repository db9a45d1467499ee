//! `conductd`: one node of a cluster. Each command has its file in `commands`; `conductd run` starts in
//! `commands/run.rs`.

mod addresses;
mod service;
mod suspicious_settings;

mod commands {
    pub(crate) mod config;
    pub(crate) mod doctor;
    pub(crate) mod drain;
    pub(crate) mod init;
    pub(crate) mod join;
    pub(crate) mod leave;
    pub(crate) mod run;
    pub(crate) mod token;
    pub(crate) mod undrain;
    pub(crate) mod unit;
    pub(crate) mod upgrade;
}

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use conduct_daemon::{EXIT_CONFIG, report_error};
use conductd::settings;

use crate::commands::{
    config, doctor, drain, init, join, leave, run, token, undrain, unit, upgrade,
};
use crate::settings::SettingsArgs;

/// The allocator of musl has one lock for all threads, and the proxy allocates on each of them.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Run and manage one node of a cluster
#[derive(Parser)]
#[command(name = "conductd", version)]
struct Cli {
    #[command(flatten)]
    settings: SettingsArgs,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    Run(run::Args),
    Init(init::Args),
    Token(token::Args),
    Join(join::Args),
    Drain(drain::Args),
    Undrain(undrain::Args),
    Leave(leave::Args),
    #[command(visible_alias = "reload")]
    Upgrade(upgrade::Args),
    Doctor(doctor::Args),
    Unit(unit::Args),
    Config(config::Args),
}

fn main() -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    // The same program supervises instances.
    if let Some(code) = conduct_runtime::run_helper(&words) {
        return code;
    }
    if let Some(code) = conduct_daemon::run_ingress_process(&words) {
        return code;
    }
    if words.len() == 2 && words[1] == "pull" {
        return conduct_daemon::pull_main();
    }
    // RUST_BACKTRACE is meant for panics. A backtrace of each failed call would overload a large cluster.
    #[expect(unsafe_code, reason = "the standard library has no other switch")]
    // SAFETY: there is no other thread yet.
    unsafe {
        std::env::set_var("RUST_LIB_BACKTRACE", "0");
    }
    // Containers have other users, and must read their control groups. What is private gets its own mode.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    let cli = Cli::parse_from(move_settings(words));
    let settings = &cli.settings;
    let outcome = match cli.command.unwrap_or(Command::Run(run::Args::default())) {
        Command::Run(args) => run::run(&args, settings).inspect_err(report_error),
        Command::Init(args) => init::run(&args, settings),
        Command::Token(args) => token::run(&args, settings),
        Command::Join(args) => join::run(&args, settings),
        Command::Drain(args) => drain::run(&args, settings),
        Command::Undrain(_) => undrain::run(settings),
        Command::Leave(args) => leave::run(&args, settings),
        Command::Upgrade(args) => upgrade::run(&args, settings),
        Command::Doctor(args) => doctor::run(&args, settings),
        Command::Unit(_) => unit::run(settings),
        Command::Config(args) => config::run(&args, settings),
    };
    outcome.unwrap_or_else(|error| {
        // Nobody can be told if this fails.
        let _ = writeln!(io::stderr(), "error: {error:#}");
        ExitCode::from(EXIT_CONFIG)
    })
}

/// Clap keeps only the last of an argument that stands before the command and after it. Both are meant,
/// so the first ones are moved behind the command.
fn move_settings(words: Vec<OsString>) -> Vec<OsString> {
    let mut words = words.into_iter();
    let mut front: Vec<OsString> = words.next().into_iter().collect();
    let mut moved = Vec::new();
    while let Some(word) = words.next() {
        let text = word.to_string_lossy().into_owned();
        match text.as_str() {
            "-D" => moved.extend([Some(word), words.next()].into_iter().flatten()),
            "--config" => front.extend([Some(word), words.next()].into_iter().flatten()),
            text if text.starts_with("-D") => moved.push(word),
            text if text.starts_with('-') => front.push(word),
            _ => {
                front.push(word);
                break;
            }
        }
    }
    front.into_iter().chain(moved).chain(words).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_before_a_command_and_after_it_are_all_read() {
        for (words, overrides) in [
            ("conductd -Da=1 run -Db=2", &["a=1", "b=2"][..]),
            ("conductd -D a=1 --config x run -D b=2", &["a=1", "b=2"]),
            ("conductd -Da=1", &["a=1"]),
            ("conductd run -Da=1 -Db=2", &["a=1", "b=2"]),
        ] {
            let words = words.split(' ').map(OsString::from).collect();
            let cli = Cli::try_parse_from(move_settings(words)).unwrap();
            assert_eq!(cli.settings.overrides, overrides);
        }
    }
}
