//! Deploys the new images of triggers, after a webhook or by asking the registry.
//!
//! The daemon only finds out which image is new. It leaves the rest to `conduct deploy`, with a token
//! for this service and its system. So the daemon never reads an image from outside, and a trigger
//! deploys exactly as a person does. If the daemon is root, that program runs as another user.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_api::{Login, RegistryLogin};
use conduct_client::Credentials;
use conduct_client::registry::{self, ImageName};
use conduct_http::{
    NodeHandle, TagPattern, Trigger, TriggerCall, TriggerStatus, WithSecret as _, new_token,
};
use conduct_model::{AccessRole, BundleId, Digest, Span};
use conduct_node::{AccessToken, Command, Descriptor, View};
use nix::unistd::geteuid;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::clock;
use crate::first_voter::{self, LOOK_INTERVAL, retry_delay};
use crate::secrets_key::SecretsKey;

/// To pull, pack and upload an image.
const DEPLOY_SPAN_MAX: Span = Span::secs(30 * 60);
const DEPLOYS_MAX: usize = 2;
const DEPLOYED_MAX: usize = 20;
const MESSAGE_BYTES_MAX: usize = 500;

/// A webhook can arrive before its image. After so many failures it is given up.
const ATTEMPTS_MAX: u32 = 8;

/// The user and group of `conduct deploy`. No account and no instance has this id.
const UNPRIVILEGED_ID: u32 = 65_533;

struct Triggers {
    node: NodeHandle,
    key: SecretsKey,
    /// The program `conduct`.
    program: PathBuf,
    /// How it reaches this node. The token is missing.
    login: Login,
    deploys: Semaphore,
}

pub(crate) async fn run(node: NodeHandle, key: SecretsKey, daemon: PathBuf, login: Login) {
    let program = daemon.with_file_name("conduct");
    let triggers = Arc::new(Triggers {
        node: node.clone(),
        key,
        program,
        login,
        deploys: Semaphore::new(DEPLOYS_MAX),
    });
    first_voter::for_each(node, |name, trigger| Arc::clone(&triggers).follow(name, trigger)).await;
}

impl Triggers {
    async fn follow(self: Arc<Triggers>, service: String, trigger: Trigger) {
        let (mut views, mut failures) = (self.node.views(), 0);
        let mut status: TriggerStatus = views.borrow().objects.get(&service).unwrap_or_default();
        let mut next_poll = trigger.poll.map(|_| Instant::now());
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            let call =
                view.objects.version::<TriggerCall>(&service).filter(|it| Some(*it) != status.call);
            let is_due = call.is_some() || next_poll.is_some_and(|at| at <= Instant::now());
            // The release to replace, and its configuration, are known only after a running rollout.
            if !is_due
                || view
                    .objects
                    .rollouts()
                    .iter()
                    .any(|it| it.request.service == service && it.ended.is_none())
            {
                sleep(LOOK_INTERVAL).await;
                tokio::select! {
                    changed = views.changed() => if changed.is_err() { return },
                    Some(()) = async { sleep_until(next_poll?).await; Some(()) } => {}
                }
                continue;
            }
            let before = status.clone();
            let tag = view
                .objects
                .get::<TriggerCall>(&service)
                .filter(|_| call.is_some())
                .and_then(|it| it.tag);
            let checked = self.check(&view, (&service, &trigger), tag, &mut status).await;
            (status.has_failed, failures) =
                (checked.is_err(), if checked.is_err() { failures + 1 } else { 0 });
            match checked {
                Ok(None) if call.is_none() && !before.has_failed && !before.message.is_empty() => {}
                Ok(message) => {
                    let last = status.deployed.last().map_or("nothing", |(tag, _)| tag);
                    status.message =
                        message.unwrap_or_else(|| format!("deployed {last}; no new image since"));
                }
                Err(error) => status.message = format!("{error:#}"),
            }
            status.message.truncate(status.message.floor_char_boundary(MESSAGE_BYTES_MAX));
            if failures == 0 || failures >= ATTEMPTS_MAX {
                (status.call, failures) = (call.or(status.call), 0);
            }
            if status != before {
                status.changed_at = clock::now().wall;
                tracing::info!(
                    service,
                    has_failed = status.has_failed,
                    "trigger: {}",
                    status.message
                );
                if let Err(error) =
                    first_voter::change(&self.node, Command::set(&service, &status)).await
                {
                    tracing::warn!(service, "could not store what a trigger did: {error:#}");
                }
            }
            next_poll = trigger
                .poll
                .and_then(|it| Instant::now().checked_add(Duration::from_millis(it.as_millis())));
            if failures > 0 {
                sleep(retry_delay(failures)).await;
            }
        }
    }

    /// Deploys the image with this tag, or else the newest, unless it was deployed before. Returns what
    /// it did, if anything.
    async fn check(
        &self,
        view: &View,
        (service, trigger): (&str, &Trigger),
        tag: Option<String>,
        status: &mut TriggerStatus,
    ) -> anyhow::Result<Option<String>> {
        let login = Trigger::secret(view, &self.key, service).and_then(|it| it.login);
        let credentials = || {
            login
                .clone()
                .map(|RegistryLogin { username, password }| Credentials { username, password })
        };
        let mut image: ImageName = trigger.repository.parse()?;
        image.tag = match tag.or(trigger.pattern.only_tag().map(str::to_owned)) {
            Some(tag) => tag,
            None => {
                let tags = registry::tags(&image, credentials()).await?.into_iter();
                let newest = tags
                    .filter(|it| trigger.pattern.matches(it))
                    .max_by(|a, b| TagPattern::compare(a, b));
                newest.with_context(|| format!("no tag of {} matches", trigger.repository))?
            }
        };
        let running = running_release(view, service).into_iter().flat_map(|(_, it)| &it.tags);
        let known = running.map(String::as_str).chain(status.deployed.iter().map(|(it, _)| &**it));
        let known = known.filter(|it| trigger.pattern.matches(it));
        if let Some(last) = known.max_by(|a, b| TagPattern::compare(a, b))
            && trigger.pattern.is_ordered()
            && TagPattern::compare(&image.tag, last).is_lt()
        {
            return Ok(Some(format!("ignored {}, which is older than {last}", image.tag)));
        }
        let digest = registry::digest(&image, credentials()).await?;
        if status.deployed.iter().any(|(_, it)| *it == digest) {
            return Ok(None);
        }
        self.deploy(service, trigger, (&image, digest), login)
            .await
            .with_context(|| format!("could not deploy {}", image.tag))?;
        status.deployed.push((image.tag.clone(), digest));
        status.deployed.drain(..status.deployed.len().saturating_sub(DEPLOYED_MAX));
        Ok(Some(format!("deployed {}", image.tag)))
    }

    /// Returns when the cluster has accepted the rollout.
    async fn deploy(
        &self,
        service: &str,
        trigger: &Trigger,
        (image, digest): (&ImageName, Digest),
        login: Option<RegistryLogin>,
    ) -> anyhow::Result<()> {
        let _permit = self.deploys.acquire().await?;
        let view = self.node.view().await?;
        let (old, descriptor) = running_release(&view, service)?;
        let name = format!("trigger-{service}");
        let (token, stored) = new_token(
            &name,
            AccessRole::Deploy,
            vec![service.to_owned(), descriptor.system.name.to_string()],
            "trigger",
            DEPLOY_SPAN_MAX,
        );
        // The other user cannot enter the state folder, and /tmp may be too small for an image.
        let home = tempfile::Builder::new()
            .prefix("conduct-trigger-")
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir_in("/var/tmp")
            .context("could not make a folder in /var/tmp")?;
        write_login(home.path(), &image.registry, login)?;
        // Through the open file, the other user needs no access to the folders above the program.
        let program = File::open(&self.program)
            .with_context(|| format!("a trigger needs the program {}", self.program.display()))?;
        let mut command =
            tokio::process::Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
        command
            .arg0("conduct")
            .arg("deploy")
            .arg(format!("docker://{}:{}@sha256:{digest}", trigger.repository, image.tag));
        command
            .args(["--replace", &old.to_string(), "--queue", "--no-wait", "--quiet"])
            .args(&trigger.options);
        let is_for_network = |name: &str| {
            ["https_proxy", "no_proxy", "ssl_cert_file", "ssl_cert_dir"]
                .contains(&name.to_lowercase().as_str())
        };
        command.env_clear().envs(
            std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_for_network)),
        );
        command
            .envs(["HOME", "TMPDIR", "DOCKER_CONFIG"].map(|name| (name, home.path())))
            .current_dir(home.path());
        command.env("CONDUCT_TOKEN", Login { token, ..self.login.clone() }.to_string());
        command.stdin(Stdio::null()).kill_on_drop(true);
        if geteuid().is_root() {
            for path in [home.path(), &home.path().join("config.json")] {
                chown(path, Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID))?;
            }
            command.uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID);
        }
        first_voter::change(&self.node, Command::set(&name, &stored)).await?;
        let output =
            timeout(Duration::from_millis(DEPLOY_SPAN_MAX.as_millis()), command.output()).await;
        first_voter::change(&self.node, Command::delete::<AccessToken>(&name)).await?;
        let output = output.with_context(|| format!("it took longer than {DEPLOY_SPAN_MAX}"))??;
        let errors = String::from_utf8_lossy(&output.stderr);
        let error = errors.lines().find_map(|it| it.strip_prefix("error: "));
        ensure!(
            output.status.success(),
            "{}",
            error.map_or_else(|| format!("conduct ended with {}", output.status), str::to_owned)
        );
        Ok(())
    }
}

/// A trigger never starts a service that an operator has stopped.
fn running_release<'v>(
    view: &'v View,
    service: &str,
) -> anyhow::Result<(BundleId, &'v Descriptor)> {
    let running = view.bundles.iter().filter(|(_, it)| it.scale() > 0);
    let running = running.filter_map(|(id, it)| {
        Some((*id, it.descriptor.as_deref().filter(|it| it.name == service)?))
    });
    match running.collect::<Vec<_>>()[..] {
        [only] => Ok(only),
        [] => bail!("{service} does not run"),
        _ => bail!("several releases of {service} run"),
    }
}

/// Writes the file in which Docker and `conduct` look for logins.
fn write_login(folder: &Path, registry: &str, login: Option<RegistryLogin>) -> std::io::Result<()> {
    let mut config = serde_json::json!({"auths": {}});
    if let Some(RegistryLogin { username, password }) = login {
        config["auths"][registry] =
            serde_json::json!({"auth": BASE64_STANDARD.encode(format!("{username}:{password}"))});
    }
    fs::write(folder.join("config.json"), config.to_string())
}
