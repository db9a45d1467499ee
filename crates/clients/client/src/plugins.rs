//! Programs that a user has installed: credential helpers, and resolvers for own URL schemes.

use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::time::timeout;

use crate::error::{ClientError, no_answer_within};
use crate::transfer::{ByteCounter, FILE_BYTES_MAX, PIECE_BYTES};

/// Long, because a program may ask the user for a passphrase or a second factor.
const SILENCE_MAX: Duration = Duration::from_secs(300);
const CREDENTIALS_BYTES_MAX: u64 = 1024 * 1024;

/// Runs `conduct-resolve-SCHEME URL`, and writes its output into a file.
pub async fn resolve_with_plugin(
    scheme: &str,
    url: &str,
    path: &Path,
    counter: &ByteCounter,
) -> Result<u64, ClientError> {
    let program = format!("conduct-resolve-{scheme}");
    let unwritable = |source| ClientError::File { path: path.to_owned(), action: "write", source };
    let mut file = tokio::fs::File::create(path).await.map_err(unwritable)?;
    let source = match run(&program, &[url], b"", &mut file, FILE_BYTES_MAX, counter).await {
        Ok(status) if !status.success() => io::Error::other(status.to_string()),
        Ok(_) if counter.bytes() == 0 => io::Error::other("it wrote nothing to stdout"),
        Ok(_) => return Ok(counter.bytes()),
        Err(error) => error,
    };
    Err(ClientError::Program { program, source })
}

/// Runs a program that handles credentials. Its output must never get into a message.
pub(crate) async fn call(
    program: &str,
    arguments: &[&str],
    input: &[u8],
) -> Result<(ExitStatus, Vec<u8>), ClientError> {
    let (mut output, counter) = (Vec::new(), ByteCounter::default());
    match run(program, arguments, input, &mut output, CREDENTIALS_BYTES_MAX, &counter).await {
        Ok(status) => Ok((status, output)),
        Err(source) => Err(ClientError::Program { program: program.to_owned(), source }),
    }
}

async fn run(
    program: &str,
    arguments: &[&str],
    input: &[u8],
    output: &mut (dyn AsyncWrite + Send + Unpin),
    bytes_max: u64,
    counter: &ByteCounter,
) -> io::Result<ExitStatus> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;
    let (mut stdin, mut stdout) = child.stdin.take().zip(child.stdout.take()).expect("pipes");
    let silent = |_| io::Error::other(no_answer_within(SILENCE_MAX));
    match timeout(SILENCE_MAX, stdin.write_all(input)).await.map_err(silent)? {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error),
        // A program may end without reading its input.
        _ => drop(stdin),
    }
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        let bytes = timeout(SILENCE_MAX, stdout.read(&mut piece)).await.map_err(silent)??;
        if bytes == 0 {
            output.flush().await?;
            return timeout(SILENCE_MAX, child.wait()).await.map_err(silent)?;
        }
        counter.add(bytes);
        if counter.bytes() > bytes_max {
            return Err(io::Error::other(format!("it wrote more than {bytes_max} bytes")));
        }
        output.write_all(&piece[..bytes]).await?;
    }
}
