//! Host devices passed through to a container, either by path or by their name in a Container
//! Device Interface (CDI) spec. `nvidia-ctk cdi generate` writes such a spec for GPUs.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use conduct_helper::isolation::with_context;
use conduct_model::{Device, SortedMap};
use nix::errno::Errno;
use nix::sys::stat::{Mode, SFlag, major, minor, mknod};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Directories searched for Container Device Interface (CDI) specs. Later directories take
/// precedence.
const CDI_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// Entries of `/dev` that are private to each container and are not passed through from the host.
const PRIVATE_DEVICES: &[&str] = &["console", "fd", "mqueue", "ptmx", "pts", "shm"];

/// The device-related parts of a container's `config.json`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Devices {
    /// Device nodes and their cgroup access rules, keyed by path in the container. A bind-mounted
    /// device has an access rule but no device node to create.
    pub(super) nodes: SortedMap<String, (Option<Value>, Value)>,
    /// Environment variables required by the devices, as `NAME=value`.
    pub(super) environment: Vec<String>,
    pub(super) mounts: Vec<OciMount>,
    /// OCI hooks, keyed by lifecycle stage such as `createContainer`.
    pub(super) hooks: SortedMap<String, Vec<Value>>,
    pub(super) groups: Vec<u32>,
}

/// Returns whether this machine has a device, given as a path or as a CDI name such as
/// `nvidia.com/gpu=all`.
pub fn has_device(name: &str) -> bool {
    if name.starts_with('/') {
        Devices::default().add(name, name, "r").is_ok()
    } else {
        Devices::resolve(&[Device::Named(name.to_owned())]).is_ok()
    }
}

/// An entry of `mounts` in `config.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct OciMount {
    pub(super) destination: PathBuf,
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) source: PathBuf,
    pub(super) options: Vec<String>,
}

impl OciMount {
    pub(super) fn new(destination: &str, kind: &str, options: &[&str]) -> OciMount {
        let options = options.iter().copied().map(str::to_owned).collect();
        OciMount {
            destination: destination.into(),
            kind: kind.into(),
            source: kind.into(),
            options,
        }
    }

    pub(super) fn bind(source: &Path, destination: &str, options: &[&str]) -> OciMount {
        OciMount { source: source.to_owned(), ..OciMount::new(destination, "bind", options) }
    }
}

impl Devices {
    pub(super) fn resolve(requested: &[Device]) -> io::Result<Devices> {
        let mut devices = Devices::default();
        for device in requested {
            match device {
                Device::Path { source, target, access } => {
                    devices.add(source.as_str(), target.as_str(), access)?;
                }
                Device::Named(name) => devices.add_named(name, &CDI_DIRS.map(Path::new))?,
            }
        }
        Ok(devices)
    }

    /// Adds the device at `source`, or all devices under it if it is a directory.
    pub(super) fn add(&mut self, source: &str, target: &str, access: &str) -> io::Result<()> {
        let metadata =
            with_context(&format!("find the device {source} on the node"), fs::metadata(source))?;
        if self.add_recursively(Path::new(source), &metadata, target, access)? {
            Ok(())
        } else {
            Err(io::Error::other(format!("{source} is not a device on the node")))
        }
    }

    /// Passes a host device through to a container, and makes sure that the container's root user
    /// can open it. `root_uid` is that user's host UID.
    ///
    /// A container in a user namespace normally gets the host's device file. On hosts without udev,
    /// only the host's root user may open that file. In that case, this creates a second file for
    /// the same device at `private_node`, owned by `root_uid`.
    pub(super) fn add_for_user(
        &mut self,
        root_uid: u32,
        device: &str,
        private_node: &Path,
    ) -> io::Result<()> {
        self.add(device, device, "rw")?;
        let metadata = fs::metadata(device)?;
        if metadata.mode() & 0o006 == 0o006 || root_uid == 0 || !geteuid().is_root() {
            return Ok(());
        }

        let created = match mknod(
            private_node,
            SFlag::S_IFCHR,
            Mode::S_IRUSR | Mode::S_IWUSR,
            metadata.rdev(),
        ) {
            Ok(()) | Err(Errno::EEXIST) => fs::File::open(private_node),
            Err(errno) => Err(errno.into()),
        };
        // The node itself runs in a container, or its file system is mounted `nodev`. Only warn,
        // since the application may not need the device.
        if let Err(error) = created {
            tracing::warn!(device, %error, "a container cannot open a device; run chmod 666 on it");
            return Ok(());
        }

        std::os::unix::fs::lchown(private_node, Some(root_uid), Some(root_uid))?;
        self.nodes.entry(device.to_owned()).and_modify(|(node, _)| *node = None);
        self.mounts.push(OciMount::bind(private_node, device, &["bind"]));
        Ok(())
    }

    /// Passes a host device, or all devices under a directory, through to the container. Returns
    /// whether any device was added.
    fn add_recursively(
        &mut self,
        source: &Path,
        metadata: &Metadata,
        target: &str,
        access: &str,
    ) -> io::Result<bool> {
        let kind = match metadata.file_type() {
            kind if kind.is_char_device() => "c",
            kind if kind.is_block_device() => "b",
            kind if kind.is_dir() => {
                let mut has_any = false;
                for entry in fs::read_dir(source)? {
                    let entry = entry?;
                    let target = target.trim_end_matches('/');
                    let name = entry.file_name().to_string_lossy().into_owned();
                    // The device may have been unplugged since the directory was read.
                    if let (Ok(child), false) =
                        (entry.metadata(), PRIVATE_DEVICES.contains(&&*name))
                    {
                        let target = format!("{target}/{name}");
                        has_any |= self.add_recursively(&entry.path(), &child, &target, access)?;
                    }
                }
                return Ok(has_any);
            }
            _ => return Ok(false),
        };

        let major = major(metadata.rdev());
        let minor = minor(metadata.rdev());
        let node = json!({
            "path": target, "type": kind, "major": major, "minor": minor,
            "fileMode": metadata.mode() & 0o777, "uid": metadata.uid(), "gid": metadata.gid(),
        });
        let rule = json!({ "allow": true, "access": access, "type": kind, "major": major, "minor": minor });
        self.nodes.insert(target.to_owned(), (Some(node), rule));
        Ok(true)
    }

    fn add_named(&mut self, name: &str, dirs: &[&Path]) -> io::Result<()> {
        let (kind, device_name) = name.split_once('=').unwrap_or_default();
        let mut found = None;
        let mut unreadable = String::new();
        for entry in dirs.iter().flat_map(|directory| fs::read_dir(directory).into_iter().flatten())
        {
            let path = entry?.path();
            match read_cdi_spec(&path) {
                Ok(Some(file)) if file.kind == kind => {
                    let device = file.devices.into_iter().find(|device| device.name == device_name);
                    found = device
                        .map(|device| [file.container_edits, device.container_edits])
                        .or(found);
                }
                Ok(_) => {}
                Err(error) => unreadable = format!(" (could not read {}: {error})", path.display()),
            }
        }

        let edits = found.ok_or_else(|| {
            io::Error::other(format!(
                "no CDI spec in /etc/cdi on the node describes the device {name}{unreadable}; \
                 for NVIDIA GPUs, run on the node: nvidia-ctk cdi generate \
                 --output=/etc/cdi/nvidia.yaml"
            ))
        })?;
        edits.into_iter().try_for_each(|edit| self.apply(edit))
    }

    fn apply(&mut self, edits: Edits) -> io::Result<()> {
        for node in edits.device_nodes {
            let source = node.host_path.as_ref().unwrap_or(&node.path);
            self.add(source, &node.path, node.permissions.as_deref().unwrap_or("rwm"))?;
        }

        for mount in edits.mounts {
            let options = mount.options.unwrap_or_else(|| vec!["bind".to_owned()]);
            push_unique(
                &mut self.mounts,
                OciMount {
                    source: mount.host_path.into(),
                    destination: mount.container_path.into(),
                    kind: mount.kind.unwrap_or_else(|| "bind".to_owned()),
                    options,
                },
            );
        }

        for Hook { hook_name, path, args, env } in edits.hooks {
            let hook = json!({ "path": path, "args": args, "env": env });
            push_unique(self.hooks.entry(hook_name).or_default(), hook);
        }

        self.environment.extend(edits.env);
        self.groups.extend(edits.additional_gids);
        Ok(())
    }
}

/// Appends `item` unless it is already present. Devices in one Container Device Interface (CDI)
/// spec share settings such as mounts and hooks, which must be applied only once.
fn push_unique<T: PartialEq>(list: &mut Vec<T>, item: T) {
    if !list.contains(&item) {
        list.push(item);
    }
}

/// Parses a CDI spec. Returns `None` if the file has neither a `.json` nor a `.yaml` extension.
fn read_cdi_spec(path: &Path) -> Result<Option<CdiSpec>, String> {
    if !path.extension().is_some_and(|extension| extension == "json" || extension == "yaml") {
        return Ok(None);
    }
    let text = fs::read_to_string(path).map_err(|error| error.to_string())?;
    let parsed = conduct_compose::Reader::default().parse("the file", &text);
    let parsed = parsed.map_err(|error| error.0.to_string())?;
    serde_json::from_value(parsed.to_json()).map_err(|error| error.to_string())
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct CdiSpec {
    kind: String,
    devices: Vec<CdiDevice>,
    container_edits: Edits,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct CdiDevice {
    name: String,
    container_edits: Edits,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Edits {
    env: Vec<String>,
    device_nodes: Vec<Node>,
    mounts: Vec<Mount>,
    hooks: Vec<Hook>,
    #[serde(alias = "additionalGIDs")]
    additional_gids: Vec<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Node {
    path: String,
    host_path: Option<String>,
    permissions: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mount {
    host_path: String,
    container_path: String,
    #[serde(rename = "type")]
    kind: Option<String>,
    options: Option<Vec<String>>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Hook {
    hook_name: String,
    path: String,
    args: Vec<String>,
    env: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cdi_devices_add_their_nodes_mounts_and_hooks_once() {
        let dir = tempfile::tempdir().unwrap();
        let description = r#"
cdiVersion: 0.5.0
kind: vendor.example/gpu
containerEdits:
  env: [DRIVER=1]
  mounts: [{hostPath: /lib/driver.so, containerPath: /usr/lib/driver.so, options: [ro, bind]}]
  hooks: [{hookName: createContainer, path: /bin/update, args: [update, cache]}]
devices:
- {name: "0", containerEdits: {deviceNodes: [{path: /dev/gpu0, hostPath: /dev/null}]}}
- {name: "1", containerEdits: {deviceNodes: [{path: /dev/gpu1, hostPath: /dev/zero}]}}
"#;
        fs::write(dir.path().join("vendor.yaml"), description).unwrap();
        fs::write(dir.path().join("broken.json"), "{").unwrap();

        let mut devices = Devices::default();
        let mut add = |name| devices.add_named(name, &[dir.path()]);
        add("vendor.example/gpu=0").and_then(|()| add("vendor.example/gpu=1")).unwrap();
        let error = add("vendor.example/gpu=2").unwrap_err().to_string();

        assert!(error.contains("vendor.example/gpu=2") && error.contains("broken.json"), "{error}");
        let minors: Vec<_> = devices.nodes.values().map(|(_, rule)| &rule["minor"]).collect();
        assert_eq!(minors, [3, 5]);
        assert_eq!((devices.mounts.len(), devices.hooks["createContainer"].len()), (1, 1));
    }
}
