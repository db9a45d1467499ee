//! `conduct completions`
//!
//! The scripts for bash, zsh and fish call this command again with the words that a person has typed.

use std::time::Duration;

use clap::{Arg, ArgAction, Args as _, Command, FromArgMatches as _, ValueHint};
use clap_complete::Shell;
use conduct_api::Agent;
use conduct_model::SortedMap;

use super::command_line;
use crate::Exit;
use crate::errors::Error;
use crate::session::{GlobalOptions, OutputOptions, Session};

/// A person waits at the prompt.
const CLUSTER_TIME_MAX: Duration = Duration::from_secs(1);

/// `COMP_WORDS` would split `HOST:PORT` into three words.
const BASH: &str = r#"_conduct() {
    local line=${COMP_LINE:0:COMP_POINT} words word
    read -ra words <<< "$line"
    [[ $line == *[[:space:]] ]] && words+=("")
    COMPREPLY=()
    while read -r word; do
        COMPREPLY+=("$word")
    done < <("$1" completions bash -- "${words[@]:1}" 2> /dev/null)
}
complete -F _conduct -o bashdefault -o default conduct
"#;

const ZSH: &str = r#"#compdef conduct
_conduct() {
    local -a found
    found=(${(f)"$(${words[1]} completions zsh -- "${(@)words[2,CURRENT]}" 2> /dev/null)"})
    if (( $#found )); then
        _describe conduct found
    else
        _files
    fi
}
if [ "$funcstack[1]" = _conduct ]; then
    _conduct "$@"
else
    compdef _conduct conduct
fi
"#;

const FISH: &str = r#"function __conduct_complete
    set -l words (commandline -opc)
    set -l last (commandline -ct)
    set -e words[1]
    set -l found (command conduct completions fish -- $words "$last" 2> /dev/null)
    if set -q found[1]
        printf '%s\n' $found
    else
        __fish_complete_path "$last"
    end
end
complete -c conduct -f -a '(__conduct_complete)'
"#;

/// Print a script that completes commands, options, services and nodes in a shell
///
/// Services and nodes are completed in bash, zsh and fish.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct completions bash > ~/.local/share/bash-completion/completions/conduct"
)]
pub(crate) struct Args {
    shell: Shell,
    /// Print the completions of the last of these words, instead of the script.
    #[arg(last = true, hide = true)]
    words: Vec<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let text = match (args.words.split_last(), args.shell) {
        (Some((last, before)), shell) => {
            let found = candidates(before, last, session).await;
            let line = |(word, about): (String, String)| match shell {
                Shell::Zsh => {
                    format!("{}:{about}", word.replace(':', r"\:")).trim_end_matches(':').to_owned()
                }
                Shell::Fish => format!("{word}\t{about}"),
                _ => word,
            };
            found.into_iter().map(|it| line(it) + "\n").collect()
        }
        (None, Shell::Bash) => BASH.to_owned(),
        (None, Shell::Zsh) => ZSH.to_owned(),
        (None, Shell::Fish) => FISH.to_owned(),
        (None, shell) => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command_line(), "conduct", &mut script);
            String::from_utf8_lossy(&script).into_owned()
        }
    };
    session.output.print(&text)?;
    Ok(Exit::Done)
}

/// The words that begin with `last`, with their descriptions. Without any, the shell offers files.
async fn candidates(
    before: &[String],
    last: &str,
    session: &mut Session<'_>,
) -> SortedMap<String, String> {
    let mut conduct = command_line();
    conduct.build();
    let mut found = SortedMap::new();
    let Some(Position { command, positionals, option, global_words }) =
        Position::after(&conduct, before)
    else {
        return found;
    };
    if option.is_none() && last.starts_with('-') {
        let shown = command.get_arguments().filter(|it| !it.is_hide_set());
        found.extend(
            shown.filter_map(|it| Some((format!("--{}", it.get_long()?), text(it.get_help())))),
        );
    } else {
        if option.is_none() && positionals == 0 {
            let shown = command.get_subcommands().filter(|it| !it.is_hide_set());
            for it in shown {
                let up = it.get_visible_aliases().filter(|it| *it == "up");
                found.extend(
                    up.chain([it.get_name()]).map(|name| (name.to_owned(), text(it.get_about()))),
                );
            }
        }
        let repeated = || {
            command
                .get_positionals()
                .find(|it| matches!(it.get_action(), ArgAction::Append) && !it.is_last_set())
        };
        if let Some(argument) =
            option.or_else(|| command.get_positionals().nth(positionals)).or_else(repeated)
        {
            let values = argument.get_possible_values().into_iter().filter(|it| !it.is_hide_set());
            found.extend(values.map(|it| (it.get_name().to_owned(), text(it.get_help()))));
            let names = names_in_cluster(argument, &global_words, session);
            let names = tokio::time::timeout(CLUSTER_TIME_MAX, names).await.unwrap_or_default();
            // bash inserts a word without quotes.
            let is_safe =
                |name: &String| name.chars().all(|c| c.is_alphanumeric() || "._-:[]".contains(c));
            found.extend(names.into_iter().filter(is_safe).map(|it| (it, String::new())));
        }
    }
    found.retain(|word, _| word.starts_with(last));
    found
}

fn text(help: Option<&clap::builder::StyledStr>) -> String {
    help.map(ToString::to_string).unwrap_or_default()
}

/// Where the next word stands in a command line.
struct Position<'c> {
    command: &'c Command,
    /// How many arguments the command has already.
    positionals: usize,
    /// The option whose value is next.
    option: Option<&'c Arg>,
    /// The options of all commands, such as `--context`, with their values.
    global_words: Vec<&'c str>,
}

impl<'c> Position<'c> {
    /// `None` behind `--`, where the words belong to another program.
    fn after(conduct: &'c Command, words: &'c [String]) -> Option<Position<'c>> {
        let mut at =
            Position { command: conduct, positionals: 0, option: None, global_words: Vec::new() };
        for word in words {
            if let Some(option) = at.option.take() {
                at.global_words.extend(option.is_global_set().then_some(word.as_str()));
            } else if word == "--" {
                return None;
            } else if word.starts_with('-') && word != "-" {
                let name = word.split('=').next().unwrap_or_default();
                let option = at.command.get_arguments().find(|it| {
                    it.get_long().is_some_and(|long| name == format!("--{long}"))
                        || it.get_short().is_some_and(|short| name == format!("-{short}"))
                });
                at.global_words
                    .extend(option.is_some_and(Arg::is_global_set).then_some(word.as_str()));
                at.option = option.filter(|it| it.get_action().takes_values() && name == word);
            } else if let Some(inner) =
                at.command.find_subcommand(word).filter(|_| at.positionals == 0)
            {
                at.command = inner;
            } else {
                at.positionals += 1;
            }
        }
        Some(at)
    }
}

/// Nodes or services, if the name of the argument's value has the word NODE, or SERVICE or BUNDLE. An
/// argument with a `value_hint` is left to the shell.
async fn names_in_cluster(
    argument: &Arg,
    global_words: &[&str],
    session: &mut Session<'_>,
) -> Vec<String> {
    let names = argument.get_value_names().unwrap_or_default();
    let takes = |word: &str| {
        let mut words = names.iter().flat_map(|it| it.as_str().split(|c: char| !c.is_alphabetic()));
        argument.get_value_hint() == ValueHint::Unknown
            && words.any(|it| it.trim_end_matches('S') == word)
    };
    let parser = GlobalOptions::augment_args(Command::new("conduct").no_binary_name(true));
    let options = parser
        .try_get_matches_from(global_words)
        .and_then(|it| GlobalOptions::from_arg_matches(&it));
    let Ok(options) = options else { return Vec::new() };
    session.options = options;
    // `--verbose` would print the responses among the names.
    session.options.output = OutputOptions::default();
    if takes("NODE") {
        node_addresses(session).await
    } else if takes("SERVICE") || takes("BUNDLE") {
        service_names(session).await
    } else {
        Vec::new()
    }
}

async fn node_addresses(session: &mut Session<'_>) -> Vec<String> {
    let Ok(client) = session.client() else { return Vec::new() };
    let (members, agents) = tokio::join!(client.members(), client.agents());
    let cores = members.iter().flat_map(|it| &it.members).map(|it| it.node.host());
    cores.chain(agents.iter().flatten().map(Agent::host)).map(str::to_owned).collect()
}

async fn service_names(session: &mut Session<'_>) -> Vec<String> {
    if let Ok(project) = session.project(None).await {
        return project.services.into_iter().map(|it| it.name).collect();
    }
    let bundles = session.bundles().await.unwrap_or_default();
    bundles.iter().map(|it| it.name().to_owned()).collect()
}
