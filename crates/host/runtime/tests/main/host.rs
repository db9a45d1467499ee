//! [`Host`]: the runtime over a temporary folder with bundles. It can be stopped and reopened.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use conduct_api::{LogPart, LogRequest, LogStream};
use conduct_bundle::archive::{Mode, Packing, Stamp};
use conduct_model::runtime::{
    Adopted, Descriptor, Exit, ExitStatus, Ports, RuntimeEvent, RuntimeOrder, Seed, StartInstance,
    VolumeEvent, VolumeOrder,
};
use conduct_model::{
    BundleId, Digest, InstanceId, SortedMap, Span, System, Time, VolumeCopy, VolumeEpoch,
    VolumeName,
};
use conduct_runtime::{IsolationPolicy, LimitPolicy, Runtime, RuntimeConfig, Service, read_logs};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::admission::admitted;
use crate::tools::{TIMEOUT, groups_of, kill, places_of, processes_that_name};

/// Stops all instances that were started in it when it is dropped.
pub(crate) struct Folder {
    folder: tempfile::TempDir,
    pub(crate) name: String,
}

impl Folder {
    pub(crate) fn new() -> Folder {
        let number = NEXT_FOLDER.fetch_add(1, Ordering::Relaxed);
        let name = format!("test-{}-{number}", std::process::id());
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(folder.path().join("archives")).expect("a folder");
        Folder { folder, name }
    }

    pub(crate) fn path(&self) -> &Path {
        self.folder.path()
    }

    pub(crate) fn runs(&self) -> PathBuf {
        self.path().join("runs")
    }

    /// Path of a file in an instance's run folder.
    pub(crate) fn of(&self, instance: InstanceId, name: &str) -> PathBuf {
        let folder = format!("{:032x}", instance.as_u128());
        self.runs().join(folder).join(name)
    }

    /// How many containers of an instance the OCI runtime knows.
    pub(crate) fn container_count(&self, instance: InstanceId) -> usize {
        let states = std::fs::read_dir(self.of(instance, "runc")).expect("a state directory");
        // crun keeps compiled seccomp filters there too.
        states.flatten().filter(|entry| entry.file_name() != ".cache").count()
    }

    /// Stores an archive and returns its digest.
    pub(crate) fn store(&self, packing: &Packing<'_>) -> Digest {
        let mut bytes = Vec::new();
        let written = packing.write_to(&mut bytes).expect("it packs");
        bytes.truncate(written.bytes as usize);
        let path = self.path().join("archives").join(written.digest.to_string());
        std::fs::write(path, bytes).expect("it is kept");
        written.digest
    }

    /// Processes of this folder's instances and their shims.
    pub(crate) fn processes(&self) -> Vec<u32> {
        processes_that_name(&format!("{}/runs/", self.path().display()))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let started_at = Instant::now();
        while started_at.elapsed() < TIMEOUT {
            for group in groups_of(&self.name) {
                let _ = std::fs::write(group.join("cgroup.kill"), "1");
            }
            let left = self.processes();
            for pid in &left {
                let _ = std::process::Command::new("kill").args(["-9", &pid.to_string()]).status();
            }
            if left.is_empty() {
                break;
            }
        }
        for group in groups_of(&self.name) {
            for inner in std::fs::read_dir(&group).into_iter().flatten().flatten() {
                let _ = std::fs::remove_dir(inner.path());
            }
            let _ = std::fs::remove_dir(&group);
        }
        conduct_runtime::unmount_volumes(&self.path().join("volumes")).expect("they are unmounted");
        for place in places_of(&self.name) {
            let _ = std::fs::remove_dir(place);
        }
    }
}

/// Settings that tests change.
pub(crate) struct Setup {
    pub(crate) status_port: u16,
    pub(crate) limits: LimitPolicy,
    pub(crate) isolation: IsolationPolicy,
    pub(crate) runc: PathBuf,
    pub(crate) docker: PathBuf,
    /// Changes what the cluster has admitted.
    pub(crate) admission: fn(&mut Descriptor),
    /// What instances are started with.
    pub(crate) epochs: SortedMap<VolumeName, VolumeEpoch>,
}

impl Default for Setup {
    fn default() -> Setup {
        Setup {
            status_port: 9007,
            limits: LimitPolicy::default(),
            isolation: IsolationPolicy::default(),
            runc: "runc".into(),
            docker: "docker".into(),
            admission: |_| {},
            epochs: SortedMap::new(),
        }
    }
}

pub(crate) struct Host {
    pub(crate) folder: Folder,
    pub(crate) setup: Setup,
    pub(crate) first_port: u16,
    pub(crate) runtime: Runtime,
    pub(crate) events: mpsc::Receiver<RuntimeEvent>,
    pub(crate) adopted: SortedMap<InstanceId, Adopted>,
    pub(crate) found: Vec<VolumeCopy>,
    /// The last report, which can come while a test waits for something else.
    is_volume_full: bool,
}

/// A node whose daemon is dead.
pub(crate) struct StoppedHost {
    pub(crate) folder: Folder,
    setup: Setup,
    pub(crate) first_port: u16,
}

/// The program that shims, checks and containers are modes of.
pub(crate) fn program(name: &str) -> PathBuf {
    let own = std::env::current_exe().expect("a test is a program");
    let folder = own.parent().and_then(Path::parent).expect("it lies in target/…/deps");
    folder.join("examples").join(name)
}

/// Settings of a runtime over this folder.
pub(crate) fn config(folder: &Folder, setup: &Setup, first_port: u16) -> RuntimeConfig {
    let ip = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let archives = folder.path().join("archives");
    RuntimeConfig {
        state: folder.path().to_owned(),
        runs: folder.runs(),
        program: program("helper"),
        running_binary: program("helper"),
        host_ip: ip,
        ports: first_port..=first_port + 19,
        daemon_ports: [9005].into(),
        network: conduct_network::NetworkMode::Own(conduct_network::Uplink::None),
        range: conduct_model::AddressRange::DEFAULT,
        tunnel_port: 0,
        network_plan: Box::new(|| {
            let subnet = conduct_model::AddressRange::DEFAULT.subnet(0);
            Box::pin(std::future::ready(
                subnet.map(conduct_network::Plan::alone).ok_or_else(String::new),
            ))
        }),
        has_ingress: false,
        control: Service { ip, port: 9005 },
        status: Service { ip, port: setup.status_port },
        locator: Service { ip, port: 9008 },
        secrets: Box::new(|_| Box::pin(async { Err("this host has no secrets".to_owned()) })),
        archives: archives.clone(),
        archive: Box::new(move |digest: Digest| Some(archives.join(digest.to_string()))),
        name: folder.name.clone(),
        node: conduct_model::NodeKey::from_digest(Digest::of(b"host")),
        // The id of a snapshot is a script that writes its files.
        restore_snapshot: Box::new(|_, script, folder| {
            Box::pin(async move {
                let mut shell = tokio::process::Command::new("sh");
                let status =
                    shell.args(["-c", &script]).current_dir(folder).kill_on_drop(true).status();
                status.await.expect("sh runs").success().then_some(()).ok_or("it failed".to_owned())
            })
        }),
        open_volume_stream: Box::new(|_, _| {
            Box::pin(async { Err("this host has no peers".to_owned()) })
        }),
        volumes: folder.path().join("volumes"),
        runc: setup.runc.clone(),
        docker: setup.docker.clone(),
        images: folder.path().join("images"),
        isolation: setup.isolation.clone(),
        limits: setup.limits,
        memory_capacity_bytes: None,
    }
}

static NEXT_FOLDER: AtomicU64 = AtomicU64::new(1);
static NEXT_INSTANCE: AtomicU64 = AtomicU64::new(1);

/// Twenty ports that no other test has.
pub(crate) fn ports() -> u16 {
    // A socket at another address reserves them until this process ends.
    let reserve = |first: &u16| UdpSocket::bind(("127.0.0.250", *first)).map(std::mem::forget);
    (21_000..30_000).step_by(20).find(|first| reserve(first).is_ok()).expect("ports are free")
}

/// An instance that no other test has.
pub(crate) fn next_instance() -> InstanceId {
    let number = NEXT_INSTANCE.fetch_add(1, Ordering::Relaxed);
    InstanceId::from_u128(u128::from(std::process::id()) << 64 | u128::from(number))
}

impl StoppedHost {
    pub(crate) async fn open(self) -> Host {
        let StoppedHost { folder, setup, first_port } = self;
        let (sender, mut events) = mpsc::channel(4096);
        let runtime = Runtime::open(config(&folder, &setup, first_port), sender)
            .await
            .expect("the runtime opens");
        let Some(RuntimeEvent::Volume(VolumeEvent::Found { copies })) = events.recv().await else {
            panic!("the first event lists the volumes");
        };
        let Some(RuntimeEvent::Adopted { instances }) = events.recv().await else {
            panic!("the second event tells what was adopted");
        };
        Host {
            folder,
            setup,
            first_port,
            runtime,
            events,
            adopted: instances,
            found: copies,
            is_volume_full: false,
        }
    }
}

impl Host {
    pub(crate) async fn new() -> Host {
        Host::with(Setup::default()).await
    }

    pub(crate) async fn with(setup: Setup) -> Host {
        let folder = Folder::new();
        let first_port = ports();
        let stopped = StoppedHost { folder, setup, first_port };
        stopped.open().await
    }

    /// The daemon dies.
    pub(crate) fn close(self) -> StoppedHost {
        let Host { folder, setup, first_port, .. } = self;
        StoppedHost { folder, setup, first_port }
    }

    /// The daemon dies and another one takes its place.
    pub(crate) async fn reopen(self) -> Host {
        self.close().open().await
    }

    /// A bundle of one shell script, with more of a descriptor appended.
    pub(crate) fn bundle(&self, script: &str, more: &str) -> BundleId {
        let mut packing = packing();
        script_of(&mut packing, script, more);
        BundleId::plain(self.folder.store(&packing))
    }

    /// Gives an order to the store of volumes, and returns the answer.
    pub(crate) async fn order_volume(&mut self, order: VolumeOrder) -> VolumeEvent {
        self.runtime.order(RuntimeOrder::Volume(order.clone()));
        self.wait(|event| match (event, &order) {
            (RuntimeEvent::Volume(event @ VolumeEvent::Failed { .. }), _)
            | (
                RuntimeEvent::Volume(event @ VolumeEvent::Complete { .. }),
                VolumeOrder::Create { .. },
            )
            | (RuntimeEvent::Volume(event @ VolumeEvent::Sent { .. }), VolumeOrder::Send { .. })
            | (
                RuntimeEvent::Volume(event @ VolumeEvent::Deleted { .. }),
                VolumeOrder::Delete { .. },
            ) => Some(event.clone()),
            _ => None,
        })
        .await
    }

    /// Creates the first copy of `SYSTEM/NAME`, which instances use from now on.
    pub(crate) async fn create_volume(&mut self, id: &str, size_bytes: Option<u64>) -> VolumeCopy {
        let epoch = VolumeEpoch { number: 1, nonce: 0 };
        let copy = VolumeCopy { volume: id.parse().expect("an id"), epoch };
        let order = VolumeOrder::Create { copy: copy.clone(), size_bytes, snapshot: None };
        assert_eq!(self.order_volume(order).await, VolumeEvent::Complete { copy: copy.clone() });
        self.setup.epochs.insert(copy.volume.name.clone(), epoch);
        copy
    }

    pub(crate) async fn volume_folder(&self, copy: &VolumeCopy) -> PathBuf {
        self.runtime.volumes().hold(copy).await.expect("it is complete").folder().to_owned()
    }

    /// Prepare and start.
    pub(crate) fn orders(
        &self,
        instance: InstanceId,
        bundle: BundleId,
        lease: Option<Time>,
        seeds: Vec<Seed>,
    ) -> [RuntimeOrder; 2] {
        let name = |text: &str| text.parse().expect("a name");
        let system = System { name: name("shop"), version: name("1") };
        let descriptor = admitted(self.folder.path(), bundle);
        let mut descriptor = descriptor.unwrap_or_else(|| Descriptor::plain("shop", system));
        (self.setup.admission)(&mut descriptor);
        let descriptor = Arc::new(descriptor);
        [
            RuntimeOrder::Prepare {
                instance,
                bundle,
                descriptor: Arc::clone(&descriptor),
                volumes: SortedMap::new(),
            },
            RuntimeOrder::Start(Box::new(StartInstance {
                instance,
                bundle,
                descriptor,
                seeds,
                lease,
                volumes: SortedMap::new(),
            })),
        ]
    }

    pub(crate) fn order_start(
        &self,
        bundle: BundleId,
        lease: Option<Time>,
        seeds: Vec<Seed>,
    ) -> InstanceId {
        let instance = next_instance();
        let [prepare, mut start] = self.orders(instance, bundle, lease, seeds);
        if let RuntimeOrder::Start(start) = &mut start {
            start.volumes = self.setup.epochs.clone();
        }
        self.runtime.order(prepare);
        self.runtime.order(start);
        instance
    }

    pub(crate) async fn start(
        &mut self,
        bundle: BundleId,
    ) -> (InstanceId, u32, SortedMap<String, Ports>) {
        let instance = self.order_start(bundle, None, Vec::new());
        let (pid, ports) = self.launched(instance).await;
        (instance, pid, ports)
    }

    /// Runs a bundle that must exit with 0, and returns its output.
    pub(crate) async fn run(&mut self, bundle: BundleId) -> Vec<String> {
        let (instance, ..) = self.start(bundle).await;
        let (status, output) = (self.ended(instance).await.status, self.output(instance));
        assert_eq!(status, ExitStatus::Code(0), "{output:?}");
        output
    }

    /// Starts a bundle that cannot start, and returns the error.
    pub(crate) async fn start_error(&mut self, bundle: BundleId) -> String {
        let instance = self.order_start(bundle, None, Vec::new());
        self.failed(instance).await
    }

    /// Waits until the start fails, and returns the error.
    pub(crate) async fn failed(&mut self, which: InstanceId) -> String {
        let failed = async {
            loop {
                match self.events.recv().await.expect("the runtime lives") {
                    RuntimeEvent::Failed { instance, why } if instance == which => return why,
                    RuntimeEvent::Launched { instance, .. } if instance == which => {
                        panic!("it was launched")
                    }
                    _ => {}
                }
            }
        };
        timeout(TIMEOUT, failed).await.expect("it fails in time")
    }

    /// Waits for the first event that `wanted` turns into something.
    pub(crate) async fn wait<T>(&mut self, wanted: impl Fn(&RuntimeEvent) -> Option<T>) -> T {
        let found = async {
            loop {
                let event = self.events.recv().await.expect("the runtime lives");
                if let RuntimeEvent::Volume(VolumeEvent::Full { is_full, .. }) = event {
                    self.is_volume_full = is_full;
                }
                if let Some(found) = wanted(&event) {
                    return found;
                }
                assert!(!matches!(event, RuntimeEvent::Failed { .. }), "{event:?}");
            }
        };
        timeout(TIMEOUT, found).await.expect("it happens in time")
    }

    pub(crate) async fn wait_until_volume_is_full(&mut self, is_full: bool) {
        while self.is_volume_full != is_full {
            let is_report =
                |it: &RuntimeEvent| matches!(it, RuntimeEvent::Volume(VolumeEvent::Full { .. }));
            self.wait(|it| is_report(it).then_some(())).await;
        }
    }

    pub(crate) async fn launched(&mut self, which: InstanceId) -> (u32, SortedMap<String, Ports>) {
        self.wait(|event| match event {
            RuntimeEvent::Launched { instance, pid, ports, .. } if *instance == which => {
                Some((*pid, ports.clone()))
            }
            _ => None,
        })
        .await
    }

    pub(crate) async fn ended(&mut self, which: InstanceId) -> Exit {
        self.wait(|event| match event {
            RuntimeEvent::Ended { instance, exit } if *instance == which => Some(*exit),
            _ => None,
        })
        .await
    }

    /// Waits until the instance has written so many lines.
    pub(crate) async fn lines(
        &self,
        instance: InstanceId,
        count: usize,
    ) -> Vec<(LogStream, String)> {
        let read = async {
            loop {
                let lines = self.log(instance);
                if lines.len() >= count {
                    return lines;
                }
                tokio::task::yield_now().await;
            }
        };
        let read = timeout(TIMEOUT, read).await;
        read.unwrap_or_else(|_| {
            panic!("the lines come in time; so far: {:?}", self.output(instance))
        })
    }

    /// All that the instance has written so far.
    pub(crate) fn output(&self, instance: InstanceId) -> Vec<String> {
        self.log(instance).into_iter().map(|(_, line)| line).collect()
    }

    fn log(&self, instance: InstanceId) -> Vec<(LogStream, String)> {
        let folder = self.runtime.runs().join(format!("{:032x}", instance.as_u128()));
        let record =
            ["record.json", "done.json"].iter().find_map(|it| std::fs::read(folder.join(it)).ok());
        let record: serde_json::Value =
            serde_json::from_slice(&record.expect("it was prepared")).expect("JSON");
        let request = LogRequest {
            bundle: serde_json::from_value(record["bundle"].clone()).expect("an id"),
            instance: Some(instance),
            except: Vec::new(),
            since: None,
            stream: None,
            grep: None,
            level: None,
            part: LogPart::Newest(1000),
        };
        let page = read_logs(self.runtime.runs(), &request).expect("logs are read");
        // This line depends on the file system of the temporary folder.
        let lines = page.lines.into_iter().filter(|it| !it.message.contains("copying the image"));
        lines.map(|line| (line.stream, line.message)).collect()
    }

    pub(crate) fn stop(&self, instance: InstanceId, grace: Span) {
        self.runtime.order(RuntimeOrder::Stop { instance, grace });
    }

    /// Stops an instance and waits for its end.
    pub(crate) async fn stop_and_wait(&mut self, instance: InstanceId) -> Exit {
        self.stop(instance, Span::secs(5));
        self.ended(instance).await
    }

    /// Kills an instance and waits for its end.
    pub(crate) async fn kill_and_wait(&mut self, instance: InstanceId) -> Exit {
        self.stop(instance, Span::millis(0));
        self.ended(instance).await
    }
}

/// Kills a process with SIGKILL.
pub(crate) fn sigkill(pid: u32) {
    kill(pid, "-9");
}

pub(crate) fn packing() -> Packing<'static> {
    Packing::new("shop", Stamp::from_unix_secs(0)).expect("a name")
}

/// What every descriptor here begins with.
pub(crate) const CONF: &str = r#"version = 1, name = shop, compatibility-version = 1, system = shop
    system-version = 1, nr-of-cpus = 1, memory = 64 MiB, disk-space = 16 MiB, roles = []
"#;

/// A component that is a shell script.
pub(crate) fn script_of(packing: &mut Packing<'_>, script: &str, more: &str) {
    let conf = format!(
        r#"{CONF}
        components.shop {{
          description = "", file-system-type = universal
          start-command = ["bash", "shop/run.sh", "$WEB_BIND_PORT", "a b"]
          endpoints.web {{ bind-protocol = http, bind-port = 0 }}
        }}
        {more}"#
    );
    packing.bytes("bundle.conf", Mode::FILE, conf).expect("a path");
    packing.bytes("shop/run.sh", Mode::PROGRAM, script).expect("a path");
}
