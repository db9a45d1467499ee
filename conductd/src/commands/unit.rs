use std::io::Write;
use std::process::ExitCode;

use anyhow::Context;

use crate::process::stdout;
use crate::settings::SettingsArgs;

/// Print a systemd unit for this program with these settings
#[derive(clap::Args)]
pub(crate) struct Args {}

pub(crate) fn run(settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let program = std::env::current_exe().context("this program has no path")?;
    let program = program.display();
    let mut arguments = String::new();
    if let Some(config) = &settings.config {
        arguments += &format!(" --config {}", config.display());
    }
    for setting in &settings.overrides {
        arguments += &format!(" '-D{setting}'");
    }
    // Instances live longer than the daemon: systemd must end only the daemon (KillMode), and leave the
    // control groups below the service to it (Delegate). 78 is a wrong configuration.
    write!(
        stdout(),
        "[Unit]\n\
         Description=A node of a conduct cluster\n\
         After=network-online.target\n\
         Wants=network-online.target\n\
         StartLimitIntervalSec=0\n\
         \n\
         [Service]\n\
         Type=notify\n\
         ExecStart={program} run{arguments}\n\
         ExecReload={program} upgrade{arguments}\n\
         KillMode=process\n\
         Delegate=yes\n\
         Restart=always\n\
         RestartSec=200ms\n\
         RestartPreventExitStatus=78\n\
         WatchdogSec=10\n\
         OOMScoreAdjust=-900\n\
         LimitNOFILE=65536\n\
         TasksMax=infinity\n\
         \n\
         [Install]\n\
         WantedBy=multi-user.target\n"
    )?;
    Ok(ExitCode::SUCCESS)
}
