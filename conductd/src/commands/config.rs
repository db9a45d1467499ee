use std::io::Write;
use std::process::ExitCode;

use conduct_daemon::{NEED_RESTART, stdout};

use crate::settings::{self, SettingsArgs};

/// Show the current settings, and where each was set
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Show the settings (the default)
    #[arg(long)]
    show: bool,
    /// Print the documentation of all settings instead
    #[arg(long, conflicts_with = "show")]
    reference: bool,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let mut out = stdout();
    if args.reference {
        out.write_all(reference().as_bytes())?;
        return Ok(ExitCode::SUCCESS);
    }
    let effective = settings.sources().read()?;
    // Fails where they cannot be used.
    effective.settings()?;
    out.write_all(effective.listing()?.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

/// `docs/reference/settings.md`.
fn reference() -> String {
    let mut page = String::from(
        "# Settings of `conductd`\n\n\
         Settings are read from a HOCON file (`--config FILE`, by default `/etc/conduct.conf`), the \
         environment, and the command line (`-Dsetting=value`); the later wins. \
         `conductd config` shows the current ones and \
         where each was set. Unknown settings are errors. `conductd reload` applies a changed file, \
         except for the settings that need a restart.\n\n\
         | setting | default | environment | meaning |\n|---|---|---|---|\n",
    );
    for setting in settings::all() {
        page.push_str(&format!(
            "| `{}` | `{}` | `{}` | {}{} |\n",
            setting.path,
            setting.default,
            setting.variable(),
            setting.help,
            if NEED_RESTART.contains(&setting.path) {
                " **A change needs a restart.**"
            } else {
                ""
            }
        ));
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_page_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/settings.md");
        let page = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            page == reference(),
            "update it with: cargo run -p conductd -- config --reference > docs/reference/settings.md"
        );
    }
}
