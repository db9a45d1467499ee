//! Keeps an instance within its `disk-space`: [`DiskLimit`] measures what it writes, and [`CopyBudget`]
//! limits what the node copies for it.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use conduct_model::{Descriptor, VolumeName};
use conduct_volumes::disk::{FileVersion, Usage, copy_tree, mebibytes, tree_bytes, version, walk};
use serde::{Deserialize, Serialize};

use crate::config::LimitPolicy;
use crate::error::RuntimeError;
use crate::folder::{RunFolder, read_json, write_json};

/// Time between two measurements of a running instance.
pub(crate) const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// As many files as an archive can have. Any further ones count as written by the instance.
const GIVEN_FILES_MAX: usize = 100_000;

/// What counts towards the `disk-space` of an instance: the files that it has created or changed. Logs
/// and images have their own limits.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DiskLimit {
    pub(crate) bytes_max: u64,
    #[serde(default)]
    pub(crate) volumes: Vec<MeasuredVolume>,
}

/// A volume without a file system of its own. Without a size it counts towards `disk-space`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MeasuredVolume {
    pub(crate) name: VolumeName,
    pub(crate) data: PathBuf,
    pub(crate) size_bytes: Option<u64>,
}

/// Notes the files that an instance gets from its bundle or image, before it can change them. A sum of
/// their sizes would not do: an instance could delete them and write as much instead.
pub(crate) fn list_given_files(folders: &[PathBuf], list: &Path) -> Result<(), RuntimeError> {
    let mut all = Vec::new();
    for folder in folders {
        let listed = walk(folder, |_, file| {
            if all.len() < GIVEN_FILES_MAX {
                all.push(version(file));
            }
            Ok(())
        });
        listed.map_err(RuntimeError::file("measure", folder))?;
    }
    write_json(list, &all)
}

fn measured_folders(run: &RunFolder) -> Vec<PathBuf> {
    run.writable().into_iter().chain([run.layers()]).collect()
}

fn measure_instance(run: &RunFolder) -> io::Result<Usage> {
    let mut usage = Usage::default();
    for list in run.given_file_lists() {
        let given: Option<Vec<FileVersion>> = read_json(&list).map_err(io::Error::other)?;
        usage.given.extend(given.into_iter().flatten());
    }
    measured_folders(run).iter().try_for_each(|folder| usage.add_tree(folder))?;
    Ok(usage)
}

/// What an instance has written, without its volumes.
pub(crate) fn written_bytes(run: &RunFolder) -> io::Result<u64> {
    Ok(measure_instance(run)?.bytes)
}

impl DiskLimit {
    /// Stores the limit of an instance whose folder is complete.
    pub(crate) fn begin(
        limits: &LimitPolicy,
        run: &RunFolder,
        bundle: &Descriptor,
    ) -> Result<(), RuntimeError> {
        let Some(bytes_max) = bytes_max(limits, bundle) else { return Ok(()) };
        list_given_files(&measured_folders(run), &run.given_files(None))?;
        write_json(&run.disk_limit(), &DiskLimit { bytes_max, volumes: Vec::new() })
    }

    /// Says why the instance must not run, if so. `pids` are its processes: files that they have
    /// deleted but keep open count too.
    pub(crate) fn violation(&self, run: &RunFolder, pids: &[u32]) -> io::Result<Option<String>> {
        match self.measure(run, pids) {
            // Otherwise an instance could hide any amount of data.
            Err(error) if is_hidden(&error) => Ok(Some(format!(
                "the instance has a folder whose size cannot be measured for its disk-space: {error}"
            ))),
            measured => measured,
        }
    }

    fn measure(&self, run: &RunFolder, pids: &[u32]) -> io::Result<Option<String>> {
        let mut usage = measure_instance(run)?;
        for MeasuredVolume { name, data, size_bytes } in &self.volumes {
            let Some(size_bytes) = *size_bytes else {
                usage.add_tree(data)?;
                continue;
            };
            let bytes = tree_bytes(data)?;
            if bytes > size_bytes {
                return Ok(Some(format!(
                    "the volume {name} holds {}, but its size is {}; raise its size",
                    mebibytes(bytes),
                    mebibytes(size_bytes)
                )));
            }
        }
        pids.iter().for_each(|pid| usage.add_deleted_files(*pid));
        let bytes = usage.bytes;
        Ok((bytes > self.bytes_max).then(|| {
            format!(
                "the instance's new files and volumes take {}, but its disk-space is {}; raise \
                 disk-space in bundle.conf",
                mebibytes(bytes),
                mebibytes(self.bytes_max)
            )
        }))
    }
}

fn bytes_max(limits: &LimitPolicy, bundle: &Descriptor) -> Option<u64> {
    limits.is_disk_limited.then(|| bundle.disk_limit_bytes.unwrap_or(bundle.resources.disk_bytes))
}

fn is_hidden(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidFilename)
        || error.raw_os_error() == Some(nix::libc::ELOOP)
}

/// Bytes that may still be copied for an instance. A bundle can mount one folder many times.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct CopyBudget(u64);

impl CopyBudget {
    pub(crate) fn new(limits: &LimitPolicy, bundle: &Descriptor) -> CopyBudget {
        CopyBudget(bytes_max(limits, bundle).unwrap_or(u64::MAX))
    }

    /// Makes room for one copy of a folder.
    pub(crate) fn allow(&mut self, folder: &Path) -> io::Result<()> {
        self.0 = self.0.saturating_add(tree_bytes(folder)?);
        Ok(())
    }

    pub(crate) fn copy(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.spend(tree_bytes(from)?)?;
        copy_tree(from, to)
    }

    pub(crate) fn spend(&mut self, bytes: u64) -> io::Result<()> {
        let left = self.0.checked_sub(bytes);
        self.0 = left.ok_or_else(|| io::Error::other("it is too large; raise disk-space"))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use conduct_volumes::disk::remove_tree;

    use super::*;

    const LIMIT: DiskLimit = DiskLimit { bytes_max: 3 << 20, volumes: Vec::new() };

    fn run_folder() -> (tempfile::TempDir, RunFolder) {
        let folder = tempfile::tempdir().unwrap();
        let run = RunFolder::at(folder.path().to_owned());
        fs::create_dir(run.bundle()).unwrap();
        (folder, run)
    }

    #[test]
    fn only_writes_count_and_the_files_of_the_bundle_hide_none() {
        for (script, expected_mib) in [
            ("true", 0),
            ("chmod +x big && mv big moved && ln moved again && ln -s /usr system", 0),
            ("head -c 2M big > new && ln new same", 2),
            ("rm big && head -c 8M /dev/urandom > new", 8),
            ("head -c 8M /dev/urandom > big", 8),
            ("cp -p big new && mv new big", 8),
            ("touch -r big time && rm other && head -c 4M big >> big && touch -r time big", 12),
            ("touch -r big time && fallocate -n -l 12M big && touch -r time big", 4),
        ] {
            let (_folder, run) = run_folder();
            let shell = |script: &str| {
                let mut shell = std::process::Command::new("sh");
                let status = shell.args(["-c", script]).current_dir(run.bundle()).status();
                assert!(status.unwrap().success(), "{script}");
            };
            shell("head -c 8M /dev/urandom > big && cp big other && touch -d 1980-01-02 big");
            list_given_files(&measured_folders(&run), &run.given_files(None)).unwrap();
            shell(script);
            assert_eq!(written_bytes(&run).unwrap() >> 20, expected_mib, "{script}");
            assert_eq!(LIMIT.violation(&run, &[]).unwrap().is_some(), expected_mib > 3, "{script}");
        }
    }

    #[test]
    fn a_volume_counts_towards_its_own_size_or_else_towards_disk_space() {
        let ((_folder, run), data) = (run_folder(), tempfile::tempdir().unwrap());
        fs::write(data.path().join("file"), vec![1; 4 << 20]).unwrap();
        let violation = |size_bytes| {
            let (name, data) = ("data".parse().unwrap(), data.path().to_owned());
            let volumes = vec![MeasuredVolume { name, data, size_bytes }];
            DiskLimit { volumes, ..LIMIT }.violation(&run, &[]).unwrap()
        };
        assert!(violation(None).unwrap().contains("its disk-space is 3.0 MiB"));
        assert_eq!(violation(Some(5 << 20)), None);
        assert!(
            violation(Some(2 << 20)).unwrap().contains("data holds 4.0 MiB, but its size is 2.0")
        );
    }

    #[test]
    fn a_deep_tree_is_a_violation_only_if_it_is_also_wide() {
        let (_directory, run) = run_folder();
        let limit = DiskLimit { bytes_max: u64::MAX, ..LIMIT };
        fs::create_dir_all(run.bundle().join("d/".repeat(600))).unwrap();
        assert_eq!(limit.violation(&run, &[]).unwrap(), None);

        for number in 0..2000 {
            fs::create_dir(run.bundle().join(format!("{}{number}", "d/".repeat(255)))).unwrap();
        }
        assert!(limit.violation(&run, &[]).unwrap().unwrap().contains("cannot be measured"));
        remove_tree(&run.bundle()).unwrap();
        assert!(!run.bundle().exists());
    }

    #[test]
    fn folders_too_deep_to_measure_are_a_violation_and_can_be_removed() {
        let (_folder, run) = run_folder();
        let (top, next) = (run.bundle(), run.path().join("next"));
        for _ in 0..100 {
            fs::create_dir(&next).unwrap();
            fs::rename(&top, next.join("d".repeat(100))).unwrap();
            fs::rename(&next, &top).unwrap();
        }
        let why = LIMIT.violation(&run, &[]).unwrap().unwrap();
        assert!(why.contains("cannot be measured"), "{why}");
        remove_tree(&top).unwrap();
        assert!(!top.exists());
    }
}
