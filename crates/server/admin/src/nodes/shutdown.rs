//! Tells a shutdown of the machine from a stop of the service. systemd sends SIGTERM for both, but only
//! the first one ends the instances.

use std::process::Stdio;
use std::time::Duration;

use conduct_base::process::notify_service_manager;
use conduct_base::state_dir::StateDir;
use tokio::process::Command;

use crate::nodes::admin::{self, AdminRequest, Outcome};

/// The node limits a shutdown by the grace periods of its instances. systemd forces one after 30 minutes.
const SHUTDOWN_TIME_MAX: Duration = Duration::from_secs(25 * 60);

/// Call this after SIGTERM. If the machine shuts down, the node stops its instances and then ends by
/// itself, so this returns only if that fails.
pub async fn follow_machine(state_dir: &StateDir) {
    if !is_machine_stopping().await {
        return;
    }
    tracing::info!("machine shuts down, instances stop");
    let micros = SHUTDOWN_TIME_MAX.as_micros();
    notify_service_manager(&format!("STOPPING=1\nEXTEND_TIMEOUT_USEC={micros}"));
    let state_dir = state_dir.path().to_owned();
    let report = |left| {
        notify_service_manager(&format!("STATUS=Instances that still run: {left}"));
        Ok(())
    };
    let request =
        move || admin::ask_daemon(&state_dir, AdminRequest::Shutdown, SHUTDOWN_TIME_MAX, report);
    let error = match conduct_io::tasks::spawn_blocking(request).await {
        Ok(Ok(Outcome::Done)) => return std::future::pending().await,
        Ok(Ok(Outcome::TimedOut(left))) => format!("{left} are left after {SHUTDOWN_TIME_MAX:?}"),
        Ok(Err(error)) => format!("{error:#}"),
        Err(error) => error.to_string(),
    };
    tracing::error!(error, "could not stop the instances in order");
}

async fn is_machine_stopping() -> bool {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return false;
    }
    let mut ask = Command::new("systemctl");
    ask.arg("is-system-running").env_remove("NOTIFY_SOCKET").stdin(Stdio::null());
    match ask.output().await {
        Ok(answer) => answer.stdout.trim_ascii() == b"stopping",
        Err(error) => {
            tracing::warn!(%error, "could not ask systemd whether the machine shuts down");
            false
        }
    }
}
