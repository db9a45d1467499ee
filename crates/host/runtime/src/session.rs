//! The daemon's side of a session: passes frames between a caller and a command or port of an instance.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use conduct_api::{SessionFrame, SessionRequest, TerminalSize};
use nix::fcntl::OFlag;
use nix::libc;
use nix::pty::{PtyMaster, grantpt, posix_openpt, ptsname_r, unlockpt};
use nix::sys::signal::Signal;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::exec::REQUEST_VARIABLE;
use crate::folder::RunFolder;
use crate::processes::signal;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// Frames that wait in each direction. Then the sender waits.
const FRAMES_MAX: usize = 4;
/// A command can leave processes that keep its output open. After its end, this much silence ends the
/// session.
const LAST_OUTPUT_TIME: Duration = Duration::from_millis(500);
/// For the caller to read the last frames and close. Closing first could discard them.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(60);

/// Frames from and to the caller.
pub(crate) struct Caller {
    input: mpsc::Receiver<SessionFrame>,
    output: mpsc::Sender<SessionFrame>,
}

/// Runs `work`, and sends its exit status or error. Drops it if the caller hangs up.
pub(crate) async fn serve<F: Future<Output = io::Result<u8>>>(
    stream: impl AsyncRead + AsyncWrite,
    work: impl FnOnce(Caller) -> F,
) {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (to_work, input) = mpsc::channel(FRAMES_MAX);
    let (output, mut to_caller) = mpsc::channel(FRAMES_MAX);
    let work = work(Caller { input, output: output.clone() });
    let working = async move {
        let last =
            work.await.map_or_else(|it| SessionFrame::Failed(it.to_string()), SessionFrame::Exit);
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
        while let Some(frame) = timeout(HEARTBEAT_INTERVAL, to_caller.recv())
            .await
            .unwrap_or(Some(SessionFrame::Heartbeat))
        {
            writer.write_all(&frame.encode()).await?;
            writer.flush().await?;
        }
        sleep(CLOSE_TIME_MAX).await;
        Ok(())
    };
    let ended = tokio::select! {
        Err(error) = working => Err(error),
        ended = reading => ended,
        ended = writing => ended,
    };
    tracing::debug!(?ended, "session ended");
}

pub(crate) async fn forward(caller: Caller, connection: TcpStream) -> io::Result<u8> {
    connection.set_nodelay(true)?;
    let (from_port, to_port) = connection.into_split();
    let receiving = async {
        send_output(from_port, SessionFrame::Data, &caller.output, None).await?;
        caller.output.send(SessionFrame::Data(Vec::new())).await.map_err(io::Error::other)
    };
    tokio::try_join!(receiving, write_input(caller.input, to_port)).map(|_| 0)
}

/// Runs a command or a copy through the helper process `enter`.
pub(crate) async fn run(
    caller: Caller,
    program: &Path,
    folder: &RunFolder,
    request: &SessionRequest,
    terminal: Option<TerminalSize>,
) -> io::Result<u8> {
    let mut command = Command::new(program);
    command.arg("enter").arg(folder.path()).env(REQUEST_VARIABLE, serde_json::to_string(request)?);
    match terminal {
        Some(size) => run_in_terminal(caller, command, size).await,
        None => run_with_pipes(caller, command).await,
    }
}

async fn run_with_pipes(caller: Caller, mut command: Command) -> io::Result<u8> {
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
    let ((stdin, stdout), stderr) = pipes.expect("all three are pipes");
    let (ended, has_ended) = watch::channel(false);
    let output = async {
        tokio::try_join!(
            Helper(child).wait(ended),
            send_output(stdout, SessionFrame::Data, &caller.output, Some(&has_ended)),
            send_output(stderr, SessionFrame::Stderr, &caller.output, Some(&has_ended)),
        )
    };
    tokio::select! {
        done = output => done.map(|(status, ..)| status),
        Err(error) = write_input(caller.input, stdin) => Err(error),
    }
}

async fn run_in_terminal(
    mut caller: Caller,
    mut command: Command,
    size: TerminalSize,
) -> io::Result<u8> {
    let (terminal, inside) = open_terminal()?;
    resize(&terminal, size)?;
    // The helper gets the master as its standard input: see `hold_caller_ends`.
    command.stdin(terminal.get_ref().try_clone()?).stdout(inside.try_clone()?).stderr(inside);
    let helper = Helper(command.spawn()?);
    // Its copies of the terminal would keep it open.
    drop(command);
    let (ended, has_ended) = watch::channel(false);
    let output = async {
        let mut buffer = vec![0; SessionFrame::CONTENT_BYTES_MAX];
        // Reading fails when the last process has closed the terminal.
        while let Ok(count @ 1..) = read_until_end(
            terminal.async_io(Interest::READABLE, |mut it| it.read(&mut buffer)),
            Some(&has_ended),
        )
        .await
        {
            let frame = SessionFrame::Data(buffer[..count].to_vec());
            caller.output.send(frame).await.map_err(io::Error::other)?;
        }
        Ok(())
    };
    let input = async {
        while let Some(frame) = caller.input.recv().await {
            match frame {
                SessionFrame::Resize(size) => resize(&terminal, size)?,
                SessionFrame::Data(mut keys) => {
                    // Keys for a terminal that is closed are dropped.
                    while let Ok(count @ 1..) =
                        terminal.async_io(Interest::WRITABLE, |mut it| it.write(&keys)).await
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
        done = async { tokio::try_join!(helper.wait(ended), output) } => Ok(done?.0),
        Err(error) = input => Err(error),
    }
}

/// Both ends are closed on exec from the first moment, because other threads start processes too.
fn open_terminal() -> io::Result<(AsyncFd<File>, File)> {
    let master: PtyMaster =
        posix_openpt(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK)?;
    grantpt(&master).and_then(|()| unlockpt(&master))?;
    let inside = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NOCTTY)
        .open(ptsname_r(&master)?)?;
    #[expect(unsafe_code, reason = "the runtime has to know the descriptor as long as it is open")]
    // SAFETY: a file has one descriptor until it is dropped.
    let master = unsafe { AsyncFd::register(File::from(OwnedFd::from(master))) }?;
    Ok((master, inside))
}

#[expect(unsafe_code, reason = "the size of a terminal is set by ioctl")]
fn resize(terminal: &AsyncFd<File>, size: TerminalSize) -> io::Result<()> {
    let size =
        libc::winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the kernel only reads `size`, which outlives the call.
    let result = unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

/// Dropped before its end, it ends its command.
struct Helper(Child);

impl Helper {
    async fn wait(mut self, ended: watch::Sender<bool>) -> io::Result<u8> {
        let status = self.0.wait().await?;
        ended.send_replace(true);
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

/// Closes `target` at the end of the input.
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
    has_ended: Option<&watch::Receiver<bool>>,
) -> io::Result<()> {
    let mut buffer = vec![0; SessionFrame::CONTENT_BYTES_MAX];
    while let count @ 1.. = read_until_end(source.read(&mut buffer), has_ended).await? {
        output.send(frame(buffer[..count].to_vec())).await.map_err(io::Error::other)?;
    }
    Ok(())
}

/// Reads 0 bytes once the command has ended and nothing more comes.
async fn read_until_end(
    read: impl Future<Output = io::Result<usize>>,
    has_ended: Option<&watch::Receiver<bool>>,
) -> io::Result<usize> {
    let silence = async {
        has_ended?.clone().wait_for(|it| *it).await.ok()?;
        sleep(LAST_OUTPUT_TIME).await;
        Some(())
    };
    tokio::select! {
        biased;
        count = read => count,
        Some(()) = silence => Ok(0),
    }
}
