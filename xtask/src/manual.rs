//! Man pages and the reference of commands, made from what clap prints for `--help`. The shipped
//! programs therefore need no code for them.

use std::path::Path;
use std::process::Command;

use crate::command::output;

/// The shipped programs.
pub(crate) const PROGRAMS: &[&str] = &["conduct", "bndl", "shazar", "conductd", "sandbox"];

/// The help of one command.
pub(crate) struct Page {
    /// Such as `conduct volume move`.
    command: String,
    description: String,
    usage: Vec<String>,
    sections: Vec<Section>,
    /// Examples and notes after the options.
    notes: Vec<String>,
    /// Whether sections were left out because the page of the program has them.
    has_common_options: bool,
}

#[derive(Clone, PartialEq, Debug)]
struct Section {
    title: String,
    /// Options, arguments or commands, each with the lines of its text.
    items: Vec<(String, Vec<String>)>,
}

/// The pages of a program in `folder` and of all its commands.
pub(crate) fn pages(folder: &Path, program: &str) -> Result<Vec<Page>, String> {
    let mut pages: Vec<Page> = Vec::new();
    let mut waiting = vec![program.to_owned()];
    while let Some(command) = waiting.pop() {
        let mut help = Command::new(folder.join(program));
        // Clap would show the values of variables.
        help.args(command.split(' ').skip(1)).arg("--help").env_clear();
        let page = Page::parse(&command, &output(&mut help)?)?;
        waiting.extend(page.subcommands().into_iter().rev());
        pages.push(page);
    }
    share_options(&mut pages);
    Ok(pages)
}

/// Keeps the options of all commands only on the first page, that of the program. Its own help may just
/// summarise them.
fn share_options(pages: &mut [Page]) {
    let Some((program, commands)) = pages.split_first_mut() else { return };
    for section in commands.iter().flat_map(|it| &it.sections) {
        let count = commands.iter().filter(|it| it.sections.contains(section)).count();
        let is_common = count > 1 && count * 2 > commands.len();
        if is_common && program.sections.iter().all(|it| it.title != section.title) {
            program.sections.push(section.clone());
        }
    }
    for page in commands {
        let count = page.sections.len();
        page.sections.retain(|section| !program.sections.contains(section));
        page.has_common_options = page.sections.len() < count;
    }
}

impl Section {
    /// Such as `Commands` or `Daily commands`. An item can name several, with commas between them.
    fn has_commands(&self) -> bool {
        self.title.to_lowercase().contains("commands")
    }
}

impl Page {
    fn parse(command: &str, help: &str) -> Result<Page, String> {
        let (description, rest) = help
            .split_once("\nUsage: ")
            .ok_or_else(|| format!("{command} --help has no description or no usage"))?;
        let (usage, rest) = rest.split_once("\n\n").unwrap_or((rest, ""));
        let (mut sections, mut notes) = (Vec::<Section>::new(), Vec::new());
        for line in rest.lines() {
            let text = line.trim();
            let indent = line.len() - line.trim_start().len();
            let is_title = indent == 0 && text.ends_with(':') && !text.starts_with("Example");
            if !notes.is_empty() || (indent == 0 && !text.is_empty() && !is_title) {
                notes.push(line.to_owned());
            } else if is_title {
                let title = text.trim_end_matches(':').to_owned();
                sections.push(Section { title, items: Vec::new() });
            } else if let Some(section) = sections.last_mut().filter(|_| !text.is_empty()) {
                // Clap indents the text of an item by ten, or writes it behind the item.
                match section.items.last_mut().filter(|_| indent >= 10) {
                    Some((_, lines)) => lines.push(text.to_owned()),
                    None => {
                        let (name, first) = text.split_once("  ").unwrap_or((text, ""));
                        let lines = first.trim().lines().map(str::to_owned).collect();
                        section.items.push((name.to_owned(), lines));
                    }
                }
            }
        }
        Ok(Page {
            command: command.to_owned(),
            description: description.trim().to_owned(),
            usage: usage.lines().map(|line| line.trim().to_owned()).collect(),
            sections,
            notes,
            has_common_options: false,
        })
    }

    fn subcommands(&self) -> Vec<String> {
        let lists = self.sections.iter().filter(|section| section.has_commands());
        let names =
            lists.flat_map(|section| &section.items).flat_map(|(names, _)| names.split(", "));
        names
            .filter(|name| *name != "help")
            .map(|name| format!("{} {name}", self.command))
            .collect()
    }

    fn program(&self) -> &str {
        self.command.split(' ').next().unwrap_or_default()
    }

    /// Such as `conduct-volume-move`.
    pub(crate) fn name(&self) -> String {
        self.command.replace(' ', "-")
    }

    /// The man page. `date` is `YYYY-MM-DD`.
    pub(crate) fn roff(&self, version: &str, date: &str) -> String {
        let name = self.name();
        let summary = self.description.lines().next().unwrap_or_default();
        let mut lines = vec![
            format!(".TH {} 1 {date} \"conduct {version}\"", name.to_uppercase()),
            format!(".SH NAME\n{} \\- {}", escape(&name), escape(summary)),
            ".SH SYNOPSIS".to_owned(),
            join_escaped(&self.usage, "\n.br\n"),
            ".SH DESCRIPTION".to_owned(),
            join_escaped(self.description.split("\n\n"), "\n.PP\n"),
        ];
        for Section { title, items } in &self.sections {
            lines.push(format!(".SH \"{}\"", escape(&title.to_uppercase())));
            for (name, text) in items {
                lines.push(format!(".TP\n\\fB{}\\fR", escape(name)));
                lines.extend((!text.is_empty()).then(|| join_escaped(text, "\n.br\n")));
            }
        }
        if !self.notes.is_empty() {
            lines.push(format!(".SH NOTES\n.nf\n{}\n.fi", join_escaped(&self.notes, "\n")));
        }
        let parent = self.command.rsplit_once(' ').map(|(parent, _)| parent.to_owned());
        let related: Vec<String> = (parent.into_iter().chain(self.subcommands()))
            .map(|command| format!("\\fB{}\\fR(1)", escape(&command.replace(' ', "-"))))
            .collect();
        if !related.is_empty() {
            lines.push(format!(".SH \"SEE ALSO\"\n{}", related.join(",\n")));
        }
        if self.has_common_options {
            let program = self.program();
            lines.push(format!(".PP\nThe options of all commands are in \\fB{program}\\fR(1)."));
        }
        lines.join("\n") + "\n"
    }

    /// A part of the program's page of the website.
    pub(crate) fn markdown(&self) -> String {
        let prose = |text: &str| text.replace('<', "&lt;").replace('|', "\\|").replace('*', "\\*");
        let level = if self.command.contains(' ') { "##" } else { "#" };
        let (description, usage) = (prose(&self.description), self.usage.join("\n"));
        let mut text =
            format!("{level} {}\n\n{description}\n\n```text\n{usage}\n```\n", self.command);
        for section @ Section { title, items } in &self.sections {
            text += &format!("\n| {title} | |\n|---|---|\n");
            for (name, lines) in items {
                let mut cell = format!("`{}`", name.replace('|', "\\|"));
                if section.has_commands() && name != "help" {
                    let links =
                        name.split(", ").map(|it| format!("[`{it}`](#{}-{it})", self.name()));
                    cell = links.collect::<Vec<_>>().join(", ");
                }
                let lines: Vec<String> = lines.iter().map(|line| prose(line)).collect();
                text += &format!("| {cell} | {} |\n", lines.join("<br>"));
            }
        }
        if !self.notes.is_empty() {
            text += &format!("\n```text\n{}\n```\n", self.notes.join("\n"));
        }
        text + "\n"
    }
}

fn join_escaped(parts: impl IntoIterator<Item = impl AsRef<str>>, between: &str) -> String {
    parts.into_iter().map(|part| escape(part.as_ref())).collect::<Vec<_>>().join(between)
}

/// Text that roff shows as it is, so that it can be pasted into a shell.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        match character {
            '\\' => escaped += "\\e",
            '-' => escaped += "\\-",
            '\'' => escaped += "\\(aq",
            '"' => escaped += "\\(dq",
            '`' => escaped += "\\(ga",
            '~' => escaped += "\\(ti",
            '.' if escaped.is_empty() || escaped.ends_with('\n') => escaped += "\\&.",
            _ if character.is_ascii() => escaped.push(character),
            _ => escaped += &format!("\\[u{:04X}]", u32::from(character)),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELP: &str = "\
Manage volumes

Usage: conduct volume <COMMAND>

Commands:
  list  List volumes
  help  Print this message

Options:
      --size <SIZE>
          Size of the volume

          [default: 1]

  -q, --quiet  Print only ids

Example: conduct volume list
";

    #[test]
    fn both_layouts_of_clap_become_items() {
        let page = Page::parse("conduct volume", HELP).unwrap();
        assert_eq!(page.subcommands(), ["conduct volume list"]);
        let roff = page.roff("1.0.0", "2026-01-01");
        for part in [
            "conduct\\-volume \\- Manage volumes\n",
            ".TP\n\\fB\\-\\-size <SIZE>\\fR\nSize of the volume\n.br\n[default: 1]\n",
            ".TP\n\\fB\\-q, \\-\\-quiet\\fR\nPrint only ids\n",
            ".nf\nExample: conduct volume list\n.fi",
        ] {
            assert!(roff.contains(part), "{part} is not in {roff}");
        }
    }

    #[test]
    fn groups_of_commands_are_followed_and_the_program_gets_their_common_options() {
        let overview = "Run\n\nUsage: conduct\n\nDaily commands:\n  apply, down  Run or remove\n\n\
                        Commands of ConductR:\n  info, load\n\nOptions:\n  -h  Help\n";
        let help = "Do\n\nUsage: conduct it\n\nCluster:\n  --host <HOST>  Node to ask\n";
        let mut pages = [("conduct", overview), ("conduct apply", help), ("conduct down", help)]
            .map(|(command, help)| Page::parse(command, help).unwrap());
        share_options(&mut pages);
        let names = ["apply", "down", "info", "load"];
        assert_eq!(pages[0].subcommands(), names.map(|it| format!("conduct {it}")));
        let text = pages[0].markdown();
        assert!(text.contains("[`apply`](#conduct-apply), [`down`](#conduct-down)"), "{text}");
        assert!(text.contains("`--host <HOST>`"), "{text}");
        assert!(pages[1].sections.is_empty() && pages[1].has_common_options);
    }

    #[test]
    fn text_is_never_read_as_a_request_of_roff() {
        assert_eq!(escape(".env\n.so 'a\\b' …"), "\\&.env\n\\&.so \\(aqa\\eb\\(aq \\[u2026]");
    }
}
