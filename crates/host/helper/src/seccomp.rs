//! Seccomp allowlist for instances. [`profile`] returns it in runc's format, and [`apply`] installs
//! it in the current process.
//!
//! The list excludes system calls that affect the rest of the host (mounts, namespaces, tracing,
//! kernel modules), and kernel features that are rarely needed but often exploited (io_uring, bpf,
//! userfaultfd, keyrings).

use std::collections::BTreeMap;

use conduct_model::{SeccompProfile, SortedMap};
use nix::libc::{BPF_ABS, BPF_JGE, BPF_JGT, BPF_JMP, BPF_LD, BPF_RET, BPF_W, SECCOMP_RET_ALLOW};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, sock_filter,
};
use serde_json::{Value, json};
use syscalls::Sysno;

const FILES: &[&str] = &[
    "access",
    "chdir",
    "chmod",
    "chown",
    "chown32",
    "close",
    "close_range",
    "copy_file_range",
    "creat",
    "dup",
    "dup2",
    "dup3",
    "faccessat",
    "faccessat2",
    "fadvise64",
    "fadvise64_64",
    "fallocate",
    "fchdir",
    "fchmod",
    "fchmodat",
    "fchmodat2",
    "fchown",
    "fchown32",
    "fchownat",
    "fcntl",
    "fcntl64",
    "fdatasync",
    "fgetxattr",
    "flistxattr",
    "flock",
    "fremovexattr",
    "fsetxattr",
    "fstat",
    "fstat64",
    "fstatat64",
    "fstatfs",
    "fstatfs64",
    "fsync",
    "ftruncate",
    "ftruncate64",
    "futimesat",
    "getcwd",
    "getdents",
    "getdents64",
    "getxattr",
    "getxattrat",
    "inotify_add_watch",
    "inotify_init",
    "inotify_init1",
    "inotify_rm_watch",
    "ioctl",
    "lchown",
    "lchown32",
    "lgetxattr",
    "link",
    "linkat",
    "listxattr",
    "listxattrat",
    "llistxattr",
    "_llseek",
    "lremovexattr",
    "lseek",
    "lsetxattr",
    "lstat",
    "lstat64",
    "mkdir",
    "mkdirat",
    "mknod",
    "mknodat",
    "name_to_handle_at",
    "newfstatat",
    "open",
    "openat",
    "openat2",
    "pread64",
    "preadv",
    "preadv2",
    "pwrite64",
    "pwritev",
    "pwritev2",
    "read",
    "readahead",
    "readlink",
    "readlinkat",
    "readv",
    "removexattr",
    "removexattrat",
    "rename",
    "renameat",
    "renameat2",
    "rmdir",
    "sendfile",
    "sendfile64",
    "setxattr",
    "setxattrat",
    "splice",
    "stat",
    "stat64",
    "statfs",
    "statfs64",
    "statmount",
    "listmount",
    "statx",
    "symlink",
    "symlinkat",
    "sync",
    "sync_file_range",
    "sync_file_range2",
    "syncfs",
    "tee",
    "truncate",
    "truncate64",
    "umask",
    "unlink",
    "unlinkat",
    "utime",
    "utimensat",
    "utimensat_time64",
    "utimes",
    "vmsplice",
    "write",
    "writev",
];

const POLLING: &[&str] = &[
    "epoll_create",
    "epoll_create1",
    "epoll_ctl",
    "epoll_pwait",
    "epoll_pwait2",
    "epoll_wait",
    "eventfd",
    "eventfd2",
    "io_cancel",
    "io_destroy",
    "io_getevents",
    "io_pgetevents",
    "io_pgetevents_time64",
    "io_setup",
    "io_submit",
    "_newselect",
    "pause",
    "pipe",
    "pipe2",
    "poll",
    "ppoll",
    "ppoll_time64",
    "pselect6",
    "pselect6_time64",
    "select",
];

const MEMORY: &[&str] = &[
    "brk",
    "cachestat",
    "get_mempolicy",
    "madvise",
    "map_shadow_stack",
    "mbind",
    "membarrier",
    "memfd_create",
    "memfd_secret",
    "mincore",
    "mlock",
    "mlock2",
    "mlockall",
    "mmap",
    "mmap2",
    "mprotect",
    "mremap",
    "mseal",
    "msync",
    "munlock",
    "munlockall",
    "munmap",
    "pkey_alloc",
    "pkey_free",
    "pkey_mprotect",
    "process_mrelease",
    "remap_file_pages",
    "set_mempolicy",
];

const PROCESSES: &[&str] = &[
    "capget",
    "capset",
    "execve",
    "execveat",
    "exit",
    "exit_group",
    "fork",
    "futex",
    "futex_requeue",
    "futex_time64",
    "futex_wait",
    "futex_waitv",
    "futex_wake",
    "getcpu",
    "getegid",
    "getegid32",
    "geteuid",
    "geteuid32",
    "getgid",
    "getgid32",
    "getgroups",
    "getgroups32",
    "getpgid",
    "getpgrp",
    "getpid",
    "getppid",
    "getpriority",
    "getresgid",
    "getresgid32",
    "getresuid",
    "getresuid32",
    "getrlimit",
    "get_robust_list",
    "getrusage",
    "getsid",
    "get_thread_area",
    "gettid",
    "getuid",
    "getuid32",
    "ioprio_get",
    "ioprio_set",
    "landlock_add_rule",
    "landlock_create_ruleset",
    "landlock_restrict_self",
    "pidfd_open",
    "pidfd_send_signal",
    "prctl",
    "prlimit64",
    "restart_syscall",
    "rseq",
    "sched_getaffinity",
    "sched_getattr",
    "sched_getparam",
    "sched_get_priority_max",
    "sched_get_priority_min",
    "sched_getscheduler",
    "sched_rr_get_interval",
    "sched_rr_get_interval_time64",
    "sched_setaffinity",
    "sched_setattr",
    "sched_setparam",
    "sched_setscheduler",
    "sched_yield",
    "seccomp",
    "setfsgid",
    "setfsgid32",
    "setfsuid",
    "setfsuid32",
    "setgid",
    "setgid32",
    "setgroups",
    "setgroups32",
    "setpgid",
    "setpriority",
    "setregid",
    "setregid32",
    "setresgid",
    "setresgid32",
    "setresuid",
    "setresuid32",
    "setreuid",
    "setreuid32",
    "setrlimit",
    "set_robust_list",
    "setsid",
    "set_thread_area",
    "set_tid_address",
    "setuid",
    "setuid32",
    "sysinfo",
    "ugetrlimit",
    "uname",
    "vfork",
    "wait4",
    "waitid",
    "waitpid",
];

const SIGNALS: &[&str] = &[
    "alarm",
    "kill",
    "rt_sigaction",
    "rt_sigpending",
    "rt_sigprocmask",
    "rt_sigqueueinfo",
    "rt_sigreturn",
    "rt_sigsuspend",
    "rt_sigtimedwait",
    "rt_sigtimedwait_time64",
    "rt_tgsigqueueinfo",
    "sigaltstack",
    "signalfd",
    "signalfd4",
    "sigprocmask",
    "sigreturn",
    "tgkill",
    "tkill",
];

const TIME: &[&str] = &[
    "adjtimex",
    "clock_adjtime",
    "clock_adjtime64",
    "clock_getres",
    "clock_getres_time64",
    "clock_gettime",
    "clock_gettime64",
    "clock_nanosleep",
    "clock_nanosleep_time64",
    "getitimer",
    "getrandom",
    "gettimeofday",
    "nanosleep",
    "setitimer",
    "time",
    "timer_create",
    "timer_delete",
    "timer_getoverrun",
    "timer_gettime",
    "timer_gettime64",
    "timer_settime",
    "timer_settime64",
    "timerfd_create",
    "timerfd_gettime",
    "timerfd_gettime64",
    "timerfd_settime",
    "timerfd_settime64",
    "times",
];

const COMMUNICATION: &[&str] = &[
    "accept",
    "accept4",
    "bind",
    "connect",
    "getpeername",
    "getsockname",
    "getsockopt",
    "ipc",
    "listen",
    "mq_getsetattr",
    "mq_notify",
    "mq_open",
    "mq_timedreceive",
    "mq_timedreceive_time64",
    "mq_timedsend",
    "mq_timedsend_time64",
    "mq_unlink",
    "msgctl",
    "msgget",
    "msgrcv",
    "msgsnd",
    "recv",
    "recvfrom",
    "recvmmsg",
    "recvmmsg_time64",
    "recvmsg",
    "semctl",
    "semget",
    "semop",
    "semtimedop",
    "semtimedop_time64",
    "send",
    "sendmmsg",
    "sendmsg",
    "sendto",
    "setsockopt",
    "shmat",
    "shmctl",
    "shmdt",
    "shmget",
    "shutdown",
    "socketcall",
    "socketpair",
];

/// System calls that exist only on some CPU architectures.
const ARCHITECTURE_SPECIFIC: &[&str] = &[
    "arch_prctl",
    "arm_fadvise64_64",
    "arm_sync_file_range",
    "breakpoint",
    "cacheflush",
    "modify_ldt",
    "riscv_flush_icache",
    "riscv_hwprobe",
    "set_tls",
    "swapcontext",
];

/// Mask of the `clone` flags that create namespaces.
const NAMESPACES: u64 = 0x7e02_0000;

/// Address family of sockets between a virtual machine and its host.
const AF_VSOCK: u64 = 40;

/// Arguments that the seccomp filter allows for `personality(2)`: a few execution domains, plus the
/// value that only queries the current domain.
const PERSONALITIES: &[u64] = &[0x0, 0x0008, 0x20000, 0x20008, 0xffff_ffff];

const EPERM: u32 = 1;
const ENOSYS: u32 = 38;

/// Returns the system calls that are allowed with any arguments.
fn allowed_syscalls() -> Vec<&'static str> {
    [FILES, POLLING, MEMORY, PROCESSES, SIGNALS, TIME, COMMUNICATION, ARCHITECTURE_SPECIFIC]
        .concat()
}

/// Installs the instance seccomp filter and sets `no_new_privs` for this process and its children.
///
/// Blocked system calls fail with `ENOSYS`, so that libraries fall back to older ones. Binaries for
/// another architecture, such as 32-bit ones, are killed.
pub(crate) fn apply() -> Result<(), seccompiler::Error> {
    let first_argument = |operator, value| {
        SeccompRule::new(vec![SeccompCondition::new(0, SeccompCmpArgLen::Dword, operator, value)?])
    };
    let personalities =
        PERSONALITIES.iter().map(|personality| first_argument(SeccompCmpOp::Eq, *personality));

    let mut by_name: SortedMap<_, _> =
        allowed_syscalls().into_iter().map(|name| (name, Vec::new())).collect();
    by_name.extend([
        ("socket", vec![first_argument(SeccompCmpOp::Ne, AF_VSOCK)?]),
        ("clone", vec![first_argument(SeccompCmpOp::MaskedEq(NAMESPACES), 0)?]),
        ("personality", personalities.collect::<Result<_, _>>()?),
        // `Sysno`'s name for `newfstatat` on ARM and RISC-V.
        ("fstatat", Vec::new()),
    ]);

    seccompiler::apply_filter(&compile_filter(by_name)?)
}

/// Compiles an allowlist into a BPF program. A system call without rules is allowed with any
/// arguments.
fn compile_filter(
    mut by_name: SortedMap<&str, Vec<SeccompRule>>,
) -> Result<BpfProgram, seccompiler::Error> {
    let rules = Sysno::iter()
        .filter_map(|syscall| Some((syscall.id().into(), by_name.remove(syscall.name())?)));
    let (unconditional, conditional): (BTreeMap<i64, _>, _) =
        rules.partition(|(_, rules)| rules.is_empty());
    let reject = SeccompAction::Errno(ENOSYS);
    let architecture = std::env::consts::ARCH.try_into()?;
    let filter = SeccompFilter::new(conditional, reject, SeccompAction::Allow, architecture)?;
    let mut program = BpfProgram::try_from(filter)?;

    // Insert after the syscall number is loaded, which follows the architecture check.
    let loaded = program.iter().position(|statement| *statement == LOAD_NUMBER);
    let index = loaded.expect("a filter with rules loads the syscall number") + 1;
    program.splice(index..index, allow_ranges(&Vec::from_iter(unconditional.into_keys())));
    Ok(program)
}

const fn instruction(code: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    sock_filter { code: code as u16, jt, jf, k }
}

const LOAD_NUMBER: sock_filter = instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, 0);

/// Generates BPF instructions that allow the given syscall numbers, with one check per contiguous
/// range.
///
/// Using ranges keeps the filter fast to install, because the kernel runs a new filter once for
/// every syscall number. With a separate check per syscall, installation would take a quarter of
/// the process startup time.
fn allow_ranges(sorted: &[i64]) -> impl Iterator<Item = sock_filter> {
    sorted.chunk_by(|one, next| one + 1 == *next).flat_map(|range| {
        [
            instruction(BPF_JMP | BPF_JGE, range[0] as u32, 0, 2),
            instruction(BPF_JMP | BPF_JGT, range[range.len() - 1] as u32, 1, 0),
            instruction(BPF_RET, SECCOMP_RET_ALLOW, 0, 0),
        ]
    })
}

/// Restricts all threads of this process to memory management, threads, TCP, and descriptors that
/// it already holds or receives. The process can no longer open files, execute binaries, signal
/// other processes or connect to Unix sockets.
pub fn confine_to_sockets() -> Result<(), seccompiler::Error> {
    seccompiler::apply_filter_all_threads(&compile_filter(socket_calls()?)?)
}

/// Like [`confine_to_sockets`], but also allows UDP sockets and `splice`.
pub fn confine_to_relaying() -> Result<(), seccompiler::Error> {
    let mut by_name = socket_calls()?;
    by_name.extend([("pipe2", Vec::new()), ("splice", Vec::new())]);
    by_name.entry("socket").or_default().extend(ip_sockets(nix::libc::SOCK_DGRAM)?);
    by_name.entry("fcntl").or_default().extend(one_of(1, &[nix::libc::F_SETPIPE_SZ])?);
    seccompiler::apply_filter_all_threads(&compile_filter(by_name)?)
}

/// Builds rules that allow `socket` to create IPv4 and IPv6 sockets of the type `kind`.
fn ip_sockets(kind: i32) -> Result<Vec<SeccompRule>, seccompiler::BackendError> {
    let of_family = |family: i32| {
        rule(&[(0, SeccompCmpOp::Eq, family as u64), (1, SeccompCmpOp::MaskedEq(0xf), kind as u64)])
    };
    Ok(vec![of_family(nix::libc::AF_INET)?, of_family(nix::libc::AF_INET6)?])
}

fn socket_calls() -> Result<SortedMap<&'static str, Vec<SeccompRule>>, seccompiler::BackendError> {
    const ALLOWED: &str = "accept4 brk clock_gettime clock_nanosleep close connect epoll_ctl epoll_pwait \
        epoll_pwait2 epoll_wait exit exit_group futex getpeername getpid getrandom getsockname getsockopt gettid \
        gettimeofday lseek madvise membarrier memfd_create mmap mprotect mremap munmap nanosleep pread64 read readv \
        recvfrom recvmsg restart_syscall rseq rt_sigaction rt_sigprocmask rt_sigreturn sched_getaffinity sched_yield \
        sendmsg sendto set_robust_list setsockopt shutdown sigaltstack write writev";
    use nix::libc;
    let thread = libc::CLONE_THREAD as u64;

    let mut by_name: SortedMap<_, _> = ALLOWED.split(' ').map(|name| (name, Vec::new())).collect();
    by_name.extend([
        ("socket", ip_sockets(libc::SOCK_STREAM)?),
        ("clone", vec![rule(&[(0, SeccompCmpOp::MaskedEq(NAMESPACES | thread), thread)])?]),
        // `F_SETOWN` is excluded because it can be used to send signals.
        (
            "fcntl",
            one_of(
                1,
                &[
                    libc::F_DUPFD_CLOEXEC,
                    libc::F_GETFD,
                    libc::F_GETFL,
                    libc::F_SETFL,
                    libc::F_ADD_SEALS,
                ],
            )?,
        ),
        ("ioctl", one_of(1, &[libc::FIONBIO as i32])?),
        ("prctl", one_of(0, &[libc::PR_SET_NAME])?),
        ("tgkill", one_of(0, &[std::process::id() as i32])?),
    ]);
    Ok(by_name)
}

/// The kinds of files that a process may still create under the seccomp filter of
/// [`confine_to_files`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FileCalls {
    /// The sandboxed process may create only regular files and directories.
    Plain,
    /// The sandboxed process may use all file operations needed to unpack image layers, including
    /// links, ownership changes and overlayfs whiteouts.
    Layers,
}

/// Restricts this thread's system calls. Afterward, it can only manage memory and access files
/// under its root directory. Even as root, it cannot mount, create devices, open sockets, or spawn
/// or signal processes.
pub fn confine_to_files(calls: FileCalls) -> Result<(), seccompiler::Error> {
    const PLAIN: &str = "brk chmod clock_gettime close exit exit_group faccessat faccessat2 fchmod fchmodat \
        fstat fstatat fstatfs futex getdents64 geteuid getpid getrandom gettid lseek lstat madvise mkdir \
        mkdirat mprotect mremap munmap newfstatat open openat openat2 read readlink readlinkat rename \
        renameat renameat2 restart_syscall rmdir rt_sigaction rt_sigprocmask rt_sigreturn sigaltstack stat \
        statfs statx unlink unlinkat write writev";
    const LAYERS: &str = "copy_file_range fchown fchownat fsetxattr lchown lgetxattr linkat sendfile \
        symlink symlinkat utimensat";
    use nix::libc;
    let uncounted = (libc::MAP_SHARED | libc::MAP_GROWSDOWN) as u64;
    let own_pid = [std::process::id() as i32];

    let mut by_name = SortedMap::from_iter(PLAIN.split(' ').map(|name| (name, Vec::new())));
    by_name.extend([
        ("fcntl", one_of(1, &[libc::F_GETFD, libc::F_SETFD, libc::F_GETFL])?),
        // The kernel counts neither kind of mapping toward `RLIMIT_DATA`.
        ("mmap", vec![rule(&[(3, SeccompCmpOp::MaskedEq(uncounted), 0)])?]),
        // Needed by `abort`.
        ("tgkill", one_of(0, &own_pid)?),
        ("tkill", one_of(0, &own_pid)?),
    ]);

    if calls == FileCalls::Layers {
        by_name.extend(LAYERS.split(' ').map(|name| (name, Vec::new())));
        let whiteout = [(2, SeccompCmpOp::Eq, libc::S_IFCHR.into()), (3, SeccompCmpOp::Eq, 0)];
        by_name.insert("mknodat", vec![rule(&whiteout)?]);
    }

    seccompiler::apply_filter(&compile_filter(by_name)?)
}

/// Builds rules that allow a system call if the argument at `index` is one of `values`.
fn one_of(index: u8, values: &[i32]) -> Result<Vec<SeccompRule>, seccompiler::BackendError> {
    values.iter().map(|value| rule(&[(index, SeccompCmpOp::Eq, *value as u64)])).collect()
}

/// Builds a rule that allows a system call if all `(argument index, operator, value)` comparisons
/// hold.
fn rule(comparisons: &[(u8, SeccompCmpOp, u64)]) -> Result<SeccompRule, seccompiler::BackendError> {
    let conditions = comparisons.iter().map(|(index, operator, value)| {
        SeccompCondition::new(*index, SeccompCmpArgLen::Dword, operator.clone(), *value)
    });
    SeccompRule::new(conditions.collect::<Result<_, _>>()?)
}

/// Additional system calls that each capability allows a container to make.
const BY_CAPABILITY: &[(&str, &[&str])] = &[
    ("SYS_CHROOT", &["chroot"]),
    ("SYS_PTRACE", &["kcmp", "pidfd_getfd", "process_vm_readv", "process_vm_writev", "ptrace"]),
    ("SYS_NICE", &["migrate_pages", "move_pages"]),
    (
        "SYS_ADMIN",
        &[
            "clone",
            "fsconfig",
            "fsmount",
            "fsopen",
            "fspick",
            "mount",
            "mount_setattr",
            "move_mount",
            "open_tree",
            "pivot_root",
            "setdomainname",
            "sethostname",
            "setns",
            "umount",
            "umount2",
            "unshare",
        ],
    ),
];

pub fn profile(capabilities: &[String]) -> Value {
    let granted = BY_CAPABILITY
        .iter()
        .filter(|(name, _)| capabilities.iter().any(|capability| capability == name));
    let mut allowed = allowed_syscalls();
    allowed.extend(granted.flat_map(|(_, calls)| *calls));

    let argument =
        |value: u64, operator: &str| json!([{ "index": 0, "value": value, "op": operator }]);
    let mut rules = vec![
        json!({ "names": allowed, "action": "SCMP_ACT_ALLOW" }),
        json!({ "names": ["socket"], "action": "SCMP_ACT_ALLOW",
                "args": argument(AF_VSOCK, "SCMP_CMP_NE") }),
        json!({ "names": ["clone"], "action": "SCMP_ACT_ALLOW",
                "args": argument(NAMESPACES, "SCMP_CMP_MASKED_EQ") }),
        // The flags of `clone3` are in memory, which a filter cannot read. With ENOSYS libraries
        // fall back to `clone`.
        json!({ "names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": ENOSYS }),
    ];
    rules.extend(PERSONALITIES.iter().map(|personality| {
        json!({ "names": ["personality"], "action": "SCMP_ACT_ALLOW",
                "args": argument(*personality, "SCMP_CMP_EQ") })
    }));

    json!({
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": EPERM,
        "architectures": architectures(),
        "syscalls": rules,
    })
}

/// Converts a profile from Docker's format to runc's, keeping the rules that apply to this machine
/// and to a container with `capabilities`.
pub fn custom_profile(profile: &SeccompProfile, capabilities: &[String]) -> Value {
    let architecture = json!(if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" });
    let has = |name: &Value| capabilities.iter().any(|own| *name == format!("CAP_{own}"));
    let list = |filter: &Value, key: &str| filter[key].as_array().cloned().unwrap_or_default();

    let rules = profile.syscalls.iter().flatten().filter(|rule| {
        let arches = list(&rule.includes, "arches");
        (arches.is_empty() || arches.contains(&architecture))
            && list(&rule.includes, "caps").iter().all(has)
            && !list(&rule.excludes, "arches").contains(&architecture)
            && !list(&rule.excludes, "caps").iter().any(has)
    });
    let rules = rules.map(|rule| {
        let names = Vec::from_iter(rule.names.iter().chain(&rule.name));
        let args = rule.args.clone().unwrap_or_default();
        let mut converted = json!({ "names": names, "action": rule.action, "args": args });
        if let Some(errno) = rule.errno_ret {
            converted["errnoRet"] = json!(errno);
        }
        converted
    });

    let mut converted = json!({
        "defaultAction": profile.default_action,
        "architectures": architectures(),
        "syscalls": rules.collect::<Value>(),
    });
    if let Some(errno) = profile.default_errno_ret {
        converted["defaultErrnoRet"] = json!(errno);
    }
    converted
}

/// Returns the CPU architectures for the seccomp profile: the native one and its 32-bit
/// counterpart. Each architecture adds startup time, because runc compiles the filter for it
/// separately. x32 is therefore omitted, as most distribution kernels disable it anyway.
fn architectures() -> &'static [&'static str] {
    if cfg!(target_arch = "x86_64") {
        &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86"]
    } else if cfg!(target_arch = "aarch64") {
        &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"]
    } else {
        // An empty list means the native architecture only.
        &[]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Interprets a BPF filter, and returns whether it allows a system call whose arguments are all
    /// zero.
    fn is_allowed(program: &[sock_filter], architecture: u32, number: u32) -> bool {
        use nix::libc::{BPF_ALU, BPF_AND, BPF_JA, BPF_JEQ};
        let mut pc = 0;
        let mut value = 0;
        loop {
            let sock_filter { code, jt, jf, k } = program[pc];
            let branch = |holds| usize::from(if holds { jt } else { jf });
            pc += 1;
            match u32::from(code) {
                BPF_RET => return k == SECCOMP_RET_ALLOW,
                opcode if opcode == BPF_LD | BPF_W | BPF_ABS => {
                    value = [number, architecture].get(k as usize / 4).copied().unwrap_or(0);
                }
                opcode if opcode == BPF_ALU | BPF_AND => value &= k,
                opcode if opcode == BPF_JMP | BPF_JA => pc += k as usize,
                opcode if opcode == BPF_JMP | BPF_JEQ => pc += branch(value == k),
                opcode if opcode == BPF_JMP | BPF_JGE => pc += branch(value >= k),
                opcode if opcode == BPF_JMP | BPF_JGT => pc += branch(value > k),
                other => panic!("unknown instruction {other:#x}"),
            }
        }
    }

    #[test]
    fn filter_allows_only_listed_syscalls_on_native_architecture() {
        let is_one = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, 1);
        let mut by_name =
            SortedMap::from_iter(allowed_syscalls().into_iter().map(|name| (name, Vec::new())));
        by_name.insert("socket", vec![SeccompRule::new(vec![is_one.unwrap()]).unwrap()]);
        let program = compile_filter(by_name).unwrap();
        let architecture = program[1].k;

        // Bit 30 marks x32 syscall numbers.
        for number in (0..1024).flat_map(|number| [number, number | 1 << 30]) {
            let name = Sysno::new(number as usize).map(|syscall| syscall.name());
            let is_named = name.is_some_and(|name| allowed_syscalls().contains(&name));
            assert_eq!(is_allowed(&program, architecture, number), is_named, "{name:?}");
            assert!(!is_allowed(&program, architecture + 1, number));
        }
    }

    #[test]
    fn a_thread_confined_to_files_can_do_nothing_else() {
        use nix::errno::Errno;
        use nix::sys::stat::{Mode, SFlag, makedev, mknodat};

        for calls in [FileCalls::Plain, FileCalls::Layers] {
            let directory = tempfile::tempdir().unwrap();
            let path = |name| directory.path().join(name);
            let confined = || {
                confine_to_files(calls).unwrap();
                std::fs::write(path("file"), "text").unwrap();
                let link = std::os::unix::fs::symlink("/", path("link"));
                assert_eq!(link.is_ok(), calls == FileCalls::Layers);

                let null = makedev(1, 3);
                let device = mknodat(
                    nix::fcntl::AT_FDCWD,
                    &path("null"),
                    SFlag::S_IFCHR,
                    Mode::empty(),
                    null,
                );
                assert_eq!(device, Err(Errno::ENOSYS));
                assert_eq!(nix::sys::signal::kill(nix::unistd::getpid(), None), Err(Errno::ENOSYS));
                assert!(std::net::UdpSocket::bind("127.0.0.1:0").is_err());
                assert!(std::process::Command::new("true").status().is_err());
            };
            std::thread::scope(|scope| scope.spawn(confined).join().unwrap());
        }
    }

    #[test]
    fn calls_that_affect_the_host_are_not_allowed() {
        let profile = profile(&[]);
        let allowed: Vec<&str> = profile["syscalls"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|rule| rule["action"] == "SCMP_ACT_ALLOW")
            .flat_map(|rule| rule["names"].as_array().unwrap())
            .filter_map(Value::as_str)
            .collect();

        for call in [
            "mount",
            "umount2",
            "unshare",
            "setns",
            "pivot_root",
            "chroot",
            "ptrace",
            "process_vm_writev",
            "bpf",
            "io_uring_setup",
            "userfaultfd",
            "perf_event_open",
            "keyctl",
            "add_key",
            "init_module",
            "finit_module",
            "kexec_load",
            "reboot",
            "swapon",
            "settimeofday",
            "clock_settime",
            "open_by_handle_at",
            "fsopen",
            "move_mount",
            "syslog",
            "acct",
            "quotactl",
            "iopl",
            "ioperm",
            "sethostname",
            "clone3",
        ] {
            assert!(!allowed.contains(&call), "{call}");
        }
    }
}
