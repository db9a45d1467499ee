//! Folders of NFS and CIFS servers. The kernel mounts them with the options that Docker would pass, but only
//! in the mount namespace of one container. So a server that hangs can stop nothing else on the node.

use std::fs::{self, File};
use std::io;
use std::net::ToSocketAddrs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use conduct_model::RemoteMount;
use conduct_network::within;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};

/// The options that are no matter of the file system.
const FLAGS: &[(&str, MsFlags)] = &[
    ("ro", MsFlags::MS_RDONLY),
    ("noexec", MsFlags::MS_NOEXEC),
    ("noatime", MsFlags::MS_NOATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME),
    ("strictatime", MsFlags::MS_STRICTATIME),
];

/// These are the default, or only for `fstab`.
const IDLE_OPTIONS: &[&str] = &[
    "", "rw", "exec", "atime", "relatime", "async", "nosuid", "nodev", "suid", "dev", "defaults",
    "_netdev", "nofail", "auto", "noauto",
];

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct RemoteSource {
    pub(super) mount: RemoteMount,
    /// The process of the daemon, and the number of its network. The server knows the node, and the kernel
    /// may still have data for it when the network of the instance is gone.
    network: (u32, u64),
}

impl RemoteSource {
    pub(super) fn new(mount: RemoteMount) -> io::Result<RemoteSource> {
        if !geteuid().is_root() {
            let why = format!("only a daemon that runs as root can mount {}", mount.source);
            return Err(io::Error::other(why));
        }
        let network = (std::process::id(), fs::metadata("/proc/self/ns/net")?.ino());
        Ok(RemoteSource { mount, network })
    }

    /// Creates `target`, and mounts the folder there.
    pub(super) fn mount_at(&self, target: &Path) -> io::Result<()> {
        let network = File::open(format!("/proc/{}/ns/net", self.network.0))?;
        if network.metadata()?.ino() != self.network.1 {
            return Err(io::Error::other("the daemon has ended"));
        }
        fs::create_dir(target)?;
        let RemoteMount { file_system, source, .. } = &self.mount;
        within(&network, || {
            let (flags, options) = kernel_options(&self.mount, resolve)?;
            let mounted =
                mount(Some(&**source), target, Some(&**file_system), flags, Some(&*options));
            mounted.map_err(|errno| {
                io::Error::other(match errno {
                    Errno::ENODEV => format!("the kernel has no module for {file_system}"),
                    Errno::EINVAL => "the kernel refuses its options; dmesg says why".to_owned(),
                    Errno::ENOENT => "the server has no such folder".to_owned(),
                    Errno::EACCES | Errno::EPERM => {
                        "the server refuses this node or user".to_owned()
                    }
                    other => other.desc().to_owned(),
                })
            })
        })
    }
}

fn resolve(host: &str) -> io::Result<String> {
    let unknown = |why| io::Error::other(format!("could not find the server {host}: {why}"));
    let all = (host.trim_matches(['[', ']']), 0).to_socket_addrs().map_err(unknown)?;
    let first = all.min_by_key(std::net::SocketAddr::is_ipv6);
    Ok(first.ok_or_else(|| unknown(io::ErrorKind::NotFound.into()))?.ip().to_string())
}

/// The kernel wants the server as an address. It is named by `addr`, or else by the source.
fn kernel_options(
    mount: &RemoteMount,
    resolve: impl Fn(&str) -> io::Result<String>,
) -> io::Result<(MsFlags, String)> {
    let (mut flags, mut rest) = (MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Vec::new());
    let mut host = match mount.source.strip_prefix("//") {
        Some(share) => share.split('/').next(),
        None => mount.source.split_once(":/").map(|(host, _)| host),
    };
    let mut options = mount.options.split(',').peekable();
    while let Some(option) = options.next() {
        if let Some((_, flag)) = FLAGS.iter().find(|(name, _)| *name == option) {
            flags |= *flag;
        } else if let Some(named) = option.strip_prefix("addr=").or(option.strip_prefix("ip=")) {
            host = Some(named);
        } else if !IDLE_OPTIONS.contains(&option) && !option.starts_with("x-") {
            rest.push(option);
            // Two commas are one that belongs to a password.
            while option.starts_with("pass") && options.next_if_eq(&"").is_some() {
                rest.extend([""].into_iter().chain(options.next()));
            }
        }
    }
    let host = host.filter(|it| !it.is_empty());
    let host =
        host.ok_or_else(|| io::Error::other("it names no server; add the option addr=HOST"))?;
    let address = format!("addr={}", resolve(host)?);
    Ok((flags, [&*address].into_iter().chain(rest).collect::<Vec<_>>().join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_gets_the_address_of_the_server_and_only_options_that_it_knows() {
        for (source, options, expected) in [
            (":/export", "addr=nas,rw,nfsvers=4,_netdev", Some("addr=<nas>,nfsvers=4")),
            ("nas:/export", "noatime", Some("addr=<nas>")),
            ("//nas/share", "user=a,password=b,,ro,rw", Some("addr=<nas>,user=a,password=b,,ro")),
            (":/export", "soft", None),
        ] {
            let (file_system, source, options) = ("nfs".into(), source.into(), options.into());
            let mount = RemoteMount {
                file_system,
                source,
                options,
                subpath: None,
                read_only: false,
                is_exclusive: false,
            };
            let found = kernel_options(&mount, |host| Ok(format!("<{host}>"))).ok();
            assert_eq!(found.as_ref().map(|(_, it)| &**it), expected);
            assert!(found.is_none_or(|(flags, _)| !flags.contains(MsFlags::MS_RDONLY)));
        }
    }
}
