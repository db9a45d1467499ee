//! The devices of the node that a container gets: by their paths, or as files of the Container Device
//! Interface describe them. `nvidia-ctk cdi generate` writes such a file for GPUs.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use conduct_helper::isolation::step;
use conduct_model::{Device, SortedMap};
use nix::errno::Errno;
use nix::sys::stat::{Mode, SFlag, major, minor, mknod};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Later ones win.
const CDI_FOLDERS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// Each container has its own.
const OWN_NAMES: &[&str] = &["console", "fd", "mqueue", "ptmx", "pts", "shm"];

/// Parts of a container's `config.json`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Devices {
    /// By their paths in the container, each with the rule that allows it. One that is mounted has only that.
    pub(super) nodes: SortedMap<String, (Option<Value>, Value)>,
    /// `NAME=value`.
    pub(super) environment: Vec<String>,
    pub(super) mounts: Vec<OciMount>,
    /// By the moment at which they run.
    pub(super) hooks: SortedMap<String, Vec<Value>>,
    pub(super) groups: Vec<u32>,
}

/// Whether this machine has a device such as `nvidia.com/gpu=all`.
pub fn has_named_device(name: &str) -> bool {
    Devices::find(&[Device::Named(name.to_owned())]).is_ok()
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
    pub(super) fn find(wanted: &[Device]) -> io::Result<Devices> {
        let mut devices = Devices::default();
        for device in wanted {
            match device {
                Device::Path { source, target, access } => {
                    devices.add(source.as_str(), target.as_str(), access)?;
                }
                Device::Named(name) => devices.add_named(name, &CDI_FOLDERS.map(Path::new))?,
            }
        }
        Ok(devices)
    }

    /// A device, or all devices below a folder.
    pub(super) fn add(&mut self, source: &str, target: &str, access: &str) -> io::Result<()> {
        let found = step(&format!("find the device {source} on the node"), fs::metadata(source))?;
        match self.add_found(Path::new(source), &found, target, access)? {
            true => Ok(()),
            false => Err(io::Error::other(format!("{source} is no device of the node"))),
        }
    }

    /// A container with its own users gets the node's file, which without udev only the node's root may open.
    /// Then this makes `own_file` for the same device, and gives it to `root` of the container.
    pub(super) fn add_for(&mut self, root: u32, device: &str, own_file: &Path) -> io::Result<()> {
        self.add(device, device, "rw")?;
        let found = fs::metadata(device)?;
        if found.mode() & 0o006 == 0o006 || root == 0 || !geteuid().is_root() {
            return Ok(());
        }
        let made =
            match mknod(own_file, SFlag::S_IFCHR, Mode::S_IRUSR | Mode::S_IWUSR, found.rdev()) {
                Ok(()) | Err(Errno::EEXIST) => fs::File::open(own_file),
                Err(why) => Err(why.into()),
            };
        // The node is in a container itself, or its disk allows no devices. Not every program needs this one.
        if let Err(why) = made {
            tracing::warn!(device, %why, "a container cannot open a device; run chmod 666 on it");
            return Ok(());
        }
        std::os::unix::fs::lchown(own_file, Some(root), Some(root))?;
        self.nodes.entry(device.to_owned()).and_modify(|(node, _)| *node = None);
        self.mounts.push(OciMount::bind(own_file, device, &["bind"]));
        Ok(())
    }

    fn add_found(
        &mut self,
        source: &Path,
        found: &Metadata,
        target: &str,
        access: &str,
    ) -> io::Result<bool> {
        let kind = match found.file_type() {
            kind if kind.is_char_device() => "c",
            kind if kind.is_block_device() => "b",
            kind if kind.is_dir() => {
                let mut has_any = false;
                for entry in fs::read_dir(source)? {
                    let (entry, target) = (entry?, target.trim_end_matches('/'));
                    let name = entry.file_name().to_string_lossy().into_owned();
                    // A device can be unplugged meanwhile.
                    if let (Ok(found), false) = (entry.metadata(), OWN_NAMES.contains(&&*name)) {
                        let target = format!("{target}/{name}");
                        has_any |= self.add_found(&entry.path(), &found, &target, access)?;
                    }
                }
                return Ok(has_any);
            }
            _ => return Ok(false),
        };
        let (major, minor) = (major(found.rdev()), minor(found.rdev()));
        let node = json!({
            "path": target, "type": kind, "major": major, "minor": minor,
            "fileMode": found.mode() & 0o777, "uid": found.uid(), "gid": found.gid(),
        });
        let rule = json!({ "allow": true, "access": access, "type": kind, "major": major, "minor": minor });
        self.nodes.insert(target.to_owned(), (Some(node), rule));
        Ok(true)
    }

    fn add_named(&mut self, name: &str, folders: &[&Path]) -> io::Result<()> {
        let (kind, own) = name.split_once('=').unwrap_or_default();
        let (mut found, mut unreadable) = (None, String::new());
        for entry in folders.iter().flat_map(|it| fs::read_dir(it).into_iter().flatten()) {
            let path = entry?.path();
            match read_description(&path) {
                Ok(Some(file)) if file.kind == kind => {
                    let device = file.devices.into_iter().find(|it| it.name == own);
                    found = device.map(|it| [file.container_edits, it.container_edits]).or(found);
                }
                Ok(_) => {}
                Err(why) => unreadable = format!(" (could not read {}: {why})", path.display()),
            }
        }
        let edits = found.ok_or_else(|| {
            io::Error::other(format!(
                "no file in /etc/cdi on the node describes the device {name}{unreadable}; for \
                 NVIDIA's GPUs run there: nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml"
            ))
        })?;
        edits.into_iter().try_for_each(|it| self.apply(it))
    }

    fn apply(&mut self, edits: Edits) -> io::Result<()> {
        for node in edits.device_nodes {
            let source = node.host_path.as_ref().unwrap_or(&node.path);
            self.add(source, &node.path, node.permissions.as_deref().unwrap_or("rwm"))?;
        }
        for mount in edits.mounts {
            let options = mount.options.unwrap_or_else(|| vec!["bind".to_owned()]);
            add_once(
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
            add_once(self.hooks.entry(hook_name).or_default(), hook);
        }
        self.environment.extend(edits.env);
        self.groups.extend(edits.additional_gids);
        Ok(())
    }
}

/// Several devices of one file share its edits.
fn add_once<T: PartialEq>(list: &mut Vec<T>, item: T) {
    if !list.contains(&item) {
        list.push(item);
    }
}

/// `None` for a file of another kind.
fn read_description(path: &Path) -> Result<Option<Description>, String> {
    if !path.extension().is_some_and(|it| it == "json" || it == "yaml") {
        return Ok(None);
    }
    let text = fs::read_to_string(path).map_err(|it| it.to_string())?;
    let parsed = conduct_compose::Reader::default().parse("the file", &text);
    let parsed = parsed.map_err(|it| it.0.to_string())?;
    serde_json::from_value(parsed.to_json()).map_err(|it| it.to_string())
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Description {
    kind: String,
    devices: Vec<Described>,
    container_edits: Edits,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Described {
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
    fn named_devices_bring_their_nodes_libraries_and_hooks_once() {
        let folder = tempfile::tempdir().unwrap();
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
        fs::write(folder.path().join("vendor.yaml"), description).unwrap();
        fs::write(folder.path().join("broken.json"), "{").unwrap();
        let mut devices = Devices::default();
        let mut add = |name| devices.add_named(name, &[folder.path()]);
        add("vendor.example/gpu=0").and_then(|()| add("vendor.example/gpu=1")).unwrap();
        let why = add("vendor.example/gpu=2").unwrap_err().to_string();
        assert!(why.contains("vendor.example/gpu=2") && why.contains("broken.json"), "{why}");
        let minors: Vec<_> = devices.nodes.values().map(|(_, rule)| &rule["minor"]).collect();
        assert_eq!(minors, [3, 5]);
        assert_eq!((devices.mounts.len(), devices.hooks["createContainer"].len()), (1, 1));
    }
}
