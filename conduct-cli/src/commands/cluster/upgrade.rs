//! `conduct cluster upgrade`

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_api::{
    AllowedVersions, NodeVersion, Program, Upgrade, UpgradeFile, UpgradeRequest, UpgradeSource,
    UpgradeState,
};
use conduct_client::terminal::seconds;
use conduct_client::{ByteCounter, ReleaseKey, download, file_digest, public_url};
use conduct_model::SortedMap;
use serde_json::json;
use tempfile::TempDir;

use crate::bundles::by_address;
use crate::errors::{Error, transfer_failure};
use crate::progress::with_progress;
use crate::session::{Session, variable};
use crate::{Exit, Failure, OrFail as _, plain};

const CHECKSUMS: &str = "SHA256SUMS";
const SIGNATURE: &str = "SHA256SUMS.sig";
const BUILD_DIGITS: usize = 7;
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node that has just started again may take to be healthy for all others.
const SETTLING_TIME_MAX: Duration = Duration::from_secs(15);

/// Upgrade nodes one after the other; instances keep running
///
/// A node on which the new version does not start goes back by itself, and the upgrade stops there.
/// Nodes that run the program already are skipped, so the same command continues an upgrade.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct cluster upgrade --all --to 1.4.0")]
pub(crate) struct Args {
    /// Addresses or keys of nodes
    #[arg(value_name = "NODE", required_unless_present = "all", conflicts_with = "all")]
    nodes: Vec<String>,
    /// All nodes: core nodes first, then agents
    #[arg(long)]
    all: bool,
    /// A version, the archive or the folder of a release, a program conductd, or the build that the
    /// nodes ran before [default: the program that is installed on each node]
    #[arg(long, value_name = "VERSION|FILE")]
    to: Option<String>,
    /// Also nodes that run this program already; they read their settings again
    #[arg(long)]
    force: bool,
    /// Also a version below the running one, down to conduct.upgrade.min-version of each node
    #[arg(long)]
    allow_downgrade: bool,
    /// Also a version that is more than one minor version away
    #[arg(long)]
    allow_skip: bool,
    /// Seconds to wait until a node is healthy again
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    wait_timeout: u32,
}

/// What a node gets.
struct Delivery {
    source: UpgradeSource,
    file: Option<PathBuf>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let nodes = healthy_nodes(args, "nothing was upgraded", session).await?;
    // Whatever is missing is found before the first node changes.
    let mut releases = Releases::default();
    let mut deliveries = Vec::new();
    for node in &nodes {
        deliveries.push(releases.delivery(args, node, session).await?);
    }
    let mut upgraded: Vec<(&NodeVersion, String)> = Vec::new();
    for (node, delivery) in nodes.iter().zip(deliveries) {
        let started_at = Instant::now();
        let outcome = match delivery {
            Some(delivery) => upgrade(args, node, delivery, session).await,
            None => Ok(None),
        };
        let upgrade = outcome.map_err(|error| stopped(error, &upgraded, session))?;
        let (host, from) = (plain(&node.host), name(&node.running));
        let line = match &upgrade {
            Some(it) => {
                let time = seconds(started_at.elapsed());
                format!("{host}  {from} → {}  healthy after {time}", name(&it.to))
            }
            None => format!("{host}  {from}  already runs it"),
        };
        if !(session.output.quiet && session.is_for_people()) {
            let document = json!({"id": node.id, "host": node.host, "upgrade": upgrade});
            session.show_next(&line, &document)?;
        }
        upgraded.extend(
            upgrade.filter(|it| it.from != it.to).map(|it| (node, options_back(args, &it))),
        );
    }
    match way_back(&upgraded, args.all && upgraded.len() == nodes.len(), session) {
        Some(command) => session.hint(format_args!("To go back: {command}")),
        None if args.to.is_none() && !args.force => {
            session.hint("No node has a new program installed. Name one with --to VERSION|FILE.");
        }
        None => {}
    }
    Ok(Exit::Done)
}

/// The nodes to upgrade, in their order. `outcome` begins the error if one is not healthy.
async fn healthy_nodes(
    args: &Args,
    outcome: &str,
    session: &mut Session<'_>,
) -> Result<Vec<NodeVersion>, Error> {
    let (client, deadline) = (session.client()?, Instant::now() + SETTLING_TIME_MAX);
    loop {
        let mut nodes = if args.all { client.versions().await? } else { Vec::new() };
        nodes.sort_by_key(|it| (!it.is_core, by_address(&it.host)));
        for name in &args.nodes {
            nodes.push(client.version(name).await?);
        }
        let problem = |it: &NodeVersion| Some(format!("{}  {}", it.host, it.problem.as_ref()?));
        let problems: Vec<String> = nodes.iter().filter_map(problem).collect();
        if problems.is_empty() {
            return Ok(nodes);
        }
        let is_down = |it: &NodeVersion| it.problem.as_deref() == Some("down");
        if Instant::now() > deadline || nodes.iter().any(is_down) {
            let failure =
                Failure::new(Exit::Refused, format_args!("{outcome}: a node is not healthy"));
            let failure = problems.iter().map(|it| plain(it)).fold(failure, Failure::detail);
            let others = session.command("cluster upgrade NODE…");
            return Err(failure
                .hint(format_args!("Repair it, or name the others: {others}"))
                .hint("While a voter is missing, the upgrade of another one can interrupt the quorum for some seconds.")
                .into());
        }
        session.output.status(format_args!("waiting for {}", plain(&problems[0])));
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// `None` if the node runs the program already.
async fn upgrade(
    args: &Args,
    node: &NodeVersion,
    delivery: Delivery,
    session: &mut Session<'_>,
) -> Result<Option<Upgrade>, Error> {
    let (client, host) = (session.client()?, plain(&node.host));
    if args.all {
        // A node that was upgraded before may have failed since.
        healthy_nodes(args, &format!("stopped before {host}"), session).await?;
    }
    let allow = AllowedVersions { downgrade: args.allow_downgrade, skip: args.allow_skip };
    let request = UpgradeRequest { source: delivery.source, force: args.force, allow };
    let counter = ByteCounter::default();
    let sending = client.upgrade(&node.id, &request, delivery.file.as_deref(), &counter);
    let progress = session.output.progress(format!("{host}  sending"), Some(request.file_bytes()));
    let Some(begun) = with_progress(sending, &counter, progress).await? else {
        return Ok(None);
    };
    let deadline = Instant::now() + Duration::from_secs(args.wait_timeout.into());
    let mut failure = None;
    loop {
        // The node that answers may be the one that starts again.
        let problem = match client.version(&node.id).await {
            Ok(now) => {
                let last = now.last_upgrade.filter(|it| it.number == begun.number);
                let failed = last.as_ref().filter(|it| it.state == UpgradeState::Failed);
                failure = failed.map(|it| plain(&it.reason)).or(failure);
                match (now.problem, &failure) {
                    (Some(problem), _) => problem,
                    (None, None) if now.running == begun.to => return Ok(last.or(Some(begun))),
                    (None, reason) => {
                        let (to, running) = (name(&begun.to), name(&now.running));
                        let reason = reason.as_deref().unwrap_or("another upgrade has replaced it");
                        let message = format!("{to} does not work on {host}: {reason}");
                        let failure = Failure::new(Exit::Failed, message)
                            .detail(format_args!("{host} is healthy and runs {running}."));
                        return Err(failure.hint("Its log: journalctl -u conductd").into());
                    }
                }
            }
            Err(error) if error.is_connection() || error.status() == Some(503) => {
                "not answering".to_owned()
            }
            Err(error) => return Err(error.into()),
        };
        let (problem, limit) = (plain(&problem), args.wait_timeout);
        if Instant::now() > deadline {
            let message = format!("{host} is not healthy after {limit} s: {problem}");
            let back =
                session.command(&format!("cluster upgrade {host} {}", options_back(args, &begun)));
            return Err(failure
                .iter()
                .fold(Failure::new(Exit::Timeout, message), Failure::detail)
                .hint("Its log: journalctl -u conductd")
                .hint(format_args!("If it comes back with the new version, to go back: {back}"))
                .into());
        }
        session.output.status(format_args!("{host}  {problem}"));
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Adds to the failure of one node what has become of the others.
fn stopped(error: Error, upgraded: &[(&NodeVersion, String)], session: &Session<'_>) -> Failure {
    let failure = session.explain(error);
    match way_back(upgraded, false, session) {
        Some(command) => failure
            .detail("The upgrade has stopped. Nodes of neighbouring versions work together.")
            .hint(format_args!("To go back on the upgraded nodes: {command}")),
        None => failure.detail("No other node was changed."),
    }
}

/// The options that undo an upgrade.
fn options_back(args: &Args, upgrade: &Upgrade) -> String {
    let is_other = upgrade.from.version != upgrade.to.version;
    let downgrade = if is_other { " --allow-downgrade" } else { "" };
    let skip = if is_other && args.allow_skip { " --allow-skip" } else { "" };
    format!("--to {}{downgrade}{skip}", build(&upgrade.from))
}

/// The commands that give upgraded nodes the programs that they had.
fn way_back(
    upgraded: &[(&NodeVersion, String)],
    is_all: bool,
    session: &Session<'_>,
) -> Option<String> {
    let mut hosts: SortedMap<String, Vec<String>> = SortedMap::new();
    for (node, options) in upgraded {
        hosts.entry(options.clone()).or_default().push(plain(&node.host));
    }
    let command = |(options, own): (&String, &Vec<String>)| {
        let nodes = if is_all && hosts.len() == 1 { "--all".to_owned() } else { own.join(" ") };
        session.command(&format!("cluster upgrade {nodes} {options}"))
    };
    let commands: Vec<String> = hosts.iter().map(command).collect();
    (!commands.is_empty()).then(|| commands.join(" && "))
}

pub(crate) fn build(program: &Program) -> String {
    plain(&program.digest.chars().take(BUILD_DIGITS).collect::<String>())
}

pub(crate) fn name(program: &Program) -> String {
    format!("{} ({})", plain(&program.version), build(program))
}

/// Finds, downloads and checks the files of an upgrade, once for each architecture.
#[derive(Default)]
struct Releases {
    files: SortedMap<String, (PathBuf, UpgradeFile)>,
    downloads: Vec<TempDir>,
}

impl Releases {
    /// `None` if the node runs what `--to` names.
    async fn delivery(
        &mut self,
        args: &Args,
        node: &NodeVersion,
        session: &mut Session<'_>,
    ) -> Result<Option<Delivery>, Failure> {
        let without_file = |source| Ok(Some(Delivery { source, file: None }));
        let Some(to) = &args.to else {
            return without_file(UpgradeSource::Installed);
        };
        let is_named = |it: &Program| {
            let is_build = to.len() >= BUILD_DIGITS && it.digest.starts_with(to.as_str());
            !Path::new(to).exists() && (is_build || it.version == to.trim_start_matches('v'))
        };
        if is_named(&node.running) && !args.force {
            return Ok(None);
        }
        let previous = node.previous.as_ref().filter(|it| is_named(it) && !is_named(&node.running));
        if let Some(previous) = previous {
            return without_file(UpgradeSource::Previous(previous.digest.clone()));
        }
        if !self.files.contains_key(&node.architecture) {
            let path = self.find(to, node, session).await?;
            self.files.insert(node.architecture.clone(), (path.clone(), describe(&path)?));
        }
        let (path, file) = self.files[&node.architecture].clone();
        Ok(Some(Delivery { source: UpgradeSource::File(file), file: Some(path) }))
    }

    async fn find(
        &mut self,
        to: &str,
        node: &NodeVersion,
        session: &mut Session<'_>,
    ) -> Result<PathBuf, Failure> {
        if !node.architecture.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return Err(Failure::new(Exit::Failed, "a node reports an invalid architecture"));
        }
        let (path, ending) = (Path::new(to), format!("-linux-{}.tar.gz", node.architecture));
        if path.is_dir() {
            return archive_in(path, &ending);
        }
        if path.exists() {
            return Ok(path.to_owned());
        }
        let version = to.trim_start_matches('v');
        let is_version = version.split('.').take(2).filter(|it| it.parse::<u32>().is_ok()).count()
            == 2
            && version.chars().all(|c| c.is_ascii_alphanumeric() || ".-+".contains(c));
        if !is_version {
            let (to, host) = (plain(to), plain(&node.host));
            let message = format!("{to} is no file, no version, and no build that {host} has kept");
            let list = session.command("version --all");
            return Err(Failure::new(Exit::NotFound, message).hint(format_args!("Builds: {list}")));
        }
        let base = variable("CONDUCT_RELEASE_URL");
        let base = base.as_deref().or(option_env!("CONDUCT_RELEASE_URL")).ok_or_else(|| {
            Failure::new(Exit::Usage, "this build of conduct knows no server with releases")
                .hint("Set CONDUCT_RELEASE_URL, or name the archive of a release: --to FILE")
        })?;
        let folder = tempfile::tempdir().or_fail(Exit::Failed, "could not create a folder")?;
        let archive = format!("conduct-{version}{ending}");
        for name in [CHECKSUMS, SIGNATURE, &archive] {
            let url = format!("{}/v{version}/{name}", base.trim_end_matches('/'));
            let (counter, path) = (ByteCounter::default(), folder.path().join(name));
            let progress = session.output.progress(format!("downloading {name}"), None);
            let saved = with_progress(download(&url, &path, &counter), &counter, progress).await;
            saved.map_err(|it| transfer_failure(format!("download {}", public_url(&url)), it))?;
        }
        let path = folder.path().join(&archive);
        self.downloads.push(folder);
        // An older release has a valid signature too. Only the names in its checksums show its version.
        let file = describe(&path)?;
        let line = format!("{}  {archive}", file.digest);
        if !file.checksums.iter().flat_map(|it| it.lines()).any(|it| it == line) {
            let message =
                format!("could not verify version {version}: {CHECKSUMS} is of another release");
            return Err(Failure::new(Exit::Refused, message));
        }
        // Nodes that accept any file rely on the person who sends it, and nobody has seen this one.
        if let Some(key) = release_key()? {
            let verified = key.verify(&file);
            verified.or_fail(Exit::Refused, format_args!("could not verify version {version}"))?;
        }
        Ok(path)
    }
}

fn release_key() -> Result<Option<ReleaseKey>, Failure> {
    match variable("CONDUCT_RELEASE_KEY") {
        Some(text) => text.parse().map(Some).or_fail(Exit::Usage, "CONDUCT_RELEASE_KEY is wrong"),
        None => Ok(ReleaseKey::built_in()),
    }
}

fn archive_in(folder: &Path, ending: &str) -> Result<PathBuf, Failure> {
    let shown = folder.display();
    let entries =
        folder.read_dir().or_fail(Exit::Failed, format_args!("could not read {shown}"))?;
    let paths = entries.flatten().map(|entry| entry.path());
    let mut found: Vec<PathBuf> =
        paths.filter(|it| it.to_string_lossy().ends_with(ending)).collect();
    match found.len() {
        1 => Ok(found.remove(0)),
        count => {
            let message = format!("{shown} has {count} files conduct-VERSION{ending}");
            Err(Failure::new(Exit::NotFound, message).hint("Name one file: --to FILE"))
        }
    }
}

/// A file with the checksums and their signature, if they are beside it.
fn describe(path: &Path) -> Result<UpgradeFile, Failure> {
    let unreadable = |path: &Path| format!("could not read {}", path.display());
    let (digest, bytes) = file_digest(path).or_fail(Exit::Failed, unreadable(path))?;
    let beside = |name: &str| match std::fs::read(path.with_file_name(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).or_fail(Exit::Failed, unreadable(&path.with_file_name(name))),
    };
    let checksums = beside(CHECKSUMS)?.map(|it| String::from_utf8_lossy(&it).into_owned());
    let (digest, name) = (digest.to_string(), path.file_name().unwrap_or_default());
    let lines = checksums.iter().flat_map(|it| it.lines()).filter_map(|it| it.split_once(' '));
    let mut listed = lines.filter(|(_, listed)| name == listed.trim_start_matches([' ', '*']));
    if listed.any(|(expected, _)| expected != digest) {
        let message = format!("{} does not have its checksum in {CHECKSUMS}", path.display());
        return Err(Failure::new(Exit::Failed, message).hint("Download it again."));
    }
    let signature = beside(SIGNATURE)?.map(|it| BASE64_STANDARD.encode(it));
    Ok(UpgradeFile { bytes, digest, checksums, signature })
}
