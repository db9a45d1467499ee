//! Suggests the `conduct` equivalent of Docker, Kubernetes and Nomad commands, and of subcommands
//! typed without their parent command.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue};

use crate::{Exit, Failure, sanitize};

/// Maps commands from Docker, Kubernetes and Nomad to hints about their `conduct` equivalents. A
/// command that appears in several rows gets the hints of all those rows.
const EQUIVALENTS: &[(&[&str], &str)] = &[
    (
        &[
            "ls",
            "list",
            "get",
            "container",
            "pod",
            "pods",
            "alloc",
            "job",
            "service ls",
            "service list",
            "service ps",
            "node ps",
        ],
        "List services and their instances: conduct ps",
    ),
    (&["ls", "list", "get", "stack", "namespace"], "List projects: conduct project list"),
    (&["get", "nodes", "server", "node status", "node inspect"], "List nodes: conduct node list"),
    (
        &[
            "compose",
            "stack",
            "create",
            "update",
            "edit",
            "patch",
            "set",
            "job",
            "service create",
            "service update",
        ],
        "Create or update a project from a Compose file: conduct up",
    ),
    (&["pull", "build"], "Images are pulled and built when needed by: conduct up"),
    (&["push"], "Build images and send them to the cluster, without a registry: conduct up"),
    (&["export"], "Print a running project as a Compose file: conduct project export"),
    (&["plan"], "Show what would change: conduct diff"),
    (&["validate", "convert"], "Check a Compose file: conduct config"),
    (&["kill", "pause"], "Stop a service: conduct stop SERVICE"),
    (&["unpause"], "Start a service: conduct start SERVICE"),
    (
        &["rm", "remove", "delete", "destroy", "service rm", "service remove"],
        "Remove a project: conduct down",
    ),
    (
        &["rm", "remove", "delete", "service rm", "service remove"],
        "To remove one service, delete it from the Compose file, then: conduct up --prune",
    ),
    (
        &["inspect", "describe", "show", "port", "service inspect"],
        "Show the services of a project: conduct project show",
    ),
    (&["describe", "eval"], "Explain why instances are missing: conduct why SERVICE"),
    (
        &["images", "image", "rollout history"],
        "List the releases of a service: conduct history SERVICE",
    ),
    (
        &["revert", "rollout undo", "service rollback"],
        "Roll back a service: conduct rollback SERVICE",
    ),
    (
        &["rollout restart", "service restart"],
        "Replace the instances of a service: conduct restart SERVICE",
    ),
    (&["service scale"], "Change the number of instances: conduct scale SERVICE=NUMBER"),
    (
        &["rollout status", "deployment", "wait"],
        "Follow a rollout: conduct rollout show SERVICE --wait",
    ),
    (&["promote"], "Promote a canary: conduct rollout promote SERVICE"),
    (
        &["promote"],
        "Deploy a release to another cluster: conduct rollout copy SERVICE --to CONTEXT",
    ),
    (&["stats"], "Show CPU and memory usage: conduct top"),
    (&["attach", "log", "service logs"], "Follow the logs of a service: conduct logs -f SERVICE"),
    (&["attach", "debug"], "Run a command in an instance: conduct exec SERVICE COMMAND"),
    (&["cordon", "taint", "node cordon"], "Move instances off a node: conduct node drain NODE"),
    (
        &["uncordon", "node uncordon"],
        "Allow instances on a drained node again: conduct node undrain NODE",
    ),
    (
        &["swarm", "join", "machine", "node join"],
        "Create a cluster, or add machines: conduct node add USER@HOST",
    ),
    (&["volumes"], "List volumes: conduct volume list"),
    (&["volume inspect"], "Show a volume: conduct volume show VOLUME"),
    (&["var", "secret create"], "Store a secret: conduct secret set PROJECT/NAME"),
    (&["cronjob"], "List scheduled jobs: conduct schedule list"),
    (&["acl"], "List access tokens: conduct token list"),
    (&["token revoke"], "Revoke a token: conduct token remove NAME"),
    (&["help"], "List all commands: conduct --help"),
];

/// Maps unsupported Docker Compose options to the hints shown in the error message.
const OPTIONS: &[(&[&str], &str)] = &[
    (&["up --scale"], "Change the number of instances afterwards: conduct scale SERVICE=NUMBER"),
    (&["ps --format", "ps --status", "ps --filter"], "For scripts: conduct ps --output json"),
    (&["ps --services"], "Show the services of a project: conduct project show"),
    (&["exec --index"], "Use an instance ID instead of the service name. List them: conduct ps"),
    (
        &[
            "stop -t",
            "stop --timeout",
            "down -t",
            "down --timeout",
            "restart -t",
            "restart --timeout",
        ],
        "Set stop_grace_period in the Compose file, then: conduct up",
    ),
];

fn explain_option(
    conduct: &Command,
    arguments: &[OsString],
    error: &clap::Error,
) -> Option<Failure> {
    let ContextValue::String(option) = error.get(ContextKind::InvalidArg)? else { return None };
    let command =
        arguments.iter().skip(1).find_map(|argument| conduct.find_subcommand(argument))?.get_name();
    let typed = format!("{command} {option}");
    let (_, hint) = OPTIONS.iter().find(|(options, _)| options.contains(&typed.as_str()))?;
    Some(
        Failure::new(Exit::Usage, format_args!("conduct {command} has no option {option}"))
            .hint(hint),
    )
}

/// Returns a failure with hints for an unknown command or option. Returns `None` to fall back to
/// clap's message, which suggests similar names.
pub(super) fn explain(
    conduct: &Command,
    arguments: &[OsString],
    error: &clap::Error,
) -> Option<Failure> {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else {
        return explain_option(conduct, arguments, error);
    };

    let mut parent = conduct;
    let mut words = Vec::new();
    for argument in arguments.iter().skip(1).take_while(|argument| *argument != word.as_str()) {
        if let Some(subcommand) = parent.find_subcommand(argument) {
            words.push(subcommand.get_name());
            parent = subcommand;
        }
    }
    words.push(word);

    let typed = words.join(" ");
    let known = EQUIVALENTS.iter().filter(|(commands, _)| commands.contains(&typed.as_str()));
    let mut hints: Vec<String> = known.map(|(_, hint)| (*hint).to_owned()).collect();
    if hints.is_empty() && words.len() == 1 {
        hints.extend(conduct.get_subcommands().filter_map(|group| {
            let about = group.find_subcommand(word)?.get_about()?;
            Some(format!("{about}: conduct {} {word}", group.get_name()))
        }));
    }

    let failure =
        Failure::new(Exit::Usage, format_args!("conduct has no command {}", sanitize(&typed)));
    (!hints.is_empty()).then(|| hints.into_iter().fold(failure, Failure::hint))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::command_line;

    fn hints(line: &str) -> Option<String> {
        let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let error = command_line().try_get_matches_from(&arguments).expect_err(line);
        let failure = explain(&command_line(), &arguments, &error)?;
        assert_eq!(failure.exit, Exit::Usage);
        Some(failure.hints.join("\n"))
    }

    #[test]
    fn every_hint_is_shown_and_suggests_an_existing_command() {
        let conduct = command_line();
        for (commands, hint) in EQUIVALENTS.iter().chain(OPTIONS) {
            for command in *commands {
                let shown = hints(&format!("conduct {command}")).unwrap_or_default();
                assert!(shown.contains(hint), "conduct {command}: {shown}");
            }
            let (_, suggestion) = hint.split_once(": conduct ").expect(hint);
            let mut words =
                suggestion.split(' ').take_while(|word| word.starts_with(char::is_lowercase));
            let found = words.try_fold(&conduct, |parent, word| parent.find_subcommand(word));
            assert!(found.is_some(), "{hint}");
        }
    }

    #[test]
    fn bare_subcommands_get_a_hint_and_typos_are_left_to_clap() {
        assert!(hints("conduct --host a drain b").unwrap().ends_with(": conduct node drain"));
        assert!(hints("conduct upgrade --all").unwrap().ends_with(": conduct cluster upgrade"));
        for line in ["conduct aply", "conduct secret kill", "conduct secret drain", "conduct cp"] {
            assert_eq!(hints(line), None, "{line}");
        }
    }
}
