//! The sockets that callers connect to, which outlive an upgrade of the program.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};

use crate::process::{store_socket, take_stored_sockets};
use crate::settings::Settings;

/// The socket through which `conduct` reaches the daemon on the same machine.
pub const CONTROL_SOCKET: &str = "control.sock";

/// How long systemd may take to close its copy of a socket that the new settings replace.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(3);

/// Calls the control API of the daemon of a state folder. Returns the body of a successful response.
pub fn get_from_daemon(state_dir: &Path, path: &str) -> anyhow::Result<String> {
    const TIME_MAX: Duration = Duration::from_secs(5);
    let socket = conduct_helper::socket::connect(&state_dir.join(CONTROL_SOCKET));
    let mut socket = socket.context("the daemon does not answer")?;
    socket.set_read_timeout(Some(TIME_MAX))?;
    write!(socket, "GET {path} HTTP/1.0\r\nhost: localhost\r\n\r\n")?;
    let mut response = String::new();
    socket.read_to_string(&mut response).context("the daemon does not answer")?;
    let (head, body) = response.split_once("\r\n\r\n").context("the daemon does not answer")?;
    anyhow::ensure!(head.split(' ').nth(1) == Some("200"), "{}", body.trim());
    Ok(body.to_owned())
}

/// The environment variable in which a program finds the sockets of the one before it, as in
/// `PID:control=5,status=6,locator=7`. The process number shows that they are meant for this process.
pub const SOCKETS_VARIABLE: &str = "CONDUCT_SOCKETS";

/// The sockets that callers connect to. During an upgrade, and a restart by systemd, they stay open, and
/// callers wait in the kernel's queue until the next program accepts them.
#[derive(Debug)]
pub struct Sockets {
    pub control: TcpListener,
    pub status: TcpListener,
    pub locator: TcpListener,
}

pub fn async_listener(listener: &TcpListener) -> std::io::Result<tokio::net::TcpListener> {
    let listener = listener.try_clone()?;
    listener.set_nonblocking(true)?;
    tokio::net::TcpListener::from_std(listener)
}

impl Sockets {
    /// Takes over the sockets of the program before, and opens the others.
    pub fn open(settings: &Settings) -> anyhow::Result<Sockets> {
        let variable = std::env::var(SOCKETS_VARIABLE).unwrap_or_default();
        // After an upgrade, the variables of systemd are left over from the first program.
        let mut inherited = Inherited::parse(&variable, std::process::id())
            .unwrap_or_else(|| Inherited(take_stored_sockets()));
        let patience = if inherited.0.is_empty() { Duration::ZERO } else { RELEASE_TIME_MAX };
        let mut open = |name: &str, purpose: &str, ip: IpAddr, port: u16| {
            let address = SocketAddr::new(ip, port);
            if let Some(listener) = inherited.take(name).filter(|it| is_at(it, address)) {
                return Ok(listener);
            }
            let bound = conduct_io::listener::bind(address).or_else(|_| {
                // The port may have had another purpose before.
                inherited.close_all();
                bind_within(address, patience)
            });
            bound.with_context(|| format!("could not open {address} for the {purpose}"))
        };
        let control = open("control", "control API", settings.control_ip, settings.control_port)?;
        let ip = settings.local_ip();
        let status = open("status", "status service", ip, settings.status_port)?;
        let locator = open("locator", "service locator", ip, settings.locator_port)?;
        inherited.close_all();
        Ok(Sockets { control, status, locator })
    }

    /// Keeps the sockets open for the next program in this process. Returns the value of
    /// [`SOCKETS_VARIABLE`] for it.
    pub fn keep_open(&self) -> nix::Result<String> {
        let mut parts = Vec::new();
        self.each(|name, listener| {
            fcntl(listener, FcntlArg::F_SETFD(FdFlag::empty()))?;
            parts.push(format!("{name}={}", listener.as_raw_fd()));
            Ok::<(), nix::Error>(())
        })?;
        Ok(format!("{}:{}", std::process::id(), parts.join(",")))
    }

    /// Keeps the sockets open for the next process, if systemd restarts the service.
    pub fn store(&self) {
        if let Err(error) = self.each(|name, listener| store_socket(name, listener.as_fd())) {
            tracing::warn!(%error, "ports not handed to the service manager");
        }
    }

    fn each<E>(&self, mut keep: impl FnMut(&str, &TcpListener) -> Result<(), E>) -> Result<(), E> {
        keep("control", &self.control)?;
        keep("status", &self.status)?;
        keep("locator", &self.locator)
    }
}

fn bind_within(address: SocketAddr, patience: Duration) -> std::io::Result<TcpListener> {
    let deadline = Instant::now() + patience;
    loop {
        match conduct_io::listener::bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(20));
            }
            bound => return bound,
        }
    }
}

fn is_at(listener: &TcpListener, address: SocketAddr) -> bool {
    listener.local_addr().is_ok_and(|local| {
        local.ip() == address.ip() && (address.port() == 0 || local.port() == address.port())
    })
}

/// Names and descriptors of the sockets that the program before has kept open.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Inherited(Vec<(String, RawFd)>);

impl Inherited {
    fn parse(text: &str, own_pid: u32) -> Option<Inherited> {
        let (pid, parts) = text.split_once(':')?;
        if pid.parse::<u32>().ok()? != own_pid {
            return None;
        }
        let part = |part: &str| {
            let (name, descriptor) = part.split_once('=')?;
            Some((name.to_owned(), descriptor.parse().ok()?))
        };
        let parts = parts.split(',').map(part);
        parts.collect::<Option<_>>().map(Inherited)
    }

    fn close_all(&mut self) {
        while let Some((name, _)) = self.0.first().cloned() {
            self.take(&name);
        }
    }

    fn take(&mut self, name: &str) -> Option<TcpListener> {
        let at = self.0.iter().position(|(inherited, _)| inherited == name)?;
        let (_, descriptor) = self.0.remove(at);
        #[expect(
            unsafe_code,
            reason = "a program can pass its sockets to the next only by their numbers"
        )]
        // SAFETY: the variable has the number of this process, so it was written before the exec that
        // started this program, for a socket that was kept open for it. Nothing else here knows the
        // descriptor, and it is removed from the list, so it has one owner.
        let socket = unsafe { OwnedFd::from_raw_fd(descriptor) };
        if let Err(error) = fcntl(&socket, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC)) {
            tracing::warn!(%error, name, "inherited socket not usable");
            // It is not open, so it must not be closed.
            std::mem::forget(socket);
            return None;
        }
        Some(TcpListener::from(socket))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sockets_for_this_process_are_inherited() {
        let parsed = |text| Inherited::parse(text, 7);
        let both = vec![("control".to_owned(), 5), ("status".to_owned(), 6)];
        assert_eq!(parsed("7:control=5,status=6"), Some(Inherited(both)));
        for text in ["8:control=5", "control=5", "7:control", "7:control=x", ""] {
            assert_eq!(parsed(text), None, "{text}");
        }
    }

    #[test]
    fn the_list_of_sockets_for_the_next_program_has_its_golden_bytes() {
        let listen = || TcpListener::bind("127.0.0.1:0").unwrap();
        let (control, status, locator) = (listen(), listen(), listen());
        let (a, b, c) = (control.as_raw_fd(), status.as_raw_fd(), locator.as_raw_fd());
        let expected = format!("{}:control={a},status={b},locator={c}", std::process::id());
        assert_eq!(Sockets { control, status, locator }.keep_open().unwrap(), expected);
    }

    #[test]
    fn an_inherited_socket_still_listens() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let descriptor = std::os::fd::IntoRawFd::into_raw_fd(listener);
        let mut inherited = Inherited(vec![("control".to_owned(), descriptor)]);
        let taken = inherited.take("control").unwrap();
        assert!(is_at(&taken, address));
        assert!(inherited.take("control").is_none());
        std::net::TcpStream::connect(address).unwrap();
        taken.accept().unwrap();
    }
}
