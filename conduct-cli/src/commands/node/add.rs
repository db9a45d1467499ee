//! `conduct node add`

use std::io::{self, IsTerminal as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use conduct_api::Login;
use conduct_client::Context;
use serde_json::{Value, json};

use super::ssh::{CONTROL_PORT, Machine, for_each, quote, ssh};
use crate::errors::Error;
use crate::session::{Session, unknown_context, variable};
use crate::{Exit, Failure, OrFail as _, count, plain, seconds};

/// A jump host with OpenSSH's defaults refuses more than ten logins at a time.
const PARALLEL_MAX: usize = 8;
/// Core nodes that are tried for join tokens. ssh waits up to 20 s for each.
const CORES_TRIED_MAX: usize = 3;

const INSTALLER: &str = include_str!("../../../../packaging/install.sh");

/// Checks `install.sh` with the key in `$key`. The script cannot vouch for itself: whoever can change
/// it can also change the key in it.
const CHECK_INSTALLER: &str = r#"
printf '%s\n' '-----BEGIN PUBLIC KEY-----' "MCowBQYDK2VwAyEA$key" '-----END PUBLIC KEY-----' > key.pem
openssl=$(command -v openssl3 || command -v openssl) || { echo "the machine needs OpenSSL 3" >&2; exit 1; }
"$openssl" pkeyutl -verify -pubin -inkey key.pem -rawin -in SHA256SUMS -sigfile SHA256SUMS.sig > /dev/null && grep -qxF "$(sha256sum install.sh)" SHA256SUMS || { echo "install.sh is not signed with the release key $key" >&2; exit 1; }
"#;

/// Install the programs on machines over SSH, and join the cluster or create one
///
/// Without a cluster, this creates one and logs you in to it. It uses your own ssh with its
/// configuration, keys, agent and jump hosts. You log in as root, or as a user whose sudo needs no
/// password.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct node add root@10.0.0.1 root@10.0.0.2 root@10.0.0.3")]
pub(crate) struct Args {
    /// The machines, as ssh takes them. Those that are nodes already stay as they are; a core node among
    /// them makes the join tokens [default: one of the cluster that you are logged in to]
    #[arg(value_name = "[USER@]HOST", required = true)]
    machines: Vec<String>,
    /// The release for machines without conductd: a folder on this machine, or a URL
    #[arg(long, value_name = "FOLDER|URL")]
    from: Option<String>,
    /// Do not install missing system packages, such as runc, nftables, restic and drbd-utils
    #[arg(long)]
    no_dependencies: bool,
    /// Create another cluster although you are logged in to one
    #[arg(long)]
    new: bool,
    /// The address of the first node of a new cluster [default: the one that ssh reaches]
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// A setting of the new nodes, for example conduct.duty=agent
    #[arg(short = 'D', value_name = "SETTING=VALUE")]
    settings: Vec<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let begin = Instant::now();
    let mut destinations: Vec<&String> = Vec::new();
    for destination in &args.machines {
        if !destinations.contains(&destination) {
            destinations.push(destination);
        }
    }
    // Questions of ssh about new host keys must not overlap.
    let parallel = if io::stdin().is_terminal() { 1 } else { PARALLEL_MAX };
    let inspected = for_each(session, &destinations, parallel, |it, _| Machine::inspect(it));
    let machines = all_or_first_failure(session, inspected)?;
    let first = find_core(args, session, &machines).await?;
    if let Some(failure) = machines.iter().find_map(|it| refusal(it, first.as_ref())) {
        return Err(failure.into());
    }
    let (nodes, new): (Vec<&Machine>, Vec<&Machine>) =
        machines.iter().partition(|it| it.has("cluster"));
    for node in nodes {
        let problem = if node.has("stopped") {
            ", but its service does not run: systemctl start conductd"
        } else {
            ""
        };
        session.output.note(plain(&format!("  {}  is a node already{problem}", node.destination)));
    }

    let empty = new.iter().find(|machine| !machine.has("installed"));
    let release = empty.map(|machine| find_release(args, machine)).transpose()?;
    let installed = for_each(session, &new, PARALLEL_MAX, |machine, say| {
        if let Some(release) = release.as_ref().filter(|_| !machine.has("installed")) {
            say(&machine.destination, "installing");
            install(machine, release)?;
        }
        if args.no_dependencies { Ok(()) } else { install_dependencies(machine, say) }
    });
    all_or_first_failure(session, installed)?;

    let options: String = args.settings.iter().map(|it| format!(" -D {}", quote(it))).collect();
    let is_agent =
        args.settings.iter().any(|it| it.replace([' ', '"'], "") == "conduct.duty=agent");
    let duty = if is_agent { "agent" } else { "core" };
    let (first, joiners) = match first {
        Some(first) => (first, new.as_slice()),
        None => {
            create_cluster(session, new[0], args.address, &options)?;
            (Machine::inspect(&new[0].destination)?, &new[1..])
        }
    };
    let joined = for_each(session, joiners, PARALLEL_MAX, |machine, say| {
        let script = format!("root conductd token --quiet --minutes 10 --duty {duty}");
        let token = ssh(&first.destination, "make a token on", &script, |_| Ok(()), &|_| {})?;
        // What a login script prints comes before it.
        let token = token.lines().last().unwrap_or_default();
        let script = format!("root conductd join --token-file -{options}");
        let send = |input: &mut dyn io::Write| writeln!(input, "{token}");
        let output = ssh(&machine.destination, "add", &script, send, &|line| {
            if line.starts_with("warning: ") {
                say(&machine.destination, line);
            }
        })?;
        say(&machine.destination, "joined");
        Ok(output.lines().find_map(|line| Some(line.strip_prefix("control ")?.trim().to_owned())))
    });
    add_hosts(session, &first, joined.iter().flatten().flatten())?;
    all_or_first_failure(session, joined).map_err(|failure| {
        failure.hint("Run this command again when that is fixed. It skips machines that are nodes.")
    })?;
    let (added, took) = (count(new.len(), "machine", "machines"), seconds(begin.elapsed()));
    let text = format!("Added {added} in {took}.\n");
    let document: Value = new.iter().map(|it| json!({"id": it.destination})).collect();
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    session.hint("See them with: conduct node list");
    Ok(Exit::Done)
}

/// The core node that makes the join tokens. `None` if a cluster has to be created.
///
/// An access token cannot admit a core node, so this needs ssh: to a machine of the command, or to the
/// address of a core node with the user of the new machines.
async fn find_core(
    args: &Args,
    session: &mut Session<'_>,
    machines: &[Machine],
) -> Result<Option<Machine>, Failure> {
    if args.new {
        return Ok(None);
    }
    if let Some(named) = machines.iter().find(|it| it.is_running_core()) {
        return Ok(Some(named.clone()));
    }
    let contexts = session.contexts()?;
    let name = session.options.cluster.context.clone().or_else(|| variable("CONDUCT_CONTEXT"));
    let Some(name) = name.or_else(|| contexts.current().map(|(name, _)| name.to_owned())) else {
        return Ok(None);
    };
    let context = contexts.get(&name).ok_or_else(|| unknown_context(&name))?;
    session.switch_to(&name)?;
    let advise = |failure: Failure| {
        failure
            .hint("Name any core node too: conduct node add USER@CORE USER@NEW")
            .hint("Or create another cluster: --new")
    };
    let members = session.client()?.members().await.map_err(|it| advise(session.explain(it)))?;
    let cores = members.members.iter().filter(|it| members.is_reachable(it));
    let user = machines[0].destination.rsplit_once('@').map(|(user, _)| format!("{user}@"));
    let mut users = vec![user.unwrap_or_default(), "root@".to_owned()];
    users.dedup();
    let text = format!("no core node of the cluster {} answers over ssh", plain(&name));
    let mut failure = Failure::new(Exit::Unreachable, text);
    for core in cores.take(CORES_TRIED_MAX) {
        for user in &users {
            let destination = format!("{user}{}", core.node.host().trim_matches(['[', ']']));
            failure = failure.detail(match Machine::inspect(&destination) {
                // In another network, another machine may have this address.
                Ok(it) if it.is_running_core() && it.is_node_of(context) => return Ok(Some(it)),
                Ok(_) => plain(&format!("{destination} is no running core node of this cluster")),
                Err(why) => format!("{}: {}", why.message, why.details.join(" ")),
            });
        }
    }
    Err(advise(failure))
}

/// Why a machine cannot be added to the cluster of `first`.
fn refusal(machine: &Machine, first: Option<&Machine>) -> Option<Failure> {
    let (name, folder) = (plain(&machine.destination), plain(machine.fact("folder")));
    if machine.has("left") {
        let text = format!("{name} has left a cluster, and still has its data");
        let hint = format!("Move the data away: ssh {name} sudo mv {folder} {folder}.old");
        return Some(Failure::new(Exit::Refused, text).hint(hint));
    }
    let is_foreign =
        !first.is_some_and(|it| it.fact("cluster").split(' ').any(|it| machine.has_authority(it)));
    (machine.has("cluster") && is_foreign).then(|| {
        Failure::new(Exit::Refused, format_args!("{name} is a node of another cluster"))
            .hint("To add machines to that one, log in to it, or name one of its core nodes first.")
    })
}

enum Release {
    Folder(PathBuf),
    Url(String),
}

fn find_release(args: &Args, machine: &Machine) -> Result<Release, Failure> {
    let base = variable("CONDUCT_RELEASE_URL");
    let base = base.as_deref().or(option_env!("CONDUCT_RELEASE_URL"));
    let own = base.map(|it| format!("{}/v{}", it.trim_end_matches('/'), env!("CARGO_PKG_VERSION")));
    match args.from.clone().or(own) {
        Some(url) if url.starts_with("http://") && release_key().is_none() => Err(Failure::new(
            Exit::Usage,
            "a release from http:// could have been changed, and this build has no key to check it",
        )
        .hint("Use https:// or a folder, or set CONDUCT_RELEASE_KEY.")),
        Some(url) if url.contains("://") => Ok(Release::Url(url)),
        Some(folder) if Path::new(&folder).join("install.sh").is_file() => {
            Ok(Release::Folder(folder.into()))
        }
        Some(folder) => Err(Failure::new(
            Exit::NotFound,
            format_args!("{} is no release: it has no install.sh", plain(&folder)),
        )),
        None => {
            let text = format!("{} has no conductd", plain(&machine.destination));
            Err(Failure::new(Exit::Usage, text).hint("Name a release: --from FOLDER or --from URL"))
        }
    }
}

fn release_key() -> Option<String> {
    variable("CONDUCT_RELEASE_KEY").or(option_env!("CONDUCT_RELEASE_KEY").map(str::to_owned))
}

/// The machine checks the signature of the release.
fn install(machine: &Machine, release: &Release) -> Result<(), Failure> {
    let (fetch, from) = match release {
        Release::Folder(_) => ("tar -xf -".to_owned(), r#""$dir""#.to_owned()),
        Release::Url(url) => {
            let url = quote(url.trim_end_matches('/'));
            let fetch = format!(
                "for name in install.sh SHA256SUMS SHA256SUMS.sig; do curl -fsSL -o $name {url}/$name || wget -q -O $name {url}/$name; done"
            );
            (fetch, url)
        }
    };
    let key = release_key();
    let check = if key.is_some() { CHECK_INSTALLER.trim() } else { "true" };
    let key = quote(&key.unwrap_or_default());
    let script = format!(
        r#"dir=$(mktemp -d); trap 'rm -rf "$dir"' EXIT; cd "$dir"; {fetch}; key={key}; {check}; root env CONDUCT_RELEASE_KEY="$key" sh install.sh --no-dependencies --from {from}"#
    );
    let send = |input: &mut dyn io::Write| {
        let Release::Folder(folder) = release else {
            return Ok(());
        };
        let programs = format!("-linux-{}.tar.gz", machine.fact("architecture"));
        let mut archive = tar::Builder::new(input);
        for entry in std::fs::read_dir(folder)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name == "install.sh" || name.starts_with("SHA256SUMS") || name.ends_with(&programs) {
                archive.append_path_with_name(folder.join(&name), &name)?;
            }
        }
        archive.finish()
    };
    ssh(&machine.destination, "install on", &script, send, &|_| {}).map(drop)
}

/// Installs missing system packages, even if conductd itself was already on the machine.
fn install_dependencies(machine: &Machine, say: &dyn Fn(&str, &str)) -> Result<(), Failure> {
    let script = "root sh -s -- --only-dependencies >&2";
    let send = |input: &mut dyn io::Write| input.write_all(INSTALLER.as_bytes());
    let show_progress = |line: &str| {
        if let Some(packages) = line.strip_prefix("Installing packages: ") {
            say(&machine.destination, &format!("installing {packages}"));
        } else if line.starts_with("warning: ") {
            say(&machine.destination, line);
        }
    };
    ssh(&machine.destination, "install packages on", script, send, &show_progress).map(drop)
}

fn create_cluster(
    session: &mut Session<'_>,
    machine: &Machine,
    address: Option<IpAddr>,
    options: &str,
) -> Result<(), Failure> {
    // An address in the machine's settings is the operator's choice.
    let is_set = !["", "127.0.0.1"].contains(&machine.fact("address"));
    let address = address.or(machine.reached_at().filter(|_| !is_set));
    let address = address.map_or(String::new(), |ip| format!(" --address {ip}"));
    let script = format!("root conductd init --nodes 0{address}{options}");
    let mut created = for_each(session, &[machine], 1, |machine, say| {
        let output =
            ssh(&machine.destination, "create a cluster on", &script, |_| Ok(()), &|line| {
                if line.starts_with("warning: ") {
                    say(&machine.destination, line);
                }
            })?;
        say(&machine.destination, "created the cluster");
        Ok::<_, Failure>(output)
    });
    let output = created.remove(0).map_err(|failure| {
        let name = plain(&machine.destination);
        failure.hint(format_args!("If the cluster runs after a repair, get a login: ssh {name} sudo conduct token create NAME --role admin"))
    })?;
    // A cluster without tokens prints none.
    let Some(login) = output.lines().find_map(|line| line.strip_prefix("login ")) else {
        return Ok(());
    };
    let Login { token, host, authority } =
        login.parse::<Login>().or_fail(Exit::Failed, "could not log in")?;
    let host = host.unwrap_or_else(|| format!("{}:{CONTROL_PORT}", machine.fact("address")));
    let context = Context { hosts: vec![host.clone()], authority, token };
    let mut name = context.target(&host).or_fail(Exit::Failed, "could not log in")?.host;
    let mut contexts = session.contexts()?;
    // A cluster in another network can have the same address, and its login must stay.
    while contexts.get(&name).is_some() {
        name += "-new";
    }
    contexts.add(&name, context);
    let folder = session.folder();
    contexts
        .write(&folder)
        .or_fail(Exit::Failed, format_args!("could not store the login in {}", folder.display()))?;
    session.output.note(format_args!("Logged in to {} as admin.", plain(&name)));
    Ok(())
}

/// Lets the login that was stored for the cluster of `first` also ask these nodes.
fn add_hosts<'h>(
    session: &Session<'_>,
    first: &Machine,
    hosts: impl Iterator<Item = &'h String>,
) -> Result<(), Failure> {
    let mut contexts = session.contexts()?;
    let Some((name, context)) = contexts.current().filter(|(_, it)| first.is_node_of(it)) else {
        return Ok(());
    };
    let (name, mut context) = (name.to_owned(), context.clone());
    let new: Vec<String> = hosts.filter(|it| !context.hosts.contains(it)).cloned().collect();
    context.hosts.extend(new);
    contexts.add(&name, context);
    let folder = session.folder();
    contexts
        .write(&folder)
        .or_fail(Exit::Failed, format_args!("could not store the login in {}", folder.display()))
}

/// Prints all failures but the one that it returns.
fn all_or_first_failure<T>(
    session: &mut Session<'_>,
    results: Vec<Result<T, Failure>>,
) -> Result<Vec<T>, Failure> {
    for failure in results.iter().filter_map(|it| it.as_ref().err()).skip(1) {
        session.output.failure(failure);
    }
    results.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(facts: &[(&str, &str)]) -> Machine {
        let facts = facts.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Machine { destination: "root@b".to_owned(), facts: facts.collect() }
    }

    #[test]
    fn a_node_of_another_cluster_and_one_that_has_left_are_refused() {
        let first = machine(&[("cluster", "1")]);
        let why = |facts, first| refusal(&machine(facts), first).map(|it| it.message);
        assert_eq!(why(&[], None), None);
        assert_eq!(why(&[("cluster", "1")], Some(&first)), None);
        for first in [None, Some(&first)] {
            assert!(why(&[("cluster", "2")], first).unwrap().contains("another cluster"));
        }
        assert!(why(&[("cluster", "1"), ("left", "yes")], Some(&first)).unwrap().contains("left"));
    }
}
