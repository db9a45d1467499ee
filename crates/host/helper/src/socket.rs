//! Unix sockets at paths of any length, and file descriptor passing. The kernel limits socket paths
//! to 107 bytes, but paths in the daemon's state directory can be longer.

use std::fs::{self, File, Permissions};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use conduct_io::errors::if_found;
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use socket2::{Domain, SockAddr, Socket, Type};

const PATH_BYTES_MAX: usize = 107;
const BACKLOG_MAX: i32 = 4096;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(1));

#[derive(Clone, Copy)]
pub enum SocketKind {
    /// A stream socket. Supports large messages, but only one sender at a time.
    Stream,
    /// A `SOCK_SEQPACKET` socket, which delivers messages of up to 16 KiB atomically. Tasks can
    /// send concurrently, and the socket can be handed to another process at any time.
    Packets,
}

impl SocketKind {
    pub(crate) fn socket_type(self) -> Type {
        match self {
            SocketKind::Stream => Type::STREAM,
            SocketKind::Packets => Type::SEQPACKET,
        }
    }

    fn create_nonblocking(self) -> io::Result<Socket> {
        Socket::new(Domain::UNIX, self.socket_type().nonblocking(), None)
    }
}

/// Opens a non-blocking listener that only this user can connect to. Replaces an existing socket file.
pub fn listen(path: &Path, kind: SocketKind) -> io::Result<UnixListener> {
    if_found(fs::remove_file(path))?;

    let socket = kind.create_nonblocking()?;
    open_socket(path, |path| socket.bind(&SockAddr::unix(path)?))?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    socket.listen(BACKLOG_MAX)?;
    Ok(socket.into())
}

pub fn connect(path: &Path) -> io::Result<UnixStream> {
    open_socket(path, UnixStream::connect)
}

pub(crate) fn connect_nonblocking(path: &Path, kind: SocketKind) -> io::Result<Socket> {
    let socket = kind.create_nonblocking()?;
    open_socket(path, |path| socket.connect(&SockAddr::unix(path)?))?;
    Ok(socket)
}

/// Performs one write to a connected Unix socket and attaches the file descriptor `file`. Returns
/// the number of bytes written.
pub fn send(
    socket: BorrowedFd<'_>,
    bytes: &[u8],
    file: Option<BorrowedFd<'_>>,
) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if file.is_some() {
        let fits = control.push(SendAncillaryMessage::ScmRights(file.as_slice()));
        assert!(fits, "the control buffer holds one descriptor");
    }

    let parts = [IoSlice::new(bytes)];
    Ok(retry_on_intr(|| sendmsg(socket, &parts, &mut control, SendFlags::NOSIGNAL))?)
}

/// Performs one read from a socket. Returns the number of bytes read and the first received
/// descriptor, and closes any other descriptors.
pub fn receive(socket: BorrowedFd<'_>, bytes: &mut [u8]) -> io::Result<(usize, Option<File>)> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut parts = [IoSliceMut::new(bytes)];
    let received =
        retry_on_intr(|| recvmsg(socket, &mut parts, &mut control, RecvFlags::CMSG_CLOEXEC))?;
    if received.flags.intersects(ReturnFlags::TRUNC | ReturnFlags::CTRUNC) {
        return Err(io::Error::other("a message was truncated or lost its file descriptor"));
    }

    let file = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    Ok((received.bytes, file.map(File::from)))
}

/// Calls `open` with a path that fits in a socket address. A path that is too long is shortened by
/// referring to its directory through `/proc/self/fd`.
fn open_socket<T>(path: &Path, open: impl FnOnce(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return open(path.to_owned());
    };
    if path.as_os_str().len() <= PATH_BYTES_MAX {
        return open(path.to_owned());
    }

    let dir = File::options()
        .read(true)
        .custom_flags(nix::libc::O_PATH | nix::libc::O_DIRECTORY)
        .open(dir)?;
    let short = format!("/proc/self/fd/{}", dir.as_raw_fd());
    open(Path::new(&short).join(name))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    #[test]
    fn sockets_with_long_paths_work() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let deep = dir.path().join("x".repeat(100)).join("y".repeat(100));
        fs::create_dir_all(&deep).expect("failed to create the nested directory");

        for path in [dir.path().join("s"), deep.join("shim.sock")] {
            let listener = listen(&path, SocketKind::Stream).expect("failed to listen");
            assert!(path.exists());
            connect(&path).expect("failed to connect").write_all(b"x").expect("failed to write");
            let mut received = String::new();
            let (mut stream, _) = listener.accept().expect("failed to accept");
            stream.read_to_string(&mut received).expect("failed to read");
            assert_eq!(received, "x");
        }
    }
}
