use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use conduct_daemon::{
    EXIT_CONFIG, Handover, LoopExit, PermanentError, Settings, Sockets, StopReason, Upgrades,
    disable_core_dumps, ensure_not_left, mark_left, report_error, restored_settings,
    roll_back_after_crash, run_node, start_log, write_fatal_error,
};

use crate::addresses::wait_for_addresses;
use crate::service::update_unit;
use crate::settings::{SettingsArgs, Sources};

/// Exit status after a panic. Service managers restart the daemon on this status.
const EXIT_PANICKED: u8 = 70;
const EXIT_TRY_AGAIN: u8 = 75;

/// Delay before exiting on a transient error. systemd restarts the daemon immediately, which suits
/// a crash but would flood the log on a recurring error.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Run the node (the default command)
#[derive(Default, clap::Args)]
pub(crate) struct Args {
    /// Record the inputs and outputs of the node's state machine to a file; verify it with:
    /// conduct-sim --check FILE
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let options = settings;
    let handover = Handover::from_env();
    let fallback = match &handover {
        Some(received) => Some(received.settings_file()),
        None => restored_settings(|| options.read().ok())?,
    };
    let sources = match fallback {
        Some(file) => Sources { file: Some(file), ..Sources::default() },
        None => options.sources(),
    };
    let effective = sources.read()?;
    let settings = effective.settings()?;
    let _log = start_log(&settings)?;

    let result = run_daemon(args, options, &settings, effective.listing()?, handover.as_ref());
    Ok(result.unwrap_or_else(|error| {
        report_error(&error);
        write_fatal_error(&error);
        if error.is::<PermanentError>() {
            return ExitCode::from(EXIT_CONFIG);
        }
        if std::env::var_os("NOTIFY_SOCKET").is_some() {
            std::thread::sleep(RETRY_DELAY);
        }
        ExitCode::from(EXIT_TRY_AGAIN)
    }))
}

fn run_daemon(
    args: &Args,
    options: &SettingsArgs,
    settings: &Settings,
    listing: String,
    handover: Option<&Handover>,
) -> anyhow::Result<ExitCode> {
    if let Some(code) = handover.map(Handover::run_stage).transpose()?.flatten() {
        return Ok(code);
    }

    for warning in crate::suspicious_settings::find(settings) {
        tracing::warn!(setting = warning.setting, message = warning.message, "suspicious setting");
    }
    disable_core_dumps().context("could not disable core dumps")?;
    ensure_not_left(&settings.state_dir).map_err(PermanentError)?;

    // Resolve the path now: once an upgrade replaces the binary, the kernel reports it as deleted.
    let binary = std::env::current_exe().context("could not locate the conductd binary")?;
    if handover.is_none() {
        roll_back_after_crash(&binary, settings)?;
    }

    let installed = handover.map_or(&*binary, Handover::binary);
    let config = options.config.iter().flat_map(|file| ["--config".into(), file.into()]);
    let overrides = options.overrides.iter().map(|setting| format!("-D{setting}").into());
    let options = config.chain(overrides).collect();
    let upgrades = Upgrades::new(installed, settings, listing, options, update_unit);

    if !wait_for_addresses(settings) {
        return Ok(ExitCode::from(EXIT_TRY_AGAIN));
    }

    // Bind first, so that a port conflict stops the daemon before it changes any state.
    let sockets = Sockets::open(settings)?;
    let runtime = tokio::runtime::Runtime::new()?;
    let node = run_node(settings, &upgrades, args.trace.as_deref(), &sockets, &binary);
    let (outcome, reason) = runtime.block_on(node)?;
    runtime.shutdown_background();

    if (&outcome, reason) == (&LoopExit::Stopped, StopReason::Upgrade) {
        let open_sockets = sockets.keep_open().context("could not keep the sockets open")?;
        match upgrades.hand_over(&open_sockets)? {}
    }
    if matches!(outcome, LoopExit::Stopped | LoopExit::Panicked) {
        sockets.store();
    }

    match outcome {
        LoopExit::Stopped | LoopExit::ShutDown => Ok(ExitCode::SUCCESS),
        LoopExit::Left => {
            mark_left(&settings.state_dir)?;
            Ok(ExitCode::SUCCESS)
        }
        LoopExit::Rejected(reason) => {
            Err(PermanentError(anyhow::anyhow!("the cluster rejected this node: {reason}")).into())
        }
        LoopExit::Panicked => Ok(ExitCode::from(EXIT_PANICKED)),
    }
}
