//! Types that are parsed from a fixed set of keywords.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum BindProtocol {
    Http,
    Tcp,
    Udp,
}

/// How a bundle component is packaged, such as plain files, an OCI runtime bundle or a Dockerfile.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum FileSystemType {
    /// Plain files for a process that runs directly on the host.
    Universal,
    #[default]
    OciImage,
    /// An OCI runtime bundle: `config.json` and a root file system.
    OciBundle,
    /// A `Dockerfile` and its build context.
    Docker,
}

/// Policy for the instances on a node that has lost quorum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum OnQuarantine {
    /// Stop the instances within 15 seconds after their node loses quorum. Replacements may start
    /// on other nodes before that, so both can briefly run at once.
    #[default]
    Stop,
    /// Keep the instances running without quorum, even if replacements start on other nodes.
    Keep,
}

/// Policy for running instances when one of their secrets changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum OnChange {
    /// Replace the instances one at a time.
    #[default]
    Restart,
    /// Update the secret file and send the instances a signal.
    Signal,
    /// Update the secret file without notifying the instances.
    Nothing,
}

/// Restart policy, which decides whether an exited instance is replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Restart {
    /// Restart unless the instance became ready and then exited with status 0.
    #[default]
    OnFailure,
    Always,
    /// The bundle is a job: each instance runs at most once.
    Never,
    /// Like `OnFailure`, but gives up after this many consecutive restarts.
    AtMost(u32),
    /// For a service that may be a worker or a one-time task. Like `OnFailure`, unless the run that
    /// a deployment starts exits with an error before it counts as long-running.
    IfLongRunning,
}

/// The network mode of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Network {
    /// The instance's components share a private network namespace, with its own ports and loopback
    /// interface.
    Own,
    /// The instance uses the host network.
    Host,
}

/// The signal that tells an application to reload its files.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum ReloadSignal {
    #[default]
    Hup,
    Usr1,
    Usr2,
}

/// Permission level of a control API client. Each role includes the preceding ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessRole {
    /// View the cluster state.
    View,
    /// Read instance logs.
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

/// Implements `FromStr` and `Display` for an enum by mapping each variant to a keyword.
macro_rules! words {
    ($name:ident { $($variant:ident = $word:literal),+ $(,)? } $(else $other:literal)?) => {
        impl $name {
            pub const WORDS: &'static [&'static str] = &[$($word),+];

            pub const fn as_str(self) -> &'static str {
                match self {
                    $($name::$variant => $word,)+
                    $(_ => $other,)?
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

/// Defines a type for a fixed set of keywords that are passed through to the kernel or runc.
macro_rules! word_list {
    ($(#[$attribute:meta])* $name:ident: $($word:literal),+) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
        pub struct $name(&'static str);

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<$name, D::Error> {
                String::deserialize(input)?.parse().map_err(serde::de::Error::custom)
            }
        }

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
    /// A Linux capability without the `CAP_` prefix, or `ALL`.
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
    /// A Linux namespace that a container can share with the host.
    Namespace: "ipc", "pid", "user"
}
word_list! {
    /// A security restriction that can be disabled for a container.
    Confinement: "seccomp", "system-paths"
}
word_list! {
    /// Mount propagation of a bind mount: host to container (`slave`), or both ways (`shared`).
    Propagation: "slave", "shared"
}
word_list! {
    /// A resource that `setrlimit` limits.
    Ulimit:
    "as", "core", "cpu", "data", "fsize", "locks", "memlock", "msgqueue", "nice", "nofile",
    "nproc", "rss", "rtprio", "rttime", "sigpending", "stack"
}
word_list! {
    /// The signal sent to stop a process.
    StopSignal:
    "SIGTERM", "SIGINT", "SIGQUIT", "SIGHUP", "SIGUSR1", "SIGUSR2", "SIGWINCH", "SIGPWR",
    "SIGABRT", "SIGKILL", "SIGRTMIN+3"
}

words!(Restart { OnFailure = "on-failure", Always = "always", Never = "never" } else "on-failure");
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
    fn protocol_parses_from_keyword() {
        assert_eq!("udp".parse(), Ok(BindProtocol::Udp));
        let error = "https".parse::<BindProtocol>().unwrap_err();
        assert_eq!(error.to_string(), "must be one of http, tcp, udp, not \"https\"");
    }
}
