//! The folder `programs/` in the state folder. Daemons of two versions use it during one upgrade, so
//! its names and formats only grow.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::Context;
use conduct_api::{AllowedVersions, Program, Upgrade, UpgradeFile, UpgradeState};
use conduct_base::state_dir::{create_folder, open_file, replace_file, sync_folder};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

/// The program of this process, also after its file was replaced.
pub(super) const RUNNING: &str = "/proc/self/exe";

const DAEMON: &str = "conductd";
/// Programs in one release, with the daemon.
const PROGRAMS_MAX: usize = 64;
/// Beside the folder of the programs: the files that `install.sh --uninstall` removes.
const INSTALLED_FILES: &str = "../share/conduct/installed-files";
const PROGRAM_MODE: u32 = 0o755;
const GZIP_START: [u8; 2] = [0x1f, 0x8b];

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct History {
    pub last: Option<Upgrade>,
    /// Describes the file [`ProgramFolder::previous`].
    pub(super) previous: Option<Program>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProgramFolder(PathBuf);

impl ProgramFolder {
    pub fn of(state_dir: &Path) -> ProgramFolder {
        ProgramFolder(state_dir.join("programs"))
    }

    /// The program before the last successful upgrade.
    pub(super) fn previous(&self) -> PathBuf {
        self.0.join("previous")
    }

    /// The program before the upgrade that runs now.
    pub fn fallback(&self) -> PathBuf {
        self.0.join("fallback")
    }

    /// The settings before the upgrade that runs now.
    pub(super) fn fallback_settings(&self) -> PathBuf {
        self.0.join("fallback.conf")
    }

    /// Where a daemon on trial writes why it cannot start.
    pub(super) fn trial_error(&self) -> PathBuf {
        self.0.join("trial-error")
    }

    pub(super) fn download(&self) -> PathBuf {
        self.0.join("new/download")
    }

    pub(super) fn new_daemon(&self) -> PathBuf {
        self.new_programs().join(DAEMON)
    }

    fn new_programs(&self) -> PathBuf {
        self.0.join("new/bin")
    }

    /// The supervisor of a trial holds this lock. `None` if another process has it.
    pub(super) fn lock_trial(&self) -> anyhow::Result<Option<Flock<File>>> {
        let file = open_file(&self.0.join("trial.lock"))?;
        Ok(Flock::lock(file, FlockArg::LockExclusiveNonblock).ok())
    }

    /// Tells the daemon what `conductd upgrade` allows. A signal has no room for that.
    pub fn put_allowed(&self, allowed: AllowedVersions) -> anyhow::Result<()> {
        create_folder(&self.0)?;
        Ok(replace_file(&self.0.join("allowed.json"), &serde_json::to_string(&allowed)?)?)
    }

    pub(super) fn take_allowed(&self) -> AllowedVersions {
        let path = self.0.join("allowed.json");
        let bytes = fs::read(&path).and_then(|bytes| fs::remove_file(&path).map(|()| bytes));
        bytes.ok().and_then(|it| serde_json::from_slice(&it).ok()).unwrap_or_default()
    }

    pub fn history(&self) -> anyhow::Result<History> {
        let path = self.0.join("history.json");
        let read = || match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => anyhow::Ok(History::default()),
            bytes => Ok(serde_json::from_slice(&bytes?)?),
        };
        read().with_context(|| format!("could not read {}", path.display()))
    }

    pub(super) fn change_history(&self, change: impl FnOnce(&mut History)) -> anyhow::Result<()> {
        let mut history = self.history()?;
        change(&mut history);
        create_folder(&self.0)?;
        Ok(replace_file(&self.0.join("history.json"), &serde_json::to_string(&history)?)?)
    }

    /// Ends the upgrade that runs now as failed.
    pub(super) fn record_failure(&self, reason: &str) -> anyhow::Result<()> {
        self.change_history(|history| {
            if let Some(last) = &mut history.last {
                (last.state, last.reason) = (UpgradeState::Failed, reason.to_owned());
            }
        })
    }

    /// Removes what was received for an upgrade.
    pub(super) fn clear_new(&self) -> anyhow::Result<()> {
        let folder = self.0.join("new");
        if folder.exists() {
            fs::remove_dir_all(&folder)
                .with_context(|| format!("could not remove {}", folder.display()))?;
        }
        Ok(create_folder(&self.new_programs())?)
    }

    /// Takes the programs out of the download, which is a release archive or the daemon itself.
    pub fn unpack(&self) -> anyhow::Result<()> {
        let mut file = File::open(self.download())?;
        let mut start = Vec::new();
        (&file).take(GZIP_START.len() as u64).read_to_end(&mut start)?;
        if start != GZIP_START {
            file.set_permissions(Permissions::from_mode(PROGRAM_MODE))?;
            return Ok(fs::rename(self.download(), self.new_daemon())?);
        }
        file.rewind()?;
        let content = flate2::read::GzDecoder::new(file).take(2 * UpgradeFile::BYTES_MAX);
        let mut count = 0;
        for entry in tar::Archive::new(content).entries()? {
            let mut entry = entry.context("the archive is damaged")?;
            let path = entry.path()?.into_owned();
            // Only the last part of the path is used, so no entry can leave the folder.
            let name = path.file_name().filter(|name| path.ends_with(Path::new("bin").join(name)));
            if let Some(name) = name.filter(|_| entry.header().entry_type().is_file()) {
                count += 1;
                anyhow::ensure!(
                    count <= PROGRAMS_MAX,
                    "the archive has more than {PROGRAMS_MAX} programs"
                );
                let mut program = File::create(self.new_programs().join(name))?;
                io::copy(&mut entry, &mut program).context("could not unpack the archive")?;
                program.set_permissions(Permissions::from_mode(PROGRAM_MODE))?;
                // A start after a power loss may install it.
                program.sync_all()?;
            }
        }
        anyhow::ensure!(self.new_daemon().exists(), "the archive contains no bin/{DAEMON}");
        Ok(sync_folder(&self.new_programs())?)
    }

    /// Installs the other programs of the release beside the daemon, also those that are new in it.
    pub(super) fn install_companions(&self, daemon: &Path) -> anyhow::Result<()> {
        let programs = match fs::read_dir(self.new_programs()) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            listed => listed?.collect::<io::Result<Vec<_>>>()?,
        };
        for program in programs.iter().filter(|it| it.file_name() != DAEMON) {
            let name = program.file_name();
            let (installed, list) =
                (daemon.with_file_name(&name), daemon.with_file_name(INSTALLED_FILES));
            if !installed.exists() && list.exists() {
                writeln!(File::options().append(true).open(list)?, "bin/{}", name.display())?;
            }
            install(&program.path(), &installed)?;
        }
        Ok(())
    }
}

/// Whether this process runs the file that has this path now.
pub(super) fn is_running(program: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).map(|it| (it.dev(), it.ino())).ok();
    id(program).is_some_and(|it| Some(it) == id(RUNNING.as_ref()))
}

/// Replaces a program as a whole. Processes that run the old one keep it.
pub(super) fn install(from: &Path, to: &Path) -> anyhow::Result<()> {
    let fresh = to.with_added_extension("new");
    let replace = || {
        // A copy gets the owner and the security label of its folder; a link would keep its own.
        fs::copy(from, &fresh)?;
        fs::set_permissions(&fresh, Permissions::from_mode(PROGRAM_MODE))?;
        File::open(&fresh)?.sync_all()?;
        fs::rename(&fresh, to)
    };
    if let Err(error) = replace() {
        // It does not exist if the folder cannot be written.
        let _ = fs::remove_file(&fresh);
        return Err(error).with_context(|| format!("could not replace {}", to.display()));
    }
    Ok(sync_folder(to.parent().unwrap_or(to))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_an_upgrade_have_their_golden_names() {
        let state = tempfile::tempdir().unwrap();
        let (folder, programs) = (ProgramFolder::of(state.path()), state.path().join("programs"));
        assert_eq!(folder.previous(), programs.join("previous"));
        assert_eq!(folder.fallback(), programs.join("fallback"));
        assert_eq!(folder.fallback_settings(), programs.join("fallback.conf"));
        assert_eq!(folder.new_daemon(), programs.join("new/bin/conductd"));
        folder.put_allowed(AllowedVersions::default()).unwrap();
        folder.change_history(|_| ()).unwrap();
        folder.lock_trial().unwrap();
        for name in ["allowed.json", "history.json", "trial.lock"] {
            assert!(programs.join(name).exists(), "{name}");
        }
    }
}
