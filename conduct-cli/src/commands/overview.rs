//! What `conduct --help` prints: all commands on one screen.

use clap::Command;

const NAMES_PER_LINE: usize = 7;

/// A title, and its rows with the modules of their commands. A title has the word "commands", by which
/// the generator of man pages finds it.
pub(super) type Group = (&'static str, &'static [(Row, &'static [&'static str])]);

/// How the overview shows some commands.
pub(super) enum Row {
    /// All on one line, with this text.
    Shared(&'static str),
    /// Each on its own line, with the first line of its help.
    OneEach,
    NamesOnly,
}

const OPTIONS: [(&str, &str); 2] = [
    ("--context NAME, --host HOST", "Choose the cluster"),
    ("-h, --help", "After a command: show all its options, such as --output json"),
];

pub(super) fn text(conduct: &Command, groups: &[Group]) -> String {
    let about = |it: &Command| it.get_about().map(ToString::to_string).unwrap_or_default();
    let style = conduct.get_styles().get_header();
    let section = |title: &str, lines: &[(String, String)]| {
        let width = lines.iter().map(|(names, _)| names.len()).max().unwrap_or_default();
        let lines = lines.iter().map(|(names, text)| format!("  {names:width$}  {text}"));
        lines.fold(format!("\n{style}{title}:{style:#}\n"), |all, it| all + it.trim_end() + "\n")
    };
    let mut text =
        format!("{}\n\n{style}Usage:{style:#} conduct [OPTIONS] <COMMAND>\n", about(conduct));
    for (title, rows) in groups {
        let mut lines = Vec::new();
        for (row, modules) in *rows {
            let commands =
                modules.iter().filter_map(|it| conduct.find_subcommand(it.replace('_', "-")));
            let commands = commands.filter(|it| !it.is_hide_set());
            let names =
                commands.clone().flat_map(|it| it.get_visible_aliases().chain([it.get_name()]));
            let names: Vec<&str> = names.collect();
            match row {
                Row::Shared(text) => lines.push((names.join(", "), (*text).to_owned())),
                Row::OneEach => {
                    lines.extend(commands.map(|it| (it.get_name().to_owned(), about(it))));
                }
                Row::NamesOnly => {
                    lines.extend(
                        names.chunks(NAMES_PER_LINE).map(|it| (it.join(", "), String::new())),
                    );
                }
            }
        }
        text += &section(title, &lines);
    }
    text += &section("Options", &OPTIONS.map(|(names, text)| (names.to_owned(), text.to_owned())));
    text + "\nExample: conduct apply\n"
}
