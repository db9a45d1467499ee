//! The daemon's side of a run, exec, copy or port forwarding session. Relays data between the
//! client and a command or port in an instance.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use conduct_api::{SessionAction, SessionFrame, SessionRequest, TerminalSize};
use conduct_helper::channel::Channel;
use nix::fcntl::OFlag;
use nix::libc;
use nix::pty::{PtyMaster, grantpt, posix_openpt, ptsname_r, unlockpt};
use nix::sys::signal::Signal;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::exec::REQUEST_VARIABLE;
use crate::processes::signal;
use crate::protocol::ToClient;
use crate::run_directory::RunDir;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of messages buffered in each direction of an exec, copy or port forwarding
/// session. Beyond this, backpressure applies.
const FRAMES_MAX: usize = 4;
/// How long an exec session waits for more output after its command has exited. It cannot wait for
/// EOF, because background processes can keep the output open.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a finished exec, copy or port forwarding session waits for the client to disconnect.
/// Closing the connection first could discard output that the client has not read.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Channels to and from the client of an exec, copy or port forwarding session.
pub(crate) struct Client {
    input: mpsc::Receiver<SessionFrame>,
    output: mpsc::Sender<SessionFrame>,
}

/// Runs `work` and sends its exit status or error to the client. Cancels it if the client
/// disconnects.
pub(crate) async fn serve<F: Future<Output = io::Result<u8>>>(
    stream: impl AsyncRead + AsyncWrite,
    work: impl FnOnce(Client) -> F,
) {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (to_work, input) = mpsc::channel(FRAMES_MAX);
    let (output, mut to_client) = mpsc::channel(FRAMES_MAX);
    let work = work(Client { input, output: output.clone() });

    let working = async move {
        let last = work
            .await
            .map_or_else(|error| SessionFrame::Failed(error.to_string()), SessionFrame::Exit);
        output.send(last).await.map_err(io::Error::other)
    };

    let reading = async {
        let mut received = Vec::with_capacity(SessionFrame::CONTENT_BYTES_MAX);
        while reader.read_buf(&mut received).await? > 0 {
            while let Some(frame) = SessionFrame::take(&mut received).map_err(io::Error::other)? {
                // A command need not read its input.
                let _ = to_work.send(frame).await;
            }
        }
        io::Result::Ok(())
    };

    let writing = async {
        while let Some(frame) = timeout(HEARTBEAT_INTERVAL, to_client.recv())
            .await
            .unwrap_or(Some(SessionFrame::Heartbeat))
        {
            writer.write_all(&frame.encode()).await?;
            writer.flush().await?;
        }
        sleep(CLOSE_TIMEOUT).await;
        Ok(())
    };

    let ended = tokio::select! {
        Err(error) = working => Err(error),
        ended = reading => ended,
        ended = writing => ended,
    };
    tracing::debug!(result = ?ended, "session ended");
}

pub(crate) async fn forward(client: Client, connection: TcpStream) -> io::Result<u8> {
    connection.set_nodelay(true)?;
    let (from_port, to_port) = connection.into_split();
    let receiving = async {
        send_output(from_port, SessionFrame::Data, &client.output, None).await?;
        client.output.send(SessionFrame::Data(Vec::new())).await.map_err(io::Error::other)
    };
    tokio::try_join!(receiving, write_input(client.input, to_port)).map(|_| 0)
}

/// Serves `conduct exec` or `conduct cp` by spawning the `enter` helper process, which enters the
/// instance.
pub(crate) async fn run(
    client: Client,
    binary: &Path,
    dir: &RunDir,
    request: &SessionRequest,
    terminal: Option<TerminalSize>,
) -> io::Result<u8> {
    let mut command = Command::new(binary);
    command.arg("enter").arg(dir.path()).env(REQUEST_VARIABLE, serde_json::to_string(request)?);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    if matches!(&request.action, SessionAction::Exec { options, .. } if options.detach) {
        return run_detached(command).await;
    }
    match terminal {
        Some(size) => run_in_terminal(client, command, size).await,
        None => run_with_pipes(client, command).await,
    }
}

async fn run_detached(mut command: Command) -> io::Result<u8> {
    let mut helper = command.spawn()?;
    let mut error = String::new();
    helper.stderr.take().expect("stderr is piped").read_to_string(&mut error).await?;
    if error.is_empty() {
        Ok(0)
    } else {
        Err(io::Error::other(error.trim().trim_start_matches("error: ")))
    }
}

/// Serves `conduct run`. The shim hands over the job's standard streams, so its output bypasses the
/// log and a slow client slows the job down.
pub(crate) async fn attach(client: Client, shim: &Channel) -> io::Result<u8> {
    let lost = || io::Error::other("the job was stopped, and its exit status is unknown");
    let receive = || async { shim.receive_known::<ToClient>().await.map_err(|_| lost()) };
    let input = match receive().await? {
        (ToClient::Exited { reason, .. }, _) => {
            return Err(reason.map_or_else(lost, io::Error::other));
        }
        (_, input) => input,
    };
    let stdout = pipe::Receiver::from_file(receive().await?.1.ok_or_else(lost)?)?;
    let stderr = pipe::Receiver::from_file(receive().await?.1.ok_or_else(lost)?)?;

    let output = client.output.clone();
    let mut interruption = None;
    let exit = async {
        let (ToClient::Exited { status, reason }, _) = receive().await? else { return Err(lost()) };
        interruption = reason;
        Ok(status)
    };
    let status = match input {
        Some(master) if master.is_terminal() => {
            relay_terminal(client, register(master)?, exit).await?
        }
        Some(stdin) => {
            relay_pipes(client, pipe::Sender::from_file(stdin)?, stdout, stderr, exit).await?
        }
        // A Docker component has no stdin. Writing to this full buffer makes any input an error.
        None => {
            relay_pipes(client, io::Cursor::new(Box::<[u8]>::default()), stdout, stderr, exit)
                .await?
        }
    };

    // A job that was cut short has not succeeded, even if it exited cleanly.
    let Some(reason) = interruption else { return Ok(status) };
    let message = SessionFrame::Stderr(format!("error: {reason}\r\n").into_bytes());
    output.send(message).await.map_err(io::Error::other)?;
    Ok(status.max(1))
}

async fn run_with_pipes(client: Client, mut command: Command) -> io::Result<u8> {
    let mut child = command.spawn()?;
    let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
    let ((stdin, stdout), stderr) = pipes.expect("stdin, stdout and stderr are piped");
    relay_pipes(client, stdin, stdout, stderr, Helper(child).wait()).await
}

async fn relay_pipes(
    client: Client,
    stdin: impl AsyncWrite + Unpin,
    stdout: impl AsyncRead + Unpin,
    stderr: impl AsyncRead + Unpin,
    exit: impl Future<Output = io::Result<u8>>,
) -> io::Result<u8> {
    let (exit_sender, has_exited) = watch::channel(false);
    let output = async {
        tokio::try_join!(
            announce_exit(exit, exit_sender),
            send_output(stdout, SessionFrame::Data, &client.output, Some(&has_exited)),
            send_output(stderr, SessionFrame::Stderr, &client.output, Some(&has_exited)),
        )
    };

    tokio::select! {
        done = output => done.map(|(status, ..)| status),
        Err(error) = write_input(client.input, stdin) => Err(error),
    }
}

async fn run_in_terminal(
    client: Client,
    mut command: Command,
    size: TerminalSize,
) -> io::Result<u8> {
    let (terminal, slave) = open_terminal()?;
    resize(&terminal, size)?;
    // The helper gets the PTY master as its stdin. See `keep_client_fds_open`.
    command.stdin(terminal.get_ref().try_clone()?).stdout(slave.try_clone()?).stderr(slave);
    let helper = Helper(command.spawn()?);
    // `command` holds duplicates of the PTY descriptors, which would keep the terminal open.
    drop(command);
    relay_terminal(client, terminal, helper.wait()).await
}

async fn announce_exit(
    exit: impl Future<Output = io::Result<u8>>,
    has_exited: watch::Sender<bool>,
) -> io::Result<u8> {
    exit.await.inspect(|_| _ = has_exited.send_replace(true))
}

async fn relay_terminal(
    mut client: Client,
    terminal: AsyncFd<File>,
    exit: impl Future<Output = io::Result<u8>>,
) -> io::Result<u8> {
    let (exit_sender, has_exited) = watch::channel(false);
    let output = async {
        let mut buffer = vec![0; SessionFrame::CONTENT_BYTES_MAX];
        // Reading fails when the last process has closed the terminal.
        while let Ok(count @ 1..) = read_or_time_out(
            terminal.async_io(Interest::READABLE, |mut file| file.read(&mut buffer)),
            Some(&has_exited),
        )
        .await
        {
            let frame = SessionFrame::Data(buffer[..count].to_vec());
            client.output.send(frame).await.map_err(io::Error::other)?;
        }
        Ok(())
    };

    let input = async {
        while let Some(frame) = client.input.recv().await {
            match frame {
                SessionFrame::Resize(size) => resize(&terminal, size)?,
                SessionFrame::Data(mut keys) => {
                    // Input is discarded once the terminal is closed.
                    while let Ok(count @ 1..) =
                        terminal.async_io(Interest::WRITABLE, |mut file| file.write(&keys)).await
                    {
                        keys.drain(..count);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    };

    tokio::select! {
        done = async { tokio::try_join!(announce_exit(exit, exit_sender), output) } => Ok(done?.0),
        Err(error) = input => Err(error),
    }
}

/// Opens a PTY and returns its master and slave. Both are opened with `O_CLOEXEC`, because other
/// threads spawn processes concurrently.
fn open_terminal() -> io::Result<(AsyncFd<File>, File)> {
    let master: PtyMaster =
        posix_openpt(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK)?;
    grantpt(&master).and_then(|()| unlockpt(&master))?;
    let slave = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NOCTTY)
        .open(ptsname_r(&master)?)?;
    Ok((register(OwnedFd::from(master).into())?, slave))
}

#[expect(unsafe_code, reason = "the descriptor must stay valid while it is registered")]
fn register(master: File) -> io::Result<AsyncFd<File>> {
    // SAFETY: a `File` keeps the same open descriptor until it is dropped.
    Ok(unsafe { AsyncFd::register(master) }?)
}

#[expect(unsafe_code, reason = "the size of a terminal is set by ioctl")]
fn resize(terminal: &AsyncFd<File>, size: TerminalSize) -> io::Result<()> {
    let size =
        libc::winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the kernel only reads `size`, which outlives the call.
    let result = unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

/// The `enter` helper process that runs a user's command in an instance. Dropping this handle while
/// the helper runs sends it SIGHUP, which terminates the command.
struct Helper(Child);

impl Helper {
    async fn wait(mut self) -> io::Result<u8> {
        let status = self.0.wait().await?;
        Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)) as u8)
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id() {
            signal(pid, Signal::SIGHUP);
        }
    }
}

/// Writes the client's data frames to `target`, and closes it at the end of the input.
async fn write_input(
    mut input: mpsc::Receiver<SessionFrame>,
    mut target: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    while let Some(SessionFrame::Data(bytes)) = input.recv().await
        && !bytes.is_empty()
    {
        match target.write_all(&bytes).await {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
            written => written?,
        }
    }
    Ok(())
}

async fn send_output(
    mut source: impl AsyncRead + Unpin,
    frame: fn(Vec<u8>) -> SessionFrame,
    output: &mpsc::Sender<SessionFrame>,
    has_exited: Option<&watch::Receiver<bool>>,
) -> io::Result<()> {
    let mut buffer = vec![0; SessionFrame::CONTENT_BYTES_MAX];
    while let count @ 1.. = read_or_time_out(source.read(&mut buffer), has_exited).await? {
        output.send(frame(buffer[..count].to_vec())).await.map_err(io::Error::other)?;
    }
    Ok(())
}

/// Awaits `read`, but reports EOF if the command has exited and no data arrives within
/// [`OUTPUT_DRAIN_TIMEOUT`].
async fn read_or_time_out(
    read: impl Future<Output = io::Result<usize>>,
    has_exited: Option<&watch::Receiver<bool>>,
) -> io::Result<usize> {
    let idle = async {
        has_exited?.clone().wait_for(|exited| *exited).await.ok()?;
        sleep(OUTPUT_DRAIN_TIMEOUT).await;
        Some(())
    };
    tokio::select! {
        biased;
        count = read => count,
        Some(()) = idle => Ok(0),
    }
}
