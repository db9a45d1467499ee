//! Runs scripts on remote machines over SSH and gathers facts about them.

use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read as _, Write as _};
use std::net::IpAddr;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use conduct_client::Context;
use conduct_model::SortedMap;

use crate::session::Session;
use crate::shell::quote;
use crate::{Exit, Failure, OrFail as _};

const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// Number of trailing stderr lines to show when a script fails.
const STDERR_TAIL_LINES: usize = 8;
pub(super) const CONTROL_PORT: u16 = 9005;

/// Prelude of every remote script. Defines `root`, which runs a command as root while preserving
/// `PATH`, since `sudo` may reset it.
const PRELUDE: &str = r#"set -eu; PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin; root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo -n env PATH="$PATH" "$@"; fi; }; "#;

/// Script that prints one `name value` line per fact about a machine. The `cluster` fact lists the
/// digests of the node's CA certificates.
const INSPECT: &str = r#"
root true || { echo "log in as root, or as a user with passwordless sudo" >&2; exit 1; }
[ -d /run/systemd/system ] || { echo "the machine does not run systemd" >&2; exit 1; }
echo "architecture $(uname -m)"
echo "reached ${SSH_CONNECTION:-}"
command -v conductd > /dev/null || exit 0
echo "installed yes"
echo "version $(conductd --version | cut -d ' ' -f 2)"
settings=$(root conductd config)
get() { echo "$settings" | sed -n "s/^conduct.$1 = \"\(.*\)\"  #.*/\1/p"; }
dir=$(get state-dir)
echo "directory $dir"; echo "address $(get ip)"; echo "node-type $(get node-type)"
root test -f "$dir/keys/node.key" || exit 0
echo "cluster $(root awk '/BEGIN/ { n++; next } /END/ { if (n > 1) print text; text = ""; next } { text = text $0 }' "$dir/keys/node.pem" | while read -r it; do echo "$it" | base64 -d | sha256sum | cut -c1-64; done | xargs)"
if root test -f "$dir/keys/ca.key"; then echo "core yes"; fi
if root test -f "$dir/left"; then echo "left yes"; fi
systemctl is-active --quiet conductd || echo "stopped yes"
"#;

/// A remote machine and the facts that [`INSPECT`] gathered about it.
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

    /// Returns whether the machine is a running core node, and can therefore issue join tokens.
    pub(super) fn is_running_core(&self) -> bool {
        self.has("core") && !self.has("stopped") && !self.has("left")
    }

    pub(super) fn has_ca(&self, digest: &str) -> bool {
        self.fact("cluster").split(' ').any(|candidate| candidate == digest)
    }

    pub(super) fn is_node_of(&self, context: &Context) -> bool {
        match context.ca {
            Some(ca) => self.has_ca(&ca.to_string()),
            None => context.hosts.contains(&format!("{}:{CONTROL_PORT}", self.fact("address"))),
        }
    }

    /// Returns the server-side IP address of the SSH connection, or `None` if it is a loopback
    /// address, as with a tunnel.
    pub(super) fn ssh_server_ip(&self) -> Option<IpAddr> {
        let ip = self.fact("reached").split(' ').nth(2)?.parse::<IpAddr>().ok()?;
        Some(ip).filter(|ip| !ip.is_loopback())
    }
}

/// Runs `work` on up to `parallel` machines at a time, printing progress messages as they arrive.
/// Results are in input order.
pub(super) fn run_parallel<M: Sync, T: Send>(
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
                let sender = sender.clone();
                let work = &work;
                // Sending cannot fail, because the receiver outlives all senders.
                let report =
                    move |name: &str, text: &str| drop(sender.send(format!("  {name}  {text}")));
                scope.spawn(move || work(machine, &report))
            };
            let threads: Vec<_> = group.iter().map(start).collect();
            drop(sender);
            lines.iter().for_each(|line| session.output.note(line));
            results.extend(
                threads.into_iter().map(|thread| thread.join().expect("work does not panic")),
            );
        });
    }
    results
}

/// Builds the command that runs a script on a remote machine, or else on this one.
pub(crate) fn script_command(destination: Option<&str>, script: &str) -> Command {
    // The login shell is unknown, and some shells reject newlines inside quotes.
    let script = format!("{PRELUDE}{}", script.trim().replace('\n', "; "));
    let Some(destination) = destination else {
        let mut command = Command::new("sh");
        command.args(["-c", &script]);
        return command;
    };

    let mut command = Command::new("ssh");
    command.args(["-T", "-o", "ConnectTimeout=20", "-o", "ServerAliveInterval=15"]);
    if !io::stdin().is_terminal() {
        command.args(["-o", "BatchMode=yes"]);
    }
    command.args(["--", destination, &format!("sh -c {}", quote(&script))]);
    command
}

/// Runs a script on a remote machine and returns its stdout.
///
/// `send` writes to the script's stdin. Pass secrets that way, because command-line arguments are
/// visible to other users on both machines. `on_stderr` is called for each line of stderr.
pub(super) fn ssh(
    destination: &str,
    action: &str,
    script: &str,
    send: impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send,
    on_stderr: &dyn Fn(&str),
) -> Result<String, Failure> {
    let context = format!("could not {action} {destination}");
    let mut command = script_command(Some(destination), script);
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.or_fail(Exit::Failed, "could not run ssh")?;
    let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
    let ((mut input, output), errors) = pipes.expect("stdin, stdout and stderr are piped");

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
            on_stderr(&line);
            lines.push(line);
        }
        (sent.join().expect("no panic"), output.join().expect("no panic"))
    });

    let status = child.wait().or_fail(Exit::Failed, &context)?;
    // A broken pipe means that the script exited early. Its stderr has the real error.
    if !sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
        sent.or_fail(Exit::Failed, &context)?;
    }
    if status.success() {
        return Ok(String::from_utf8_lossy(&output.or_fail(Exit::Failed, &context)?).into_owned());
    }

    let last = lines[lines.len().saturating_sub(STDERR_TAIL_LINES)..].iter();
    let last = last.map(|line| line.trim_start_matches("error: "));
    Err(match status.code() {
        Some(255) => Failure::new(Exit::Unreachable, context)
            .details(last)
            .hint(format_args!("Make sure that you can connect: ssh {destination}")),
        _ => Failure::new(Exit::Failed, context).details(last),
    })
}
