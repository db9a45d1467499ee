//! The clusters that a person has logged in to, as `kubectl` and `docker` keep them, and the daemon on this
//! machine, which needs no login.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use conduct_model::{Digest, SortedMap};
use serde::{Deserialize, Serialize};

use crate::target::{Target, TargetError};

/// A cluster, and the access token for it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    /// Nodes as `HOST:PORT`. They are asked in turn until one answers.
    pub hosts: Vec<String>,
    /// Digest of the certificate of the cluster's authority.
    pub authority: Option<Digest>,
    pub token: String,
}

/// The file `contexts.json` in the settings folder. Only its owner can read it.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Contexts {
    current: Option<String>,
    /// When the current one was chosen, in milliseconds since 1970.
    chosen_at: u64,
    contexts: SortedMap<String, Context>,
}

impl Context {
    /// A node of this cluster.
    pub fn target(&self, host: &str) -> Result<Target, TargetError> {
        Ok(Target::new(host)?.with_token(&self.token, self.authority))
    }
}

impl Contexts {
    fn path(folder: &Path) -> PathBuf {
        folder.join("contexts.json")
    }

    /// A missing file is like an empty one.
    pub fn read(folder: &Path) -> io::Result<Contexts> {
        match std::fs::read(Contexts::path(folder)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Contexts::default()),
            text => Ok(serde_json::from_slice(&text?)?),
        }
    }

    pub fn write(&self, folder: &Path) -> io::Result<()> {
        std::fs::create_dir_all(folder)?;
        // Temporary files are readable for their owner only, and keep that when they are renamed.
        let mut file = tempfile::NamedTempFile::new_in(folder)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.persist(Contexts::path(folder))?;
        Ok(())
    }

    pub fn get(&self, name: &str) -> Option<&Context> {
        self.contexts.get(name)
    }

    /// The context that commands use unless they name another.
    pub fn current(&self) -> Option<(&str, &Context)> {
        let name = self.current.as_deref()?;
        Some((name, self.contexts.get(name)?))
    }

    /// Whether the current context was chosen after this file was written.
    pub fn is_chosen_after(&self, file: &Path) -> bool {
        let written = std::fs::metadata(file).and_then(|metadata| metadata.modified());
        written.map_or(true, |written| self.chosen_at > millis(written))
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &Context)> {
        self.contexts.iter().map(|(name, context)| (name.as_str(), context))
    }

    /// Adds a context, or replaces it, and makes it the current one.
    pub fn add(&mut self, name: &str, context: Context) {
        self.contexts.insert(name.to_owned(), context);
        self.choose(name);
    }

    /// Makes a context the current one. Returns whether it exists.
    pub fn choose(&mut self, name: &str) -> bool {
        let exists = self.contexts.contains_key(name);
        if exists {
            self.current = Some(name.to_owned());
            self.chosen_at = millis(SystemTime::now());
        }
        exists
    }

    /// Gives all contexts of a cluster its new fingerprint. Returns whether there was one.
    pub fn replace_authority(&mut self, old: Digest, new: Digest) -> bool {
        let mut has_found = false;
        for context in self.contexts.values_mut().filter(|it| it.authority == Some(old)) {
            (context.authority, has_found) = (Some(new), true);
        }
        has_found
    }

    /// Returns whether the context existed.
    pub fn remove(&mut self, name: &str) -> bool {
        if self.current.as_deref() == Some(name) {
            self.current = None;
        }
        self.contexts.remove(name).is_some()
    }
}

fn millis(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

/// The socket of a daemon that runs on this machine, if this user may use it. The variable of the
/// daemon for its state folder counts here, too.
#[cfg(unix)]
pub fn machine_socket() -> Option<PathBuf> {
    let folder = std::env::var_os("CONDUCT_STATE_DIR").filter(|folder| !folder.is_empty());
    let folder = folder.map_or_else(|| PathBuf::from("/var/lib/conduct"), PathBuf::from);
    let socket = folder.join("control.sock");
    // A daemon that was killed leaves its socket.
    std::os::unix::net::UnixStream::connect(&socket).is_ok().then_some(socket)
}

/// Daemons do not run on Windows.
#[cfg(not(unix))]
pub fn machine_socket() -> Option<PathBuf> {
    None
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn context(host: &str) -> Context {
        Context { hosts: vec![host.to_owned()], authority: None, token: "me.secret".to_owned() }
    }

    #[test]
    fn contexts_are_kept_in_a_file_that_only_their_owner_can_read() {
        let folder = tempfile::tempdir().expect("a folder");
        let folder = folder.path().join("new");
        let mut contexts = Contexts::read(&folder).expect("no file is no error");
        contexts.add("test", context("10.0.0.1:9005"));
        contexts.add("prod", context("10.0.0.2:9005"));
        contexts.write(&folder).expect("written");
        let mode = std::fs::metadata(Contexts::path(&folder)).expect("it exists").permissions();
        assert_eq!(mode.mode() & 0o777, 0o600);

        let mut read = Contexts::read(&folder).expect("it was written");
        assert_eq!(read.current().expect("one is chosen").0, "prod");
        assert!(read.choose("test") && !read.choose("other"));
        assert!(read.remove("test") && !read.remove("test"));
        assert!(read.current().is_none());
        assert_eq!(read.iter().count(), 1);
    }

    #[test]
    fn a_token_is_never_sent_over_the_network_in_the_clear() {
        let scheme = |host| context("").target(host).expect("a host").scheme.to_string();
        assert_eq!(scheme("127.0.0.1"), "http");
        assert_eq!(scheme("10.0.0.1"), "https");
    }
}
