//! The `conduct` commands.
//!
//! Each command is one file with its options, help text and implementation. Larger command groups
//! are directories. To add a command, create its file and register it in the list below or in its
//! group's list.

mod acls;
mod agents;
mod backup;
mod build;
mod cluster;
mod completions;
mod compose_compat;
mod config;
mod context;
mod cp;
mod create;
mod deploy;
mod diff;
mod docker;
mod domain;
mod down;
mod equivalents;
mod events;
mod exec;
mod floating_ip;
mod history;
mod images;
mod info;
mod init;
mod kill;
mod load;
mod load_license;
mod login;
mod logout;
mod logs;
mod ls;
mod members;
mod monitor;
mod network;
mod node;
mod oidc;
mod overview;
mod port;
mod port_forward;
mod project;
mod ps;
mod pull;
mod push;
mod quota;
mod registry;
mod restart;
mod restore;
mod rm;
mod rollback;
mod rollout;
mod run;
mod scale;
mod schedule;
mod secret;
mod service;
mod service_names;
mod start;
mod stats;
mod status;
mod stop;
mod token;
mod top;
mod tree;
mod unload;
mod up;
mod version;
mod volume;
mod wait;
mod watch;
mod why;

use clap::{CommandFactory as _, FromArgMatches as _, Parser};

use self::tree::{Needs as _, subcommands};
pub use crate::session::Environment;
use crate::session::{GlobalOptions, Session, accepts_project};
use crate::{Exit, Failure, OrFail as _, Output};

/// Defines the top-level `conduct` commands with [`subcommands!`], along with the sections and rows
/// that list them in `conduct --help`. With `also`, a row lists a command of another row too.
macro_rules! commands {
    ($($title:literal {
        $($row:literal $(also $other:ident)? => {
            $($(#[$attribute:meta])* $name:ident => $module:ident $(needs $role:ident)?,)*
        })*
    })*) => {
        const GROUPS: &[overview::Group] = &[$(($title, &[$(($row, &[$(stringify!($other),)? $(stringify!($module)),*])),*])),*];

        subcommands! { $($($($(#[$attribute])* $name => $module $(needs $role)?,)*)*)* }
    };
}

commands! {
    "Common commands" {
        "Generate or validate a Compose file" => {
            Init => init,
            Config => config,
        }
        "Deploy a project, preview changes, or remove it" => {
            #[command(alias = "apply")]
            Up => up needs Deploy,
            Diff => diff needs Deploy,
            Watch => watch needs Deploy,
            Down => down needs Deploy,
        }
        "Build, transfer or list images" => {
            Build => build,
            Pull => pull needs Deploy,
            Push => push,
            Images => images needs View,
        }
        "List projects, instances, ports, usage or processes" => {
            Ls => ls needs View,
            Ps => ps needs View,
            Port => port needs View,
            Stats => stats needs View,
            Top => top needs Deploy,
        }
        "Troubleshoot services, or show outages and risks" => {
            Logs => logs needs Logs,
            Events => events needs View,
            Why => why needs View,
            Status => status needs View,
        }
        "Create, wait for or remove services" => {
            Create => create needs Deploy,
            Wait => wait needs View,
            Rm => rm needs Deploy,
        }
        "Scale, restart, stop or start services" => {
            Scale => scale needs Deploy,
            Restart => restart needs Deploy,
            Stop => stop needs Deploy,
            Kill => kill needs Deploy,
            Start => start needs Deploy,
        }
        "Run a command or job, copy files, or forward ports" => {
            Exec => exec needs Deploy,
            Run => run needs Deploy,
            Cp => cp needs Deploy,
            PortForward => port_forward needs Deploy,
        }
        "List releases, or roll back to an earlier one" => {
            History => history needs View,
            Rollback => rollback needs Deploy,
        }
        "Log in or out of a cluster, or set up shell completion" => {
            Login => login,
            Logout => logout,
            Completions => completions,
        }
    }
    "Management commands" {
        "Inspect projects and services, or control a rollout" => {
            Project => project,
            Service => service needs View,
            Rollout => rollout needs Deploy,
        }
        "Manage volumes, their snapshots, and networks" => {
            Volume => volume needs Deploy,
            Network => network needs Admin,
        }
        "Back up or restore the cluster" => {
            Backup => backup needs Admin,
            Restore => restore needs Admin,
        }
        "Manage domains, TLS certificates and floating IPs" => {
            Domain => domain needs Admin,
            FloatingIp => floating_ip needs Admin,
        }
        "Manage secrets and cron jobs" => {
            Secret => secret needs Deploy,
            Schedule => schedule needs Deploy,
        }
        "Manage alerts, notifications and log forwarding" => {
            Monitor => monitor needs Admin,
        }
        "Add, drain and remove nodes, or test, upgrade and recover the cluster" => {
            Node => node,
            Cluster => cluster needs Admin,
        }
        "Manage access tokens, OIDC logins and resource quotas" => {
            Token => token needs Admin,
            Oidc => oidc needs Admin,
            Quota => quota needs Admin,
        }
        "Switch between clusters, or manage registry credentials" => {
            Context => context,
            Registry => registry,
        }
    }
    "Bundle commands (ConductR)" {
        "Upload a bundle to the cluster, or remove it" => {
            Load => load needs Deploy,
            Unload => unload needs Deploy,
        }
        "Start or scale a bundle (--scale 3), or roll out a new version" also run => {
            Deploy => deploy needs Deploy,
        }
        "List bundles and their instances, service names or routes" => {
            Info => info needs View,
            ServiceNames => service_names needs View,
            Acls => acls needs View,
        }
        "List nodes, or show the version" => {
            Members => members needs View,
            Agents => agents needs View,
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
    let command = tree::with_short_aliases(Args::command());
    let help = overview::render(&command, GROUPS);
    command.override_help(help)
}

/// Returns the full name of the selected subcommand, such as `node drain`.
fn subcommand_words(mut matches: &clap::ArgMatches) -> String {
    let mut words = Vec::new();
    while let Some((name, inner)) = matches.subcommand() {
        words.push(name);
        matches = inner;
    }
    words.join(" ")
}

/// A parsed `conduct` command line.
pub struct Invocation(Args);

pub enum ParseError {
    /// The user typed an option that does not apply, or a command or option from another tool, such
    /// as Docker. The error says what to type instead.
    Explained(Failure),
    /// A usage error reported by clap, or a `--help` or `--version` request.
    Clap(clap::Error),
}

impl Invocation {
    /// Parses a command line. The first element of `arguments` is the binary name.
    pub fn parse(arguments: Vec<std::ffi::OsString>) -> Result<Invocation, ParseError> {
        let command = command_line();
        let arguments = backup::rename_output_option(&command, arguments);
        let arguments = compose_compat::rewrite(&command, arguments);
        let explain = |error: clap::Error| {
            equivalents::explain(&command_line(), &arguments, &error)
                .map_or(ParseError::Clap(error), ParseError::Explained)
        };
        let matches = command.try_get_matches_from(&arguments).map_err(explain)?;
        let args = Args::from_arg_matches(&matches).map_err(explain)?;

        let words = subcommand_words(&matches);
        if args.options.project.is_some() && !accepts_project(&words) {
            let message = format!("--project does not apply to conduct {words}");
            return Err(ParseError::Explained(Failure::new(Exit::Usage, message).hint("Omit it.")));
        }
        Ok(Invocation(args))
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
        let result = runtime.block_on(run(&self.0, &mut session));
        session.save_rotated_ca();
        result.map_err(|error| session.explain(error))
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
        .or_fail(Exit::Failed, "could not start the async runtime")?;
    let result = invocation.run(Environment::default(), &runtime, output);
    // A thread may still be blocked reading stdin.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns all visible subcommands of `command` recursively, each with its full name.
    fn visible_subcommands<'c>(
        command: &'c clap::Command,
        words: &str,
    ) -> Vec<(String, &'c clap::Command)> {
        let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
        let descendants = visible.flat_map(|subcommand| {
            let words = format!("{words} {}", subcommand.get_name()).trim().to_owned();
            let inner = visible_subcommands(subcommand, &words);
            [(words, subcommand)].into_iter().chain(inner)
        });
        descendants.collect()
    }

    #[test]
    fn help_fits_on_one_screen_and_lists_every_command() {
        let mut cli = command_line();
        let help = cli.render_long_help().to_string();
        assert_eq!(help, cli.render_help().to_string());
        assert!(help.lines().count() <= 40, "{help}");
        assert!(help.lines().all(|line| line.chars().count() <= 100), "{help}");

        let rows = help.lines().filter_map(|line| line.strip_prefix("  ")?.split("  ").next());
        let names: Vec<&str> = rows.flat_map(|row| row.split(", ")).collect();
        for command in cli.get_subcommands().filter(|command| !command.is_hide_set()) {
            assert!(names.contains(&command.get_name()), "{}: {help}", command.get_name());
        }
    }

    #[test]
    fn help_describes_the_commands_for_bundles() {
        let help = command_line().render_help().to_string();
        for name in ["load", "run", "info"] {
            let is_described =
                |line: &str| line.starts_with(&format!("  {name},")) && line.contains(" bundle");
            assert!(help.lines().any(is_described), "{name}: {help}");
        }
    }

    #[test]
    fn commands_have_at_most_three_words_and_a_matching_example() {
        let mut cli = command_line();
        cli.build();
        cli.clone().debug_assert();
        for (words, command) in visible_subcommands(&cli, "") {
            assert!(words.split(' ').count() <= 3, "conduct {words}");
            let after_help = command.get_after_help().map_or_default(ToString::to_string);
            // Subcommands may rely on the example of their parent.
            if after_help.contains("Example") || !words.contains(' ') {
                assert!(
                    after_help.starts_with(&format!("Example: conduct {words}")),
                    "{words}: {after_help:?}"
                );
            }
        }
    }

    #[test]
    fn command_reference_is_up_to_date() {
        let mut page = "# Command overview\n\n\
             This page is generated from the help text. Run `conduct COMMAND --help` for a \
             command's options and an example. The last column is the required [access \
             token](../operations/access-control.md) role.\n\n| Command | Description | Role |\n\
             |---|---|---|\n"
            .to_owned();

        let cli = command_line();
        for (words, command) in visible_subcommands(&cli, "") {
            if !command.is_subcommand_required_set() {
                let about = command.get_about().expect("every command has a description");
                let role = tree::role_of(command).map_or_default(|role| format!("`{role}`"));
                page += &format!("| `{words}` | {about} | {role} |\n");
            }
        }

        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/commands.md");
        if std::env::var("CONDUCT_REFERENCE").is_ok_and(|mode| mode == "write") {
            std::fs::write(path, &page).expect("the reference should be writable");
        }
        assert!(
            std::fs::read_to_string(path).unwrap_or_default() == page,
            "docs/reference/commands.md is out of date; regenerate it with: \
             CONDUCT_REFERENCE=write cargo test -p conduct-cli -p conduct-daemon reference"
        );
    }

    #[test]
    fn commands_without_a_project_reject_the_project_option() {
        let parse = |line: &str| Invocation::parse(line.split(' ').map(Into::into).collect());
        for line in ["conduct backup status -p shop", "conduct --project shop node ls"] {
            let Err(ParseError::Explained(failure)) = parse(line) else { panic!("{line}") };
            assert!(failure.message.contains("--project does not apply"), "{line}");
        }
        for line in ["conduct backup status", "conduct backup web -p shop", "conduct -p shop ps"] {
            assert!(parse(line).is_ok(), "{line}");
        }
    }

    #[test]
    fn global_options_are_accepted_in_any_position() {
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
