//! The commands of `conduct`. Each is a file with its options, its help and its work. To add one, write
//! the file and add a line to the list below.

mod acls;
mod agents;
mod alerts;
mod apply;
mod audit;
mod autoscale;
mod backup;
mod cluster;
mod completions;
mod context;
mod cp;
mod deploy;
mod diff;
mod down;
mod drain;
mod events;
mod exec;
mod export;
mod history;
mod info;
mod init;
mod join_token;
mod load;
mod load_license;
mod log_target;
mod login;
mod login_registry;
mod logout;
mod logout_registry;
mod logs;
mod machine;
mod members;
mod monitoring;
mod node;
mod notify;
mod port_forward;
mod promote;
mod quota;
mod rate_limit;
mod rebalance;
mod restart;
mod restore;
mod rollback;
mod rollout;
mod run;
mod schedule;
mod secret;
mod service_names;
mod snapshots;
mod status;
mod stop;
mod support_bundle;
mod token;
mod top;
mod trigger;
mod undrain;
mod unload;
mod upgrade;
mod version;
mod volume;
mod watch;
mod why;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use conduct_model::AccessRole;

use crate::errors::Error;
use crate::session::{GlobalOptions, Session};
use crate::{Exit, Failure, OrFail as _, Output};

/// Makes the subcommands of these modules, in the order in which `conduct --help` lists them. Behind
/// `needs` is the role that a caller must have in the cluster.
macro_rules! commands {
    ($($(#[$attribute:meta])* $name:ident => $module:ident $(needs $role:ident)?,)*) => {
        /// The modules of the commands that need a role.
        const ROLES: &[(&str, AccessRole)] = &[
            $($((stringify!($module), AccessRole::$role),)?)*
        ];

        #[derive(Debug, Subcommand)]
        enum Command {
            $($(#[$attribute])* $name(Box<$module::Args>),)*
        }

        impl Command {
            async fn run(self, session: &mut Session<'_>) -> Result<Exit, Error> {
                match self {
                    $(Command::$name(args) => Box::pin($module::run(&args, session)).await,)*
                }
            }
        }
    };
}

commands! {
    Init => init,
    Apply => apply needs Deploy,
    Diff => diff needs Deploy,
    Export => export needs Deploy,
    Down => down needs Deploy,
    Deploy => deploy needs Deploy,
    Rollout => rollout needs Deploy,
    Rollback => rollback needs Deploy,
    History => history needs View,
    Promote => promote needs Deploy,
    Trigger => trigger needs Admin,
    Notify => notify needs Admin,
    Load => load needs Deploy,
    #[command(visible_alias = "start")]
    Run => run needs Deploy,
    Stop => stop needs Deploy,
    Restart => restart needs Deploy,
    Unload => unload needs Deploy,
    Autoscale => autoscale needs Deploy,
    RateLimit => rate_limit needs Deploy,
    Schedule => schedule needs Deploy,
    Secret => secret needs Deploy,
    Volume => volume needs Deploy,
    Status => status needs View,
    Info => info needs View,
    Why => why needs View,
    Logs => logs needs Logs,
    Top => top needs View,
    Exec => exec needs Deploy,
    Cp => cp needs Deploy,
    PortForward => port_forward needs Deploy,
    Events => events needs View,
    Alerts => alerts needs View,
    LogTarget => log_target needs Admin,
    Monitoring => monitoring needs Admin,
    SupportBundle => support_bundle needs Admin,
    Audit => audit needs Admin,
    Watch => watch needs View,
    Members => members needs View,
    Agents => agents needs View,
    Drain => drain needs Admin,
    Undrain => undrain needs Admin,
    Rebalance => rebalance needs Admin,
    Machine => machine,
    Node => node needs Admin,
    JoinToken => join_token needs Admin,
    Upgrade => upgrade needs Admin,
    Cluster => cluster needs Admin,
    Backup => backup needs Admin,
    Restore => restore needs Admin,
    ServiceNames => service_names needs View,
    Acls => acls needs View,
    Login => login,
    Logout => logout,
    LoginRegistry => login_registry,
    LogoutRegistry => logout_registry,
    Context => context,
    Token => token needs Admin,
    Quota => quota needs Admin,
    Version => version,
    Completions => completions,
    #[command(hide = true)]
    LoadLicense => load_license,
}

/// Run bundles on a cluster, and see their state
///
/// BUNDLE is an id or the beginning of one, a name, NAME:TAG, or the beginning of a name.
#[derive(Debug, Parser)]
#[command(
    name = "conduct",
    version,
    disable_help_subcommand = true,
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = "Example: conduct load shop.zip && conduct run shop --scale 3",
    max_term_width = 100
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    options: GlobalOptions,
}

/// The command line, with the roles in the help.
fn command_line() -> clap::Command {
    Cli::command().mut_subcommands(|command| {
        let Some(role) = role_for(&command) else {
            return command;
        };
        let example = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        command.after_help(format!("{example}\n\nNeeds the role {role} in the cluster."))
    })
}

fn role_for(command: &clap::Command) -> Option<AccessRole> {
    let mut roles = ROLES.iter();
    let role = roles.find(|(module, _)| module.replace('_', "-") == command.get_name());
    role.map(|(_, role)| *role)
}

pub fn main(output: &mut Output) -> Result<Exit, Failure> {
    let command = command_line();
    let arguments = backup::rename_output_option(&command, std::env::args_os().collect());
    let cli = Cli::from_arg_matches(&command.get_matches_from(arguments));
    let cli = cli.unwrap_or_else(|error| error.exit());
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .or_fail(Exit::Failed, "could not set up the network")?;
    let mut session = Session::new(cli.options, output);
    let done = runtime.block_on(cli.command.run(&mut session));
    session.follow_new_authority();
    // A thread may still wait for standard input.
    runtime.shutdown_background();
    done.map_err(|error| session.explain(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_of_every_command_ends_with_an_example() {
        let mut cli = command_line();
        cli.build();
        cli.clone().debug_assert();
        for command in cli.get_subcommands().filter(|it| !it.is_hide_set()) {
            let example = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let expected = format!("Example: conduct {}", command.get_name());
            assert!(example.starts_with(&expected), "conduct {}: {example:?}", command.get_name());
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
        for command in cli.get_subcommands().filter(|it| !it.is_hide_set()) {
            let role = role_for(command).map_or(String::new(), |role| format!("`{role}`"));
            let mut add = |name: &str, command: &clap::Command| {
                let about = command.get_about().expect("every command has a description");
                page += &format!("| `{name}` | {about} | {role} |\n");
            };
            let name = command.get_name();
            if !command.is_subcommand_required_set() {
                add(name, command);
            }
            for action in command.get_subcommands() {
                add(&format!("{name} {}", action.get_name()), action);
            }
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/commands.md");
        if std::env::var("CONDUCT_REFERENCE").is_ok_and(|mode| mode == "write") {
            std::fs::write(path, &page).expect("written");
        }
        assert!(
            std::fs::read_to_string(path).unwrap_or_default() == page,
            "docs/reference/commands.md does not match the commands; write it again with: \
             CONDUCT_REFERENCE=write cargo test --workspace reference"
        );
    }

    #[test]
    fn options_for_the_cluster_may_stand_anywhere() {
        for line in [
            "conduct --host a --host b -q run x",
            "conduct start x --host a --host b -q",
            "conduct load a.zip conf --version 2 --env A=b --endpoint web --acl /x --host a,b -q --offline",
        ] {
            let cli = Cli::try_parse_from(line.split(' ')).expect(line);
            assert!(cli.options.output.quiet, "{line}");
            assert_eq!(cli.options.cluster.hosts, ["a", "b"], "{line}");
        }
    }
}
