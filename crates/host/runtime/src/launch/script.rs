//! The start scripts of components, and how words are written for the shell.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use conduct_model::{EnvName, FileSystemType, Part, SortedMap, Word};

use crate::error::RuntimeError;
use crate::expansion::{SCRIPT_END, SCRIPT_START};

pub(crate) fn write_script(path: PathBuf, text: &str) -> Result<PathBuf, RuntimeError> {
    std::fs::write(&path, text).map_err(RuntimeError::file("write", &path))?;
    make_readable(&path)?;
    Ok(path)
}

/// Lets the instance's user read a file or folder, whatever the daemon's umask is.
pub(crate) fn make_readable(path: &Path) -> Result<(), RuntimeError> {
    std::fs::set_permissions(path, Permissions::from_mode(0o755))
        .map_err(RuntimeError::file("change", path))
}

/// Bash refuses to set these variables, or changes them.
const SHELL_VARIABLES: &[&str] =
    &["EUID", "GROUPS", "LINENO", "PPID", "RANDOM", "SECONDS", "SHELLOPTS", "SHLVL", "UID"];

/// The start script of a component. That of a container only prints its expanded command.
pub(crate) fn script(
    root: &Path,
    runtime_configs: &[&Path],
    kind: FileSystemType,
    variables: &SortedMap<String, String>,
    words: &str,
) -> String {
    let mut text = format!("cd {} || exit\n", shell_quoted(&root.display().to_string()));
    for config in runtime_configs {
        let config = shell_quoted(&config.display().to_string());
        text.push_str(&format!(". {config} || exit\n"));
    }
    // Containers get their variables from their plan. The script needs them only to expand words.
    let is_needed = kind == FileSystemType::Universal || words.contains('$');
    let mut by_env = String::new();
    for (name, value) in variables.iter().filter(|_| is_needed) {
        let variable = shell_quoted(&format!("{name}={value}"));
        if name.parse::<EnvName>().is_ok() && !SHELL_VARIABLES.contains(&name.as_str()) {
            text.push_str(&format!("export {variable}\n"));
        } else {
            by_env.push_str(&format!(" {variable}"));
        }
    }
    match kind {
        FileSystemType::Universal if by_env.is_empty() => format!("{text}exec {words}\n"),
        FileSystemType::Universal => format!("{text}exec /usr/bin/env --{by_env} {words}\n"),
        _ => format!("{SCRIPT_START}{text}set -- {words}\n{SCRIPT_END}"),
    }
}

/// Quotes a text so that the shell does not change it.
pub(crate) fn shell_quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

pub(crate) fn shell_words(words: &[Word]) -> String {
    words.iter().map(shell_word).collect::<Vec<_>>().join(" ")
}

/// Writes a word for the shell. Variables and commands are in double quotes, so that their values
/// are not split.
fn shell_word(word: &Word) -> String {
    let pieces = word.parts().map(|part| match part {
        Part::Text(text) => shell_quoted(text),
        Part::Variable(name) => format!("\"${{{name}}}\""),
        Part::Command(command) => format!("\"$({command})\""),
    });
    let joined: String = pieces.collect();
    if joined.is_empty() { shell_quoted("") } else { joined }
}

#[cfg(test)]
mod tests {

    use super::*;

    use std::process::Command;

    fn word(text: &str) -> Word {
        text.parse().expect("a word")
    }

    /// Expands words with a shell, one per line.
    fn run(words: &[&str]) -> Vec<String> {
        let print = ["printf", "%s\\n"].iter().chain(words).map(|word| self::word(word));
        let text = script(
            Path::new("/"),
            &[],
            FileSystemType::Universal,
            &SortedMap::new(),
            &shell_words(&print.collect::<Vec<_>>()),
        );
        let ran = Command::new("bash").args(["-c", &text]).env("PORT", "8080").output();
        let output = ran.expect("bash runs").stdout;
        String::from_utf8_lossy(&output).lines().map(ToOwned::to_owned).collect()
    }

    #[test]
    fn the_shell_expands_variables_and_commands_only() {
        assert_eq!(run(&["-p", "$PORT"]), ["-p", "8080"]);
        assert_eq!(run(&["a b;  c", "*", "~", "x && y"]), ["a b;  c", "*", "~", "x && y"]);
        assert_eq!(run(&["$(echo \"one  two\")"]), ["one  two"]);
        assert_eq!(run(&["it's \"so\" `so` \\n"]), ["it's \"so\" `so` \\n"]);
        assert_eq!(run(&["", "${PORT}0"]), ["", "80800"]);
    }

    #[test]
    fn a_failing_runtime_config_fails_the_start() {
        let folder = tempfile::tempdir().unwrap();
        let config = folder.path().join("it's.sh");
        std::fs::write(&config, "export WHO=world\nfalse\n").unwrap();
        let text = script(
            Path::new("/"),
            &[&config],
            FileSystemType::Universal,
            &SortedMap::new(),
            &shell_words(&["echo", "hello $WHO"].map(word)),
        );
        let ran = Command::new("bash").args(["-c", &text]).output().unwrap();
        assert!(!ran.status.success() && ran.stdout.is_empty());
        std::fs::write(&config, "export WHO=world\n").unwrap();
        let ran = Command::new("bash").args(["-c", &text]).output().unwrap();
        assert_eq!(ran.stdout, b"hello world\n");
    }
}
