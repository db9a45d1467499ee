//! Programs that read what strangers have written, without the daemon's rights.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::PathBuf;

use anyhow::Context as _;
use conduct_model::SortedSet;
use nix::unistd::geteuid;
use tempfile::TempDir;
use tokio::process::Command;

/// Their user and group, if the daemon is root. No account and no instance has this id.
pub const UNPRIVILEGED_ID: u32 = 65_533;

/// Through the open file, the other user needs no access to the folders above the program. It gets only
/// the variables for the network, and ends with its handle.
pub fn unprivileged(program: &File) -> Command {
    const VARIABLES: [&str; 4] = ["https_proxy", "no_proxy", "ssl_cert_file", "ssl_cert_dir"];
    let is_for_network = |name: &str| VARIABLES.contains(&name.to_lowercase().as_str());
    let variables =
        std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_for_network));
    let mut command = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
    command.env_clear().envs(variables).kill_on_drop(true);
    if geteuid().is_root() {
        command.uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID);
    }
    command
}

/// A folder with these files that only this user can enter. Other users cannot enter the state folder, and /tmp
/// may be too small for an image.
pub fn home_for(user: u32, files: Vec<(PathBuf, String)>) -> anyhow::Result<TempDir> {
    let home = tempfile::Builder::new()
        .prefix("conduct-client-")
        .permissions(fs::Permissions::from_mode(0o700))
        .tempdir_in("/var/tmp")
        .context("could not make a folder in /var/tmp")?;
    let mut made = SortedSet::from([home.path().to_owned()]);
    for (name, text) in files {
        let path = home.path().join(name);
        fs::create_dir_all(path.parent().context("a file has no name")?)
            .and_then(|()| fs::write(&path, text))
            .context("could not write to /var/tmp")?;
        made.extend(path.ancestors().take_while(|it| it.starts_with(&home)).map(PathBuf::from));
    }
    // The home comes last, so that the other user cannot replace a file by a link before.
    for path in made.iter().rev().filter(|_| geteuid().is_root()) {
        chown(path, Some(user), Some(user))?;
    }
    Ok(home)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_users_cannot_read_the_credentials_of_a_helper() {
        let home =
            home_for(UNPRIVILEGED_ID, vec![("keys/account.key".into(), "key".into())]).unwrap();
        assert_eq!(home.path().metadata().unwrap().permissions().mode() & 0o077, 0);
    }
}
