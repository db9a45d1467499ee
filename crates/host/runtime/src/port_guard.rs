//! Keeps instances on the node's network away from the ports of the daemon and of other instances.
//!
//! The kernel asks a small BPF program about each `bind` in the instance's control group, as for
//! systemd's `SocketBindDeny`. The program stays with the group, so it also holds while no daemon runs.
//! It needs root and version 2 of control groups, which can be mounted beside version 1.

use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::PathBuf;

use conduct_model::runtime::Ports;
use conduct_model::{SortedMap, SortedSet};
use nix::errno::Errno;
use nix::libc;
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};

use crate::config::RuntimeConfig;
use crate::error::RuntimeError;

/// `BPF_CGROUP_INET4_BIND` and `BPF_CGROUP_INET6_BIND`, each for TCP and UDP.
const HOOKS: [u32; 2] = [8, 9];

/// Guards the ports for an instance with these control groups and endpoints, if the machine can. The
/// bundle of a team gets no other ports than its own: it could take the fixed ports of other systems.
pub(crate) fn guard_ports(
    config: &RuntimeConfig,
    groups: &[PathBuf],
    own: &SortedMap<String, Ports>,
    is_scoped: bool,
) -> Result<(), RuntimeError> {
    // The daemon has warned at its start.
    let Some(group) = unified(groups).filter(|_| can_load().is_ok()) else { return Ok(()) };
    let own = own.values().map(|it| it.host).collect();
    let closed = if is_scoped { &(1..=u16::MAX) } else { &config.ports };
    let program = program(&config.daemon_ports, closed, &own);
    let attach_all = || {
        let group = File::open(group)?;
        HOOKS.into_iter().try_for_each(|hook| attach(&load(&program, hook)?, &group, hook))
    };
    attach_all().map_err(RuntimeError::file("guard the daemon's ports in", group))
}

/// Why this machine cannot guard ports, if so.
pub(crate) fn unguarded_ports() -> Option<String> {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let has_groups = mounts.lines().any(|it| it.split(' ').nth(2) == Some("cgroup2"));
    let why = match (can_load(), has_groups) {
        (Ok(()), true) => return None,
        (Ok(()), false) => "there is no control group of version 2".to_owned(),
        (Err(Errno::EPERM), _) => "guarding them needs root".to_owned(),
        (Err(error), _) => format!("the kernel loads no BPF program for control groups ({error})"),
    };
    Some(format!(
        "instances on the node's network can take the daemon's ports while it restarts: {why}"
    ))
}

fn unified(groups: &[PathBuf]) -> Option<&PathBuf> {
    groups.iter().find(|it| statfs(*it).is_ok_and(|it| it.filesystem_type() == CGROUP2_SUPER_MAGIC))
}

/// Fails only for reasons that last. Others must fail the start of the instance.
fn can_load() -> nix::Result<()> {
    match load(&program(&SortedSet::new(), &(0..=0), &SortedSet::new()), HOOKS[0]) {
        Err(error @ (Errno::EPERM | Errno::ENOSYS | Errno::EINVAL)) => Err(error),
        _ => Ok(()),
    }
}

/// `struct bpf_insn` on a machine with the low byte first.
#[repr(C)]
#[derive(Clone, Copy)]
struct Instruction {
    code: u8,
    /// The source in the high four bits, the destination in the low ones.
    registers: u8,
    offset: i16,
    value: i32,
}

/// Refuses the ports of the daemon, and those of the `pool` that are not the instance's `own`.
fn program(
    daemon: &SortedSet<u16>,
    pool: &RangeInclusive<u16>,
    own: &SortedSet<u16>,
) -> Vec<Instruction> {
    const PORT: u8 = 2;
    const USER_PORT_OFFSET: i16 = 24;
    let (load_word, swap_bytes, set, exit) = (0x61, 0xdc, 0xb7, 0x95);
    let (skip_if_other, skip_if_below, skip_if_above) = (0x55, 0xa5, 0x25);
    let new = |code, registers, offset, value| Instruction { code, registers, offset, value };
    let answer = |is_allowed: bool| [new(set, 0, 0, is_allowed.into()), new(exit, 0, 0, 0)];
    // Register 1 points to `struct bpf_sock_addr`, which has the port in network byte order.
    let mut program =
        vec![new(load_word, 1 << 4 | PORT, USER_PORT_OFFSET, 0), new(swap_bytes, PORT, 0, 16)];
    let refused = daemon.iter().map(|port| (*port, false));
    for (port, is_allowed) in refused.chain(own.iter().chain(&[0]).map(|port| (*port, true))) {
        program.push(new(skip_if_other, PORT, 2, port.into()));
        program.extend(answer(is_allowed));
    }
    program.push(new(skip_if_below, PORT, 3, (*pool.start()).into()));
    program.push(new(skip_if_above, PORT, 2, (*pool.end()).into()));
    program.extend([false, true].into_iter().flat_map(answer));
    program
}

#[expect(unsafe_code, reason = "the kernel returns the program as a new descriptor")]
fn load(program: &[Instruction], hook: u32) -> nix::Result<OwnedFd> {
    const PROG_LOAD: libc::c_int = 5;
    const CGROUP_SOCK_ADDR: u32 = 18;
    #[repr(C)]
    struct Load {
        kind: u32,
        count: u32,
        instructions: u64,
        license: u64,
        /// For a log, flags and a name.
        unused: [u32; 11],
        hook: u32,
    }
    let load = Load {
        kind: CGROUP_SOCK_ADDR,
        count: program.len() as u32,
        instructions: program.as_ptr() as u64,
        license: c"MIT OR Apache-2.0".as_ptr() as u64,
        unused: [0; 11],
        hook,
    };
    loop {
        // SAFETY: both pointers in `load` outlive the call. Nothing else owns the new descriptor.
        match unsafe { bpf(PROG_LOAD, &load).map(|it| OwnedFd::from_raw_fd(it)) } {
            // A signal has interrupted the kernel's check of the program.
            Err(Errno::EAGAIN) => {}
            loaded => return loaded,
        }
    }
}

#[expect(unsafe_code, reason = "nix has no bpf")]
fn attach(program: &OwnedFd, group: &File, hook: u32) -> io::Result<()> {
    const PROG_ATTACH: libc::c_int = 8;
    /// Programs of groups below, such as those of containers, cannot replace this one.
    const ALLOW_MULTI: u32 = 2;
    let attach = [group.as_raw_fd() as u32, program.as_raw_fd() as u32, hook, ALLOW_MULTI];
    // SAFETY: the attributes are only numbers.
    Ok(unsafe { bpf(PROG_ATTACH, &attach) }.map(drop)?)
}

/// # Safety
///
/// `attributes` is the beginning of `union bpf_attr` for the command, with valid pointers.
#[expect(unsafe_code, reason = "nix has no bpf")]
unsafe fn bpf<T>(command: libc::c_int, attributes: &T) -> nix::Result<RawFd> {
    // SAFETY: the kernel reads so many bytes, and follows only the pointers of the caller.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attributes), size_of::<T>())
    };
    Errno::result(result).map(|it| it as RawFd)
}
