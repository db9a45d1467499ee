//! Messages between the daemon, the supervisor of the ingress, and its workers.
//!
//! Each message is one packet of a Unix socket, and can carry one file. What may be large is in such a file,
//! in memory, so the supervisor passes it on without reading it. The three can be of different versions, so
//! messages are only ever added, and unknown ones are skipped.

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Seek as _, SeekFrom, Write as _};
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use conduct_ingress::{NewCounts, Purpose, TraceSpan};
use conduct_model::{AddressRange, SortedMap, Traffic};
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

const PACKET_BYTES_MAX: usize = 16 * 1024;
const FILE_BYTES_MAX: u64 = 256 << 20;

/// What a supervisor and its workers are started with. For another one, a new supervisor takes over.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Launch {
    /// Tells builds of `conductd` apart.
    pub(super) program: String,
    pub(super) runs: PathBuf,
    pub(super) range: AddressRange,
    pub(super) settings: conduct_ingress::Settings,
    /// It does not start without these.
    pub(super) ports: SortedMap<SocketAddr, Purpose>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Message {
    /// The first message of a supervisor to whoever connects: the digest of its [`Launch`].
    Hello(String),
    /// The daemon will send routes and take reports from now on.
    Attend,
    /// With a `Routing`. Without instances, the ingress does not wait long for a daemon.
    Routes {
        has_instances: bool,
    },
    /// With a map from names to PEM.
    Certificates,
    /// With `WantedPorts`.
    WantedPorts,
    /// With a listening socket.
    Socket(SocketAddr, Purpose),
    /// With [`OpenPorts`]. It follows the new sockets.
    Ports,
    /// With the file to write to.
    AccessLog,
    Attended(bool),
    /// The worker accepts no more connections, and ends with its last one.
    Retire,
    /// The version of the routes. A worker repeats it as its sign of life.
    Applied(u64),
    /// With a [`Report`].
    Report,
    /// A worker asks for a link to the router. The answer has it, if the router runs.
    RouterLink,
    /// A new supervisor asks for sockets, routes and certificates, which end with `Ports`.
    Inherit,
    /// Then it asks for the workers, and the old one ends.
    TakeOver,
    /// With its channel.
    Worker {
        is_retired: bool,
    },
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct OpenPorts {
    pub(super) open: SortedMap<SocketAddr, Purpose>,
    pub(super) failed: SortedMap<SocketAddr, String>,
}

/// What a worker has seen since its last report.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    pub(super) counts: NewCounts,
    /// By the id of the bundle.
    pub(super) traffic: SortedMap<String, Traffic>,
    pub(super) spans: Vec<TraceSpan>,
}

/// A file in memory that nobody can change.
pub(super) fn pack(value: &impl Serialize) -> io::Result<File> {
    let mut file =
        File::from(memfd_create("ingress", MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?);
    file.write_all(&serde_json::to_vec(value)?)?;
    let seals = SealFlag::F_SEAL_WRITE | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SHRINK;
    fcntl(&file, FcntlArg::F_ADD_SEALS(seals))?;
    Ok(file)
}

pub(super) fn unpack<T: DeserializeOwned>(mut file: File) -> io::Result<T> {
    let mut bytes = vec![0; file.seek(SeekFrom::End(0))?.min(FILE_BYTES_MAX) as usize];
    // Others read the same file at the same time.
    file.read_exact_at(&mut bytes, 0)?;
    Ok(serde_json::from_slice(&bytes)?)
}

pub(super) struct Channel(AsyncFd<Socket>);

/// Calls `use_it` with an address that is short enough for the kernel, however deep the folder is.
fn with_address<T>(
    path: &Path,
    use_it: impl FnOnce(Socket, &SockAddr) -> io::Result<T>,
) -> io::Result<T> {
    let folder = File::open(path.with_file_name("."))?;
    let short = Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string());
    let address = SockAddr::unix(short.join(path.file_name().unwrap_or_default()))?;
    use_it(Socket::new(Domain::UNIX, Type::SEQPACKET.nonblocking(), None)?, &address)
}

pub(super) fn listen(path: &Path) -> io::Result<AsyncFd<Socket>> {
    with_address(path, |socket, address| {
        socket.bind(address)?;
        socket.listen(8)?;
        register(socket)
    })
}

fn register(socket: Socket) -> io::Result<AsyncFd<Socket>> {
    socket.set_nonblocking(true)?;
    #[expect(unsafe_code, reason = "the runtime has to know the descriptor as long as it is open")]
    // SAFETY: a socket has one descriptor until it is dropped.
    Ok(unsafe { AsyncFd::register(socket) }?)
}

impl Channel {
    pub(super) fn new(socket: impl Into<OwnedFd>) -> io::Result<Channel> {
        register(Socket::from(socket.into())).map(Channel)
    }

    pub(super) fn connect(path: &Path) -> io::Result<Channel> {
        with_address(path, |socket, address| {
            socket.connect(address).and_then(|()| Channel::new(socket))
        })
    }

    /// The second end is for another process.
    pub(super) fn pair() -> io::Result<(Channel, OwnedFd)> {
        let (near, far) = Socket::pair(Domain::UNIX, Type::SEQPACKET, None)?;
        Ok((Channel::new(near)?, far.into()))
    }

    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.get_ref().as_fd()
    }

    pub(super) async fn send(
        &self,
        message: &Message,
        file: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let (bytes, file) = (serde_json::to_vec(message)?, file.map(|it| it.as_raw_fd()));
        let send = |socket: &Socket| {
            let (parts, rights) =
                ([IoSlice::new(&bytes)], [ControlMessage::ScmRights(file.as_slice())]);
            Ok(sendmsg::<()>(socket.as_raw_fd(), &parts, &rights, MsgFlags::MSG_NOSIGNAL, None)
                .map(drop)?)
        };
        self.0.async_io(Interest::WRITABLE, send).await
    }

    pub(super) async fn send_with(
        &self,
        message: &Message,
        content: &impl Serialize,
    ) -> io::Result<()> {
        self.send(message, Some(pack(content)?.as_fd())).await
    }

    /// Fails when the other side has ended. Nothing is lost if the call is dropped.
    pub(super) async fn receive(&self) -> io::Result<(Message, Option<File>)> {
        let receive = |socket: &Socket| {
            // The kernel closes the files for which there is no room.
            let (mut bytes, mut space) = (vec![0; PACKET_BYTES_MAX], nix::cmsg_space!(RawFd));
            let (mut parts, flags) = ([IoSliceMut::new(&mut bytes)], MsgFlags::MSG_CMSG_CLOEXEC);
            let packet = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut space), flags)?;
            let (length, mut file) = (packet.bytes, None);
            if let Some(ControlMessageOwned::ScmRights(descriptors)) = packet.cmsgs()?.next() {
                for descriptor in descriptors {
                    #[expect(unsafe_code, reason = "nix returns received files as numbers")]
                    // SAFETY: the kernel has just created this descriptor, so nothing else owns it.
                    let received = unsafe { File::from_raw_fd(descriptor) };
                    file = Some(received);
                }
            }
            match length {
                0 => Err(io::Error::new(ErrorKind::UnexpectedEof, "the process has ended")),
                _ => Ok((serde_json::from_slice(&bytes[..length]).ok(), file)),
            }
        };
        loop {
            if let (Some(message), file) = self.0.async_io(Interest::READABLE, receive).await? {
                return Ok((message, file));
            }
        }
    }
}
