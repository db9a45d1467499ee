//! Gets a subtree of control groups from systemd, which owns them on its machines: [`Delegation`].
//!
//! The daemon's own unit cannot hold the instances. Once its group hands out controllers, the kernel
//! allows no process in it, and systemd before version 254 could not start the daemon again.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io};

use conduct_helper::isolation::step;
use nix::unistd::geteuid;

/// Takes the processes of a group that hands out controllers, since the kernel allows none in it.
pub(crate) const LEAF_GROUP: &str = "init";

/// How long systemd may take to move this process into a new scope.
const MOVE_TIME_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The daemon's program and its folder of runs, with which systemd stops instances at a shutdown.
pub(crate) type Stopper<'a> = (&'a Path, &'a Path);

#[derive(Debug)]
pub(crate) enum Delegation {
    /// For a daemon that is a service: a second unit, such as `conductd-instances.service`. It outlives
    /// the daemon, and at a shutdown it stops after the daemon and before any unmount.
    Service { unit: String, properties: Vec<String> },
    /// For a daemon without root: a scope of the user's own systemd, by its group. The daemon has to be
    /// inside, since a user cannot move processes there from a login session.
    Scope(PathBuf),
}

impl Delegation {
    /// `tree` is the mount point of version 2. `None` without systemd, and for root outside of a service.
    pub(crate) fn request(
        tree: &Path,
        stopper: Option<Stopper<'_>>,
        cpu_weight: u64,
    ) -> io::Result<Option<Delegation>> {
        if !Path::new("/run/systemd/system").is_dir() {
            return Ok(None);
        }
        let own = own_group()?;
        let name = own.file_name().unwrap_or_default().to_string_lossy();
        let service = name.strip_suffix(".service").filter(|name| name.starts_with("conduct"));
        match (service.zip(stopper), geteuid().is_root()) {
            (Some((service, stopper)), true) => {
                let delegation = Delegation::service(service, stopper, cpu_weight);
                if !tree.join(delegation.group()).exists() {
                    delegation.renew()?;
                }
                Ok(Some(delegation))
            }
            (Some(_), false) => Err(io::Error::other("the service runs without root")),
            (None, true) => Ok(None),
            (None, false) => enter_scope().map(|group| Some(Delegation::Scope(group))),
        }
    }

    fn service(daemon: &str, (program, runs): Stopper<'_>, cpu_weight: u64) -> Delegation {
        let fixed = [
            "Description=The instances of a conduct node",
            "After=network-online.target docker.service",
            "Type=exec",
            "Delegate=yes",
            // A reservation of memory needs one in each slice above it.
            "Slice=-.slice",
            "TasksMax=infinity",
            "OOMPolicy=continue",
            // Its process only keeps the group while there are no instances. Killing it stops none.
            "RemainAfterExit=yes",
            "SuccessExitStatus=SIGKILL",
            "TimeoutStopSec=15min",
        ];
        let properties = fixed.map(str::to_owned).into_iter().chain([
            format!("Before={daemon}.service"),
            format!("CPUWeight={cpu_weight}"),
            format!("ExecStop={} stop-instances {}", quote(program), quote(runs)),
        ]);
        let unit = format!("{daemon}-instances.service");
        Delegation::Service { unit, properties: properties.collect() }
    }

    /// The delegated group, relative to the hierarchy.
    pub(crate) fn group(&self) -> &Path {
        match self {
            Delegation::Service { unit, .. } => unit.as_ref(),
            Delegation::Scope(group) => group,
        }
    }

    /// Brings back a group that is gone. A scope lasts as long as the daemon.
    pub(crate) fn renew(&self) -> io::Result<()> {
        let Delegation::Service { unit, properties } = self else {
            return Ok(());
        };
        let mut start = Command::new("systemd-run");
        start.args(["--quiet", "--collect", "--unit", unit]);
        start.args(properties.iter().map(|it| format!("--property={it}")));
        run(start.args(["sleep", "infinity"])).or_else(|first| {
            // Another start has created the unit meanwhile, or it is active without any process.
            let is_active = run(Command::new("systemctl").args(["is-active", unit])).is_ok();
            if is_active { Ok(()) } else { Err(first) }
        })
    }

    /// The settings of the delegated group itself belong to systemd, which would write its own again.
    pub(crate) fn reserve_memory(&self, bytes: u64) -> io::Result<()> {
        let mut set = Command::new("systemctl");
        if let Delegation::Scope(_) = self {
            set.arg("--user");
        }
        set.args(["set-property", "--runtime"]).args(self.group().file_name());
        run(set.arg(format!("MemoryLow={bytes}")))
    }
}

/// Moves this process into a scope of its own, and returns the scope's group. The scope ends with its
/// last process.
fn enter_scope() -> io::Result<PathBuf> {
    let pid = std::process::id().to_string();
    let unit = format!("conduct-{pid}.scope");
    // After an upgrade the daemon is in the scope of the program before it.
    let entered = || -> io::Result<Option<PathBuf>> {
        let own = own_group()?;
        let scope = own.parent().filter(|_| own.ends_with(LEAF_GROUP)).unwrap_or(&own);
        let name = scope.file_name().unwrap_or_default().to_string_lossy();
        Ok((name.starts_with("conduct-") && name.ends_with(".scope")).then(|| scope.to_owned()))
    };
    if let Some(scope) = entered()? {
        return Ok(scope);
    }
    let mut start = Command::new("busctl");
    start.args(["--user", "call", "org.freedesktop.systemd1", "/org/freedesktop/systemd1"]);
    start.args(["org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))"]);
    start.args([&unit, "fail", "3", "PIDs", "au", "1", &pid, "Delegate", "b", "true"]);
    run(start.args(["CollectMode", "s", "inactive-or-failed", "0"])).map_err(|why| {
        io::Error::other(format!(
            "without root they need a login session with the package dbus-user-session: {why}"
        ))
    })?;
    let deadline = Instant::now() + MOVE_TIME_MAX;
    while Instant::now() < deadline {
        if let Some(scope) = entered()? {
            return Ok(scope);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(io::Error::other(format!("systemd did not start {unit} within {MOVE_TIME_MAX:?}")))
}

/// The group of this process in version 2, relative to the hierarchy.
fn own_group() -> io::Result<PathBuf> {
    let groups = step("read /proc/self/cgroup", fs::read_to_string("/proc/self/cgroup"))?;
    Ok(groups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default().into())
}

/// One word of a command line for systemd.
fn quote(path: &Path) -> String {
    let word = path.to_string_lossy();
    format!("\"{}\"", word.replace('\\', "\\\\").replace('"', "\\\"").replace('$', "$$"))
}

/// systemd's programs limit their own time.
fn run(command: &mut Command) -> io::Result<()> {
    let name = command.get_program().display().to_string();
    // With this variable they would report their own exit as that of the daemon.
    let output = command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).output();
    let output = step(&format!("run {name}"), output)?;
    let said = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!("{name} failed: {}", said.trim()))),
    }
}
