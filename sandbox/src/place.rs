//! Where sandboxes are: a folder each, a lock in it for commands that change something, and the file by
//! which `conduct` finds the sandbox that was started last.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use conduct_client::terminal::{Exit, Failure, OrFail as _, Output};
use conduct_client::{RunningSandbox, settings_folder};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use serde::Serialize;

use crate::process::Process;
use crate::record::{CLUSTER_PORT, DEFAULT_NAME, Phase, Record, command_for};

/// The folder holds keys, and bundles of others.
const FOLDER_MODE: u32 = 0o700;

/// A start or a stop takes no longer.
const LOCK_PATIENCE: Duration = Duration::from_secs(90);
const LOCK_POLL: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Sandbox")]
pub(crate) struct Place {
    /// Name of the sandbox; several can run side by side [default: the only one that runs, or default]
    #[arg(id = "name", long = "name", global = true, value_name = "NAME", value_parser = parse_name)]
    given_name: Option<String>,
    /// Set by [`Place::choose`].
    #[arg(skip)]
    pub name: String,
    /// Folder for all sandboxes [default: ~/.conductr/sandbox]
    #[arg(
        long,
        alias = "tmp-dir",
        global = true,
        value_name = "DIR",
        env = "CONDUCTR_SANDBOX_TMP_DIR",
        hide_env_values = true
    )]
    pub dir: Option<PathBuf>,
    /// Scripts for ConductR pass it; without effect.
    #[arg(long, global = true, hide = true, env = "CONDUCTR_SANDBOX_IMAGE_DIR")]
    pub image_dir: Option<PathBuf>,
}

fn parse_name(text: &str) -> Result<String, String> {
    const CHARS_MAX: usize = 32;
    let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if (1..=CHARS_MAX).contains(&text.len()) && text.chars().all(is_part) {
        return Ok(text.to_owned());
    }
    Err(format!("a name has letters, digits, - and _, at most {CHARS_MAX}"))
}

/// The folder of one sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Folder(PathBuf);

/// Ends with the process that took it, and with the children that share it.
#[derive(Debug)]
pub(crate) struct Lock(Flock<File>);

/// A sandbox that runs, locked for a change.
#[derive(Debug)]
pub(crate) struct LockedSandbox {
    pub folder: Folder,
    pub record: Record,
    pub lock: Lock,
}

/// Lets `conduct` talk to this sandbox from now on.
pub(crate) fn point_to(folder: &Folder, record: &Record) -> Result<(), Failure> {
    let path = RunningSandbox::path();
    let pointer = RunningSandbox {
        name: record.name.clone(),
        folder: folder.0.clone(),
        hosts: record.hosts(),
        ingress: record.ingress(),
    };
    let parent = path.parent().unwrap_or(Path::new("."));
    let made = DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(parent);
    made.and_then(|()| replace(&path, &json(&pointer)))
        .or_fail(Exit::Failed, format_args!("could not write {}", path.display()))
}

/// Removes the pointer if it is to this sandbox.
pub(crate) fn remove_pointer(folder: &Folder) -> Result<(), Failure> {
    let path = RunningSandbox::path();
    match RunningSandbox::read() {
        Ok(Some(pointer)) if pointer.folder == folder.0 => unless_missing(fs::remove_file(&path))
            .or_fail(Exit::Failed, format_args!("could not remove {}", path.display())),
        _ => Ok(()),
    }
}

/// Whether `conduct` finds any sandbox.
pub(crate) fn has_pointer() -> bool {
    RunningSandbox::path().exists()
}

fn json(value: &impl Serialize) -> Vec<u8> {
    let mut text = serde_json::to_vec_pretty(value).expect("it has no maps with odd keys");
    text.push(b'\n');
    text
}

/// Replaces a file at once, so that readers find the old one or the new one.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let part = path.with_file_name(format!("{name}.{}.part", std::process::id()));
    fs::write(&part, bytes)?;
    fs::rename(&part, path)
}

pub(crate) fn unless_missing(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

impl Place {
    /// Decides which sandbox is meant. A command that starts one never means another running one.
    pub(crate) fn choose(&mut self, starts_one: bool) -> Result<(), Failure> {
        self.name = self.given_name.clone().unwrap_or_else(|| DEFAULT_NAME.to_owned());
        if self.given_name.is_none()
            && !starts_one
            && let [only] = self.running_names()?.as_slice()
        {
            self.name.clone_from(only);
        }
        Ok(())
    }

    /// Also of a sandbox that was started with another --dir.
    fn running_names(&self) -> Result<Vec<String>, Failure> {
        let pointer = RunningSandbox::read().ok().flatten().filter(|_| self.dir.is_none());
        let elsewhere = pointer.and_then(|it| Folder(it.folder).read().ok()?);
        let all = self.all()?.into_iter().map(|(_, record)| record).chain(elsewhere);
        let running = all.filter(|it| {
            it.phase == Phase::Changing || it.phase == Phase::Running && !it.has_crashed()
        });
        let mut names: Vec<String> = running.map(|it| it.name).collect();
        names.sort();
        names.dedup();
        Ok(names)
    }

    fn base(&self) -> Result<PathBuf, Failure> {
        let base = self.dir.clone().unwrap_or_else(|| settings_folder().join("sandbox"));
        std::path::absolute(&base).or_fail(Exit::Failed, base.display())
    }

    /// The folder for a new sandbox.
    pub(crate) fn new_folder(&self) -> Result<Folder, Failure> {
        Ok(Folder(self.base()?.join(&self.name)))
    }

    /// The folder of the sandbox, also if it was started with another --dir.
    pub(crate) fn folder(&self) -> Result<Folder, Failure> {
        let usual = self.new_folder()?;
        if self.dir.is_some() || usual.has_record() {
            return Ok(usual);
        }
        let pointer =
            RunningSandbox::read().ok().flatten().filter(|pointer| pointer.name == self.name);
        Ok(pointer.map_or(usual, |pointer| Folder(pointer.folder)))
    }

    /// The sandbox, whether it runs or not.
    pub(crate) fn record(&self) -> Result<Option<(Folder, Record)>, Failure> {
        let folder = self.folder()?;
        Ok(folder.read()?.map(|record| (folder, record)))
    }

    /// The running sandbox, for commands that change nothing.
    pub(crate) fn running(&self) -> Result<(Folder, Record), Failure> {
        let found = self.record()?.filter(|(_, record)| record.phase != Phase::Stopped);
        found.ok_or_else(|| self.not_running())
    }

    /// The running sandbox, for commands that change something.
    pub(crate) fn lock(&self, output: &mut Output) -> Result<LockedSandbox, Failure> {
        let folder = self.folder()?;
        if !folder.has_record() {
            return Err(self.not_running());
        }
        let lock = folder.lock(output)?;
        let record = folder.read()?.filter(|record| record.phase == Phase::Running);
        let record = record.ok_or_else(|| self.not_running())?;
        Ok(LockedSandbox { folder, record, lock })
    }

    fn not_running(&self) -> Failure {
        let failure =
            Failure::new(Exit::NotFound, format_args!("sandbox {} does not run", self.name))
                .hint(format_args!("Start it: {}", command_for(&self.name, "run")));
        match self.running_names().unwrap_or_default().join(", ").as_str() {
            "" => failure,
            names => failure.hint(format_args!("Or choose with --name: {names}")),
        }
    }

    /// All sandboxes, in the order of their starts.
    pub(crate) fn all(&self) -> Result<Vec<(Folder, Record)>, Failure> {
        let entries = fs::read_dir(self.base()?).into_iter().flatten().flatten();
        let read = |folder: Folder| folder.read().ok()?.map(|record| (folder, record));
        let mut all: Vec<_> = entries.filter_map(|entry| read(Folder(entry.path()))).collect();
        all.sort_by_key(|(_, record)| record.started_at_ms);
        Ok(all)
    }
}

impl Folder {
    #[cfg(test)]
    pub(crate) fn new(path: impl Into<PathBuf>) -> Folder {
        Folder(path.into())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    fn record_path(&self) -> PathBuf {
        self.0.join("record.json")
    }

    fn lock_path(&self) -> PathBuf {
        self.0.join("lock")
    }

    /// The state folder of a daemon.
    pub(crate) fn state(&self, node: usize) -> PathBuf {
        self.0.join(format!("node-{node}"))
    }

    pub(crate) fn log(&self, node: usize) -> PathBuf {
        self.0.join(format!("node-{node}.log"))
    }

    /// The file that lists the peers which a daemon cannot reach.
    pub(crate) fn cut(&self, node: usize) -> PathBuf {
        self.0.join(format!("node-{node}.cut"))
    }

    /// Tells each daemon whom it cannot reach. With networks, bridges make the cuts.
    pub(crate) fn write_cuts(&self, record: &Record) -> Result<(), Failure> {
        record.nodes.iter().try_for_each(|node| {
            let is_cut = |peer| !record.has_networks && node.cut_from.contains(peer);
            let peers = record.nodes.iter().filter(|peer| peer.is_off || is_cut(&peer.number));
            let lines: String = peers.map(|peer| peer.at(CLUSTER_PORT) + "\n").collect();
            let path = self.cut(node.number);
            replace(&path, lines.as_bytes())
                .or_fail(Exit::Failed, format_args!("could not write {}", path.display()))
        })
    }

    /// Instances have their home in the sandbox, so that every run begins empty.
    pub(crate) fn home(&self) -> PathBuf {
        self.0.join("home")
    }

    pub(crate) fn has_record(&self) -> bool {
        self.record_path().exists()
    }

    pub(crate) fn read(&self) -> Result<Option<Record>, Failure> {
        let path = self.record_path();
        let failed = || format!("could not read {}", path.display());
        match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => serde_json::from_slice(&text.or_fail(Exit::Failed, failed())?)
                .or_fail(Exit::Failed, failed()),
        }
    }

    pub(crate) fn write(&self, record: &Record) -> Result<(), Failure> {
        let path = self.record_path();
        replace(&path, &json(record))
            .or_fail(Exit::Failed, format_args!("could not write {}", path.display()))
    }

    /// Creates it, and makes sure that nobody else can read it.
    pub(crate) fn create(&self) -> Result<(), Failure> {
        let path = self.0.display();
        let created = DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(&self.0);
        created.or_fail(Exit::Failed, format_args!("could not create {path}"))?;
        let found = fs::symlink_metadata(&self.0)
            .or_fail(Exit::Failed, format_args!("could not read {path}"))?;
        // It is emptied at every start, so it has to be the right one.
        if found.file_type().is_symlink() {
            return Err(Failure::new(Exit::Refused, format_args!("{path} is a link"))
                .hint("Name the folder itself."));
        }
        if found.uid() != nix::unistd::geteuid().as_raw() {
            let failure =
                Failure::new(Exit::Refused, format_args!("{path} belongs to another user"));
            return Err(failure.hint("Use another folder: sandbox --dir DIR …"));
        }
        let closed = fs::set_permissions(&self.0, Permissions::from_mode(FOLDER_MODE));
        closed.or_fail(Exit::Failed, format_args!("could not close {path} to others"))
    }

    /// Empties it, except for the lock, if a sandbox made it.
    pub(crate) fn empty(&self) -> Result<(), Failure> {
        let failed = || format!("could not empty {}", self.0.display());
        let entries = fs::read_dir(&self.0).and_then(|entries| {
            entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()
        });
        let mut paths = entries.or_fail(Exit::Failed, failed())?;
        paths.retain(|path| *path != self.lock_path());
        if !paths.is_empty() && !self.has_record() {
            let message = format!("{} has files that are not of a sandbox", self.0.display());
            let failure = Failure::new(Exit::Refused, message);
            return Err(failure.hint("Use another folder with --dir, or remove the files."));
        }
        // The record last: a folder that is emptied in part is still known to be a sandbox.
        paths.sort_by_key(|path| *path == self.record_path());
        for path in paths {
            let is_folder = fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir());
            let removed =
                if is_folder { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            unless_missing(removed).or_fail(Exit::Failed, failed())?;
        }
        Ok(())
    }

    pub(crate) fn remove(&self) -> Result<(), Failure> {
        self.empty()?;
        let removed = unless_missing(fs::remove_file(self.lock_path()));
        let removed = removed.and_then(|()| unless_missing(fs::remove_dir(&self.0)));
        removed.or_fail(Exit::Failed, format_args!("could not remove {}", self.0.display()))
    }

    /// Waits until no other command changes this sandbox.
    pub(crate) fn lock(&self, output: &mut Output) -> Result<Lock, Failure> {
        let begin = Instant::now();
        loop {
            if let Some(lock) = self.try_lock()? {
                return Ok(lock);
            }
            if begin.elapsed() > LOCK_PATIENCE {
                let (path, seconds) = (self.0.display(), LOCK_PATIENCE.as_secs());
                let message = format!("another command has been changing {path} for {seconds} s");
                return Err(Failure::new(Exit::Timeout, message));
            }
            output.status("waiting for another command on this sandbox");
            std::thread::sleep(LOCK_POLL);
        }
    }

    /// Returns nothing while a living command has the lock. Children of a killed one may keep it for a
    /// moment; they are waited for.
    pub(crate) fn lock_after_crash(&self) -> Result<Option<Lock>, Failure> {
        let begin = Instant::now();
        loop {
            let lock = self.try_lock()?;
            let owner = fs::read(self.lock_path()).ok();
            let owner = owner.and_then(|text| serde_json::from_slice::<Process>(&text).ok());
            let is_held = owner.is_some_and(|owner| owner.is_alive());
            if lock.is_some() || is_held || begin.elapsed() > LOCK_PATIENCE {
                return Ok(lock);
            }
            std::thread::sleep(LOCK_POLL);
        }
    }

    fn try_lock(&self) -> Result<Option<Lock>, Failure> {
        let path = self.lock_path();
        let failed = || format!("could not lock {}", path.display());
        let file =
            OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path);
        match Flock::lock(file.or_fail(Exit::Failed, failed())?, FlockArg::LockExclusiveNonblock) {
            Ok(mut lock) => {
                let owner = json(&Process::of(std::process::id()));
                let written = lock.set_len(0).and_then(|()| lock.write_all(&owner));
                written.or_fail(Exit::Failed, failed())?;
                Ok(Some(Lock(lock)))
            }
            Err((_, Errno::EWOULDBLOCK)) => Ok(None),
            Err((_, errno)) => Err(errno).or_fail(Exit::Failed, failed()),
        }
    }
}

impl Lock {
    /// For a child: nobody gets the lock before it has ended, too.
    pub(crate) fn share(&self) -> io::Result<OwnedFd> {
        self.0.as_fd().try_clone_to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_inside_the_folder() {
        for text in ["", ".", "..", "a/b", "a b", "ä", &"x".repeat(33)] {
            assert!(parse_name(text).is_err(), "{text:?}");
        }
        assert_eq!(parse_name("exec-12_b"), Ok("exec-12_b".to_owned()));
    }

    #[test]
    fn a_folder_is_closed_to_others_whoever_made_it() {
        let home = tempfile::tempdir().expect("a folder");
        let path = home.path().join("open");
        fs::create_dir(&path).expect("made");
        fs::set_permissions(&path, Permissions::from_mode(0o777)).expect("opened");
        Folder(path.clone()).create().expect("closed");
        assert_eq!(fs::metadata(&path).expect("there").permissions().mode() & 0o777, FOLDER_MODE);
        let link = home.path().join("link");
        std::os::unix::fs::symlink(&path, &link).expect("linked");
        assert_eq!(Folder(link).create().expect_err("a link").exit, Exit::Refused);
    }

    #[test]
    fn only_files_of_a_sandbox_are_removed() {
        let home = tempfile::tempdir().expect("a folder");
        let folder = Folder(home.path().join("one"));
        folder.create().expect("made");
        folder.empty().expect("nothing to do");
        fs::write(folder.path().join("thesis.txt"), "years").expect("written");
        assert_eq!(folder.empty().expect_err("refused").exit, Exit::Refused);
        assert!(folder.path().join("thesis.txt").exists());

        let record = Record::new("x", Vec::new());
        folder.write(&record).expect("written");
        assert_eq!(folder.read().expect("read"), Some(record));
        fs::create_dir_all(folder.state(1)).expect("made");
        folder.remove().expect("it is a sandbox");
        assert!(!folder.path().exists());
    }
}
