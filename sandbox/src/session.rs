//! What every command gets, and how it ends.

use std::process::ExitCode;

use clap::ValueEnum;
use conduct_client::terminal::{Exit, Failure, OrFail as _, Output};
use serde::Serialize;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::place::Place;
use crate::record::command_for;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// For people, and for scripts that cut columns
    Table,
    /// One document, for programs
    Json,
}

/// How a command ended that did not fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ended {
    Done,
    /// As the program that it ran.
    Code(u8),
    /// By a signal, and nothing is left behind.
    Signal(u8),
}

impl From<Ended> for ExitCode {
    fn from(ended: Ended) -> ExitCode {
        match ended {
            Ended::Done => Exit::Done.into(),
            Ended::Code(code) => ExitCode::from(code),
            // As shells do.
            Ended::Signal(signal) => ExitCode::from(128 + signal),
        }
    }
}

/// What every command gets.
pub(crate) struct Session<'o> {
    pub(crate) place: Place,
    pub(crate) format: Format,
    pub(crate) output: &'o mut Output,
    pub(crate) interrupts: Interrupts,
}

impl Session<'_> {
    pub(crate) fn show(&mut self, text: &str, document: &impl Serialize) -> Result<(), Failure> {
        match self.format {
            Format::Table => self.output.print(text),
            Format::Json => {
                let document = serde_json::to_string_pretty(document);
                self.output.print(&(document.or_fail(Exit::Failed, "could not write JSON")? + "\n"))
            }
        }
    }

    /// A command line for the same sandbox.
    pub(crate) fn command(&self, words: &str) -> String {
        command_for(&self.place.name, words)
    }
}

/// Ctrl-C and its like. From when it is made, these signals do not end the program by themselves: what
/// was started has to be stopped first.
pub(crate) struct Interrupts([(SignalKind, Signal); 3]);

impl Interrupts {
    pub(crate) fn new() -> Result<Interrupts, Failure> {
        let watch =
            |kind| Ok((kind, signal(kind).or_fail(Exit::Failed, "could not watch for signals")?));
        let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
        let [interrupt, terminate, hangup] = kinds.map(watch);
        Ok(Interrupts([interrupt?, terminate?, hangup?]))
    }

    /// The number of the next signal.
    pub(crate) async fn next(&mut self) -> u8 {
        let [interrupt, terminate, hangup] = &mut self.0;
        let kind = tokio::select! {
            _ = interrupt.1.recv() => interrupt.0,
            _ = terminate.1.recv() => terminate.0,
            _ = hangup.1.recv() => hangup.0,
        };
        kind.as_raw_value() as u8
    }
}
