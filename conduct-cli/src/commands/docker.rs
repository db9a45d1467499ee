//! `conduct up --import-from-docker`: moves the volumes of a Docker Compose project to the cluster.
//!
//! GNU tar reads each volume twice: completely while Docker serves, and incrementally after it has
//! stopped. A shell on Docker's machine stops the containers, and starts them again if this process
//! dies before the cutover.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

use conduct_api::{DownQuery, ProjectRelease, ReleaseKind, ReleaseState};
use conduct_compose::Project;
use conduct_model::SortedMap;
use serde::Deserialize;

use super::node::ssh::script_command;
use super::volume::tar::{GNU_CREATE_OPTIONS, GNU_OPTIONS, Import, copy_output, find_settled};
use crate::compose::Plan;
use crate::errors::Error;
use crate::retry::retry;
use crate::session::Session;
use crate::shell::quote;
use crate::{Exit, Failure, OrFail as _, decimal_size, releases};

/// How long `up` waits for the local Docker before it deploys without a warning.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Prints a JSON array of Docker's containers, and one of its volumes.
const INSPECT: &str = r#"
fail() { echo "$1" >&2; exit 1; }
root true || fail "reading Docker's volumes needs root; run sudo -v first"
tar --version | grep -q GNU || fail "GNU tar is not installed"
info=$(root docker info --format '{{.Name}} {{.SecurityOptions}}')
[ "${info%% *}" = "$(uname -n)" ] || fail "Docker runs on ${info%% *}; name that machine as ssh://HOST, or use conduct volume import"
case $info in *rootless*|*userns*) fail "Docker remaps user IDs; use conduct volume import";; esac
ids=$(root docker ps --all --quiet)
if [ -n "$ids" ]; then root docker container inspect $ids; else echo []; fi
ids=$(root docker volume ls --quiet)
if [ -n "$ids" ]; then root docker volume inspect $ids; else echo []; fi
"#;

/// Prints a temporary directory. The first line of input stops the containers. Without a second one,
/// they are started again. It runs in its own session, so that no signal to this process reaches it.
const GUARD: &str = r#"
trap '' HUP INT TERM PIPE
dir=$(mktemp -d)
echo "$dir"
all() { command=$1; shift; [ $# = 0 ] || docker "$command" "$@" > /dev/null; }
status=0
if read -r line; then all stop "$@" && echo stopped && read -r line || { all start "$@"; status=1; }; fi
rm -rf "$dir"
exit $status
"#;

/// Makes tar list each file's metadata and quoted name in the index file.
const PASS_OPTIONS: &str =
    "--create -vv --utc --full-time --quoting-style=c --atime-preserve=system";

/// A write to a memory-mapped file updates its times only if the page was clean. The sync makes every
/// later write visible to the last pass.
const FIRST_PASS: &str = r#"
mkdir "$state"
touch --date='3 seconds ago' "$state/start"
find . ! -type d -printf '%i %p\0' > "$state/inodes"
sync --file-system .
tar -f - --index-file="$state/first" --warning=no-file-changed --warning=no-file-removed --warning=no-file-shrank . || [ $? = 1 ]
"#;

/// Writes two archives. One has the files that have changed, and lists each directory so that the
/// node deletes the rest. Its snapshot file is new but backdated, because tar would otherwise trust
/// that a renamed directory was copied. The other has the files that such a directory has put at a
/// new path, those that the indexes show to be missing, and their hard links.
const LAST_PASS: &str = r#"
tar -f /dev/null --index-file=/dev/null --warning=no-new-directory --listed-incremental="$state/snapshot" .
sed -z -i "1s/[0-9]*\$/$(stat -c %Y "$state/start")/" "$state/snapshot"
tar -f - --index-file="$state/changed" --listed-incremental="$state/snapshot" .
tar -f /dev/null --index-file="$state/all" .
find . ! -type d ! -cnewer "$state/start" -printf '%i %p\0' | sort -z > "$state/unchanged"
sort -z "$state/inodes" | comm -z -13 - "$state/unchanged" | cut -z -d ' ' -f 2- > "$state/moved"
tar -f /dev/null --index-file="$state/missing" --null --files-from="$state/moved"
volume=$PWD
cd "$state"
sed -i -E '/^d/d; s/^(\S+) +(\S+) +(\S+) +(\S+) +(\S+) +/\1 \2 \3 \4 \5 /' first changed all
sort -o sent first changed
sort all | comm -13 sent - >> missing
for round in 1 2; do grep -oE '"([^"\\]|\\.)*"' missing | grep -F -f - all | grep ^h > links || [ $? = 1 ]; cat links >> missing; done
sed -E '/^l/s/" -> ".*/"/; s/" link to "/\n/; s/^[^"]*"//; s/"$//; s/\\"/"/g' missing | sort -u > names
tar -f - --index-file=/dev/null --directory="$volume" --no-recursion --files-from="$state/names"
"#;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    name: String,
    state: ContainerState,
    config: serde_json::Value,
    mounts: Vec<Mount>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerState {
    running: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Mount {
    #[serde(rename = "Type")]
    kind: String,
    source: String,
    destination: String,
    #[serde(rename = "RW")]
    is_writable: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerVolume {
    name: String,
    driver: String,
    mountpoint: String,
    options: Option<SortedMap<String, String>>,
}

/// A Compose project on Docker.
pub(super) struct DockerProject {
    /// The SSH destination, unless Docker runs on this machine.
    host: Option<String>,
    name: String,
    /// The names of the running containers, quoted for a shell.
    running: String,
    /// The directory of each volume, keyed by its ID in the cluster, and whether it exists there.
    volumes: SortedMap<String, (String, bool)>,
}

/// Keeps the Docker project stopped. If it is dropped, Docker starts again.
pub(super) struct Guard {
    shell: Child,
    output: BufReader<ChildStdout>,
}

impl DockerProject {
    /// Finds the project on Docker, and asks before anything is replaced or left behind. Returns
    /// `None` if the project has already moved.
    pub(super) async fn find(
        host: &str,
        project: &Project,
        plan: &Plan<'_>,
        yes: bool,
        session: &mut Session<'_>,
    ) -> Result<Option<DockerProject>, Error> {
        let name = project.name.clone();
        let host = (!host.is_empty()).then(|| host.to_owned());
        let (containers, volumes) = inspect(host.as_deref())?;
        let (own, others): (Vec<_>, Vec<_>) = containers.iter().partition(|container| {
            container.config["Labels"]["com.docker.compose.project"] == *name
        });
        let running = own.iter().filter(|container| container.state.running);
        let running =
            Vec::from_iter(running.map(|container| quote(&container.name[1..]))).join(" ");

        let mut services = plan.current.iter().flat_map(|current| &current.services);
        if services.any(|service| service.scale > 0) {
            if running.is_empty() && plan.volumes.0.values().any(|volume| volume.is_imported) {
                session.output.note(format_args!(
                    "{name} has already moved. Later changes on Docker are not imported."
                ));
                return Ok(None);
            }
            let down = session.command_in(&name, "down").await;
            return Err(Failure::new(
                Exit::Rejected,
                format!("{name} already runs in the cluster"),
            )
            .hint(format_args!("To replace its data with Docker's, first run: {down}"))
            .into());
        }

        let mut found = DockerProject { host, name, running, volumes: SortedMap::new() };
        let mut losses = Vec::new();
        let mounts = |container: &Container, volume: &DockerVolume| {
            container.mounts.iter().any(|mount| mount.source == volume.mountpoint)
        };
        for (key, is_named) in named_volumes(project) {
            let source = volumes.iter().filter(|volume| {
                volume.name == format!("{}_{key}", found.name)
                    || volume.name == *key
                        && (is_named || own.iter().any(|user| mounts(user, volume)))
            });
            let Some(source) =
                source.max_by_key(|volume| own.iter().any(|user| mounts(user, volume)))
            else {
                session.output.warning(format_args!("volume {key}: Docker has no such volume"));
                continue;
            };
            if let Some(user) =
                others.iter().find(|other| other.state.running && mounts(other, source))
            {
                let message = format!(
                    "the container {} also uses the volume {}",
                    &user.name[1..],
                    source.name
                );
                return Err(Failure::new(Exit::Rejected, message).hint("Stop it first.").into());
            } else if source.driver != "local" || source.options.iter().flatten().next().is_some() {
                let message = format!("the volume {} has a driver or options", source.name);
                return Err(Failure::new(Exit::Rejected, message)
                    .hint("Copy it with conduct volume import.")
                    .into());
            }

            let id = format!("{}/{key}", found.name);
            let exists = find_settled(&id, session).await?.is_some();
            losses.extend(
                exists.then(|| format!("The data in {id} will be replaced with Docker's.")),
            );
            found.volumes.insert(id, (source.mountpoint.clone(), exists));
        }
        if own.is_empty() && found.volumes.is_empty() {
            let message =
                format!("Docker has no containers or volumes of the project {}", found.name);
            return Err(Failure::new(Exit::NotFound, message)
                .hint("Use the same project name as in docker compose ls.")
                .into());
        }

        for container in own {
            let left = container.mounts.iter().filter(|mount| !found.copies(project, mount));
            losses.extend(left.map(|mount| {
                format!("{} in {} will not be copied.", mount.destination, &container.name[1..])
            }));
        }
        session.confirm(yes || losses.is_empty(), &losses.join(" "))?;
        if yes {
            losses.iter().for_each(|loss| session.output.warning(loss));
        }
        Ok(Some(found))
    }

    /// Returns whether the cluster gets everything that a container has written to a mount.
    fn copies(&self, project: &Project, mount: &Mount) -> bool {
        let mut seeds = project
            .services
            .iter()
            .flat_map(|service| service.volumes.values())
            .flat_map(|volume| &volume.seed);
        !mount.is_writable
            || mount.kind == "tmpfs"
            || self.volumes.values().any(|(dir, _)| *dir == mount.source)
            || self.host.is_none()
                && seeds.any(|seed| Path::new(&mount.source).starts_with(&seed.path))
    }

    /// Copies the volumes, and stops Docker for the last pass.
    pub(super) async fn import(&self, session: &mut Session<'_>) -> Result<Guard, Error> {
        const CONTEXT: &str = "could not stop the Docker project";
        let script =
            format!("root setsid --wait sh -c {} sh {}", quote(GUARD.trim()), self.running);
        let mut command = script_command(self.host.as_deref(), &script);
        let mut shell = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .or_fail(Exit::Failed, CONTEXT)?;
        let output = BufReader::new(shell.stdout.take().expect("stdout is piped"));
        let mut guard = Guard { shell, output };
        let dir = guard.read_line().or_fail(Exit::Failed, CONTEXT)?;

        let mut imports = Vec::new();
        for (index, (id, (source, exists))) in self.volumes.iter().enumerate() {
            session.output.note(format_args!("volume {id}: copying from Docker"));
            let mut import = Import::start(id, *exists, None, session).await?;
            let state = format!("{dir}/{index}");
            import.send(self.read(FIRST_PASS, source, &state), session).await?;
            imports.push((id, import, self.read(LAST_PASS, source, &state)));
        }

        session.output.note(format_args!("Stopping {} on Docker", self.name));
        // The imports must send heartbeats for as long as the containers take to stop.
        let stop = move || guard.advance().and_then(|()| guard.read_line()).map(|_| guard);
        let stopped = tokio::task::spawn_blocking(stop).await.or_fail(Exit::Failed, CONTEXT)?;
        let guard = stopped.or_fail(Exit::Failed, CONTEXT)?;
        let mut complete = Vec::new();
        for (id, mut import, changes) in imports {
            let size = decimal_size(import.send(changes, session).await?);
            session.output.note(format_args!("volume {id}: copied {size} of changes"));
            complete.push(import);
        }
        for import in complete {
            let outcome = import.commit(session).await?.with_summary("Imported", "on");
            session.output.note(outcome.text);
        }
        Ok(guard)
    }

    /// Returns a function that runs a pass over `dir`, whose output is an archive. The passes keep
    /// their files in the directory `state`.
    fn read(
        &self,
        pass: &str,
        dir: &str,
        state: &str,
    ) -> impl FnOnce(&mut dyn io::Write) -> io::Result<()> + use<> {
        let script = format!(
            "export LC_ALL=C TAR_OPTIONS='{GNU_OPTIONS} {GNU_CREATE_OPTIONS} {PASS_OPTIONS}'\n\
             state={}; cd {}{pass}",
            quote(state),
            quote(dir)
        );
        let script = format!("root sh -ec {}", quote(script.trim()));
        let mut command = script_command(self.host.as_deref(), &script);
        move |archive| copy_output(&mut command, archive)
    }

    /// Removes the project from the cluster and starts Docker again, unless the deployment may still
    /// succeed.
    pub(super) async fn resume(&self, session: &mut Session<'_>) -> Result<(), Error> {
        let client = session.client()?;
        let project = retry(|| client.project(&self.name)).await?;
        if let Some(last) = project.and_then(|mut project| project.releases.pop())
            && last.kind != ReleaseKind::Down
            && matches!(last.state, ReleaseState::Deploying | ReleaseState::Succeeded)
        {
            let message = format!("release {} has not failed", last.number);
            return Err(Failure::new(Exit::Failed, message).into());
        }

        session.output.note(format_args!("Restarting {} on Docker", self.name));
        match client.remove_project(&self.name, DownQuery::default()).await {
            Err(error) if error.status() == Some(404) => {}
            release => {
                let release: ProjectRelease = release?;
                releases::follow(&self.name, release, session).await?;
            }
        }
        if !self.running.is_empty() {
            run(self.host.as_deref(), &format!("root docker start {}", self.running))?;
        }
        Ok(())
    }
}

impl Guard {
    fn read_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        let line =
            line.strip_suffix('\n').ok_or_else(|| io::Error::other("its shell has exited"))?;
        Ok(line.to_owned())
    }

    fn advance(&mut self) -> io::Result<()> {
        writeln!(self.shell.stdin.as_mut().expect("stdin is piped"))
    }

    /// Leaves Docker stopped permanently.
    pub(super) fn cut_over(mut self) -> Result<(), Failure> {
        const CONTEXT: &str =
            "lost the connection to Docker's machine, which starts the project again";
        let status =
            self.advance().and_then(|()| self.shell.wait()).or_fail(Exit::Failed, CONTEXT)?;
        if status.success() { Ok(()) } else { Err(Failure::new(Exit::Failed, CONTEXT)) }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // This closes the shell's input. Docker prints its own errors.
        let _ = self.shell.wait();
    }
}

fn run(host: Option<&str>, script: &str) -> Result<Vec<u8>, Failure> {
    const CONTEXT: &str = "could not use Docker";
    let output = script_command(host, script).output().or_fail(Exit::Failed, CONTEXT)?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    Err(Failure::new(Exit::Failed, CONTEXT)
        .details(String::from_utf8_lossy(&output.stderr).lines()))
}

fn inspect(host: Option<&str>) -> Result<(Vec<Container>, Vec<DockerVolume>), Failure> {
    let output = run(host, INSPECT)?;
    let mut json = serde_json::Deserializer::from_slice(&output);
    let lists =
        Vec::deserialize(&mut json).and_then(|first| Ok((first, Vec::deserialize(&mut json)?)));
    lists.or_fail(Exit::Failed, "could not read Docker's containers and volumes")
}

/// Returns the project's named volumes, and whether each has the same name in every project.
fn named_volumes(project: &Project) -> SortedMap<&String, bool> {
    let volumes = project.services.iter().flat_map(|service| &service.volumes);
    let named = volumes.filter(|(_, volume)| !volume.is_project_dir && volume.host_dir.is_none());
    named.map(|(name, volume)| (name, volume.is_named)).collect()
}

/// Warns about each volume that is about to start empty although the local Docker has one for it.
pub(super) async fn warn_about_empty_volumes(
    project: &Project,
    plan: &Plan<'_>,
    session: &mut Session<'_>,
) {
    let mut new = named_volumes(project);
    new.retain(|name, _| !plan.volumes.0.contains_key(*name));
    if new.is_empty() {
        return;
    }

    let mut docker = tokio::process::Command::new("docker");
    let listing = docker.args(["volume", "ls", "--quiet"]).kill_on_drop(true).output();
    // Most machines have no Docker.
    let Ok(Ok(output)) = tokio::time::timeout(LIST_TIMEOUT, listing).await else { return };
    for docker in String::from_utf8_lossy(&output.stdout).lines() {
        let is_same = |(name, is_named): &(&&String, &bool)| {
            docker == format!("{}_{name}", project.name) || **is_named && docker == **name
        };
        if let Some((name, _)) = new.iter().find(is_same) {
            session.output.warning(format_args!(
                "volume {name} starts empty, but Docker has the volume {docker}; to import its data, \
                 run conduct down, and then conduct up --import-from-docker"
            ));
        }
    }
}
