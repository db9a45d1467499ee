//! `conduct cluster test`: tests the cluster by deploying a temporary project.

mod drill;

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::time::Duration;

use conduct_api::{
    Bundle, ExecOptions, Fault, FaultKind, NetworkLink, ReleaseState, SessionAction,
};
use conduct_client::Client;
use conduct_model::previews::test_project_name;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use self::drill::{Drill, step_error};
use crate::commands::node::check;
use crate::commands::tree::parse_args;
use crate::commands::{rollback, up};
use crate::errors::Error;
use crate::instance::relay_session;
use crate::job::shutdown_signal;
use crate::retry::retry;
use crate::session::{Format, Session};
use crate::{Exit, Failure, OrFail as _, Table, format_seconds, pluralize, previews};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait before cleaning up after a failed test step, because the step's in-flight
/// requests can still take effect.
const CLEANUP_DELAY: Duration = Duration::from_secs(1);
/// Minimum timeout for removing the test project, so that a short `--wait-timeout` does not leave
/// the project behind.
const REMOVAL_TIMEOUT_MIN: Duration = Duration::from_secs(120);
/// How long to wait for a replacement instance after the kill command reports an error. Killing an
/// instance can break the exec session, so a replacement shows that the kill worked anyway.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Name of the test release whose health check always fails.
const BROKEN: &str = "broken";

/// The test workload. A shell script runs on any CPU architecture and needs no registry.
///
/// PID 1 cannot be killed from inside its container, so the test kills the child process. The
/// script exits after a day in case the project is never removed.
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

/// Test the cluster with a temporary project, and time each step
///
/// Starts a small instance on each node, kills one, rolls out a release, rolls it back, deploys a
/// release that fails its health check, and tests connectivity between the nodes. Other projects
/// are not affected, and the test project is removed even after a failure or Ctrl-C. On nodes that
/// do not isolate instances, killing one requires the admin role.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct cluster test --failover")]
pub(crate) struct Args {
    /// Test with containers of this image, which must provide sh and basic utilities [default: plain
    /// processes]
    #[arg(long, value_name = "IMAGE", value_parser = parse_image_name)]
    image: Option<String>,
    /// Run a failover drill instead: write to a replicated volume, detach the disk of its primary,
    /// and report the outage, lost writes and commit latency. Requires the admin role
    #[arg(long)]
    failover: bool,
    /// In the drill, partition the primary's whole node for 30 s instead. This interrupts all
    /// services on that node
    #[arg(long, requires = "failover")]
    isolate_node: bool,
    /// Do not prompt for confirmation
    #[arg(short, long, requires = "isolate_node")]
    yes: bool,
    /// Timeout for each step, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    wait_timeout: u32,
}

fn parse_image_name(text: &str) -> Result<String, &'static str> {
    let parsed = text.parse::<conduct_model::ImageName>();
    parsed.map(|_| text.to_owned()).or(Err("expected an image name, such as busybox"))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Start,
    Replacement,
    Rollout,
    Rollback,
    HealthCheck,
    Paths,
    Drill(drill::Step),
    Removal,
}

/// The test steps in execution order, each with its name and progress message.
const STEPS: [(Step, &str, &str); 7] = [
    (Step::Start, "start", "starting one instance on each node"),
    (Step::Replacement, "replacement", "killing one of these instances"),
    (Step::Rollout, "rollout", "deploying a second release"),
    (Step::Rollback, "rollback", "rolling back to the first release"),
    (Step::HealthCheck, "health-check", "deploying a release that fails its health check"),
    (Step::Paths, "paths", "testing the container network between the nodes"),
    (Step::Removal, "removal", "removing the project"),
];

const DRILL_STEPS: [(Step, &str, &str); 6] = [
    (Step::Drill(drill::Step::Start), "start", "starting an instance with a replicated volume"),
    (Step::Drill(drill::Step::Latency), "latency", "measuring the commit latency"),
    (Step::Drill(drill::Step::Failover), "failover", "failing the primary during writes"),
    (Step::Drill(drill::Step::Writes), "writes", "checking every acknowledged write"),
    (Step::Drill(drill::Step::Recovery), "recovery", "waiting for a new replica"),
    (Step::Removal, "removal", "removing the project"),
];

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    // Fail early: without a quorum, the test project could not be cleaned up either.
    if let Err(error) = session.client()?.ready().await {
        let hint = format!("Nothing was tested. Check the nodes: {}", session.command("status"));
        return Err(session.explain(error).hint(hint).into());
    }

    if args.isolate_node {
        let loss = format!(
            "This partitions one node of the cluster {} for {} s. All services on it fail over or \
             become unavailable.",
            session.cluster()?.name,
            Fault::ISOLATION_SECONDS
        );
        session.confirm(args.yes, &loss)?;
    }

    let project = test_project_name(RandomState::new().hash_one(()));
    session.output.note(format_args!("Testing with the project {project}."));
    let (first, untested, links) = Default::default();
    let fault = if args.isolate_node { FaultKind::Isolation } else { FaultKind::Disk };
    let drill = Drill::new(&project, fault);
    let mut test = ClusterTest { args, project, first, untested, links, drill };

    let mut table = Table::new(&["STEP", "RESULT", ">TIME", "DETAIL"]);
    let mut steps = Vec::new();
    let mut failures = Vec::new();
    for &(step, name, activity) in if args.failover { &DRILL_STEPS[..] } else { &STEPS } {
        let mut result = "skipped";
        let mut elapsed = None;
        let mut detail = String::new();
        if failures.is_empty() || step == Step::Removal {
            session.output.note(format_args!("{name}: {activity}"));
            let started_at = Instant::now();
            let outcome = test.run_step_with_timeout(step, !failures.is_empty(), session).await;
            elapsed = Some(started_at.elapsed());
            (result, detail) = match outcome {
                Ok(detail) => ("passed", detail),
                Err(mut failure) => {
                    let cause = failure.message.lines().next().unwrap_or_default().to_owned();
                    failure.message = format!("step {name} failed: {}", failure.message);
                    failures.push(test.add_diagnostics(step, failure, session).await);
                    ("failed", cause)
                }
            };
        }

        let time = elapsed.map_or_else(|| "-".to_owned(), format_seconds);
        table.row([name, result, time.as_str(), detail.as_str()]);
        let millis = elapsed.map(|duration| duration.as_millis() as u64);
        steps.push(json!({"name": name, "result": result, "tookMs": millis, "detail": detail}));
    }

    let kind = match &args.image {
        Some(image) => format!("The test used the image {image}."),
        None if !failures.is_empty() => "The test used plain processes.".to_owned(),
        None => {
            "The test used plain processes. To test containers, add: --image busybox".to_owned()
        }
    };
    let text = format!("{}{kind}\n", table.text());
    let document = json!({
        "id": test.project,
        "hasPassed": failures.is_empty(),
        "image": args.image,
        "steps": steps,
        "untestedNodes": test.untested,
        "links": test.links,
        "failover": args.failover.then_some(&test.drill.report),
    });

    let shown = session.report(&text, &document);
    failures.extend(shown.err());
    failures.iter().for_each(|failure| session.output.failure(failure));
    Ok(failures.first().map_or(Exit::Done, |failure| failure.exit))
}

struct ClusterTest<'a> {
    args: &'a Args,
    project: String,
    /// Bundle ID of the test project's first release.
    first: String,
    /// Addresses of the nodes that did not run a test instance.
    untested: Vec<String>,
    links: Vec<NetworkLink>,
    drill: Drill,
}

impl ClusterTest<'_> {
    /// Runs one step of the cluster test until it finishes, times out or is interrupted. The
    /// `conduct` commands that the step invokes run in quiet mode and are scoped to the test
    /// project.
    async fn run_step_with_timeout(
        &mut self,
        step: Step,
        follows_failure: bool,
        session: &mut Session<'_>,
    ) -> Result<String, Failure> {
        let interrupted = shutdown_signal()?;
        let options = session.options.clone();
        let limit = Duration::from_secs(self.args.wait_timeout.into());
        let limit = if step == Step::Removal { limit.max(REMOVAL_TIMEOUT_MIN) } else { limit };

        session.options.project = Some(self.project.clone());
        session.options.compose_files.clear();
        session.options.project_directory = None;
        session.options.output.output = Some(Format::Table);
        session.options.output.verbose = false;
        session.output.quiet = true;

        let work = async {
            if follows_failure {
                sleep(CLEANUP_DELAY).await;
            }
            Box::pin(self.run_step(step, session)).await
        };
        let result: Result<String, Error> = tokio::select! {
            biased;
            exit = interrupted => Err(Failure::new(exit, "interrupted").into()),
            failure = wait_for_hangup_or_quit() => Err(failure.into()),
            result = timeout(limit, work) => result.unwrap_or_else(|_| {
                let message = format!("timed out after {} s", limit.as_secs());
                Err(Failure::new(Exit::Timeout, message).into())
            }),
        };

        session.output.quiet = options.output.quiet;
        session.options = options;
        result.map_err(|error| session.explain(error))
    }

    /// Runs one step of the cluster test and returns a summary of its result.
    async fn run_step(&mut self, step: Step, session: &mut Session<'_>) -> Result<String, Error> {
        let client = session.client()?;
        let on_nodes = |release: &Bundle| {
            format!("is ready on {}", pluralize(release.ready_count(), "node", "nodes"))
        };

        match step {
            Step::Start => {
                self.apply("1", session).await?;
                let started = self.wait_for_release(&client, |_| true).await?;
                let mut idle = retry(|| client.agents()).await?;
                idle.retain(|agent| {
                    started.bundle_executions.iter().all(|instance| instance.node != agent.key)
                });
                self.untested = idle.iter().map(|agent| agent.host().to_owned()).collect();
                self.first.clone_from(&started.bundle_id);

                let mut detail = format!("release 1 {}", on_nodes(&started));
                if !idle.is_empty() {
                    let hosts = self.untested.join(", ");
                    detail += &format!("; not tested (drained, down or ineligible): {hosts}");
                }
                Ok(detail)
            }
            Step::Replacement => self.kill_instance(&client).await,
            Step::Rollout => {
                self.apply("2", session).await?;
                let second = self
                    .wait_for_release(&client, |release| release.bundle_id != self.first)
                    .await?;
                Ok(format!("release 2 {}", on_nodes(&second)))
            }
            Step::Rollback => {
                Box::pin(rollback::run(&parse_args(&["--to", "1"])?, session)).await?;
                let first = self
                    .wait_for_release(&client, |release| release.bundle_id == self.first)
                    .await?;
                Ok(format!("release 1 {} again", on_nodes(&first)))
            }
            Step::HealthCheck => self.apply_broken(&client, session).await,
            Step::Paths => self.check_paths(&client).await,
            Step::Drill(step) => {
                if step == drill::Step::Start {
                    self.apply("1", session).await?;
                }
                self.drill.run_step(step, &client).await
            }
            Step::Removal => {
                previews::remove(&self.project, session).await?;
                Ok("the project was removed".to_owned())
            }
        }
    }

    async fn apply(&self, release: &str, session: &mut Session<'_>) -> Result<(), Error> {
        const FAILED: &str = "could not write the project to a temporary directory";
        let dir = tempfile::tempdir().or_fail(Exit::Failed, FAILED)?;
        let compose = compose_file(self.args, release);
        write_project(dir.path(), &compose).or_fail(Exit::Failed, FAILED)?;

        let file = format!("--file={}", dir.path().display());
        let limit = format!("--wait-timeout={}", self.args.wait_timeout.max(1));
        let mut words = vec![file.as_str(), limit.as_str()];
        // Skip the rollback, because the cluster can only explain missing instances while they are
        // still requested.
        words.extend((release != BROKEN).then_some("--no-rollback"));
        let mut args: up::Args = parse_args(&words)?;
        args.plan.files.ignore_environment = true;
        Box::pin(up::run(&args, session)).await.map(drop)
    }

    async fn releases(&self, client: &Client) -> Result<Vec<Bundle>, Error> {
        let mut bundles = retry(|| client.bundles()).await?;
        bundles.retain(|bundle| bundle.attributes.system == self.project);
        Ok(bundles)
    }

    /// Waits until exactly one release has instances, all of them are ready, and the release
    /// satisfies `predicate`.
    async fn wait_for_release(
        &self,
        client: &Client,
        predicate: impl Fn(&Bundle) -> bool,
    ) -> Result<Bundle, Error> {
        loop {
            let mut running = self.releases(client).await?;
            running.retain(|release| !release.bundle_executions.is_empty());
            if let [only] = running.as_slice()
                && [only.ready_count(), only.bundle_executions.len()] == [only.scale() as usize; 2]
                && predicate(only)
            {
                return Ok(only.clone());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn kill_instance(&self, client: &Client) -> Result<String, Error> {
        let release = self.wait_for_release(client, |_| true).await?;
        let victim = &release.bundle_executions[0];

        let command = ["sh", "-c", "read pid < pid && kill -KILL $pid"].map(str::to_owned).to_vec();
        let kill = SessionAction::Exec { command, terminal: None, options: ExecOptions::default() };
        let (mut sender, receiver) =
            client.open_session(&release.bundle_id, &victim.instance, None, &kill).await?;
        let killed =
            relay_session(sender.send_all(tokio::io::empty()), receiver, tokio::io::sink()).await;

        let replaced = self.wait_for_release(client, |current| {
            current.bundle_executions.iter().all(|instance| instance.instance != victim.instance)
        });
        let error = match killed {
            Ok(0) => None,
            Ok(status) => Some(step_error(format!("kill exited with status {status}"))),
            Err(error) => Some(error),
        };
        match error {
            None => replaced.await?,
            Some(error) => timeout(REPLACEMENT_TIMEOUT, replaced).await.map_err(|_| error)??,
        };
        Ok(format!("the instance on {} was killed, and its replacement is ready", victim.host))
    }

    async fn apply_broken(
        &self,
        client: &Client,
        session: &mut Session<'_>,
    ) -> Result<String, Error> {
        let before = self.wait_for_release(client, |_| true).await?;
        let Err(error) = self.apply(BROKEN, session).await else {
            return Err(step_error("a release succeeded despite a failing health check"));
        };

        let project = retry(|| client.project(&self.project)).await?;
        let last = project.and_then(|mut project| project.releases.pop());
        if last.is_none_or(|release| release.state != ReleaseState::RolledBack) {
            return Err(error);
        }

        let after =
            self.wait_for_release(client, |release| release.bundle_id == self.first).await?;
        let is_running =
            |id: &str| after.bundle_executions.iter().any(|instance| instance.instance == id);
        match before.bundle_executions.iter().find(|instance| !is_running(&instance.instance)) {
            Some(instance) => {
                Err(step_error(format!("the instance on {} did not keep running", instance.host)))
            }
            None => {
                Ok("a broken release was rolled back without replacing any instance".to_owned())
            }
        }
    }

    async fn check_paths(&mut self, client: &Client) -> Result<String, Error> {
        let members = retry(|| client.members()).await?.members;
        if members.iter().filter(|member| member.verdict != "left").count() < 2 {
            return Ok("nothing to test on a single node".to_owned());
        }

        let report = client.check_network().await?;
        self.links.clone_from(&report.links);
        if check::is_broken(&report) {
            let failure = Failure::new(Exit::Failed, "containers cannot reach all nodes");
            return Err(failure.details(check::problems(&report)).into());
        }

        let relayed = report.links.iter().filter(|link| link.via.is_some()).count();
        let slowest =
            report.links.iter().filter_map(|link| link.round_trip_micros).max().unwrap_or(0);
        let direct = report.links.len() - relayed;
        let millis = slowest as f64 / 1000.0;
        Ok(format!("{direct} direct, {relayed} relayed; round trips up to {millis:.1} ms"))
    }

    /// Adds the cluster's diagnostics and troubleshooting hints to the error of a failed test step.
    async fn add_diagnostics(
        &self,
        step: Step,
        mut failure: Failure,
        session: &mut Session<'_>,
    ) -> Failure {
        let project = &self.project;
        // Drop hints about the test project, since it is about to be removed.
        failure.hints.retain(|hint| !hint.contains(project.as_str()));

        if step == Step::Removal {
            return failure.hint(format_args!("The cluster removes {project} within 30 minutes."));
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

        let reasons = self.explain_missing_instances(session).await.unwrap_or_else(|error| {
            vec![format!("could not determine the cause: {}", error.into_failure().message)]
        });
        failure = failure.details(reasons);
        if failure.exit == Exit::Timeout {
            failure = failure.hint("If the cluster is large or busy, increase --wait-timeout.");
        }
        let nodes = session.command("node list");
        failure
            .hint(format_args!("List the nodes: {nodes}    Diagnose one locally: conductd doctor"))
    }

    /// Returns the reasons why instances of the test project are missing.
    async fn explain_missing_instances(
        &self,
        session: &mut Session<'_>,
    ) -> Result<Vec<String>, Error> {
        let client = session.client()?;
        let mut lines = Vec::new();
        for release in self.releases(&client).await?.iter().filter(|release| release.scale() > 0) {
            let mut reason = client.why(&release.bundle_id).await?;
            reason.nodes.retain(|node| {
                release.bundle_executions.iter().all(|instance| instance.node != node.node)
            });
            lines.extend(
                reason.waits.into_iter().chain(reason.archive).chain(reason.failing_checks),
            );
            lines.extend(reason.nodes.iter().map(|node| format!("{}: {}", node.host, node.reason)));
        }
        lines.dedup();
        Ok(lines)
    }
}

/// Waits for SIGHUP or SIGQUIT, so that the test project is cleaned up after those too.
#[cfg(unix)]
async fn wait_for_hangup_or_quit() -> Failure {
    use tokio::signal::unix::{SignalKind, signal};

    match (signal(SignalKind::hangup()), signal(SignalKind::quit())) {
        (Ok(mut hangup), Ok(mut quit)) => tokio::select! {
            _ = hangup.recv() => Failure::new(Exit::Remote(129), "the terminal was closed"),
            _ = quit.recv() => Failure::new(Exit::Remote(131), "interrupted"),
        },
        (Err(error), _) | (_, Err(error)) => {
            Failure::new(Exit::Failed, format!("could not listen for signals: {error}"))
        }
    }
}

#[cfg(not(unix))]
async fn wait_for_hangup_or_quit() -> Failure {
    std::future::pending().await
}

fn compose_file(args: &Args, release: &str) -> Value {
    let mut start = json!({"type": "command", "command": ["test", "-s", "pid"]});
    start["interval"] = json!("100ms");
    if release == BROKEN {
        start["command"] = json!(["test", "-s", "missing"]);
        start["retries"] = json!(5);
    }

    let mut service = json!({
        "environment": {"RELEASE": release},
        "deploy": {"mode": "global", "update_config": {"monitor": "0s"}},
        "mem_reservation": "16m",
        "mem_limit": "128m",
        "x-conduct": {
            "conf": {"disk-space": "16 MiB", "roles": []},
            "component": {"health": {"start": start, "liveness": {"type": "none"}}},
        },
    });

    match &args.image {
        Some(image) => {
            service["image"] = json!(image);
            service["entrypoint"] = json!(["sh", "-c"]);
            service["command"] = json!([SCRIPT.replace('$', "$$")]);
            service["working_dir"] = json!("/tmp");
        }
        None => service["x-conduct"]["bundle"] = json!("./bundle"),
    }

    let mut volumes = json!({});
    if args.failover {
        service["deploy"]["mode"] = json!("replicated");
        service["volumes"] = json!([format!("{}:/data", drill::VOLUME)]);
        // Like a database in a Compose file, and unlike a bundle, it does not wait for a lease.
        service["x-conduct"]["conf"]["on-quarantine"] = json!("keep");
        volumes[drill::VOLUME] =
            json!({"x-conduct": {"copies": 2, "size": "64 MiB", "snapshots": false}});
    }
    json!({"services": {"probe": service}, "volumes": volumes})
}

fn write_project(dir: &Path, compose: &Value) -> std::io::Result<()> {
    fs::create_dir_all(dir.join("bundle/main"))?;
    fs::write(dir.join("bundle/bundle.conf"), BUNDLE_CONF)?;
    fs::write(dir.join("bundle/main/run.sh"), SCRIPT)?;
    // JSON is valid YAML.
    fs::write(dir.join("compose.yaml"), format!("{compose:#}"))
}
