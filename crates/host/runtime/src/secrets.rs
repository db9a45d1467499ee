//! The secrets of an instance: files in memory. The start script reads variables from these files, so
//! no value is on a disk or in the arguments of a process.
//!
//! The processes of an instance and each of its containers have different users, so each gets its own
//! folder, mounted read-only. These folders lie in one that only the daemon's user can enter.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, fchown, symlink};
use std::path::{Path, PathBuf};

use conduct_model::{
    Component, ComponentName, Descriptor, Mount, OnChange, ReloadSignal, SecretUse, SortedSet,
};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use crate::error::RuntimeError;
use crate::folder::RunFolder;

/// Every Linux system has this folder in memory, and every user may write to it.
const MEMORY_FOLDER: &str = "/dev/shm";

/// Names the folder with the files.
pub(crate) const SECRETS_VARIABLE: &str = "CONDUCT_SECRETS";

/// Where containers find the files.
pub(crate) const CONTAINER_SECRETS: &str = "/run/secrets";

/// The folder for processes and scripts.
const FOR_PROCESSES: &str = "processes";

/// The state directory of the OCI runtime.
const RUNTIME_STATE: &str = "runtime";

/// Who can read a folder of secrets.
#[derive(Clone, Copy)]
pub(crate) enum Reader {
    Daemon,
    User(u32),
    /// All users in a container.
    Any,
}

/// A secret with its value. It has no `Debug`, so that no log line can show it.
#[derive(Clone)]
pub struct SecretValue {
    pub secret: SecretUse,
    pub value: Vec<u8>,
}

/// What new values mean for a running instance.
#[derive(Default)]
pub(crate) struct Rotation {
    pub(crate) needs_restart: bool,
    pub(crate) signals: SortedSet<ReloadSignal>,
}

/// The folder with the files for processes, if the instance has secrets.
pub(crate) fn secrets_folder(folder: &RunFolder) -> Option<PathBuf> {
    Some(fs::read_link(folder.secrets()).ok()?.join(FOR_PROCESSES))
}

/// Copies the files for a container. Returns their folder, if the instance has secrets. A secret that
/// components mount is only for those.
pub(crate) fn copy_secrets(
    folder: &RunFolder,
    descriptor: &Descriptor,
    component: &ComponentName,
    reader: Reader,
) -> Result<Option<PathBuf>, RuntimeError> {
    let Some(files) = secrets_folder(folder) else {
        return Ok(None);
    };
    let copy = files.with_file_name(format!("{component}.container"));
    let is_given = |secret: &&SecretUse| {
        let mount = Mount::Secret(secret.id.name.clone());
        let mounts = |it: &Component| it.container.mounts.values().any(|it| *it == mount);
        mounts(&descriptor.components[component]) || !descriptor.components.values().any(mounts)
    };
    let write = || {
        create_folder(&copy, reader)?;
        descriptor.secrets.iter().filter(is_given).try_for_each(|secret| {
            let name = secret.file.as_str();
            write_file(&copy, name, &fs::read(files.join(name))?)
        })
    };
    write().map_err(RuntimeError::file("write secrets to", &copy))?;
    Ok(Some(copy))
}

fn create_folder(path: &Path, reader: Reader) -> io::Result<()> {
    let (user, mode) = match reader {
        Reader::Daemon => (None, 0o700),
        Reader::User(user) => (Some(user), 0o700),
        Reader::Any => (None, 0o755),
    };
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(mode))?;
    chown(path, user, user)
}

/// Writes the files of an instance that is about to start.
pub(crate) fn write_secrets(
    folder: &RunFolder,
    values: &[SecretValue],
    reader: Reader,
) -> Result<(), RuntimeError> {
    // An earlier attempt may have left files.
    remove_secrets(folder);
    let binary = values.iter().find(|it| it.secret.env.is_some() && it.value.contains(&0));
    if let Some(SecretValue { secret, .. }) = binary {
        let why = format!("the secret {} has a zero byte, so it cannot be a variable", secret.id);
        return Err(RuntimeError::Secret(why));
    }
    let write = || {
        if statfs(MEMORY_FOLDER)?.filesystem_type() != TMPFS_MAGIC {
            return Err(io::Error::other("the folder is not in memory: mount a tmpfs there"));
        }
        // The name is random, so that no other user can create the folder first.
        let files = tempfile::Builder::new()
            .prefix("conduct-secrets-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(MEMORY_FOLDER)?;
        symlink(files.path(), folder.secrets())?;
        let files = files.keep();
        create_folder(&files.join(FOR_PROCESSES), reader)?;

        // crun copies a container's variables to its state directory, so that must be in memory too.
        create_folder(&files.join(RUNTIME_STATE), Reader::Daemon)?;
        if !folder.container_states().is_symlink() {
            symlink(folder.secrets().join(RUNTIME_STATE), folder.container_states())?;
        }
        values.iter().try_for_each(|value| write_copies(folder, value))
    };
    write().map_err(RuntimeError::file("write secrets to", MEMORY_FOLDER))
}

/// Compares the files of a running instance with the present values. A secret that needs a restart
/// keeps its old file, so the next daemon finds the same difference.
pub(crate) fn rotate_secrets(folder: &RunFolder, values: &[SecretValue]) -> io::Result<Rotation> {
    let files = folder.secrets().join(FOR_PROCESSES);
    let mut rotation = Rotation::default();
    for new in values {
        if fs::read(files.join(new.secret.file.as_str()))? == new.value {
            continue;
        }
        match new.secret.on_change {
            OnChange::Restart => rotation.needs_restart = true,
            OnChange::Signal => {
                write_copies(folder, new)?;
                rotation.signals.insert(new.secret.signal);
            }
            OnChange::Nothing => write_copies(folder, new)?,
        }
    }
    Ok(rotation)
}

fn write_copies(folder: &RunFolder, SecretValue { secret, value }: &SecretValue) -> io::Result<()> {
    let mut copies = fs::read_dir(folder.secrets())?.collect::<io::Result<Vec<_>>>()?;
    // A container gets new values only of the secrets that it has.
    copies.retain(|copy| {
        copy.file_name() == FOR_PROCESSES || copy.path().join(secret.file.as_str()).is_file()
    });
    // The copy that is compared comes last, so that the next daemon completes a rotation.
    copies.sort_by_key(|copy| copy.file_name() == FOR_PROCESSES);
    copies.iter().try_for_each(|copy| write_file(&copy.path(), secret.file.as_str(), value))
}

/// A reader gets the old value or the new one, never a part. The file has the readers of its folder.
fn write_file(files: &Path, name: impl AsRef<Path>, value: &[u8]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(files)?;
    file.write_all(value)?;
    let folder = fs::metadata(files)?;
    file.as_file().set_permissions(Permissions::from_mode(folder.mode() & 0o444))?;
    fchown(&file, Some(folder.uid()), Some(folder.gid()))?;
    file.persist(files.join(name))?;
    Ok(())
}

pub(crate) fn remove_secrets(folder: &RunFolder) {
    let Ok(files) = fs::read_link(folder.secrets()) else {
        return;
    };
    for removed in [fs::remove_dir_all(&files), fs::remove_file(folder.secrets())] {
        // After a reboot the files are gone already.
        if let Some(error) = removed.err().filter(|error| error.kind() != ErrorKind::NotFound) {
            tracing::error!(folder = %files.display(), %error, "could not remove secrets");
        }
    }
}

/// The lines of a start script that set the variables of secrets.
pub(crate) fn export_secrets(secrets: &[SecretUse]) -> String {
    let variables = secrets.iter().filter_map(|it| Some((it.env.as_ref()?, &it.file)));
    // Unlike `$(…)`, `read` keeps line ends. It always fails, because no zero byte ends the file.
    let lines = variables.map(|(name, file)| {
        format!(
            "{{ IFS= read -r -d '' {name} || true; }} < \"${SECRETS_VARIABLE}/{file}\" || exit\n\
             export {name} CONTAINER_ENV=\"$CONTAINER_ENV:{name}\"\n"
        )
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rotation_does_not_give_a_secret_to_a_container_that_lacks_it() {
        let directory = tempfile::tempdir().unwrap();
        let run = RunFolder::at(directory.path().to_owned());
        let secret = SecretUse {
            id: "shop/key".parse().unwrap(),
            file: "key".parse().unwrap(),
            env: None,
            on_change: OnChange::Nothing,
            signal: ReloadSignal::default(),
        };
        let values = |text: &str| [SecretValue { secret: secret.clone(), value: text.into() }];
        write_secrets(&run, &values("old"), Reader::Daemon).unwrap();
        let sidecar = run.secrets().join("sidecar.container");
        create_folder(&sidecar, Reader::Daemon).unwrap();

        rotate_secrets(&run, &values("new")).unwrap();

        let has_leaked = sidecar.join("key").exists();
        remove_secrets(&run);
        assert!(!has_leaked);
    }
}
