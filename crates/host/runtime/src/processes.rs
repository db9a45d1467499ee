//! Finds processes in `/proc`: those of an instance, its shim, and the owner of a connection.

use std::ffi::CStr;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use conduct_model::{InstanceId, Transport};
use conduct_network::ROUTER_NAME;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::Pid;

use crate::folder::{RunFolder, read_json};

/// Variable that marks all processes of an instance, so that they can be found. It proves nothing: any
/// process can set it.
pub(crate) const INSTANCE_VARIABLE: &str = "CONDUCT_INSTANCE";

/// The kernel's table of connections can skip lines while it changes.
const TABLE_READS_MAX: usize = 3;

/// Control groups of Docker's containers. Only root can move a process there.
const DOCKER_GROUPS: &[&str] = &["/docker/", "/system.slice/docker-"];

/// A process that has ended is not an error.
pub(crate) fn signal(pid: u32, signal: Signal) {
    let _ = kill(Pid::from_raw(pid as i32), signal);
}

/// Signals a process, or a process group if `pid` is negative. Returns whether it exists.
#[expect(unsafe_code, reason = "nix knows no real-time signals")]
pub(crate) fn signal_by_number(pid: i32, number: i32) -> bool {
    // SAFETY: the call takes only numbers.
    unsafe { nix::libc::kill(pid, number) == 0 }
}

/// Reads a signal as images name it: `SIGQUIT`, `quit`, `3` or `SIGRTMIN+3`.
pub(crate) fn signal_number(text: &str) -> Option<i32> {
    // As in Docker, whatever the C library of this program says.
    const RTMIN: i32 = 34;
    const RTMAX: i32 = 64;
    let text = text.to_ascii_uppercase();
    let name = text.trim_start_matches("SIG");
    let number = match name.strip_prefix("RTMIN") {
        Some("") => RTMIN,
        Some(offset) => RTMIN + i32::from(offset.parse::<u8>().ok()?),
        None => format!("SIG{name}").parse::<Signal>().map(|it| it as i32).or(name.parse()).ok()?,
    };
    (1..=RTMAX).contains(&number).then_some(number)
}

/// Whether a process has a handler for a signal, or blocks it to read it later.
pub(crate) fn handles_signal(pid: u32, number: i32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let mut masks =
        status.lines().filter_map(|it| it.strip_prefix("SigCgt:").or(it.strip_prefix("SigBlk:")));
    masks.any(|mask| {
        u128::from_str_radix(mask.trim(), 16).is_ok_and(|it| it >> (number - 1) & 1 == 1)
    })
}

/// The children of a process, including adopted ones.
pub(crate) fn children(parent: u32) -> Vec<u32> {
    find_processes(|stat| stat.parent == parent)
}

/// All processes of an instance, wherever they have moved. They are found by a variable in their
/// initial environment, which a process cannot remove.
pub(crate) fn processes_of(instance: InstanceId) -> Vec<u32> {
    let mark = format!("{INSTANCE_VARIABLE}={instance}");
    let is_marked = |stat: &Stat| {
        let text = fs::read(format!("/proc/{}/environ", stat.pid)).unwrap_or_default();
        text.split(|byte| *byte == 0).any(|variable| variable == mark.as_bytes())
    };
    find_processes(is_marked)
}

/// The shim of the instance in this folder, if it runs.
pub(crate) fn shims_of(folder: &Path) -> Vec<u32> {
    find_processes(|stat| is_shim(stat.pid, folder))
}

fn is_shim(pid: u32, folder: &Path) -> bool {
    let text = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let mut words = text.split(|byte| *byte == 0).skip(1);
    words.next() == Some(b"shim") && words.next() == Some(folder.as_os_str().as_bytes())
}

pub(crate) fn shim_of(folder: &RunFolder) -> Option<u32> {
    read_json(&folder.shim_pid()).ok()?.filter(|pid| is_shim(*pid, folder.path()))
}

/// All processes below the shim of an instance. The shim adopts orphans, so no process can leave this
/// tree, and none can enter it.
pub(crate) fn supervised(folder: &RunFolder) -> Vec<u32> {
    let mut found = shim_of(folder).map(listed_children).unwrap_or_default();
    let mut next = 0;
    while let Some(parent) = found.get(next) {
        found.extend(listed_children(*parent));
        next += 1;
    }
    found
}

/// The children of a process, without reading all processes if the kernel lists them. Then zombies
/// are included.
pub fn listed_children(parent: u32) -> Vec<u32> {
    if !Path::new("/proc/thread-self/children").exists() {
        return children(parent);
    }
    let threads = fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten();
    let lists: String =
        threads.filter_map(|it| fs::read_to_string(it.path().join("children")).ok()).collect();
    lists.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// Reaps isolated processes that became children of the daemon because their shim was killed. The
/// kernel keeps their namespace until then.
pub fn reap_orphans() {
    let only_look = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    if waitid(Id::All, only_look) == Ok(WaitStatus::StillAlive) {
        return;
    }
    let namespaces = |pid: u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
        ids.map_or(0, |ids| ids.split_whitespace().count())
    };
    let own = std::process::id();
    let serves_network = |pid: u32| {
        let name = program_name(pid).unwrap_or_default();
        INGRESS_NAMES.iter().chain([&ROUTER_NAME]).any(|it| it.to_bytes() == name.as_bytes())
            || name.starts_with("pasta")
            || name.starts_with("passt")
    };
    let is_orphan = |pid: &u32| namespaces(*pid) > namespaces(own) || serves_network(*pid);
    for pid in listed_children(own).into_iter().filter(is_orphan) {
        // A process that is still ending is reaped at the next call.
        let _ = waitpid(Pid::from_raw(pid as i32), Some(WaitPidFlag::WNOHANG));
    }
}

struct Stat {
    pid: u32,
    parent: u32,
}

fn find_processes(wanted: impl Fn(&Stat) -> bool) -> Vec<u32> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .filter_map(|entry| stat(&entry.ok()?.path()))
        .filter(wanted)
        .map(|stat| stat.pid)
        .collect()
}

/// Returns `None` for zombies.
fn stat(path: &Path) -> Option<Stat> {
    let pid = path.file_name()?.to_str()?.parse().ok()?;
    let text = fs::read_to_string(path.join("stat")).ok()?;
    // The process name can contain spaces and brackets, so the last bracket ends it.
    let mut after_name = text.rsplit_once(')')?.1.split_whitespace();
    let state = after_name.next()?;
    let parent = after_name.next()?.parse().ok()?;
    (state != "Z" && state != "X").then_some(Stat { pid, parent })
}

/// Finds the instance whose socket is bound to `remote` and connected to `local`, among some instances
/// in `runs`. `None` also if the socket is closed already.
pub(crate) fn socket_owner(
    runs: &Path,
    remote: SocketAddr,
    local: SocketAddr,
    among: &[InstanceId],
) -> Option<InstanceId> {
    let inode = (0..TABLE_READS_MAX).find_map(|_| socket_inode(remote, local))?;
    let socket = format!("socket:[{inode}]");
    let find = |processes: &dyn Fn(InstanceId) -> Vec<u32>| {
        among.iter().copied().find(|it| processes(*it).iter().any(|pid| has_open(*pid, &socket)))
    };
    // A list of children can skip one while others end.
    let below_shim = |_| find(&|instance| supervised(&RunFolder::for_instance(runs, instance)));
    // Containers of Docker are children of its engine. Only exempt ones use the node's network.
    let in_docker = |it| processes_of(it).into_iter().filter(|pid| is_in_docker(*pid)).collect();
    (0..TABLE_READS_MAX).find_map(below_shim).or_else(|| find(&in_docker))
}

/// Names the program that keeps this process from listening at an address.
pub fn other_listener(transport: Transport, address: SocketAddr) -> Option<String> {
    const LISTENING: &str = "0A";
    let port = format!(":{:04X}", address.port());
    let ips = [address.ip(), Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    let overlaps = |local: &str| {
        local.ends_with(&port)
            && (address.ip().is_unspecified()
                || ips.iter().any(|ip| is_address(local, (*ip, address.port()).into())))
    };
    let tables = ["", "6"]
        .map(|it| fs::read_to_string(format!("/proc/net/{transport}{it}")).unwrap_or_default());
    let rows =
        tables.iter().flat_map(|it| it.lines()).map(|it| it.split_whitespace().collect::<Vec<_>>());
    let sockets: Vec<String> = rows
        .filter(|row| row.len() > 9 && overlaps(row[1]))
        .filter(|row| transport == Transport::Udp || row[3] == LISTENING)
        .map(|row| format!("socket:[{}]", row[9]))
        .collect();
    let socket =
        sockets.first().filter(|_| !sockets.iter().any(|it| has_open(std::process::id(), it)))?;
    let pid = find_processes(|stat| has_open(stat.pid, socket)).into_iter().min();
    let named = pid.and_then(|pid| Some(format!("{} (process {pid})", program_name(pid)?)));
    Some(named.unwrap_or_else(|| "a program of another user".to_owned()))
}

fn program_name(pid: u32) -> Option<String> {
    Some(fs::read_to_string(format!("/proc/{pid}/comm")).ok()?.trim().to_owned())
}

fn is_in_docker(pid: u32) -> bool {
    let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let mut groups = text.lines().filter_map(|line| line.splitn(3, ':').nth(2));
    groups.any(|group| DOCKER_GROUPS.iter().any(|start| group.starts_with(start)))
}

fn has_open(pid: u32, file: &str) -> bool {
    let open = fs::read_dir(format!("/proc/{pid}/fd"));
    let mut open = open.into_iter().flatten().flatten();
    open.any(|fd| fs::read_link(fd.path()).is_ok_and(|target| target == Path::new(file)))
}

/// The inode of a connected socket, from the kernel's table of connections.
fn socket_inode(own: SocketAddr, peer: SocketAddr) -> Option<u64> {
    ["/proc/net/tcp", "/proc/net/tcp6"].iter().find_map(|table| {
        let text = fs::read_to_string(table).ok()?;
        text.lines().skip(1).find_map(|line| {
            let mut columns = line.split_whitespace().skip(1);
            let (from, to) = (columns.next()?, columns.next()?);
            if !is_address(from, own) || !is_address(to, peer) {
                return None;
            }
            columns.nth(6)?.parse().ok().filter(|inode| *inode != 0)
        })
    })
}

/// Whether an entry of the table, such as `0100007F:1F90`, is this address. The table has words in
/// the machine's byte order.
fn is_address(text: &str, address: SocketAddr) -> bool {
    let words: Vec<u8> = match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let word = |bytes: &[u8]| {
        let bytes = <[u8; 4]>::try_from(bytes).unwrap_or_default();
        format!("{:08X}", u32::from_ne_bytes(bytes))
    };
    let plain: String = words.chunks(4).map(word).collect();
    let mapped = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets().chunks(4).map(word).collect(),
        IpAddr::V6(_) => plain.clone(),
    };
    let port = format!("{:04X}", address.port());
    text == format!("{plain}:{port}") || text == format!("{mapped}:{port}")
}

/// When memory runs out, the kernel should kill instances before shims, and shims before the
/// daemon. Without root a shim keeps its score.
pub(crate) const INSTANCE_OOM_SCORE: i32 = 300;

/// The supervisor of the ingress, and the process that serves.
pub const INGRESS_NAMES: [&CStr; 2] = [c"conduct-sockets", c"conduct-ingress"];
