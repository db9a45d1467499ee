//! Scripts that run on machines over SSH, and the facts that they find there.

use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read as _, Write as _};
use std::net::IpAddr;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use conduct_client::Context;
use conduct_model::SortedMap;

use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, plain};

const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// Lines of a failed step that are shown.
const LAST_LINES: usize = 8;
pub(super) const CONTROL_PORT: u16 = 9005;

/// Begins each script. `root` runs a command as root; `sudo` may have another `PATH`.
const PRELUDE: &str = r#"set -eu; PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin; root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo -n env PATH="$PATH" "$@"; fi; }; "#;

/// Prints a line `name value` for each fact about a machine. `cluster` has the digests of its
/// authorities.
const INSPECT: &str = r#"
root true || { echo "log in as root, or as a user whose sudo needs no password" >&2; exit 1; }
[ -d /run/systemd/system ] || { echo "the machine does not run systemd" >&2; exit 1; }
echo "architecture $(uname -m)"
echo "reached ${SSH_CONNECTION:-}"
command -v conductd > /dev/null || exit 0
echo "installed yes"
settings=$(root conductd config)
get() { echo "$settings" | sed -n "s/^conduct.$1 = \"\(.*\)\"  #.*/\1/p"; }
dir=$(get state-dir)
echo "folder $dir"; echo "address $(get ip)"; echo "duty $(get duty)"
root test -f "$dir/keys/node.key" || exit 0
echo "cluster $(root awk '/BEGIN/ { n++; next } /END/ { if (n > 1) print text; text = ""; next } { text = text $0 }' "$dir/keys/node.pem" | while read -r it; do echo "$it" | base64 -d | sha256sum | cut -c1-64; done | xargs)"
if root test -f "$dir/keys/authority.key"; then echo "core yes"; fi
if root test -f "$dir/left"; then echo "left yes"; fi
systemctl is-active --quiet conductd || echo "stopped yes"
"#;

/// A machine, and what [`INSPECT`] has found there.
#[derive(Debug, Clone)]
pub(super) struct Machine {
    pub destination: String,
    pub facts: SortedMap<String, String>,
}

impl Machine {
    pub(super) fn inspect(destination: &str) -> Result<Machine, Failure> {
        let output = ssh(destination, "inspect", INSPECT, |_| Ok(()), &|_| {})?;
        let facts = output.lines().filter_map(|line| line.split_once(' '));
        let facts = facts.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Ok(Machine { destination: destination.to_owned(), facts })
    }

    pub(super) fn has(&self, fact: &str) -> bool {
        self.facts.contains_key(fact)
    }

    pub(super) fn fact(&self, fact: &str) -> &str {
        self.facts.get(fact).map_or("", String::as_str)
    }

    /// Whether it can make join tokens.
    pub(super) fn is_running_core(&self) -> bool {
        self.has("core") && !self.has("stopped") && !self.has("left")
    }

    pub(super) fn has_authority(&self, digest: &str) -> bool {
        self.fact("cluster").split(' ').any(|it| it == digest)
    }

    pub(super) fn is_node_of(&self, context: &Context) -> bool {
        match context.authority {
            Some(authority) => self.has_authority(&authority.to_string()),
            None => context.hosts.contains(&format!("{}:{CONTROL_PORT}", self.fact("address"))),
        }
    }

    /// The machine's own end of the SSH connection, unless that is a tunnel's.
    pub(super) fn reached_at(&self) -> Option<IpAddr> {
        let ip = self.fact("reached").split(' ').nth(2)?.parse::<IpAddr>().ok()?;
        Some(ip).filter(|ip| !ip.is_loopback())
    }
}

/// Does work for several machines at a time, and shows what it says about them meanwhile.
pub(super) fn for_each<M: Sync, T: Send>(
    session: &mut Session<'_>,
    machines: &[M],
    parallel: usize,
    work: impl Fn(&M, &dyn Fn(&str, &str)) -> T + Sync,
) -> Vec<T> {
    let mut results = Vec::new();
    for group in machines.chunks(parallel) {
        std::thread::scope(|scope| {
            let (sender, lines) = mpsc::channel();
            let start = |machine| {
                let (sender, work) = (sender.clone(), &work);
                // The receiver ends after all senders.
                let say =
                    move |name: &str, text: &str| drop(sender.send(format!("  {name}  {text}")));
                scope.spawn(move || work(machine, &say))
            };
            let threads: Vec<_> = group.iter().map(start).collect();
            drop(sender);
            lines.iter().for_each(|line| session.output.note(plain(&line)));
            results.extend(threads.into_iter().map(|it| it.join().expect("work does not panic")));
        });
    }
    results
}

/// Runs a script on a machine and returns its stdout. Secrets go through `send` to its stdin, because
/// other users of both machines can read arguments. `listen` gets each line of its stderr.
pub(super) fn ssh(
    destination: &str,
    action: &str,
    script: &str,
    send: impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send,
    listen: &dyn Fn(&str),
) -> Result<String, Failure> {
    let failed = plain(&format!("could not {action} {destination}"));
    let mut command = Command::new("ssh");
    command.args(["-T", "-o", "ConnectTimeout=20", "-o", "ServerAliveInterval=15"]);
    if !io::stdin().is_terminal() {
        command.args(["-o", "BatchMode=yes"]);
    }
    // The login shell may be any. Some accept no line break in quotes.
    let script = format!("{PRELUDE}{}", script.trim().replace('\n', "; "));
    command.args(["--", destination, &format!("sh -c {}", quote(&script))]);
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.or_fail(Exit::Failed, "could not run ssh")?;
    let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
    let ((mut input, output), errors) = pipes.expect("all three are pipes");
    let mut lines = Vec::new();
    let (sent, output) = std::thread::scope(|scope| {
        let sent = scope.spawn(move || send(&mut input).and_then(|()| input.flush()));
        let output = scope.spawn(|| {
            let mut bytes = Vec::new();
            output.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).map(|_| bytes)
        });
        for line in BufReader::new(errors.take(OUTPUT_BYTES_MAX)).split(b'\n').map_while(Result::ok)
        {
            let line = String::from_utf8_lossy(&line).trim_end().to_owned();
            listen(&line);
            lines.push(line);
        }
        (sent.join().expect("no panic"), output.join().expect("no panic"))
    });
    let status = child.wait().or_fail(Exit::Failed, &failed)?;
    // A script that ends early closes its input, and says why.
    if !sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
        sent.or_fail(Exit::Failed, &failed)?;
    }
    if status.success() {
        return Ok(String::from_utf8_lossy(&output.or_fail(Exit::Failed, &failed)?).into_owned());
    }
    let last = lines[lines.len().saturating_sub(LAST_LINES)..].iter();
    let last = last.map(|line| plain(line.trim_start_matches("error: ")));
    Err(match status.code() {
        Some(255) => last
            .fold(Failure::new(Exit::Unreachable, failed), Failure::detail)
            .hint(format_args!("This has to work first: ssh {}", plain(destination))),
        _ => last.fold(Failure::new(Exit::Failed, failed), Failure::detail),
    })
}

/// One word for a POSIX shell.
pub(super) fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_quoted_word_as_it_was() {
        let word = r#"it's "$(a)" `b` \ ; *"#;
        let inner = format!("printf %s {}", quote(word));
        let output = Command::new("sh").args(["-c", &format!("sh -c {}", quote(&inner))]).output();
        assert_eq!(output.unwrap().stdout, word.as_bytes());
    }
}
