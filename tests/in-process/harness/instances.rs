//! A fake, in-memory instance runtime for tests. An instance is a map entry that becomes ready
//! shortly after its start and exits as soon as it is stopped. It has no logs, sockets or lease,
//! and its volumes hold no data.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use conduct_daemon::{OrderHandler, wall};
use conduct_model::runtime::{
    Adopted, ComponentKind, Exit, ExitStatus, Ports, RuntimeEvent, RuntimeOrder, StartInstance,
    StopStage, VolumeEvent, VolumeOrder,
};
use conduct_model::{InstanceId, SortedMap, VolumeCopy};
use tokio::sync::mpsc;

/// Instances of a bundle with this tag exit with status 1 instead of becoming ready.
pub(crate) const CRASH_TAG: &str = "crash";
/// If a node's first three instances have this tag, they exit with status 1 after becoming ready.
pub(crate) const FLAKY_TAG: &str = "flaky";
/// Instances with a tag that starts like this exit with status 0 after [`JOB_TIME`].
pub(crate) const JOB_TAG: &str = "job";

const JOB_TIME: Duration = Duration::from_secs(20);
const STARTUP_TIME: Duration = Duration::from_millis(40);
/// First fake PID. It exceeds the kernel's limit, so that no test can accidentally signal a real
/// process.
const FIRST_PID: u32 = 5_000_000;
const FIRST_PORT: u16 = 10_000;

/// The simulated instances of one node. Like real instances, they outlive their daemon.
#[derive(Clone, Debug, Default)]
pub(super) struct Instances(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    instances: SortedMap<InstanceId, Adopted>,
    volumes: Vec<VolumeCopy>,
    pids_used: u32,
    ports_used: u16,
}

impl Instances {
    pub(super) fn clear(&self) {
        self.0.lock().unwrap().instances = SortedMap::new();
    }

    /// Reports the existing simulated instances to a newly started daemon, then executes the
    /// daemon's runtime commands one by one.
    pub(super) fn connect(self, events: mpsc::Sender<RuntimeEvent>) -> OrderHandler {
        let (orders, mut received) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let instances = self.0.lock().unwrap().instances.clone();
            let copies = self.0.lock().unwrap().volumes.clone();
            events.send(RuntimeEvent::Volume(VolumeEvent::Found { copies })).await.ok()?;
            events.send(RuntimeEvent::Adopted { instances }).await.ok()?;
            events.send(RuntimeEvent::KindAvailable(ComponentKind::OciImage)).await.ok()?;

            while let Some(order) = received.recv().await {
                if let RuntimeOrder::Start(start) = &order
                    && start.descriptor.tags.iter().any(|tag| tag.starts_with(JOB_TAG))
                {
                    tokio::spawn(self.clone().complete_job(start.instance, events.clone()));
                }
                let results = self.0.lock().unwrap().execute(order);
                for event in results {
                    if matches!(event, RuntimeEvent::Started { .. }) {
                        tokio::time::sleep(STARTUP_TIME).await;
                    }
                    events.send(event).await.ok()?;
                }
            }
            Some(())
        });
        Box::new(move |order| orders.send(order).expect("the runtime is running"))
    }

    async fn complete_job(self, job: InstanceId, events: mpsc::Sender<RuntimeEvent>) -> Option<()> {
        tokio::time::sleep(JOB_TIME).await;
        let exit = {
            let mut state = self.0.lock().unwrap();
            let is_alive = matches!(state.instances.get(&job), Some(Adopted::Alive { .. }));
            is_alive.then(|| state.exit(job, ExitStatus::Code(0)))?
        };
        events.send(exit).await.ok()
    }
}

impl State {
    fn execute(&mut self, order: RuntimeOrder) -> Vec<RuntimeEvent> {
        match order {
            RuntimeOrder::Prepare { instance, .. } => {
                if let Some(Adopted::Alive { .. }) = self.instances.get(&instance) {
                    return Vec::new();
                }
                self.instances.insert(instance, Adopted::Prepared);
                vec![RuntimeEvent::Prepared { instance }]
            }
            RuntimeOrder::Start(start) => self.start(&start),
            RuntimeOrder::Stop { instance, .. } => match self.instances.get(&instance) {
                Some(Adopted::Alive { .. }) => vec![
                    RuntimeEvent::Stopping { instance, stage: StopStage::Terminating },
                    self.exit(instance, ExitStatus::Signal(nix::libc::SIGTERM)),
                ],
                _ => vec![self.exit(instance, ExitStatus::Unknown)],
            },
            RuntimeOrder::Forget { instance } => {
                self.instances.remove(&instance);
                Vec::new()
            }
            RuntimeOrder::Lease { .. } => Vec::new(),
            RuntimeOrder::Volume(VolumeOrder::Create { copy, snapshot: None, .. }) => {
                if !self.volumes.contains(&copy) {
                    self.volumes.push(copy.clone());
                }
                vec![RuntimeEvent::Volume(VolumeEvent::Complete { copy })]
            }
            RuntimeOrder::Volume(VolumeOrder::Delete { copy }) => {
                self.volumes.retain(|volume| *volume != copy);
                vec![RuntimeEvent::Volume(VolumeEvent::Deleted { copy })]
            }
            RuntimeOrder::Volume(_) => panic!("tests of volume data belong in tests/system"),
        }
    }

    fn start(&mut self, start: &StartInstance) -> Vec<RuntimeEvent> {
        let instance = start.instance;
        if !matches!(self.instances.get(&instance), Some(Adopted::Prepared)) {
            return Vec::new();
        }

        let pid = FIRST_PID + self.pids_used;
        self.pids_used += 1;
        let mut ports = SortedMap::new();
        for (name, endpoint) in &start.descriptor.endpoints {
            let host = FIRST_PORT + self.ports_used;
            self.ports_used += 1;
            let bind = if endpoint.bind_port == 0 { host } else { endpoint.bind_port };
            ports.insert(name.clone(), Ports { bind, host });
        }

        let launched =
            RuntimeEvent::Launched { instance, pid, ports: ports.clone(), address: None };
        if start.descriptor.tags.iter().any(|tag| tag == CRASH_TAG) {
            return vec![launched, self.exit(instance, ExitStatus::Code(1))];
        }
        if self.pids_used <= 3 && start.descriptor.tags.iter().any(|tag| tag == FLAKY_TAG) {
            let started = RuntimeEvent::Started { instance };
            return vec![launched, started, self.exit(instance, ExitStatus::Code(1))];
        }
        self.instances
            .insert(instance, Adopted::Alive { pid, ports, started: true, address: None });
        vec![launched, RuntimeEvent::Started { instance }]
    }

    fn exit(&mut self, instance: InstanceId, status: ExitStatus) -> RuntimeEvent {
        let exit = Exit::observed(status, wall());
        self.instances.insert(instance, Adopted::Ended(exit));
        RuntimeEvent::Ended { instance, exit }
    }
}
