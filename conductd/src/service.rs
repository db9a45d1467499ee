//! The node of this machine as a service of systemd: its unit, its settings file, its user, its start.
//!
//! Commands mean that node unless they name another settings file or state folder.

use std::fs;
use std::io::{ErrorKind, Write};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use conduct_api::paths;
use conduct_daemon::{
    Keys, Settings, create_folder, get_from_daemon, is_first_login_pending, refuse_left,
};
use nix::unistd::{User, geteuid};

use crate::settings::{MACHINE_FILE, SettingsArgs, Sources};

const UNIT: &str = "conductd.service";
const UNIT_FILE: &str = "/etc/systemd/system/conductd.service";
const NO_ROOT_FILE: &str = "/etc/systemd/system/conductd.service.d/no-root.conf";
const USER: &str = "conduct";

const READY_TIME_MAX: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The unit for this program with these arguments.
pub(crate) fn unit(program: &Path, arguments: &[String]) -> String {
    let arguments: String = arguments.iter().map(|it| format!(" {}", quote(it))).collect();
    unit_of_words(&quote(&program.to_string_lossy()), &arguments)
}

fn unit_of_words(program: &str, arguments: &str) -> String {
    format!(include_str!("conductd.service"), program = program, arguments = arguments)
}

/// The unit of this version for a unit that some version has written for this program. `None` for a
/// unit of the operator.
fn updated_unit(old: &str, program: &Path) -> Option<String> {
    let program = quote(&program.to_string_lossy());
    let start = format!("ExecStart={program} run");
    let arguments = old.lines().find_map(|line| line.strip_prefix(&start))?;
    old.starts_with("# Upgrades replace this file").then(|| unit_of_words(&program, arguments))
}

/// Gives the service of this daemon the unit of this version, wherever a package, `install.sh` or
/// `conductd init` has put it.
pub(crate) fn update_unit(program: &Path) -> anyhow::Result<()> {
    if !geteuid().is_root() || !has_systemd() || std::env::var_os("NOTIFY_SOCKET").is_none() {
        return Ok(());
    }
    let path = systemctl(&["show", "--property=FragmentPath", "--value", UNIT])?;
    let path = path.trim();
    // The service has another name.
    if path.is_empty() {
        return Ok(());
    }
    let old = fs::read_to_string(path).with_context(|| format!("could not read {path}"))?;
    if let Some(new) = updated_unit(&old, program).filter(|new| *new != old) {
        write_file(path, &new)?;
        systemctl(&["daemon-reload"])?;
        tracing::info!(path, "unit updated");
    }
    Ok(())
}

/// One word of a command line in a unit.
fn quote(word: &str) -> String {
    let word = word.replace('%', "%%").replace('$', "$$");
    if word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-=:,%$".contains(c)) {
        return word;
    }
    format!("\"{}\"", word.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// What changes in the unit for a daemon without root. It mounts nothing for other programs, so it can
/// have a view of the file system of its own.
fn no_root_unit(state_dir: &Path) -> String {
    format!(
        "[Service]\n\
         User={USER}\n\
         CapabilityBoundingSet=\n\
         NoNewPrivileges=yes\n\
         ProtectSystem=strict\n\
         ProtectHome=read-only\n\
         PrivateTmp=yes\n\
         ReadWritePaths={}\n",
        quote(&state_dir.to_string_lossy())
    )
}

/// Options of the commands that make a machine a node.
#[derive(clap::Args)]
pub(crate) struct SetupArgs {
    /// The address at which the other nodes reach this machine [default: detected]
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Run the service as the user conduct. Instances then share that user and have no limits, and
    /// only the package manager can upgrade the program. Best for nodes with the duty core
    #[arg(long)]
    no_root: bool,
}

/// A node that is being set up.
pub(crate) struct Setup {
    pub(crate) settings: Settings,
    /// The new text of the machine's settings file. `None` for a node that its operator starts.
    file: Option<String>,
    no_root: bool,
}

impl Setup {
    /// Finds the settings and changes nothing. `detect` finds an address if no setting has one.
    pub(crate) fn plan(
        args: &SetupArgs,
        given: &SettingsArgs,
        detect: impl FnOnce() -> anyhow::Result<IpAddr>,
    ) -> anyhow::Result<Setup> {
        let mut sources = given.sources();
        let set_address = |ip: IpAddr| format!("conduct.ip=\"{ip}\"");
        if !given.means_this_machine() {
            anyhow::ensure!(
                args.address.is_none() && !args.no_root,
                "--address and --no-root are for the service of this machine\n  \
                 leave out --config and conduct.state-dir, or set conduct.ip"
            );
            return Ok(Setup { settings: given.read()?, file: None, no_root: false });
        }
        anyhow::ensure!(
            geteuid().is_root(),
            "only root can set up the service of this machine\n  \
             run the command with sudo, or try a cluster without root: sandbox run"
        );
        let old = match fs::read_to_string(MACHINE_FILE) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                sources.file = None;
                "# The settings of this node. `conductd config` shows all of them.\n".to_owned()
            }
            read => read.with_context(|| format!("could not read {MACHINE_FILE}"))?,
        };
        sources.overrides.extend(args.address.map(set_address));
        let effective = sources.read()?;
        if effective.is_default("conduct.ip") {
            sources.overrides.push(set_address(detect()?));
        }
        let is_new = Keys::of(&effective.settings()?.state_dir).refuse_existing().is_ok();
        anyhow::ensure!(
            is_new || !args.no_root || Path::new(NO_ROOT_FILE).exists(),
            "this machine is a node that runs as root, and --no-root is only for new nodes"
        );
        // The role `proxy` also switches the ingress on.
        if is_new
            && ["conduct.ingress.enabled", "conduct.roles"].map(|it| effective.is_default(it))
                == [true; 2]
        {
            sources.overrides.push("conduct.ingress.enabled=on".to_owned());
        }
        if is_new && !args.no_root && effective.is_default("conduct.ingress.public-ip") {
            sources.overrides.push(r#"conduct.ingress.public-ip="::""#.to_owned());
        }
        // The service gets neither the options nor the environment of this command.
        let text = add_lines(old, &sources.lines_beside_file()?);
        let mut draft = tempfile::NamedTempFile::new()?;
        draft.write_all(text.as_bytes())?;
        let written = Sources { file: Some(draft.path().to_owned()), ..Sources::default() }.read();
        let written = written.with_context(|| format!("could not add to {MACHINE_FILE}"))?;
        let settings = written.settings()?;
        refuse_left(&settings.state_dir)?;
        Ok(Setup { settings, file: Some(text), no_root: args.no_root })
    }

    /// Whether this is the node of this machine.
    pub(crate) fn is_machine(&self) -> bool {
        self.file.is_some()
    }

    /// Creates the state folder of a new node for the user of the service.
    pub(crate) fn create_state_dir(&self) -> anyhow::Result<()> {
        let folder = &self.settings.state_dir;
        if !self.no_root {
            return Ok(());
        }
        if User::from_name(USER)?.is_none() {
            let options = ["--system", "--user-group", "--no-create-home", "--home-dir", "/"];
            run(Command::new("useradd").args(options).args(["--shell", "/bin/false", USER]))?;
        }
        let user = User::from_name(USER)?.context("useradd has not created the user")?;
        create_folder(folder)?;
        chown(folder, Some(user.uid.as_raw()), Some(user.gid.as_raw()))
            .with_context(|| format!("could not give {} to the user {USER}", folder.display()))
    }

    pub(crate) fn write_settings(&self) -> anyhow::Result<()> {
        self.file.as_ref().map_or(Ok(()), |text| write_file(MACHINE_FILE, text))
    }

    /// Starts the service, now and at each boot, and waits until the node accepts commands. Returns
    /// `false` where the operator has to start the daemon.
    pub(crate) fn start(&self) -> anyhow::Result<bool> {
        if !self.is_machine() || !has_systemd() {
            return Ok(false);
        }
        if self.no_root {
            write_file(NO_ROOT_FILE, &no_root_unit(&self.settings.state_dir))?;
        }
        if systemctl(&["show", "--property=LoadState", "--value", UNIT])?.trim() == "not-found" {
            let program = std::env::current_exe().context("this program has no path")?;
            write_file(UNIT_FILE, &unit(&program, &[]))?;
        }
        const HINT: &str = "its log: journalctl -u conductd\n  checks: conductd doctor";
        // This also reads changed units.
        systemctl(&["enable", UNIT])?;
        if let Err(error) = systemctl(&["restart", UNIT]) {
            anyhow::bail!("the service did not start: {error}\n  {HINT}");
        }
        let deadline = Instant::now() + READY_TIME_MAX;
        while let Err(why) = check_ready(&self.settings.state_dir) {
            anyhow::ensure!(
                Instant::now() < deadline,
                "the service is not ready after {} s: {why:#}\n  {HINT}",
                READY_TIME_MAX.as_secs()
            );
            std::thread::sleep(CHECK_INTERVAL);
        }
        Ok(true)
    }
}

/// Succeeds when the node accepts commands, also with the login that `conductd init` has printed.
fn check_ready(state_dir: &Path) -> anyhow::Result<()> {
    // The daemon logs each refusal of `/readyz` as a warning, so the longest wait does not use it.
    let has_quorum = get_from_daemon(state_dir, "/metrics")?.contains("\nconduct_quarantined 0\n");
    anyhow::ensure!(has_quorum, "the node reaches no majority of the voters");
    get_from_daemon(state_dir, paths::READY)?;
    anyhow::ensure!(!is_first_login_pending(state_dir), "the cluster has not stored the login");
    Ok(())
}

/// In HOCON the last line for a setting wins, so what the operator has written stays as it is.
fn add_lines(mut text: String, lines: &[String]) -> String {
    for line in lines {
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        if text.lines().last() != Some(line) {
            text += &format!("{line}\n");
        }
    }
    text
}

/// Replaces a file as a whole. A new one can be read by everybody, an old one keeps its owner and mode.
fn write_file(path: &str, text: &str) -> anyhow::Result<()> {
    let write = || {
        let folder = Path::new(path).parent().unwrap_or(Path::new("/"));
        fs::create_dir_all(folder)?;
        if fs::read_to_string(path).is_ok_and(|old| old == text) {
            return Ok(());
        }
        let mut file = tempfile::NamedTempFile::new_in(folder)?;
        file.write_all(text.as_bytes())?;
        let old = fs::metadata(path).ok();
        chown(file.path(), old.as_ref().map(MetadataExt::uid), old.as_ref().map(MetadataExt::gid))?;
        let mode = old.map_or(fs::Permissions::from_mode(0o644), |it| it.permissions());
        file.as_file().set_permissions(mode)?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        fs::File::open(folder)?.sync_all()
    };
    write().with_context(|| format!("could not write {path}"))
}

fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Whether the service starts at boot. `None` on a machine without systemd.
pub(crate) fn is_enabled() -> Option<bool> {
    has_systemd().then(|| systemctl(&["is-enabled", UNIT]).is_ok())
}

/// For a node that has left: its daemon would fail at each boot.
pub(crate) fn disable() -> anyhow::Result<()> {
    if is_enabled() == Some(true) {
        systemctl(&["disable", UNIT])?;
        // A pattern is no error where the unit does not exist.
        systemctl(&["stop", "conductd-instances.*"])?;
    }
    match fs::remove_file(NO_ROOT_FILE) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("could not remove {NO_ROOT_FILE}")),
    }
}

fn systemctl(arguments: &[&str]) -> anyhow::Result<String> {
    run(Command::new("systemctl").args(arguments).env_remove("NOTIFY_SOCKET"))
}

fn run(command: &mut Command) -> anyhow::Result<String> {
    let name = command.get_program().display().to_string();
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("could not run {name}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{name}: {}", said.lines().next().unwrap_or("failed"));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_reads_each_argument_as_it_was_given() {
        let arguments = ["--config", "/etc/a b.conf", "-Dconduct.roles=[\"a\"]", "-Dx=5%$HOME"];
        let unit = unit("/usr/bin/conductd".as_ref(), &arguments.map(str::to_owned));
        let quoted = r#"--config "/etc/a b.conf" "-Dconduct.roles=[\"a\"]" -Dx=5%%$$HOME"#;
        for start in ["ExecStart=/usr/bin/conductd run", "ExecReload=/usr/bin/conductd upgrade"] {
            assert!(unit.contains(&format!("\n{start} {quoted}\n")), "{unit}");
        }
    }

    #[test]
    fn an_update_keeps_the_arguments_of_a_unit_and_leaves_that_of_an_operator_alone() {
        let program = Path::new("/opt/a b/conductd");
        let new = unit(program, &["--config".to_owned(), "/etc/a b.conf".to_owned()]);
        let old = new.replace("OOMPolicy=continue\n", "");
        assert_eq!(updated_unit(&old, program), Some(new));
        assert_eq!(updated_unit(old.split_once('\n').unwrap().1, program), None);
        assert_eq!(updated_unit(&old, "/usr/bin/conductd".as_ref()), None);
    }

    #[test]
    fn settings_are_added_below_those_of_the_operator() {
        let lines = ["conduct.ip = \"10.0.0.1\"".to_owned()];
        let text = add_lines("conduct { duty = core } # mine".to_owned(), &lines);
        assert_eq!(text, "conduct { duty = core } # mine\nconduct.ip = \"10.0.0.1\"\n");
        assert_eq!(add_lines(text.clone(), &lines), text);
    }
}
