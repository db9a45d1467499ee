//! The failover drill: appends numbers to a file on a replicated volume while its primary fails,
//! and then looks for every number that was acknowledged.

use std::time::Duration;

use conduct_api::{
    Done, ExecOptions, Execution, Fault, FaultKind, ReplicaStatus, SessionAction, SessionFrame,
    Volume, VolumeAction, VolumeChange, VolumeLocation, paths,
};
use conduct_client::{Client, SessionReceiver, SessionSender};
use conduct_model::SortedSet;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::errors::Error;
use crate::instance::relay_session;
use crate::retry::retry;
use crate::{Exit, Failure, format_seconds};

pub(super) const VOLUME: &str = "data";

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LATENCY_SAMPLES: usize = 100;

/// Changes to the volume's directory, which is not `/data` for a plain process.
const ENTER_VOLUME: &str = r#"cd "${CONDUCT_VOLUME_DATA:-/data}" || exit"#;

/// Appends each input number to a file, and prints it once it is durable. For 0, it does everything
/// but the write. The space separates a number from one that a fault has cut short.
const WRITER: &str = r#": >> log || exit
while read number; do
    { [ $number = 0 ] || echo " $number" >> log; } && sync log && echo $number || exit
done"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Start,
    Latency,
    Failover,
    Writes,
    Recovery,
}

/// The measurements of a drill. Each is missing until its step has produced it.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    commit_median_micros: Option<u64>,
    commit_p99_micros: Option<u64>,
    outage_ms: Option<u64>,
    acknowledged_writes: Option<usize>,
    lost_writes: Option<usize>,
}

pub(super) struct Drill {
    project: String,
    fault: FaultKind,
    /// The number of the last write that was sent.
    last_sent: u64,
    /// The acknowledged writes, each with the time of its acknowledgment.
    acknowledged: Vec<(u64, Instant)>,
    pub(super) report: Report,
}

impl Drill {
    pub(super) fn new(project: &str, fault: FaultKind) -> Drill {
        let project = project.to_owned();
        Drill { project, fault, last_sent: 0, acknowledged: Vec::new(), report: Report::default() }
    }

    /// Runs one step, and returns a summary of its result.
    pub(super) async fn run_step(&mut self, step: Step, client: &Client) -> Result<String, Error> {
        let workload = Workload {
            client,
            project: self.project.clone(),
            volume: format!("{}/{VOLUME}", self.project),
        };

        match step {
            Step::Start => {
                if self.fault == FaultKind::Isolation {
                    workload.move_away_from_api_node().await?;
                }
                Ok(workload.wait_for_replica().await?.to_string())
            }
            Step::Latency => self.measure_latency(&workload).await,
            Step::Failover => self.fail_over(&workload).await,
            Step::Writes => self.check_writes(&workload.read_log().await?),
            Step::Recovery => Ok(workload.wait_for_replica().await?.to_string()),
        }
    }

    async fn measure_latency(&mut self, workload: &Workload<'_>) -> Result<String, Error> {
        let instance = workload.wait_for_instance(None).await?;
        let mut writer = Writer::open(workload.client, &instance).await?;
        let mut idle = Vec::new();
        let mut commits = Vec::new();
        for _ in 0..LATENCY_SAMPLES {
            idle.push(writer.send(0).await?);
            commits.push(self.write(&mut writer).await?);
        }

        // The round trip to the instance is not part of a commit.
        idle.sort();
        commits.sort();
        let [median, p99] = [50, 99].map(|percent| {
            commits[LATENCY_SAMPLES * percent / 100 - 1].saturating_sub(idle[LATENCY_SAMPLES / 2])
        });
        self.report.commit_median_micros = Some(median.as_micros() as u64);
        self.report.commit_p99_micros = Some(p99.as_micros() as u64);
        let [median, p99] = [median, p99].map(|time| time.as_secs_f64() * 1000.0);
        Ok(format!("a commit to both disks takes {median:.1} ms (p99: {p99:.1} ms)"))
    }

    async fn fail_over(&mut self, workload: &Workload<'_>) -> Result<String, Error> {
        let client = workload.client;
        let Pair { primary, .. } = workload.wait_for_replica().await?;
        let instance = workload.wait_for_instance(None).await?;
        let mut writer = Writer::open(client, &instance).await?;
        let first = self.acknowledged.len();
        self.write(&mut writer).await?;

        let fault = Fault { kind: self.fault, copy: primary.epoch.clone() };
        let failover = async {
            client.post::<Done>(paths::VOLUME_FAULT, &workload.volume, &fault).await?;
            workload.wait_for_instance(Some(&primary.node)).await
        };
        // The fault is expected to break the session, or to make it hang.
        let writing = async {
            while self.write(&mut writer).await.is_ok() {}
            std::future::pending().await
        };
        let successor = tokio::select! {
            successor = failover => successor?,
            never = writing => never,
        };
        self.write(&mut Writer::open(client, &successor).await?).await?;

        let pauses = self.acknowledged[first..].array_windows().map(|[(_, a), (_, b)]| *b - *a);
        let outage = pauses.max().unwrap_or_default();
        self.report.outage_ms = Some(outage.as_millis() as u64);
        let cause = match self.fault {
            FaultKind::Disk => "lost its disk",
            FaultKind::Isolation => "was isolated",
        };
        let outage = format_seconds(outage);
        let host = &successor.execution.host;
        Ok(format!("{} {cause}; writes continued on {host} after {outage}", primary.host))
    }

    async fn write(&mut self, writer: &mut Writer) -> Result<Duration, Error> {
        self.last_sent += 1;
        let time = writer.send(self.last_sent).await?;
        self.acknowledged.push((self.last_sent, Instant::now()));
        Ok(time)
    }

    fn check_writes(&mut self, log: &str) -> Result<String, Error> {
        let stored: SortedSet<u64> = log.split_whitespace().flat_map(str::parse).collect();
        let lost = self.acknowledged.iter().filter(|(number, _)| !stored.contains(number)).count();
        let total = self.acknowledged.len();
        self.report.acknowledged_writes = Some(total);
        self.report.lost_writes = Some(lost);

        let summary = format!("{lost} of {total} acknowledged writes were lost");
        if lost > 0 { Err(step_error(summary)) } else { Ok(summary) }
    }
}

/// The test project as the API shows it.
struct Workload<'a> {
    client: &'a Client,
    project: String,
    volume: String,
}

struct Instance {
    spec_id: String,
    execution: Execution,
}

struct Pair {
    primary: VolumeLocation,
    replica: VolumeLocation,
}

impl std::fmt::Display for Pair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "the primary is on {}, and the replica on {}",
            self.primary.host, self.replica.host
        )
    }
}

impl Workload<'_> {
    /// Waits until the volume is ready and can fail over.
    async fn wait_for_replica(&self) -> Result<Pair, Error> {
        loop {
            let Volume { state, copy, replica, next_copy, failover_problem, .. } =
                retry(|| self.client.volume(&self.volume)).await?;
            if let (None, Some(problem)) = (&replica, failover_problem) {
                return Err(step_error(problem));
            }

            let current = replica.filter(|replica| replica.status == ReplicaStatus::Current);
            if let (Some(primary), Some(replica)) = (copy, current.and_then(|replica| replica.copy))
                && state == "ready"
                && next_copy.is_none()
            {
                return Ok(Pair { primary, replica });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Moves the primary if it is on the node that this client talks to.
    async fn move_away_from_api_node(&self) -> Result<(), Error> {
        let Pair { primary, replica } = self.wait_for_replica().await?;
        let members = retry(|| self.client.members()).await?;
        let api_node = members.members.iter().find(|member| member.node == members.self_node);
        if api_node.is_some_and(|member| member.key == primary.node) {
            let change =
                VolumeChange { node: Some(replica.node), ..VolumeChange::new(VolumeAction::Move) };
            self.client.change_volume(&self.volume, &change).await?;
            self.wait_for_instance(Some(&primary.node)).await?;
        }
        Ok(())
    }

    /// Waits for a ready instance on any node other than `excluded_node`.
    async fn wait_for_instance(&self, excluded_node: Option<&str>) -> Result<Instance, Error> {
        let is_wanted = |execution: &Execution| {
            execution.is_active && Some(execution.node.as_str()) != excluded_node
        };
        loop {
            let specs = retry(|| self.client.bundles()).await?;
            for spec in specs.into_iter().filter(|spec| spec.attributes.system == self.project) {
                if let Some(execution) = spec.bundle_executions.into_iter().find(is_wanted) {
                    return Ok(Instance { spec_id: spec.bundle_id, execution });
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn read_log(&self) -> Result<String, Error> {
        let instance = self.wait_for_instance(None).await?;
        let (mut sender, receiver) = run_script(self.client, &instance, "cat log").await?;
        let mut log = Vec::new();
        match relay_session(sender.send_all(tokio::io::empty()), receiver, &mut log).await? {
            0 => Ok(String::from_utf8_lossy_owned(log)),
            status => Err(step_error(format!("reading the writes failed with status {status}"))),
        }
    }
}

pub(super) fn step_error(message: impl std::fmt::Display) -> Error {
    Failure::new(Exit::Failed, message).into()
}

async fn run_script(
    client: &Client,
    instance: &Instance,
    script: &str,
) -> Result<(SessionSender, SessionReceiver), Error> {
    let command = vec!["sh".to_owned(), "-c".to_owned(), format!("{ENTER_VOLUME}\n{script}")];
    let action = SessionAction::Exec { command, terminal: None, options: ExecOptions::default() };
    let id = &instance.execution.instance;
    Ok(retry(|| client.open_session(&instance.spec_id, id, None, &action)).await?)
}

/// A session that runs [`WRITER`].
struct Writer {
    sender: SessionSender,
    receiver: SessionReceiver,
}

impl Writer {
    async fn open(client: &Client, instance: &Instance) -> Result<Writer, Error> {
        let (sender, receiver) = run_script(client, instance, WRITER).await?;
        Ok(Writer { sender, receiver })
    }

    /// Sends a number, and returns the time until it was acknowledged.
    async fn send(&mut self, number: u64) -> Result<Duration, Error> {
        let line = format!("{number}\n").into_bytes();
        let sent_at = Instant::now();
        // If the session is closed, the receiver reports why.
        self.sender.send(&SessionFrame::Data(line.clone())).await;

        let mut output = Vec::new();
        let mut errors = String::new();
        while output != line {
            match self.receiver.next().await? {
                SessionFrame::Data(bytes) => output.extend(bytes),
                SessionFrame::Stderr(bytes) => errors += &String::from_utf8_lossy(&bytes),
                SessionFrame::Exit(status) => {
                    return Err(step_error(format!(
                        "a write failed with status {status}\n{errors}"
                    )));
                }
                SessionFrame::Failed(reason) => return Err(step_error(reason)),
                SessionFrame::Heartbeat | SessionFrame::Resize(_) => {}
            }
        }
        Ok(sent_at.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_write_that_was_acknowledged_counts_as_lost() {
        let mut drill = Drill::new("test", FaultKind::Disk);
        drill.acknowledged = [1, 2, 13].map(|number| (number, Instant::now())).to_vec();

        assert!(drill.check_writes(" 1\n 2\n 1 13\n").is_ok());
        assert!(drill.check_writes(" 1\n 12\n 13\n").is_err());
        assert_eq!(drill.report.lost_writes, Some(1));
    }
}
