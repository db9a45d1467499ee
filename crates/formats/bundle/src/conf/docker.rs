//! Refuses Docker options that give a bundle access to the host.
//!
//! A bundle can set options of its own container. Access to files, devices or the network of the
//! host needs a configuration, and a node that exempts the bundle from isolation. Options that are
//! not known to be harmless count as access to the host.

use conduct_hocon::{Diagnostic, Value};
use conduct_model::{FileSystemType, Part, Word};

use crate::conf::values::Reader;

/// Start commands of Docker components begin with this word if they contain options.
pub const DOCKER_ARGS: &str = "dockerArgs";

/// Reports options of `command` that only a configuration can set. `value` is the place of the
/// command.
pub(crate) fn check_options(
    reader: &mut Reader<'_>,
    value: &Value,
    kind: FileSystemType,
    command: &[Word],
) {
    let at = |index: usize| command.get(index).map_or("", Word::as_str);
    if reader.is_overlay(value.span()) {
        return;
    }
    let options = match kind {
        FileSystemType::Docker if at(0) == DOCKER_ARGS => {
            host_options(command.get(1..).unwrap_or_default(), true)
        }
        FileSystemType::Universal if (at(0), at(1)) == ("docker", "run") => {
            host_options(command.get(2..).unwrap_or_default(), false)
        }
        _ => return,
    };
    for option in options {
        let message = format!("the docker option {option} gives access to the host");
        let help = "only a configuration can set it, for a bundle in conduct.isolation.exempt";
        reader.report(Diagnostic::error(value.span(), message).help(help));
    }
}

/// The options with access to the host among the words after `dockerArgs`, once the shell has
/// expanded them.
pub fn docker_host_options(args: &[String]) -> Vec<String> {
    find_host_options(args.iter().map(|arg| (arg.as_str(), false)), true)
}

fn host_options(args: &[Word], only_options: bool) -> Vec<String> {
    let is_open =
        |arg: &Word| matches!(arg.parts().next(), Some(Part::Variable(_) | Part::Command(_)));
    find_host_options(args.iter().map(|arg| (arg.as_str(), is_open(arg))), only_options)
}

/// The options in `args` that are not known to be harmless. Each word comes with whether the shell can
/// still turn it into any option. With `only_options`, any other word counts too, because Docker would
/// use it as the image.
fn find_host_options<'a>(
    mut args: impl Iterator<Item = (&'a str, bool)>,
    only_options: bool,
) -> Vec<String> {
    let mut found = Vec::new();
    while let Some((text, is_open)) = args.next() {
        let is_option = text.starts_with('-') && text != "-" && text != "--";
        if is_open || (only_options && !is_option) {
            found.push(text.to_owned());
            continue;
        }
        if !is_option {
            break;
        }
        let mut next = || args.next().map(|(text, _)| text);
        let option = match text.strip_prefix("--") {
            Some(long) => check_long(long, &mut next),
            None => check_short(&text[1..], &mut next),
        };
        found.extend(option);
    }
    found
}

fn check_long<'a>(long: &'a str, next: &mut dyn FnMut() -> Option<&'a str>) -> Option<String> {
    let (name, attached) = match long.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (long, None),
    };
    if FLAGS.contains(&name) {
        return None;
    }
    let value = attached.or_else(next).unwrap_or_default();
    (!is_harmless(name, value)).then(|| format!("--{name} {value}").trim_end().to_owned())
}

/// One dash can combine several flags. The last letter can be an option with a value.
fn check_short<'a>(letters: &'a str, next: &mut dyn FnMut() -> Option<&'a str>) -> Option<String> {
    for (at, letter) in letters.char_indices() {
        let Some((_, name)) = SHORT.iter().find(|(short, _)| *short == letter) else {
            return Some(format!("-{letter}"));
        };
        if FLAGS.contains(name) {
            continue;
        }
        let value = match &letters[at + 1..] {
            "" => next().unwrap_or_default(),
            // Also after `-l=`, Docker reads the next word as another option.
            attached => attached.strip_prefix('=').unwrap_or(attached),
        };
        return (!is_harmless(name, value)).then(|| format!("-{letter} {value}"));
    }
    None
}

/// Options without a value that concern only the container.
const FLAGS: &[&str] =
    &["detach", "init", "interactive", "no-healthcheck", "publish-all", "read-only", "rm", "tty"];

/// Options that concern only the container, whatever their value.
const HARMLESS: &[&str] = &[
    "add-host",
    "cap-drop",
    "cpu-shares",
    "cpus",
    "dns",
    "dns-search",
    "entrypoint",
    "env",
    "expose",
    "health-cmd",
    "health-interval",
    "health-retries",
    "health-timeout",
    "hostname",
    "label",
    "memory",
    "memory-reservation",
    "memory-swap",
    "name",
    "pids-limit",
    "platform",
    "publish",
    "pull",
    "restart",
    "shm-size",
    "stop-signal",
    "stop-timeout",
    "tmpfs",
    "ulimit",
    "user",
    "workdir",
];

const SHORT: &[(char, &str)] = &[
    ('P', "publish-all"),
    ('c', "cpu-shares"),
    ('d', "detach"),
    ('e', "env"),
    ('h', "hostname"),
    ('i', "interactive"),
    ('l', "label"),
    ('m', "memory"),
    ('p', "publish"),
    ('t', "tty"),
    ('u', "user"),
    ('v', "volume"),
    ('w', "workdir"),
];

fn is_harmless(name: &str, value: &str) -> bool {
    match name {
        "volume" => is_named_volume(value),
        "mount" => is_mount_of_volume(value),
        "network" | "net" => value != "host" && !value.contains(['$', ':', '=']),
        "security-opt" => {
            matches!(value.strip_prefix("no-new-privileges"), Some("" | ":true" | "=true"))
        }
        _ => HARMLESS.contains(&name),
    }
}

/// `data:/var/lib/data`, or `/var/lib/data` without a name. A path before the colon would be a path
/// of the host.
fn is_named_volume(value: &str) -> bool {
    let is_name = |text: &str| {
        !text.is_empty()
            && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
            && !text.starts_with('.')
    };
    match value.split_once(':') {
        None => value.starts_with('/'),
        Some((source, _)) => is_name(source),
    }
}

fn is_mount_of_volume(value: &str) -> bool {
    let mut kind = "volume";
    for field in value.split(',') {
        match field.split_once('=').unwrap_or((field, "")) {
            ("type", found) => kind = found,
            ("source" | "src", source) if !is_named_volume(&format!("{source}:")) => return false,
            ("source" | "src" | "target" | "destination" | "dst" | "readonly" | "ro", _) => {}
            _ => return false,
        }
    }
    ["volume", "tmpfs"].contains(&kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(line: &str) -> Vec<String> {
        let words: Vec<Word> = line.split(' ').map(|word| word.parse().unwrap()).collect();
        host_options(&words, false)
    }

    #[test]
    fn options_of_the_container_are_allowed() {
        for line in [
            "--name $BUNDLE_ID-$BUNDLE_NAME --rm -p $BUNDLE_HOST_IP:$WEB_HOST_PORT:80 nginx",
            "-it -e A=b -eC=d --memory=1g -v data:/var/lib/data -v /cache redis --privileged",
            "--mount type=volume,source=data,target=/x --network back --read-only=true x",
            "--security-opt no-new-privileges:true -- --privileged",
        ] {
            assert!(options(line).is_empty(), "{line}: {:?}", options(line));
        }
    }

    #[test]
    fn options_with_access_to_the_host_are_found_in_any_spelling() {
        for (line, option) in [
            ("--privileged x", "--privileged x"),
            ("-v /:/host x", "-v /:/host"),
            ("-v/:/host x", "-v /:/host"),
            ("-itv /:/host x", "-v /:/host"),
            ("--volume=$HOME:/host x", "--volume $HOME:/host"),
            ("--volume ../..:/host x", "--volume ../..:/host"),
            ("--network=host x", "--network host"),
            ("--net container:other x", "--net container:other"),
            (
                "--mount type=bind,source=/,target=/host x",
                "--mount type=bind,source=/,target=/host",
            ),
            ("--mount source=d,volume-opt=device=/ x", "--mount source=d,volume-opt=device=/"),
            ("--pid host x", "--pid host"),
            ("--cap-add=ALL x", "--cap-add ALL"),
            ("--security-opt seccomp=unconfined x", "--security-opt seccomp=unconfined"),
            ("--env-file /etc/shadow x", "--env-file /etc/shadow"),
            ("$OPTIONS x", "$OPTIONS"),
            ("-l= --pid=host x", "--pid host"),
            ("--network name=host x", "--network name=host"),
            ("--security-opt no-new-privileges=false x", "--security-opt no-new-privileges=false"),
            ("-X x", "-X"),
        ] {
            assert_eq!(options(line), [option], "{line}");
        }
    }

    #[test]
    fn a_word_that_would_replace_the_image_is_refused() {
        let words: Vec<Word> = vec!["--rm".parse().unwrap(), "evil".parse().unwrap()];
        assert_eq!(host_options(&words, true), ["evil"]);
        assert_eq!(docker_host_options(&["--".to_owned(), "evil".to_owned()]), ["--", "evil"]);
    }
}
