use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use conduct_daemon::{
    EXIT_CONFIG, Ended, Handover, Lasting, Settings, Sockets, StopReason, Upgrades,
    forbid_core_dumps, go_back_after_crash, mark_left, refuse_left, report_error, run_node,
    start_log, write_last_error,
};

use crate::addresses::wait_for_addresses;
use crate::service::update_unit;
use crate::settings::{SettingsArgs, Sources};

/// Service managers start the daemon again.
const EXIT_PANICKED: u8 = 70;
const EXIT_TRY_AGAIN: u8 = 75;

/// systemd starts a daemon again at once, which is right after a crash and floods the log otherwise.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Run the node; the same as without a command
#[derive(Default, clap::Args)]
pub(crate) struct Args {
    /// Record inputs and effects of the node in this file; check it with: conduct-sim --check FILE
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let (options, handover) = (settings, Handover::received());
    let sources = match &handover {
        Some(it) => Sources { file: Some(it.settings_file()), ..Sources::default() },
        None => options.sources(),
    };
    let effective = sources.read()?;
    let settings = effective.settings()?;
    let _log = start_log(&settings)?;
    let ended = run_daemon(args, options, &settings, effective.listing()?, handover.as_ref());
    Ok(ended.unwrap_or_else(|error| {
        report_error(&error);
        write_last_error(&error);
        if error.is::<Lasting>() {
            return ExitCode::from(EXIT_CONFIG);
        }
        if std::env::var_os("NOTIFY_SOCKET").is_some() {
            std::thread::sleep(RETRY_PAUSE);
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
    if let Some(code) = handover.map(Handover::carry_out).transpose()?.flatten() {
        return Ok(code);
    }
    for it in crate::suspicious_settings::find(settings) {
        tracing::warn!(setting = it.setting, why = it.why, "suspicious setting");
    }
    forbid_core_dumps().context("could not switch off core dumps")?;
    refuse_left(&settings.state_dir).map_err(Lasting)?;
    // Later the file may have been replaced, and the kernel would call it deleted.
    let program = std::env::current_exe().context("this program has no path")?;
    if handover.is_none() {
        go_back_after_crash(&program, settings)?;
    }
    let installed = handover.map_or(&*program, Handover::program);
    let config = options.config.iter().flat_map(|file| ["--config".into(), file.into()]);
    let overrides = options.overrides.iter().map(|setting| format!("-D{setting}").into());
    let options = config.chain(overrides).collect();
    let upgrades = Upgrades::new(installed, settings, listing, options, update_unit);
    if !wait_for_addresses(settings) {
        return Ok(ExitCode::from(EXIT_TRY_AGAIN));
    }
    // A port that is in use ends the daemon before it touches anything else.
    let sockets = Sockets::open(settings)?;
    let runtime = tokio::runtime::Runtime::new()?;
    let node = run_node(settings, &upgrades, args.trace.as_deref(), &sockets, &program);
    let (ended, reason) = runtime.block_on(node)?;
    runtime.shutdown_background();
    if (&ended, reason) == (&Ended::Stopped, StopReason::Upgrade) {
        let kept = sockets.keep_open().context("could not keep the sockets open")?;
        match upgrades.hand_over(&kept)? {}
    }
    if matches!(ended, Ended::Stopped | Ended::Panicked) {
        sockets.store();
    }
    match ended {
        Ended::Stopped | Ended::ShutDown => Ok(ExitCode::SUCCESS),
        Ended::Left => {
            mark_left(&settings.state_dir)?;
            Ok(ExitCode::SUCCESS)
        }
        Ended::Refused(reason) => {
            Err(Lasting(anyhow::anyhow!("the cluster does not accept this node: {reason}")).into())
        }
        Ended::Panicked => Ok(ExitCode::from(EXIT_PANICKED)),
    }
}
