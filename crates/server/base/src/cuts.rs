//! `conduct.testing.cut-file`: the peers whose packets are dropped, one `ip:port` a line. A file
//! with the word `panic` makes the task that reads it panic.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use conduct_io::tasks::supervise;
use conduct_model::SortedSet;
use conduct_net::Net;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

/// Where the kernel does not report changes: a user has 128 watches for all programs.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const FILE_BYTES_MAX: u64 = 256 * 1024;

/// Cuts the peers that are named now, before a packet is sent, and follows the file from then on.
pub fn follow(file: PathBuf, net: Net) {
    tracing::warn!(file = %file.display(), "peers can be cut off by a file, which is meant for tests");
    apply(&file, &net);
    supervise("cut-file", (file, net), |(file, net)| async move {
        let (mut watch, mut last) = (watch_folder(&file), version(&file));
        apply(&file, &net);
        loop {
            let changed = match &mut watch {
                Ok(watch) => watch.read(&mut [0; 1024]).await.is_ok(),
                Err(_) => false,
            };
            if !changed {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            let current = version(&file);
            if current != last {
                last = current;
                let text = fs::read_to_string(&file).unwrap_or_default();
                assert!(text.trim() != "panic", "the cut file asks for a panic");
                apply(&file, &net);
            }
        }
    });
}

fn watch_folder(file: &Path) -> io::Result<pipe::Receiver> {
    let watch = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
    let changes = AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVE | AddWatchFlags::IN_DELETE;
    watch.add_watch(file.parent().unwrap_or(file), changes)?;
    pipe::Receiver::from_owned_fd_unchecked(watch.into())
}

fn apply(file: &Path, net: &Net) {
    match read(file) {
        Ok(peers) => {
            if !peers.is_empty() {
                tracing::info!(?peers, "peers cut off");
            }
            net.cut(peers);
        }
        Err(error) => tracing::error!(%error, file = %file.display(), "cut file not read"),
    }
}

/// Changes with the file: when it was written, its length, and its inode.
fn version(file: &Path) -> Option<(SystemTime, u64, u64)> {
    let found = fs::metadata(file).ok()?;
    Some((found.modified().ok()?, found.len(), found.ino()))
}

fn read(file: &Path) -> io::Result<SortedSet<SocketAddr>> {
    match fs::metadata(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(SortedSet::new()),
        Err(error) => return Err(error),
        Ok(found) if found.len() > FILE_BYTES_MAX => {
            return Err(io::Error::other("it is too long"));
        }
        Ok(_) => {}
    }
    let text = fs::read_to_string(file)?;
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let address = |line: &str| {
        let error = |_| io::Error::other(format!("{line:?} is not ip:port"));
        line.parse().map_err(error)
    };
    lines.map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_names_peers_and_no_file_names_none() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("cut");
        assert!(read(&file).unwrap().is_empty());
        fs::write(&file, "127.0.10.2:9004\n\n [::1]:9004 \n").unwrap();
        let peers = read(&file).unwrap();
        let expected = ["127.0.10.2:9004", "[::1]:9004"].map(|it| it.parse().unwrap());
        assert_eq!(peers, SortedSet::from(expected));
        let before = version(&file);
        fs::write(&file, "127.0.10.2\n").unwrap();
        assert!(read(&file).unwrap_err().to_string().contains("127.0.10.2"));
        assert_ne!(version(&file), before);
    }
}
