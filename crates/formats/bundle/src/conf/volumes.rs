//! Reads the block `volumes` of a component.

use std::num::NonZeroU32;
use std::path::Path;

use conduct_hocon::{Diagnostic, Value};
use conduct_model::{
    BundleName, Container, Digest, FileSystemType, Mount, MountPoint, SnapshotPolicy, SortedMap,
    Span, Volume, VolumeAccess, VolumeName, VolumeUse,
};

use crate::conf::container::{flag, literals, map};
use crate::conf::values::{Fields, Reader, Refusal, bytes, count, duration, list, refusal, text};

pub const VOLUME_KEYS: &[&str] = &[
    "copies",
    "mode",
    "owner",
    "path",
    "per-node",
    "read-only",
    "shared",
    "shared-with",
    "size",
    "snapshots",
];

const SNAPSHOT_KEYS: &[&str] =
    &["after", "before", "every", "keep", "keep-daily", "keep-for", "pause", "timeout"];

/// The names of the volumes that an image declares begin so.
pub const IMAGE_VOLUME_PREFIX: &str = "volume-";

const VOLUMES_MAX: usize = 64;
/// Every node keeps their names in memory.
const OTHER_WRITERS_MAX: usize = 64;

/// A file system needs some room for itself.
const SIZE_BYTES_MIN: u64 = 8 << 20;

/// The kernel's own folders, which the node needs while it isolates a process.
const KERNEL_FOLDERS: &[&str] = &["/dev", "/proc", "/sys"];

/// By the name of each component: its type, if that is known, and its volumes.
pub(crate) type OfComponents =
    SortedMap<String, (Option<FileSystemType>, SortedMap<VolumeName, Volume>)>;

/// Wrong volumes are reported and left out. A volume gives way to a mount at its path, and a volume
/// of the image also to another volume.
pub(crate) fn read(
    reader: &mut Reader<'_>,
    component: Fields<'_>,
    kind: Option<FileSystemType>,
    container: &Container,
) -> SortedMap<VolumeName, Volume> {
    let Some(block) = component.object.get("volumes") else {
        return SortedMap::new();
    };
    if block.as_object().is_ok_and(conduct_hocon::Object::is_empty) {
        reader.report(Diagnostic::error(block.span(), "volumes is empty").help("leave it out"));
    }
    let declared: SortedMap<VolumeName, Volume> =
        map(reader, component, "volumes", |reader, value| volume(reader, value, kind));
    let is_of_image = |name: &VolumeName| name.as_str().starts_with(IMAGE_VOLUME_PREFIX);
    let mut declared: Vec<_> = declared.into_iter().collect();
    declared.sort_by_key(|(name, _)| is_of_image(name));
    let mut kept: SortedMap<VolumeName, Volume> = SortedMap::new();
    for (name, volume) in declared {
        let mounts_it = |it: &Mount| matches!(it, Mount::Volume { name: own, .. } if *own == name);
        let is_mounted = volume.path.is_some() || container.mounts.values().any(mounts_it);
        if kind.is_some_and(|it| it != FileSystemType::Universal)
            && !is_mounted
            && !name.as_str().starts_with(Volume::HOST_PREFIX)
        {
            let place = block.get(name.as_str()).unwrap_or(block).span();
            reader.error(place, format!("the volume {name} needs a path"));
        }
        let is_writable = |mount: &Mount| {
            mounts_it(mount) && matches!(mount, Mount::Volume { read_only: false, .. })
        };
        if volume.access == VolumeAccess::ReadOnly
            && (volume.path.is_some()
                || kind == Some(FileSystemType::Universal)
                || container.mounts.values().any(is_writable))
        {
            let message =
                format!("the volume {name} is read-only, so it needs read-only container mounts");
            reader.error(block.span(), message);
        }
        let is_at_its_path =
            |other: &MountPoint| volume.path.as_ref().is_some_and(|it| path(it) == path(other));
        let other = kept.iter().find(|(_, it)| it.path.as_ref().is_some_and(is_at_its_path));
        match other.map(|(other, _)| other) {
            _ if container.mounts.keys().any(is_at_its_path) => {}
            Some(other) if is_of_image(&name) && !is_of_image(other) => {}
            Some(other) => {
                reader.error(block.span(), format!("{other} and {name} have the same path"));
            }
            None if kept.len() == VOLUMES_MAX => {
                reader.error(block.span(), format!("a bundle has at most {VOLUMES_MAX} volumes"));
                break;
            }
            None => drop(kept.insert(name, volume)),
        }
    }
    kept
}

/// Reads `remote-volumes`, which lists the other writers of each NFS or CIFS volume.
pub(crate) fn read_remote(reader: &mut Reader<'_>, top: Fields<'_>) -> Vec<VolumeUse> {
    let volumes: SortedMap<VolumeName, VolumeAccess> =
        map(reader, top, "remote-volumes", |reader, value| reader.kept(shared_with(value)));
    if volumes.len() > VOLUMES_MAX {
        reader.error(top.span, format!("a bundle has at most {VOLUMES_MAX} remote volumes"));
    }

    volumes
        .into_iter()
        .map(|(name, access)| VolumeUse { name, access, size_bytes: None, is_mirrored: false })
        .collect()
}

fn shared_with(value: &Value) -> Result<VolumeAccess, Refusal> {
    let names = list::<BundleName>("shared-with", value)?;
    if names.len() > OTHER_WRITERS_MAX {
        let message = format!(
            "a volume with more than {OTHER_WRITERS_MAX} other writers must be declared as shared"
        );
        return Err(Box::new(Diagnostic::error(value.span(), message)));
    }
    Ok(VolumeAccess::SharedWith(names.iter().map(ToString::to_string).collect()))
}

fn path(mount_point: &MountPoint) -> &Path {
    Path::new(mount_point.as_str())
}

/// A path, or a block with [`VOLUME_KEYS`].
fn volume(reader: &mut Reader<'_>, value: &Value, kind: Option<FileSystemType>) -> Option<Volume> {
    let is_process = kind == Some(FileSystemType::Universal);
    let mount_point = |value: &Value| {
        let found: MountPoint = text(value)?;
        if is_process && KERNEL_FOLDERS.iter().any(|it| path(&found).starts_with(it)) {
            return Err(refusal(value.not("a path outside of /dev, /proc and /sys")));
        }
        Ok(found)
    };
    if value.as_object().is_err() {
        return Some(Volume { path: Some(reader.kept(mount_point(value))?), ..Volume::default() });
    }
    let fields = reader.fields("a volume", value, VOLUME_KEYS)?;
    let access = match (flag(reader, fields, "shared"), flag(reader, fields, "per-node")) {
        (false, false) => VolumeAccess::Exclusive,
        (true, false) => VolumeAccess::Shared,
        (false, true) => VolumeAccess::PerNode,
        (true, true) => {
            let mistake = Diagnostic::error(value.span(), "shared cannot go with per-node");
            reader.report(mistake.help("the instances on one node always share a per-node volume"));
            return None;
        }
    };
    let other_writers = reader.optional(fields, "shared-with", shared_with);
    let access = match (access, flag(reader, fields, "read-only"), other_writers) {
        (access, false, None) | (VolumeAccess::Exclusive, false, Some(access)) => access,
        (VolumeAccess::Exclusive, true, None) => VolumeAccess::ReadOnly,
        _ => {
            reader
                .error(value.span(), "use only one of shared, shared-with, read-only and per-node");
            return None;
        }
    };
    let copies = reader
        .optional(fields, "copies", |it| it.as_whole(1..=2).map_err(|_| refusal(it.not("1 or 2"))));
    let is_mirrored = copies == Some(2);
    if is_mirrored && access == VolumeAccess::PerNode {
        reader.error(value.span(), "a per-node volume has no second copy");
    } else if is_mirrored && kind == Some(FileSystemType::Docker) {
        reader.error(
            value.span(),
            "a Docker engine cannot use a volume with two copies; use oci-image",
        );
    } else if is_mirrored && fields.object.get("size").is_none_or(Value::is_null) {
        let message =
            "a volume with two copies needs a size, such as 20 GiB, which both nodes reserve";
        reader.error(value.span(), message);
    }
    Some(Volume {
        is_mirrored,
        path: reader.optional(fields, "path", mount_point),
        size_bytes: reader.optional(fields, "size", |value| {
            let size = Some(bytes(value)?).filter(|bytes| *bytes >= SIZE_BYTES_MIN);
            size.ok_or_else(|| refusal(value.not(format!("at least {} MiB", SIZE_BYTES_MIN >> 20))))
        }),
        owner: reader.optional(fields, "owner", owner),
        mode: reader.optional(fields, "mode", mode),
        snapshots: fields.object.get("snapshots").and_then(|it| snapshots(reader, it, &access)),
        access,
    })
}

fn snapshots(
    reader: &mut Reader<'_>,
    value: &Value,
    access: &VolumeAccess,
) -> Option<SnapshotPolicy> {
    const SECOND: Span = Span::secs(1);
    const DAY: Span = Span::secs(86_400);
    const KEEP_MAX: u32 = 10_000;
    let (default, switch) = (SnapshotPolicy::default(), value.as_bool().ok());
    if *access == VolumeAccess::PerNode && switch != Some(false) {
        reader.error(value.span(), "a per-node volume has no snapshots");
    }
    if let Some(is_on) = switch {
        return Some(SnapshotPolicy { every: default.every.filter(|_| is_on), ..default });
    }
    let fields = reader.fields("snapshots", value, SNAPSHOT_KEYS)?;
    let every = reader.optional(fields, "every", |value| match value.as_bool() {
        Ok(false) => Ok(None),
        _ => duration(SECOND, DAY.times(366), value).map(Some),
    });
    let mut span = |key, most| reader.optional(fields, key, |it| duration(SECOND, most, it));
    let (keep_for, timeout) = (span("keep-for", DAY.times(36_600)), span("timeout", DAY));
    let mut number = |key| reader.optional(fields, key, |it| count(KEEP_MAX, it));
    let (keep, keep_daily) = (number("keep"), number("keep-daily"));
    // With only an age, the age alone decides.
    let keep_default = keep_for.map_or(default.keep, |_| NonZeroU32::MIN);
    let daily_default = if keep.is_none() && keep_for.is_none() { default.keep_daily } else { 0 };
    let pause = reader.optional(fields, "pause", |value| match value.as_bool() {
        Ok(is_on) => Ok(default.pause.filter(|_| is_on)),
        Err(_) => duration(SECOND, Span::secs(600), value).map(Some),
    });
    Some(SnapshotPolicy {
        every: every.unwrap_or(default.every),
        keep: keep.unwrap_or(keep_default),
        keep_daily: keep_daily.map_or(daily_default, NonZeroU32::get),
        keep_for: keep_for.unwrap_or(default.keep_for),
        before: reader.optional(fields, "before", literals).unwrap_or_default(),
        after: reader.optional(fields, "after", literals).unwrap_or_default(),
        component: None,
        timeout: timeout.unwrap_or(default.timeout),
        pause: pause.unwrap_or(default.pause),
    })
}

fn owner(value: &Value) -> Result<(u32, u32), Refusal> {
    let text = value.as_str().map_err(refusal)?;
    let (user, group) = text.split_once(':').unwrap_or((text, text));
    let id = |text: &str| text.parse::<u16>().ok().map(u32::from);
    let wanted = "\"USER\" or \"USER:GROUP\" as numbers up to 65535, such as \"999:999\"";
    id(user).zip(id(group)).ok_or_else(|| refusal(value.not(wanted)))
}

fn mode(value: &Value) -> Result<u32, Refusal> {
    let digits = value.as_str().map_err(refusal)?.trim_start_matches("0o");
    let mode = u32::from_str_radix(digits, 8).ok().filter(|mode| *mode <= 0o7777);
    mode.ok_or_else(|| refusal(value.not("octal permissions such as \"0750\"")))
}

/// Reports volumes that several components declare differently, or that would have one variable.
pub(crate) fn check_agreement(reader: &mut Reader<'_>, top: Fields<'_>, components: &OfComponents) {
    let (mut first, mut of_processes) = (SortedMap::new(), SortedMap::new());
    for (component, (kind, volumes)) in components {
        let value = top.object.get("components").and_then(|all| all.get(component.as_str()));
        let block = value.and_then(|it| it.get("volumes"));
        let place = block.map_or(top.span, Value::span);
        for (name, volume) in volumes {
            // All processes of an instance see the same files.
            if let Some(at) = &volume.path
                && *kind == Some(FileSystemType::Universal)
                && let Some(other) = of_processes.insert(path(at), name).filter(|it| *it != name)
            {
                reader.error(place, format!("{other} and {name} have the same path"));
            }
            let settings = Volume { path: None, ..volume.clone() };
            let entry = first.entry(name.variable());
            let (known, other, expected) = entry.or_insert((name, component, settings.clone()));
            if *known != name {
                reader
                    .error(place, format!("the volumes {known} and {name} have too similar names"));
            } else if *expected != settings {
                let message =
                    format!("{other} and {component} declare the volume {name} differently");
                let help = "write the same keys in both components; only the path may differ";
                reader.report(Diagnostic::error(place, message).help(help));
            }
        }
    }
    let kept = first.values().filter(|(.., it)| it.access != VolumeAccess::PerNode);
    let with = |is_mirrored| kept.clone().find(|(.., it)| it.is_mirrored == is_mirrored);
    if let (Some((mirrored, component, _)), Some((single, ..))) = (with(true), with(false)) {
        let value = top.object.get("components").and_then(|all| all.get(component.as_str()));
        let place = value.and_then(|it| it.get("volumes")?.get(single.as_str()));
        let message = format!(
            "the volume {mirrored} has two copies, but {single} has one and would keep the service on a \
             lost node; give two copies to all volumes that it writes to"
        );
        reader.error(place.map_or(top.span, Value::span), message);
    }
    if first.len() > VOLUMES_MAX {
        reader.error(top.span, format!("a bundle has at most {VOLUMES_MAX} volumes"));
    }
}

/// The name of the volume that tracks the users of a bind-mounted directory of a node.
pub fn host_volume_name(directory: &Path) -> String {
    volume_name(Volume::HOST_PREFIX, directory)
}

/// `folder.` and `db/data` give `folder.db.data`. A digest tells paths apart that a name cannot spell.
pub fn volume_name(prefix: &str, path: &Path) -> String {
    const NAME_BYTES_MAX: usize = 100;

    let text = path.display().to_string();
    let parts = text.split('/').filter(|it| !it.is_empty()).map(|part| match part {
        ".." => "up",
        "~" => "home",
        other => other,
    });
    let exact = format!("{prefix}{}", parts.collect::<Vec<_>>().join("."));
    let is_plain = |c: &char| c.is_ascii_alphanumeric() || "._-".contains(*c);
    let name: String = exact.chars().filter(is_plain).take(NAME_BYTES_MAX).collect();
    match name == exact {
        true => name.trim_end_matches('.').to_owned(),
        false => format!("{name}-{}", Digest::of(exact.as_bytes()).short()),
    }
}
