//! `conduct cluster test`

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::time::Duration;

use conduct_api::{Bundle, ExecOptions, NetworkLink, ReleaseState, SessionAction};
use conduct_client::Client;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::commands::node::check;
use crate::commands::{apply, down, rollback};
use crate::errors::Error;
use crate::instance::exchange;
use crate::job::interruption;
use crate::retry::retry;
use crate::session::{Format, Session};
use crate::{Exit, Failure, OrFail as _, Table, count, plain, seconds};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A request that a failed step has cut off can still take effect for so long.
const LATE_REQUEST_TIME: Duration = Duration::from_secs(1);
/// A short `--wait-timeout` must not leave the project behind.
const REMOVAL_TIME_MIN: Duration = Duration::from_secs(120);
/// The end of an instance can break the session that has killed it. A replacement within this time
/// shows that the kill has worked.
const KILL_PATIENCE: Duration = Duration::from_secs(10);

/// The release whose health check never passes.
const BROKEN: &str = "broken";

/// A shell script runs on every processor, and needs no registry. Nothing inside a container can
/// kill its first process, so the test kills the child. If nobody removes the project, the script
/// ends after a day.
const SCRIPT: &str = r#"sleep 86400 &
trap 'kill $! 2> /dev/null; exit 0' TERM
echo "release $RELEASE has started"
echo $! > pid
wait $!
"#;

const BUNDLE_CONF: &str = r#"version = "1", compatibility-version = "1", system-version = "1"
name = cluster-test, system = cluster-test
nr-of-cpus = 0.05, memory = 16 MiB, disk-space = 16 MiB, roles = []
components.main {
  description = "Sleeps", file-system-type = universal, start-command = ["sh", "main/run.sh"]
  endpoints {}
}
"#;

/// Try the cluster with a throw-away project, and print how long each step takes
///
/// A small instance starts on each node. The test kills one, rolls out a release, goes back, tries
/// a release that fails its health check, and tests the paths between the nodes. It touches no
/// other project. It removes its own project, also after a failure or Ctrl-C. Nodes that do not
/// isolate instances let only an administrator kill one.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct cluster test --image busybox")]
pub(crate) struct Args {
    /// Test containers of this image, which needs sh, sleep and test [default: processes]
    #[arg(long, value_name = "IMAGE", value_parser = image_name)]
    image: Option<String>,
    /// Seconds that each step may take
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    wait_timeout: u32,
}

fn image_name(text: &str) -> Result<String, &'static str> {
    let parsed = text.parse::<conduct_model::ImageName>();
    parsed.map(|_| text.to_owned()).or(Err("expected the name of an image, such as busybox"))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Start,
    Replacement,
    Rollout,
    Rollback,
    HealthCheck,
    Paths,
    Removal,
}

/// Each with its name, and with what it does.
const STEPS: [(Step, &str, &str); 7] = [
    (Step::Start, "start", "starting one instance on each node"),
    (Step::Replacement, "replacement", "killing one of these instances"),
    (Step::Rollout, "rollout", "applying a second release"),
    (Step::Rollback, "rollback", "going back to the first release"),
    (Step::HealthCheck, "health-check", "applying a release that fails its health check"),
    (Step::Paths, "paths", "testing the network of containers between the nodes"),
    (Step::Removal, "removal", "removing the project"),
];

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    // A cluster without a quorum could not remove the project either.
    if let Err(error) = session.client()?.ready().await {
        let hint = format!("Nothing was tested. See the nodes: {}", session.command("status"));
        return Err(session.explain(error).hint(hint).into());
    }
    let project = format!("cluster-test-{:08x}", RandomState::new().hash_one(()) as u32);
    session.output.note(format_args!("Testing with the project {project}."));
    let (first, untested, links) = Default::default();
    let mut test = Test { args, project, first, untested, links };
    let mut table = Table::new(&["STEP", "RESULT", ">TIME", "DETAIL"]);
    let (mut steps, mut failures) = (Vec::new(), Vec::new());
    for (step, name, activity) in STEPS {
        let (mut result, mut took, mut detail) = ("skipped", None, String::new());
        if failures.is_empty() || step == Step::Removal {
            session.output.note(format_args!("{name}: {activity}"));
            let begin = Instant::now();
            let ended = test.attempt(step, !failures.is_empty(), session).await;
            took = Some(begin.elapsed());
            (result, detail) = match ended {
                Ok(detail) => ("passed", detail),
                Err(mut failure) => {
                    let cause = failure.message.lines().next().unwrap_or_default().to_owned();
                    failure.message = format!("the step {name} failed: {}", failure.message);
                    failures.push(test.advise(step, failure, session).await);
                    ("failed", cause)
                }
            };
        }
        let time = took.map_or_else(|| "-".to_owned(), seconds);
        table.row([name, result, time.as_str(), detail.as_str()]);
        let millis = took.map(|it| it.as_millis() as u64);
        steps.push(json!({"name": name, "result": result, "tookMs": millis, "detail": detail}));
    }
    let kind = match &args.image {
        Some(image) => format!("The test used the image {}.", plain(image)),
        None => "The instances were processes. To test containers, add: --image busybox".to_owned(),
    };
    let text = format!("{}{kind}\n", table.text());
    let document = json!({
        "id": test.project,
        "hasPassed": failures.is_empty(),
        "image": args.image,
        "steps": steps,
        "untestedNodes": test.untested,
        "links": test.links,
    });
    let shown = session.show(if session.output.quiet { "" } else { &text }, &document);
    failures.extend(shown.err());
    failures.iter().for_each(|it| session.output.failure(it));
    Ok(failures.first().map_or(Exit::Done, |it| it.exit))
}

struct Test<'a> {
    args: &'a Args,
    project: String,
    /// The id of the first release.
    first: String,
    /// The addresses of the nodes that got no instance.
    untested: Vec<String>,
    links: Vec<NetworkLink>,
}

impl Test<'_> {
    /// Runs a step until its time limit or Ctrl-C. The commands that it calls print only warnings,
    /// and know only the project of the test.
    async fn attempt(
        &mut self,
        step: Step,
        follows_failure: bool,
        session: &mut Session<'_>,
    ) -> Result<String, Failure> {
        let (interrupted, options) = (interruption()?, session.options.clone());
        let limit = Duration::from_secs(self.args.wait_timeout.into());
        let limit = if step == Step::Removal { limit.max(REMOVAL_TIME_MIN) } else { limit };
        session.options.project = Some(self.project.clone());
        session.options.compose_files.clear();
        session.options.output.output = Some(Format::Table);
        (session.options.output.verbose, session.output.quiet) = (false, true);
        let work = async {
            if follows_failure {
                sleep(LATE_REQUEST_TIME).await;
            }
            Box::pin(self.perform(step, session)).await
        };
        let ended: Result<String, Error> = tokio::select! {
            biased;
            exit = interrupted => Err(Failure::new(exit, "interrupted").into()),
            failure = hang_up() => Err(failure.into()),
            ended = timeout(limit, work) => ended.unwrap_or_else(|_| {
                let message = format!("it has not ended within {} s", limit.as_secs());
                Err(Failure::new(Exit::Timeout, message).into())
            }),
        };
        session.output.quiet = options.output.quiet;
        session.options = options;
        ended.map_err(|error| session.explain(error))
    }

    /// Returns what the step has shown.
    async fn perform(&mut self, step: Step, session: &mut Session<'_>) -> Result<String, Error> {
        let client = session.client()?;
        let on_nodes =
            |it: &Bundle| format!("is ready on {}", count(it.started(), "node", "nodes"));
        match step {
            Step::Start => {
                self.apply("1", session).await?;
                let started = self.wait_for(&client, |_| true).await?;
                let mut idle = retry(|| client.agents()).await?;
                idle.retain(|agent| {
                    started.bundle_executions.iter().all(|it| it.node != agent.key)
                });
                self.untested = idle.iter().map(|it| it.host().to_owned()).collect();
                self.first.clone_from(&started.bundle_id);
                let mut detail = format!("release 1 {}", on_nodes(&started));
                if !idle.is_empty() {
                    let hosts = self.untested.join(", ");
                    detail +=
                        &format!("; not tested, because drained, down or unsuitable: {hosts}");
                }
                Ok(detail)
            }
            Step::Replacement => self.kill_one(&client).await,
            Step::Rollout => {
                self.apply("2", session).await?;
                let second = self.wait_for(&client, |it| it.bundle_id != self.first).await?;
                Ok(format!("release 2 {}", on_nodes(&second)))
            }
            Step::Rollback => {
                Box::pin(rollback::run(&arguments(&["--to", "1"])?, session)).await?;
                let first = self.wait_for(&client, |it| it.bundle_id == self.first).await?;
                Ok(format!("release 1 {} again", on_nodes(&first)))
            }
            Step::HealthCheck => self.apply_broken(&client, session).await,
            Step::Paths => self.check_paths(&client).await,
            Step::Removal => self.remove(&client, session).await,
        }
    }

    async fn apply(&self, release: &str, session: &mut Session<'_>) -> Result<(), Error> {
        const FAILED: &str = "could not write the project into a temporary folder";
        let folder = tempfile::tempdir().or_fail(Exit::Failed, FAILED)?;
        let compose = compose_file(self.args.image.as_deref(), release);
        write_project(folder.path(), &compose).or_fail(Exit::Failed, FAILED)?;
        let file = format!("--file={}", folder.path().display());
        let limit = format!("--wait-timeout={}", self.args.wait_timeout.max(1));
        let mut words = vec![file.as_str(), limit.as_str(), "--ignore-environment"];
        // The cluster explains missing instances only while they are requested.
        words.extend((release != BROKEN).then_some("--no-rollback"));
        Box::pin(apply::run(&arguments(&words)?, session)).await.map(drop)
    }

    async fn releases(&self, client: &Client) -> Result<Vec<Bundle>, Error> {
        let mut all = retry(|| client.bundles()).await?;
        all.retain(|it| it.attributes.system == self.project);
        Ok(all)
    }

    /// Waits until only one release has instances, and all of them are ready.
    async fn wait_for(
        &self,
        client: &Client,
        is_wanted: impl Fn(&Bundle) -> bool,
    ) -> Result<Bundle, Error> {
        loop {
            let mut running = self.releases(client).await?;
            running.retain(|it| !it.bundle_executions.is_empty());
            if let [only] = running.as_slice()
                && [only.started(), only.bundle_executions.len()] == [only.scale() as usize; 2]
                && is_wanted(only)
            {
                return Ok(only.clone());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn kill_one(&self, client: &Client) -> Result<String, Error> {
        let release = self.wait_for(client, |_| true).await?;
        let victim = &release.bundle_executions[0];
        let command = ["sh", "-c", "read pid < pid && kill -KILL $pid"].map(str::to_owned).to_vec();
        let kill = SessionAction::Exec { command, terminal: None, options: ExecOptions::default() };
        let (mut sender, receiver) =
            client.open_session(&release.bundle_id, &victim.instance, None, &kill).await?;
        let killed =
            exchange(sender.send_all(tokio::io::empty()), receiver, tokio::io::sink()).await;
        let replaced = self.wait_for(client, |now| {
            now.bundle_executions.iter().all(|it| it.instance != victim.instance)
        });
        let error = match killed {
            Ok(0) => None,
            Ok(status) => Some(failed(format!("kill has exited with status {status}"))),
            Err(error) => Some(error),
        };
        match error {
            None => replaced.await?,
            Some(error) => timeout(KILL_PATIENCE, replaced).await.map_err(|_| error)??,
        };
        Ok(format!("the instance on {} was killed, and its replacement is ready", victim.host))
    }

    async fn apply_broken(
        &self,
        client: &Client,
        session: &mut Session<'_>,
    ) -> Result<String, Error> {
        let before = self.wait_for(client, |_| true).await?;
        let Err(error) = self.apply(BROKEN, session).await else {
            return Err(failed("a release has succeeded although its health check fails"));
        };
        let project = retry(|| client.project(&self.project)).await?;
        let last = project.and_then(|mut it| it.releases.pop());
        if last.is_none_or(|it| it.state != ReleaseState::RolledBack) {
            return Err(error);
        }
        let after = self.wait_for(client, |it| it.bundle_id == self.first).await?;
        let stays = |id: &str| after.bundle_executions.iter().any(|it| it.instance == id);
        match before.bundle_executions.iter().find(|it| !stays(&it.instance)) {
            Some(it) => Err(failed(format!("the instance on {} has not kept running", it.host))),
            None => Ok("a broken release was rolled back, and replaced no instance".to_owned()),
        }
    }

    async fn check_paths(&mut self, client: &Client) -> Result<String, Error> {
        let members = retry(|| client.members()).await?.members;
        if members.iter().filter(|it| it.verdict != "left").count() < 2 {
            return Ok("a single node has no paths".to_owned());
        }
        let found = client.check_network().await?;
        self.links.clone_from(&found.links);
        if check::is_broken(&found) {
            let failure = Failure::new(Exit::Failed, "containers cannot reach all nodes");
            return Err(check::problems(&found).into_iter().fold(failure, Failure::detail).into());
        }
        let relayed = found.links.iter().filter(|it| it.via.is_some()).count();
        let slowest = found.links.iter().filter_map(|it| it.round_trip_micros).max().unwrap_or(0);
        let (direct, millis) = (found.links.len() - relayed, slowest as f64 / 1000.0);
        Ok(format!("{direct} direct, {relayed} relayed; round trips up to {millis:.1} ms"))
    }

    async fn remove(&self, client: &Client, session: &mut Session<'_>) -> Result<String, Error> {
        loop {
            Box::pin(down::run(&arguments(&["--yes"])?, session)).await?;
            // `down` does not know a release that was uploaded for an apply that never came.
            let left = self.releases(client).await?;
            if left.is_empty() {
                return Ok("the project is gone".to_owned());
            }
            for release in &left {
                match retry(|| client.unload(&release.bundle_id)).await {
                    Err(error) if !matches!(error.status(), Some(404 | 409)) => {
                        return Err(error.into());
                    }
                    _ => sleep(POLL_INTERVAL).await,
                }
            }
        }
    }

    /// Adds what the cluster knows of the cause, and what to do next.
    async fn advise(&self, step: Step, mut failure: Failure, session: &mut Session<'_>) -> Failure {
        let project = &self.project;
        // Commands about the project fail once it is removed.
        failure.hints.retain(|it| !it.contains(project.as_str()));
        if step == Step::Removal {
            // The user's own `--project` means another project.
            let named = session.options.project.replace(project.clone());
            let down = session.command("down");
            session.options.project = named;
            return failure.hint(format_args!("The project may be left. Remove it: {down}"));
        }
        if !matches!(failure.exit, Exit::Failed | Exit::Timeout) {
            return failure;
        }
        if let Ok(client) = session.client()
            && let Err(error) = client.ready().await
        {
            let cause = session.explain(error);
            failure.exit = cause.exit;
            return failure.detail(cause.message);
        }
        if step == Step::Paths {
            return failure.hint(format_args!("See all paths: {}", session.command("node check")));
        }
        let obstacles = self.obstacles(session).await.unwrap_or_else(|error| {
            vec![format!("could not ask for the cause: {}", error.into_failure().message)]
        });
        failure.details.extend(obstacles.iter().map(|it| plain(it)));
        if failure.exit == Exit::Timeout {
            failure = failure.hint("If the cluster is only large or busy, raise --wait-timeout.");
        }
        let nodes = session.command("node list");
        failure.hint(format_args!("See the nodes: {nodes}    Check one, on it: conductd doctor"))
    }

    /// Why instances of the project are missing.
    async fn obstacles(&self, session: &mut Session<'_>) -> Result<Vec<String>, Error> {
        let (client, mut lines) = (session.client()?, Vec::new());
        for release in self.releases(&client).await?.iter().filter(|it| it.scale() > 0) {
            let mut why = client.why(&release.bundle_id).await?;
            why.nodes
                .retain(|node| release.bundle_executions.iter().all(|it| it.node != node.node));
            lines.extend(why.waits.into_iter().chain(why.archive).chain(why.failing_checks));
            lines.extend(why.nodes.iter().map(|it| format!("{}: {}", it.host, it.reason)));
        }
        lines.dedup();
        Ok(lines)
    }
}

/// A closed terminal must not leave the project behind.
async fn hang_up() -> Failure {
    #[cfg(unix)]
    return match tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()) {
        Ok(mut signal) => {
            signal.recv().await;
            Failure::new(Exit::Remote(129), "the terminal was closed")
        }
        Err(error) => Failure::new(Exit::Failed, format!("could not listen for signals: {error}")),
    };
    #[cfg(not(unix))]
    std::future::pending().await
}

fn failed(message: impl std::fmt::Display) -> Error {
    Failure::new(Exit::Failed, plain(&message.to_string())).into()
}

/// The arguments of another command, with its defaults.
fn arguments<A: clap::Args>(words: &[&str]) -> Result<A, Failure> {
    let command = A::augment_args(clap::Command::new("conduct").no_binary_name(true));
    let parsed = command.try_get_matches_from(words).and_then(|it| A::from_arg_matches(&it));
    parsed.or_fail(Exit::Usage, "could not use a variable of the environment")
}

fn compose_file(image: Option<&str>, release: &str) -> Value {
    let mut start = json!({"type": "command", "command": ["test", "-s", "pid"]});
    start["interval"] = json!("100ms");
    if release == BROKEN {
        start["command"] = json!(["test", "-s", "missing"]);
        start["retries"] = json!(5);
    }
    let mut service = json!({
        "environment": {"RELEASE": release},
        "deploy": {"mode": "global", "update_config": {"monitor": "0s"}},
        "x-conduct": {
            "conf": {
                "memory": "16 MiB", "memory-limit": "128 MiB", "disk-space": "16 MiB", "roles": [],
            },
            "component": {"health": {"start": start, "liveness": {"type": "none"}}},
        },
    });
    match image {
        Some(image) => {
            service["image"] = json!(image);
            service["entrypoint"] = json!(["sh", "-c"]);
            service["command"] = json!([SCRIPT.replace('$', "$$")]);
            service["working_dir"] = json!("/tmp");
        }
        None => service["x-conduct"]["bundle"] = json!("./bundle"),
    }
    json!({"services": {"probe": service}})
}

fn write_project(folder: &Path, compose: &Value) -> std::io::Result<()> {
    fs::create_dir_all(folder.join("bundle/main"))?;
    fs::write(folder.join("bundle/bundle.conf"), BUNDLE_CONF)?;
    fs::write(folder.join("bundle/main/run.sh"), SCRIPT)?;
    // JSON is valid YAML.
    fs::write(folder.join("compose.yaml"), format!("{compose:#}"))
}
