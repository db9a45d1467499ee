//! [`listen`] and [`connect`] for Unix sockets at paths of any length. The kernel accepts at most
//! 107 bytes, but a state folder can be deeper.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use socket2::{Domain, SockAddr, Socket, Type};

const PATH_BYTES_MAX: usize = 107;

pub fn listen(path: &Path) -> io::Result<UnixListener> {
    open_socket(path, UnixListener::bind)
}

pub fn connect(path: &Path) -> io::Result<UnixStream> {
    open_socket(path, UnixStream::connect)
}

/// Fails if the listener's queue is full. The stream does not block.
pub fn connect_without_waiting(path: &Path) -> io::Result<UnixStream> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    open_socket(path, |path| socket.connect(&SockAddr::unix(path)?))?;
    Ok(socket.into())
}

/// If the path is too long, the folder is named by a file descriptor.
fn open_socket<T>(path: &Path, open: impl FnOnce(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
        return open(path.to_owned());
    };
    if path.as_os_str().len() <= PATH_BYTES_MAX {
        return open(path.to_owned());
    }
    let folder = File::options()
        .read(true)
        .custom_flags(nix::libc::O_PATH | nix::libc::O_DIRECTORY)
        .open(folder)?;
    let short = format!("/proc/self/fd/{}", folder.as_raw_fd());
    open(Path::new(&short).join(name))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    #[test]
    fn sockets_with_long_paths_work() {
        let folder = tempfile::tempdir().expect("a folder");
        let deep = folder.path().join("x".repeat(100)).join("y".repeat(100));
        std::fs::create_dir_all(&deep).expect("made");
        for path in [folder.path().join("s"), deep.join("shim.sock")] {
            let listener = listen(&path).expect("it listens");
            assert!(path.exists());
            connect(&path).expect("reached").write_all(b"x").expect("written");
            let mut received = String::new();
            let (mut stream, _) = listener.accept().expect("somebody is there");
            stream.read_to_string(&mut received).expect("read");
            assert_eq!(received, "x");
        }
    }
}
