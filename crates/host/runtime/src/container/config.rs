//! The `config.json` of containers. [`config`] writes it for runc. [`read_runtime_bundle`] reads
//! program, user and variables from the file of an `oci-bundle` component. That file never decides
//! what its container is allowed to do.

use std::path::{Component, Path, PathBuf};

use conduct_helper::seccomp;
use conduct_image::or_null;
use conduct_image::unpack::{Account, IdRange};
use conduct_model::SortedMap;
use nix::unistd::{getegid, geteuid};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::cgroup::CPU_PERIOD_MICROS;
use crate::container::devices::OciMount;
use crate::container::plan::{ContainerRoot, MountSource, Plan};
use crate::error::ImageFailure;
use crate::processes::INSTANCE_OOM_SCORE;

/// Maximum size of a temporary folder. It is in memory and counts towards the instance's memory.
const TEMPORARY_BYTES_MAX: u64 = 64 << 20;

/// Folders that stay writable in a read-only container.
const TEMPORARY: &[&str] = &["/tmp", "/run", "/var/tmp"];

const SHM_BYTES_DEFAULT: u64 = 64 << 20;

const MASKED: &[&str] = &[
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

const READ_ONLY: &[&str] =
    &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Process {
    pub(super) args: Vec<String>,
    pub(super) environment: SortedMap<String, String>,
    pub(super) host_name: String,
}

/// What the helper has prepared in the mount namespace of the runtime.
#[derive(Default)]
pub(super) struct Paths {
    pub(super) rootfs: PathBuf,
    /// An existing user namespace to join.
    pub(super) user_namespace: Option<PathBuf>,
    pub(super) mounts: Vec<OciMount>,
}

/// The result has no annotations. Runtimes take them as instructions, so an image must not set any.
pub(super) fn config(plan: &Plan, process: &Process, paths: &Paths) -> Value {
    let (options, devices) = (&plan.options, &plan.devices);
    let (nodes, rules): (Vec<_>, Vec<_>) = devices.nodes.values().cloned().unzip();
    let others =
        json!({ "allow": options.is_privileged && plan.root.has_node_users, "access": "rwm" });
    let mut config = json!({
        "ociVersion": "1.0.2",
        "process": process_of(plan, process),
        "root": { "path": paths.rootfs, "readonly": options.is_read_only },
        "hostname": process.host_name,
        "mounts": paths.mounts,
        "linux": {
            "namespaces": namespaces(plan, paths.user_namespace.as_deref()),
            "devices": Vec::from_iter(nodes.into_iter().flatten()),
            "resources": { "devices": ([vec![others], rules].concat()) },
        },
    });
    if !devices.hooks.is_empty() {
        config["hooks"] = json!(devices.hooks);
    }
    let linux = &mut config["linux"];
    if !plan.root.has_node_users {
        // runc before 1.1.11 needs these even for a namespace that it only joins.
        linux["uidMappings"] = mapping(plan.ids, geteuid().as_raw());
        linux["gidMappings"] = mapping(plan.ids, getegid().as_raw());
    }
    if !options.lacks_seccomp {
        linux["seccomp"] = seccomp::profile(&options.capabilities);
    }
    if !options.sees_system_paths {
        linux["maskedPaths"] = json!(MASKED);
        linux["readonlyPaths"] = json!(READ_ONLY);
    }
    // No mount gets more propagation than the rootfs has, and the default differs between runtimes.
    let is_requested = |option: &&str| {
        paths.mounts.iter().flat_map(|mount| &mount.options).any(|other| other == option)
    };
    if let Some(propagation) = ["rshared", "rslave"].into_iter().find(is_requested) {
        linux["rootfsPropagation"] = json!(propagation);
    }
    if let Some(group) = &plan.group {
        linux["cgroupsPath"] = json!(group);
        // The instance's group above enforces the limits, but programs such as Java look at their
        // own group to size their heap and thread pools.
        if let Some(bytes) = options.limits.memory_bytes {
            linux["resources"]["memory"] = json!({ "limit": bytes });
        }
        if let Some(limit) = options.pids_limit {
            linux["resources"]["pids"] = json!({ "limit": limit });
        }
        // A reservation protects only processes whose own group has it too.
        if let bytes @ 1.. = options.limits.memory_reserved_bytes {
            linux["resources"]["memory"]["reservation"] = json!(bytes);
        }
        if let Some(quota) = options.limits.cpu_quota_micros() {
            linux["resources"]["cpu"] = json!({ "quota": quota, "period": CPU_PERIOD_MICROS });
        }
    }
    config
}

pub(super) fn user_of(plan: &Plan, Account { user, group, groups }: &Account) -> Value {
    // Without root only one user can be mapped, and that is 0 inside.
    if plan.ids.count > 1 {
        let groups = [&groups[..], &plan.devices.groups].concat();
        json!({ "uid": user, "gid": group, "additionalGids": groups, "umask": 0o022 })
    } else {
        json!({ "uid": 0, "gid": 0, "umask": 0o022 })
    }
}

fn process_of(plan: &Plan, process: &Process) -> Value {
    let environment: Vec<String> =
        process.environment.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let capabilities: Vec<_> =
        plan.options.capabilities.iter().map(|name| format!("CAP_{name}")).collect();
    let ulimits = plan.options.ulimits.iter().map(|(name, (soft, hard))| {
        json!({ "type": format!("RLIMIT_{}", name.to_uppercase()), "soft": soft, "hard": hard })
    });
    json!({
        "terminal": false,
        "user": user_of(plan, &plan.root.account),
        "args": process.args,
        "env": environment,
        "cwd": plan.root.working_folder,
        // The kernel takes them from all users but root when the program starts.
        "capabilities": {
            "bounding": capabilities, "effective": capabilities, "permitted": capabilities,
        },
        "rlimits": ulimits.collect::<Value>(),
        "noNewPrivileges": true,
        "oomScoreAdj": INSTANCE_OOM_SCORE,
    })
}

/// Containers inherit the network of their shim.
fn namespaces(plan: &Plan, users: Option<&Path>) -> Value {
    let is_own = |kind: &&str| match *kind {
        "pid" => !plan.options.has_node_processes,
        "ipc" => !plan.options.has_node_ipc,
        "user" => !plan.root.has_node_users,
        _ => true,
    };
    let own = ["pid", "ipc", "uts", "mount", "cgroup", "user"].into_iter().filter(is_own);
    own.map(|kind| match users.filter(|_| kind == "user") {
        Some(path) => json!({ "type": kind, "path": path }),
        None => json!({ "type": kind }),
    })
    .collect()
}

fn mapping(ids: IdRange, own: u32) -> Value {
    let first = if ids.count > 1 { ids.first } else { own };
    json!([{ "containerID": 0, "hostID": first, "size": ids.count }])
}

/// All mounts of a container. `sys` is the source of its `/sys`.
pub(super) fn mounts(plan: &Plan, sys: &Path) -> Vec<OciMount> {
    let shm_size = format!("size={}", plan.options.shm_bytes.unwrap_or(SHM_BYTES_DEFAULT));
    let mount = OciMount::new;
    let bind = OciMount::bind;
    let (options, is_root_of_node) = (&plan.options, plan.root.has_node_users);
    let kernel_access = if options.is_privileged && is_root_of_node { "rw" } else { "ro" };
    let mut all = vec![
        match options.has_node_processes && !is_root_of_node {
            true => bind(Path::new("/proc"), "/proc", &["rbind"]),
            false => mount("/proc", "proc", &["nosuid", "noexec", "nodev"]),
        },
        mount("/dev", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        mount(
            "/dev/pts",
            "devpts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620"],
        ),
        match options.has_node_ipc {
            true => bind(Path::new("/dev/shm"), "/dev/shm", &["rbind", "nosuid", "nodev"]),
            false => {
                mount("/dev/shm", "tmpfs", &["nosuid", "noexec", "nodev", "mode=1777", &shm_size])
            }
        },
        // runc can mount a new one only if the container's user namespace owns its network.
        bind(sys, "/sys", &["rbind", "nosuid", "noexec", "nodev", kernel_access]),
        mount(
            "/sys/fs/cgroup",
            "cgroup",
            &["nosuid", "noexec", "nodev", "relatime", kernel_access],
        ),
    ];
    if is_root_of_node || !options.has_node_ipc {
        all.push(mount("/dev/mqueue", "mqueue", &["nosuid", "noexec", "nodev"]));
    }
    all.extend_from_slice(&plan.devices.mounts);
    let size = format!("size={TEMPORARY_BYTES_MAX}");
    let is_mounted =
        |path: &str| plan.mounts.keys().any(|target| Path::new(path).starts_with(target));
    for folder in TEMPORARY.iter().filter(|path| plan.options.is_read_only && !is_mounted(path)) {
        all.push(mount(folder, "tmpfs", &["nosuid", "nodev", "mode=1777", &size, "tmpcopyup"]));
    }
    for (target, file) in &plan.name_files {
        all.push(bind(file, target, &["bind", "ro", "nosuid", "noexec", "nodev"]));
    }
    // A bind mount at /dev or /sys replaces all default mounts there, as under Docker.
    for directory in ["/dev", "/sys"].map(Path::new) {
        if plan.mounts.get(directory).and_then(MountSource::path).is_some() {
            all.retain(|mount| !mount.destination.starts_with(directory));
        }
    }
    for (target, source) in &plan.mounts {
        let target = target.to_string_lossy();
        all.push(match source {
            MountSource::Memory { bytes } => {
                // The kernel's default. The memory limit of the instance holds in any case.
                let size = bytes.map_or("size=50%".to_owned(), |bytes| format!("size={bytes}"));
                mount(&target, "tmpfs", &["nosuid", "nodev", "mode=1777", &size])
            }
            MountSource::Own { path, read_only } | MountSource::Volume { path, read_only, .. } => {
                let access = if *read_only { "ro" } else { "rw" };
                bind(path, &target, &["bind", access, "nosuid", "nodev", "rprivate"])
            }
            // Its source is already read-only if it should be, and the mount inherits that.
            MountSource::Host { path, propagation, .. } => {
                let propagation = format!("r{}", propagation.as_deref().unwrap_or("private"));
                bind(path, &target, &["rbind", &propagation])
            }
            MountSource::Remote(_) => unreachable!("it is mounted with the root file system"),
        });
    }
    all
}

/// Maximum size of a `config.json` in a bundle.
const BYTES_MAX: u64 = 128 << 10;

#[derive(Debug, thiserror::Error)]
enum RuntimeBundleError {
    #[error("config.json has no process")]
    NoProcess,
    #[error("its root file system must be a folder beside config.json, not {0}")]
    Root(String),
    #[error("config.json has hooks, which bundles may not run on the host")]
    Hooks,
    #[error("config.json mounts {0} of the host; only volumes may be mounted")]
    HostMount(String),
    #[error("config.json is larger than {BYTES_MAX} bytes")]
    Large,
}

#[derive(Deserialize)]
struct Config {
    process: Option<BundleProcess>,
    root: Option<Root>,
    #[serde(default, deserialize_with = "or_null")]
    mounts: Vec<Mount>,
    #[serde(default, deserialize_with = "or_null")]
    hooks: SortedMap<String, Option<Vec<IgnoredAny>>>,
}

#[derive(Deserialize)]
struct BundleProcess {
    #[serde(default, deserialize_with = "or_null")]
    args: Vec<String>,
    #[serde(default, deserialize_with = "or_null")]
    env: Vec<String>,
    #[serde(default)]
    cwd: String,
    #[serde(default, deserialize_with = "or_null")]
    user: User,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct User {
    uid: u32,
    gid: u32,
    #[serde(deserialize_with = "or_null")]
    additional_gids: Vec<u32>,
}

#[derive(Deserialize)]
struct Root {
    path: String,
}

#[derive(Deserialize)]
struct Mount {
    #[serde(default, rename = "type")]
    kind: String,
    #[serde(default)]
    source: String,
    #[serde(default, deserialize_with = "or_null")]
    options: Vec<String>,
}

/// Reads the `config.json` of an OCI runtime bundle. Also returns the folder of its root file system.
pub(crate) fn read_runtime_bundle(folder: &Path) -> Result<(ContainerRoot, PathBuf), ImageFailure> {
    let path = folder.join("config.json");
    if std::fs::metadata(&path)?.len() > BYTES_MAX {
        return Err(RuntimeBundleError::Large.into());
    }
    let config: Config = serde_json::from_slice(&std::fs::read(&path)?)?;
    if config.hooks.values().flatten().any(|hooks| !hooks.is_empty()) {
        return Err(RuntimeBundleError::Hooks.into());
    }
    if let Some(mount) = config.mounts.iter().find(|mount| mount.shows_host_path()) {
        return Err(RuntimeBundleError::HostMount(mount.source.clone()).into());
    }
    let process = config.process.ok_or(RuntimeBundleError::NoProcess)?;
    let root = config.root.map_or_else(|| "rootfs".to_owned(), |root| root.path);
    let rootfs = folder.join(&root);
    let is_beside = !root.is_empty()
        && Path::new(&root).components().all(|part| matches!(part, Component::Normal(_)));
    if !is_beside || !std::fs::symlink_metadata(&rootfs).is_ok_and(|found| found.is_dir()) {
        return Err(RuntimeBundleError::Root(root).into());
    }
    let root = ContainerRoot {
        args: process.args,
        environment: variables(&process.env),
        working_folder: process.cwd,
        account: Account {
            user: process.user.uid,
            group: process.user.gid,
            groups: process.user.additional_gids,
        },
        ..ContainerRoot::default()
    };
    Ok((root, rootfs))
}

impl Mount {
    /// Whether the mount shows a path of the host. `/sys` does not count: `runc spec` writes it,
    /// and every container has it.
    fn shows_host_path(&self) -> bool {
        let binds = |option: &String| option == "bind" || option == "rbind";
        (self.kind == "bind" || self.options.iter().any(binds)) && self.source != "/sys"
    }
}

/// Splits `NAME=value` entries. Entries without a name are dropped.
pub(crate) fn variables(list: &[String]) -> Vec<(String, String)> {
    list.iter()
        .filter_map(|text| text.split_once('='))
        .filter(|(name, _)| !name.is_empty())
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::devices::Devices;
    use crate::container::plan::Options;

    fn plan() -> Plan {
        Plan {
            runc: "runc".into(),
            id: "one".to_owned(),
            root: ContainerRoot { working_folder: "/srv".to_owned(), ..ContainerRoot::default() },
            ids: IdRange { first: 600_000, count: 65_536 },
            system_ids: IdRange { first: 600_000, count: 65_536 },
            devices: Devices::default(),
            mounts: [(
                "/data".into(),
                MountSource::Own { path: "/volumes/data".into(), read_only: false },
            )]
            .into(),
            options: Options::default(),
            secrets: Some("/dev/shm/secrets".into()),
            name_files: Vec::new(),
            group: Some("/conduct/here/one/web".to_owned()),
            mark: ("MARK".to_owned(), "1".to_owned()),
        }
    }

    fn built() -> Value {
        let process = Process {
            args: vec!["/bin/web".to_owned()],
            environment: SortedMap::from([("A".to_owned(), "1 2".to_owned())]),
            host_name: "host".to_owned(),
        };
        config(
            &plan(),
            &process,
            &Paths { mounts: mounts(&plan(), Path::new("/run/sys")), ..Paths::default() },
        )
    }

    #[test]
    fn containers_have_their_own_users_and_no_devices() {
        let config = built();
        let process = &config["process"];
        assert_eq!(process["noNewPrivileges"], true);
        assert_eq!(config["linux"]["uidMappings"][0]["hostID"], 600_000);
        let kinds: Vec<_> = config["linux"]["namespaces"]
            .as_array()
            .unwrap()
            .iter()
            .map(|namespace| namespace["type"].as_str().unwrap())
            .collect();
        assert_eq!(kinds, ["pid", "ipc", "uts", "mount", "cgroup", "user"]);
        assert!(config["hooks"].is_null());
        assert_eq!(config["linux"]["resources"]["devices"][0]["allow"], false);
    }

    #[test]
    fn the_rootfs_has_the_propagation_that_a_mount_needs() {
        for propagation in ["rslave", "rshared"] {
            let mounts = vec![OciMount::bind(Path::new("/"), "/host", &["rbind", propagation])];
            let config =
                config(&plan(), &Process::default(), &Paths { mounts, ..Paths::default() });
            assert_eq!(config["linux"]["rootfsPropagation"], propagation);
        }
    }

    #[test]
    fn volumes_are_the_only_writable_host_paths() {
        let config = built();
        let mounts = config["mounts"].as_array().unwrap();
        let from_host = mounts.iter().filter(|mount| mount["type"] == "bind");
        for mount in from_host {
            let writable = !mount["options"].as_array().unwrap().contains(&json!("ro"));
            assert_eq!(writable, mount["destination"] == "/data", "{mount}");
        }
    }

    fn read(config: &str) -> Result<ContainerRoot, String> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("rootfs")).unwrap();
        std::fs::write(folder.path().join("config.json"), config).unwrap();
        read_runtime_bundle(folder.path()).map(|it| it.0).map_err(|why| why.to_string())
    }

    #[test]
    fn a_runtime_bundle_sets_program_and_user_but_not_capabilities() {
        let root = read(
            r#"{"ociVersion": "1.0.2", "root": {"path": "rootfs"}, "hooks": null,
                "process": {"args": ["/bin/web", "-v"], "env": ["A=1=2", "odd"], "cwd": "/srv",
                  "user": {"uid": 7, "gid": 8, "additionalGids": [9]},
                  "capabilities": {"bounding": ["CAP_SYS_ADMIN"]}},
                "mounts": [{"destination": "/proc", "type": "proc", "source": "proc"},
                           {"destination": "/sys", "type": "none", "source": "/sys",
                            "options": ["rbind", "ro"]}]}"#,
        )
        .unwrap();
        assert_eq!(root.args, ["/bin/web", "-v"]);
        assert_eq!(root.environment, [("A".to_owned(), "1=2".to_owned())]);
        let Account { user, group, groups } = root.account;
        assert_eq!((user, group, groups), (7, 8, vec![9]));
    }

    #[test]
    fn a_runtime_bundle_with_host_mounts_or_hooks_is_refused() {
        let process = r#""process": {"args": ["x"], "cwd": "/"}"#;
        let refused = |rest: &str| read(&format!("{{{process}, {rest}}}")).unwrap_err();
        assert_eq!(
            refused(r#""mounts": [{"type": "bind", "source": "/etc", "options": ["rbind"]}]"#),
            "config.json mounts /etc of the host; only volumes may be mounted"
        );
        assert!(refused(r#""hooks": {"prestart": [{"path": "/bin/sh"}]}"#).contains("hooks"));
        for path in ["/", "..", "rootfs/..", "", "nowhere"] {
            let why = refused(&format!(r#""root": {{"path": "{path}"}}"#));
            assert!(why.contains("beside config.json"), "{path}: {why}");
        }
    }
}
