//! Reads from registries. A process without the daemon's rights and keys talks to them, and gets the login
//! for one request. The daemon takes only bytes from it, and checks their digest.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::process::{ExitCode, Stdio};

use axum::http::StatusCode;
use bytes::{Bytes, BytesMut};
use conduct_api::{ImagePart, ImageSource};
use conduct_base::app::App;
use conduct_base::caller::Caller;
use conduct_base::error::{ApiError, with_causes};
use conduct_base::members::floating_addresses;
use conduct_base::settings::machine_addresses;
use conduct_base::unprivileged::unprivileged;
use conduct_client::ClientError;
use conduct_client::registry::{AddressFilter, read_part};
use conduct_model::ImageName;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStdout};
use tokio::sync::{Semaphore, SemaphorePermit};

const PIECE_BYTES: usize = 256 << 10;
const MESSAGE_BYTES_MAX: u64 = 1024;

/// The registry does not know the name.
const EXIT_MISSING: u8 = 4;

/// After that, the client pulls.
const TURN_TIME_MAX: std::time::Duration = std::time::Duration::from_secs(20);

static PROCESSES: Semaphore = Semaphore::const_new(16);

#[derive(Serialize, Deserialize)]
struct Order {
    source: ImageSource,
    part: ImagePart,
    offset: u64,
    /// Set for a scoped token, which may reach neither these addresses nor host-local ones.
    blocked_nodes: Option<Vec<IpAddr>>,
}

fn node_addresses(app: &App) -> Vec<IpAddr> {
    let view = app.node.latest_view();
    let members = view.members.values().filter_map(|member| member.address);
    let others = app.net.other_addresses().borrow().clone();
    members
        .chain(others.into_values())
        .map(|address| address.ip())
        .chain(floating_addresses(&view).map(|(ip, _)| ip))
        .chain(machine_addresses())
        .map(|ip| ip.to_canonical())
        .collect()
}

/// Whether an address leads to the node itself, to its container router, or to a cloud's metadata service.
fn is_host_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => matches!(
            ip.octets(),
            [0 | 127 | 224.., ..]
                | [169, 254, ..]
                | [198, 19, ..]
                | [168, 63, 129, 16]
                | [100, 100, 100, 200]
                | [192, 0, 0, 192]
        ),
        IpAddr::V6(ip) => {
            let is_metadata = matches!(ip.segments(), [0xfd00, 0xec2, ..] | [0xfd20, 0xce, ..]);
            ip.is_unspecified() || ip.is_loopback() || ip.is_unicast_link_local() || is_metadata
        }
    }
}

/// The process: an order on standard input, the bytes on standard output.
#[expect(clippy::print_stderr, reason = "the daemon reads it")]
pub fn pull_main() -> ExitCode {
    let pull = || {
        nix::sys::prctl::set_no_new_privs()?;
        // Other pulls have the same user, and must not read this login.
        nix::sys::prctl::set_dumpable(false)?;
        let Order { source, part, offset, blocked_nodes } =
            serde_json::from_reader(io::stdin().lock())?;
        let filter = blocked_nodes
            .map(|nodes| AddressFilter::new(move |ip| !is_host_local(ip) && !nodes.contains(&ip)));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut out = File::from(std::os::fd::AsFd::as_fd(&io::stdout()).try_clone_to_owned()?);
        runtime.block_on(read_part(source, (part, offset), filter, &mut out))?;
        anyhow::Ok(out.flush()?)
    };
    let Err(error) = pull() else { return ExitCode::SUCCESS };
    eprintln!("{}", format!("{error:#}").replace("no node answers", "no answer"));
    match error.downcast_ref::<ClientError>().and_then(ClientError::status) {
        Some(404) => ExitCode::from(EXIT_MISSING),
        _ => ExitCode::FAILURE,
    }
}

pub(super) struct Pull {
    child: Child,
    output: ChildStdout,
    _permit: SemaphorePermit<'static>,
}

fn failed(text: impl std::fmt::Display) -> ApiError {
    ApiError::new(StatusCode::FAILED_DEPENDENCY, "pull-failed", text)
}

impl Pull {
    pub(super) async fn begin(
        app: &App,
        caller: &Caller,
        source: &ImageSource,
        part: ImagePart,
        offset: u64,
    ) -> Result<Pull, ApiError> {
        source.image.parse::<ImageName>().map_err(ApiError::malformed)?;
        let blocked_nodes = (!caller.sees_all()).then(|| node_addresses(app));
        let permit = tokio::time::timeout(TURN_TIME_MAX, PROCESSES.acquire()).await;
        let _permit = permit
            .map_err(|_| failed("it is busy with other pulls"))?
            .map_err(ApiError::internal)?;
        let start = async {
            let program = File::open("/proc/self/exe")?;
            let mut command = unprivileged(&program);
            command.arg0("conductd").arg("pull").current_dir("/");
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            let mut child = command.spawn()?;
            let (mut input, output) = child.stdin.take().zip(child.stdout.take()).expect("piped");
            // With the usual size, the two processes would take turns for each 64 KiB.
            let _ = nix::fcntl::fcntl(&output, nix::fcntl::FcntlArg::F_SETPIPE_SZ(1 << 20));
            let order = Order { source: source.clone(), part, offset, blocked_nodes };
            input.write_all(&serde_json::to_vec(&order)?).await?;
            io::Result::Ok(Pull { child, output, _permit })
        };
        start.await.map_err(|error| ApiError::internal(format!("could not start to pull: {error}")))
    }

    /// `None` when all has come.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        let broken = |error: io::Error| ApiError::internal(with_causes(&error));
        let mut piece = BytesMut::with_capacity(PIECE_BYTES);
        if self.output.read_buf(&mut piece).await.map_err(broken)? > 0 {
            return Ok(Some(piece.freeze()));
        }
        let mut why = Vec::new();
        if let Some(errors) = self.child.stderr.take() {
            errors.take(MESSAGE_BYTES_MAX).read_to_end(&mut why).await.map_err(broken)?;
        }
        let (status, why) =
            (self.child.wait().await.map_err(broken)?, String::from_utf8_lossy(&why));
        match status.code() {
            Some(0) => Ok(None),
            Some(code) if code == i32::from(EXIT_MISSING) => Err(ApiError::not_found(why.trim())),
            Some(_) => Err(failed(why.trim())),
            None => Err(failed(format!("the process that pulls ended with {status}"))),
        }
    }
}
