//! Values that are one of a few words.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum BindProtocol {
    Http,
    Tcp,
    Udp,
}

/// What is in a component's folder.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FileSystemType {
    /// Files of a process on the host.
    Universal,
    OciImage,
    /// `config.json` and a root file system.
    OciBundle,
    /// A `Dockerfile` and what it needs.
    Docker,
}

/// What happens to instances on a node without a quorum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum OnQuarantine {
    /// They end within 15 seconds. Until then they can run beside their replacements.
    #[default]
    Stop,
    /// They continue to run, also beside their replacements.
    Keep,
}

/// What happens to running instances when one of their secrets gets another value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum OnChange {
    /// They are replaced, one at a time.
    #[default]
    Restart,
    /// The file is replaced, and they get a signal.
    Signal,
    /// Only the file is replaced.
    Nothing,
}

/// Whether another instance takes the place of one that has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Restart {
    /// Unless it was ready and exited with status 0.
    #[default]
    OnFailure,
    Always,
    /// The bundle is a job: each instance runs at most once.
    Never,
}

/// The network that an instance sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Network {
    /// Its components share a network namespace with its own ports and loopback.
    Own,
    /// That of its node.
    Host,
}

/// Tells a program to read its files again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum ReloadSignal {
    #[default]
    Hup,
    Usr1,
    Usr2,
}

/// What a caller of the control API may do. Each role includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessRole {
    /// See the state of the cluster.
    View,
    /// Read what instances write.
    Logs,
    /// Load, run, stop and unload bundles, and read their files, which may hold passwords.
    Deploy,
    /// Change the cluster, its nodes and its access tokens.
    Admin,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("must be one of {known}, not {found:?}")]
pub struct ChoiceError {
    known: String,
    found: String,
}

impl ChoiceError {
    fn new(known: &[&str], found: &str) -> ChoiceError {
        ChoiceError { known: known.join(", "), found: found.chars().take(64).collect() }
    }
}

/// Gives each variant the word that users write.
macro_rules! words {
    ($name:ident { $($variant:ident = $word:literal),+ $(,)? }) => {
        impl $name {
            pub const WORDS: &'static [&'static str] = &[$($word),+];

            pub const fn as_str(self) -> &'static str {
                match self {
                    $($name::$variant => $word,)+
                }
            }
        }

        impl FromStr for $name {
            type Err = ChoiceError;

            fn from_str(text: &str) -> Result<$name, ChoiceError> {
                match text {
                    $($word => Ok($name::$variant),)+
                    other => Err(ChoiceError::new($name::WORDS, other)),
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    };
}

/// Defines one of many words that are only passed on to the kernel or to runc.
macro_rules! word_list {
    ($(#[$attribute:meta])* $name:ident: $($word:literal),+) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub struct $name(&'static str);

        impl $name {
            pub const WORDS: &'static [&'static str] = &[$($word),+];

            pub const fn as_str(self) -> &'static str {
                self.0
            }
        }

        impl FromStr for $name {
            type Err = ChoiceError;

            fn from_str(text: &str) -> Result<$name, ChoiceError> {
                let word = $name::WORDS.iter().find(|word| word.eq_ignore_ascii_case(text));
                word.map(|word| $name(word)).ok_or_else(|| ChoiceError::new($name::WORDS, text))
            }
        }
    };
}

word_list! {
    /// A capability of Linux without its prefix `CAP_`, or `ALL`.
    Capability:
    "ALL", "CHOWN", "DAC_OVERRIDE", "DAC_READ_SEARCH", "FOWNER", "FSETID", "KILL", "SETGID",
    "SETUID", "SETPCAP", "LINUX_IMMUTABLE", "NET_BIND_SERVICE", "NET_BROADCAST", "NET_ADMIN",
    "NET_RAW", "IPC_LOCK", "IPC_OWNER", "SYS_MODULE", "SYS_RAWIO", "SYS_CHROOT", "SYS_PTRACE",
    "SYS_PACCT", "SYS_ADMIN", "SYS_BOOT", "SYS_NICE", "SYS_RESOURCE", "SYS_TIME",
    "SYS_TTY_CONFIG", "MKNOD", "LEASE", "AUDIT_WRITE", "AUDIT_CONTROL", "SETFCAP", "MAC_OVERRIDE",
    "MAC_ADMIN", "SYSLOG", "WAKE_ALARM", "BLOCK_SUSPEND", "AUDIT_READ", "PERFMON", "BPF",
    "CHECKPOINT_RESTORE"
}
word_list! {
    /// What a container can share with its node.
    Namespace: "ipc", "pid", "user"
}
word_list! {
    /// A protection that a container can do without.
    Confinement: "seccomp", "system-paths"
}
word_list! {
    /// Later mounts below a folder of the node reach the container, or also the other way.
    Propagation: "slave", "shared"
}
word_list! {
    /// A resource that `setrlimit` limits.
    Ulimit:
    "as", "core", "cpu", "data", "fsize", "locks", "memlock", "msgqueue", "nice", "nofile",
    "nproc", "rss", "rtprio", "rttime", "sigpending", "stack"
}
word_list! {
    /// Asks a program to end.
    StopSignal:
    "SIGTERM", "SIGINT", "SIGQUIT", "SIGHUP", "SIGUSR1", "SIGUSR2", "SIGWINCH", "SIGPWR",
    "SIGABRT", "SIGKILL", "SIGRTMIN+3"
}

words!(Restart { OnFailure = "on-failure", Always = "always", Never = "never" });
words!(Network { Own = "own", Host = "host" });
words!(BindProtocol { Http = "http", Tcp = "tcp", Udp = "udp" });
words!(FileSystemType {
    Universal = "universal",
    OciImage = "oci-image",
    OciBundle = "oci-bundle",
    Docker = "docker",
});
words!(OnChange { Restart = "restart", Signal = "signal", Nothing = "nothing" });
words!(ReloadSignal { Hup = "SIGHUP", Usr1 = "SIGUSR1", Usr2 = "SIGUSR2" });
words!(OnQuarantine { Stop = "stop", Keep = "keep" });
words!(AccessRole { View = "view", Logs = "logs", Deploy = "deploy", Admin = "admin" });

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_protocol_is_chosen_by_its_word() {
        assert_eq!("udp".parse(), Ok(BindProtocol::Udp));
        let refused = "https".parse::<BindProtocol>().unwrap_err();
        assert_eq!(refused.to_string(), "must be one of http, tcp, udp, not \"https\"");
    }
}
