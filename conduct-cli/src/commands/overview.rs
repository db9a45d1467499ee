//! Renders the top-level `conduct --help`, which lists all commands on one screen.

use clap::Command;

const NAMES_PER_LINE: usize = 9;

/// A section of `conduct --help`: its title and its rows. Each row lists its commands by module
/// name. The title must contain the word "commands", which the man page generator looks for.
pub(super) type Group = (&'static str, &'static [(Row, &'static [&'static str])]);

/// Layout of a set of commands in the top-level help.
pub(super) enum Row {
    /// The commands are listed together on one line of the help, with this description.
    Shared(&'static str),
    /// Each command has its own line, with the summary from its help text.
    OneEach,
    NamesOnly,
}

const OPTIONS: [(&str, &str); 3] = [
    ("-f FILE, -p NAME", "Select the project; also --profile and --env-file"),
    ("--context NAME, --host HOST", "Select the cluster"),
    ("-h, --help", "Show help; after a command, list its options, such as --output json"),
];

pub(super) fn render(conduct: &Command, groups: &[Group]) -> String {
    let about =
        |command: &Command| command.get_about().map(ToString::to_string).unwrap_or_default();
    let style = conduct.get_styles().get_header();
    let section = |title: &str, lines: &[(String, String)]| {
        let width = lines.iter().map(|(names, _)| names.len()).max().unwrap_or_default();
        let lines = lines.iter().map(|(names, text)| format!("  {names:width$}  {text}"));
        lines
            .fold(format!("\n{style}{title}:{style:#}\n"), |all, line| all + line.trim_end() + "\n")
    };

    let mut text =
        format!("{}\n\n{style}Usage:{style:#} conduct [OPTIONS] <COMMAND>\n", about(conduct));
    for (title, rows) in groups {
        let mut lines = Vec::new();
        for (row, modules) in *rows {
            let commands = modules
                .iter()
                .filter_map(|module| conduct.find_subcommand(module.replace('_', "-")));
            let commands = commands.filter(|command| !command.is_hide_set());
            let names: Vec<&str> = commands.clone().map(Command::get_name).collect();

            match row {
                Row::Shared(text) => lines.push((names.join(", "), (*text).to_owned())),
                Row::OneEach => {
                    lines.extend(
                        commands.map(|command| (command.get_name().to_owned(), about(command))),
                    );
                }
                Row::NamesOnly => {
                    lines.extend(
                        names.chunks(NAMES_PER_LINE).map(|chunk| (chunk.join(", "), String::new())),
                    );
                }
            }
        }
        text += &section(title, &lines);
    }

    text += &section("Options", &OPTIONS.map(|(names, text)| (names.to_owned(), text.to_owned())));
    text + "\nExample: conduct up\n"
}
