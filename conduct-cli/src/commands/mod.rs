//! The commands of `conduct`. Each is a file with its options, its help and its work; a noun with larger
//! commands is a folder. To add one, write the file and add a line to the list below, or to that of its noun.

mod acls;
mod address;
mod agents;
mod apply;
mod backup;
mod cluster;
mod completions;
mod config;
mod context;
mod cp;
mod deploy;
mod diff;
mod domain;
mod down;
mod equivalents;
mod events;
mod exec;
mod habits;
mod history;
mod info;
mod init;
mod load;
mod load_license;
mod login;
mod logout;
mod logs;
mod members;
mod monitor;
mod network;
mod node;
mod overview;
mod port_forward;
mod project;
mod ps;
mod quota;
mod registry;
mod restart;
mod restore;
mod rollback;
mod rollout;
mod run;
mod scale;
mod schedule;
mod secret;
mod service;
mod service_names;
mod start;
mod status;
mod stop;
mod token;
mod top;
mod tree;
mod unload;
mod version;
mod volume;
mod why;

use clap::{CommandFactory as _, FromArgMatches as _, Parser};

use self::overview::Row::{NamesOnly, OneEach, Shared};
use self::tree::{Needs as _, subcommands};
pub use crate::session::Environment;
use crate::session::{GlobalOptions, Session};
use crate::{Exit, Failure, OrFail as _, Output};

/// [`subcommands!`], in the groups and rows of `conduct --help`.
macro_rules! commands {
    ($($title:literal {
        $($row:expr => {
            $($(#[$attribute:meta])* $name:ident => $module:ident $(needs $role:ident)?,)*
        })*
    })*) => {
        const GROUPS: &[overview::Group] = &[$(($title, &[$(($row, &[$(stringify!($module)),*])),*])),*];

        subcommands! { $($($($(#[$attribute])* $name => $module $(needs $role)?,)*)*)* }
    };
}

commands! {
    "Daily commands" {
        Shared("Write a Compose file, or check one") => {
            Init => init,
            Config => config,
        }
        Shared("Run a Compose file, preview its changes, or remove its project") => {
            #[command(visible_alias = "up")]
            Apply => apply needs Deploy,
            Diff => diff needs Deploy,
            Down => down needs Deploy,
        }
        Shared("See what services do, and why one does not run") => {
            Ps => ps needs View,
            Logs => logs needs Logs,
            Events => events needs View,
            Top => top needs View,
            Why => why needs View,
        }
        Shared("Change which instances of a service run") => {
            Scale => scale needs Deploy,
            Restart => restart needs Deploy,
            Stop => stop needs Deploy,
            Start => start needs Deploy,
        }
        Shared("Run a command or a job, copy files, or reach a port") => {
            Exec => exec needs Deploy,
            Run => run needs Deploy,
            Cp => cp needs Deploy,
            PortForward => port_forward needs Deploy,
        }
        Shared("List releases, or go back to an earlier one") => {
            History => history needs View,
            Rollback => rollback needs Deploy,
        }
        OneEach => {
            Status => status needs View,
        }
        Shared("Log in to a cluster, log out, or set up completion in a shell") => {
            Login => login,
            Logout => logout,
            Completions => completions,
        }
    }
    "Management commands" {
        OneEach => {
            Project => project,
            Service => service needs Deploy,
            Rollout => rollout needs Deploy,
            Volume => volume needs Deploy,
            Network => network needs Admin,
        }
        Shared("See domains and certificates, or keep an address at a node that works") => {
            Domain => domain needs Admin,
            Address => address needs Admin,
        }
        OneEach => {
            Secret => secret needs Deploy,
            Schedule => schedule needs Deploy,
            Node => node,
            Cluster => cluster needs Admin,
            Monitor => monitor needs Admin,
            Token => token needs Admin,
            Quota => quota needs Admin,
            Context => context,
            Registry => registry,
        }
    }
    "Commands of ConductR" {
        NamesOnly => {
            Info => info needs View,
            Load => load needs Deploy,
            Unload => unload needs Deploy,
            Deploy => deploy needs Deploy,
            ServiceNames => service_names needs View,
            Acls => acls needs View,
            Members => members needs View,
            Agents => agents needs View,
            Backup => backup needs Admin,
            Restore => restore needs Admin,
            Version => version,
            #[command(hide = true)]
            LoadLicense => load_license,
        }
    }
}

/// Run Compose files on a cluster of machines
#[derive(Debug, Parser)]
#[command(
    name = "conduct",
    version,
    disable_help_subcommand = true,
    subcommand_required = true,
    arg_required_else_help = true,
    max_term_width = 100
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    options: GlobalOptions,
}

fn command_line() -> clap::Command {
    let command = tree::with_short_verbs(Args::command());
    let help = overview::text(&command, GROUPS);
    command.override_help(help)
}

/// A parsed command line of `conduct`.
pub struct Invocation(Args);

pub enum ParseError {
    /// A command of another tool, with a hint about its equivalent.
    Explained(Failure),
    /// Any other usage error, or a request for the help or the version.
    Clap(clap::Error),
}

impl Invocation {
    /// `arguments` start with the name of the binary.
    pub fn parse(arguments: Vec<std::ffi::OsString>) -> Result<Invocation, ParseError> {
        let command = command_line();
        let arguments = backup::rename_output_option(&command, arguments);
        let arguments = habits::rewrite(&command, arguments);
        let matches = command.try_get_matches_from(&arguments);
        let parsed = matches.and_then(|matches| Args::from_arg_matches(&matches));
        parsed.map(Invocation).map_err(|error| {
            equivalents::explain(&command_line(), &arguments, &error)
                .map_or(ParseError::Clap(error), ParseError::Explained)
        })
    }

    /// Runs the command to completion.
    pub fn run(
        mut self,
        environment: Environment,
        runtime: &tokio::runtime::Runtime,
        output: &mut Output,
    ) -> Result<Exit, Failure> {
        self.0.options.environment = environment;
        let mut session = Session::new(self.0.options.clone(), output);
        let done = runtime.block_on(run(&self.0, &mut session));
        session.follow_new_authority();
        done.map_err(|error| session.explain(error))
    }
}

pub fn main(output: &mut Output) -> Result<Exit, Failure> {
    let invocation = match Invocation::parse(std::env::args_os().collect()) {
        Ok(invocation) => invocation,
        Err(ParseError::Explained(failure)) => return Err(failure),
        Err(ParseError::Clap(error)) => error.exit(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .or_fail(Exit::Failed, "could not set up the network")?;
    let done = invocation.run(Environment::default(), &runtime, output);
    // A thread may still wait for standard input.
    runtime.shutdown_background();
    done
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All commands below this one that the help shows, with their words.
    fn below<'c>(command: &'c clap::Command, words: &str) -> Vec<(String, &'c clap::Command)> {
        let shown = command.get_subcommands().filter(|it| !it.is_hide_set());
        let with_inner = shown.flat_map(|it| {
            let words = format!("{words} {}", it.get_name()).trim().to_owned();
            let inner = below(it, &words);
            [(words, it)].into_iter().chain(inner)
        });
        with_inner.collect()
    }

    #[test]
    fn the_help_fits_on_one_screen_and_names_every_command() {
        let mut cli = command_line();
        let help = cli.render_long_help().to_string();
        assert_eq!(help, cli.render_help().to_string());
        assert!(help.lines().count() <= 40, "{help}");
        assert!(help.lines().all(|line| line.chars().count() <= 100), "{help}");
        let rows = help.lines().filter_map(|line| line.strip_prefix("  ")?.split("  ").next());
        let names: Vec<&str> = rows.flat_map(|it| it.split(", ")).collect();
        for command in cli.get_subcommands().filter(|it| !it.is_hide_set()) {
            assert!(names.contains(&command.get_name()), "{}: {help}", command.get_name());
        }
    }

    #[test]
    fn a_command_has_at_most_three_words_and_its_example_begins_with_them() {
        let mut cli = command_line();
        cli.build();
        cli.clone().debug_assert();
        for (words, command) in below(&cli, "") {
            assert!(words.split(' ').count() <= 3, "conduct {words}");
            let end = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            // The example of a noun can stand for its subcommands.
            if end.contains("Example") || !words.contains(' ') {
                assert!(end.starts_with(&format!("Example: conduct {words}")), "{words}: {end:?}");
            }
        }
    }

    #[test]
    fn the_reference_of_all_commands_is_current() {
        let mut page = "# The commands of `conduct`\n\nMade from the help. `conduct COMMAND --help` shows \
                        the options of a command, and an example. The last column is the role that an \
                        [access token](../guide/security.md) needs for it.\n\n\
                        | command | what it does | role |\n|---|---|---|\n"
            .to_owned();
        let cli = command_line();
        for (words, command) in below(&cli, "") {
            if !command.is_subcommand_required_set() {
                let about = command.get_about().expect("every command has a description");
                let role = tree::role_of(command).map(|it| format!("`{it}`")).unwrap_or_default();
                page += &format!("| `{words}` | {about} | {role} |\n");
            }
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/commands.md");
        if std::env::var("CONDUCT_REFERENCE").is_ok_and(|mode| mode == "write") {
            std::fs::write(path, &page).expect("written");
        }
        assert!(
            std::fs::read_to_string(path).unwrap_or_default() == page,
            "docs/reference/commands.md does not match the commands; write it again with: \
             CONDUCT_REFERENCE=write cargo test -p conduct-cli -p conduct-daemon reference"
        );
    }

    #[test]
    fn options_for_the_cluster_may_stand_anywhere() {
        for line in [
            "conduct --host a --host b -q run x",
            "conduct start x --host a --host b -q",
            "conduct node -q token list --host a,b",
            "conduct load a.zip conf --version 2 --env A=b --endpoint web --acl /x --host a,b -q --offline",
        ] {
            let cli = Args::try_parse_from(line.split(' ')).expect(line);
            assert!(cli.options.output.quiet, "{line}");
            assert_eq!(cli.options.cluster.hosts, ["a", "b"], "{line}");
        }
    }
}
