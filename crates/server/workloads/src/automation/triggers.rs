//! Deploys the new images of triggers, after a webhook or by asking the registry.
//!
//! The daemon only finds out which image is new. It leaves the rest to `conduct deploy`, with a token
//! for this service and its system. So a trigger deploys exactly as a person does.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_access::tokens::new_token;
use conduct_access::with_secret::WithSecret as _;
use conduct_api::RegistryLogin;
use conduct_base::audit::log::Audit;
use conduct_base::caller::Author;
use conduct_base::clock;
use conduct_base::first_voter::{self, LOOK_INTERVAL, retry_delay};
use conduct_base::node::{NodeHandle, random_id};
use conduct_base::secrets_key::SecretsKey;
use conduct_client::Credentials;
use conduct_client::registry::{self, ImageName};
use conduct_model::runtime::Descriptor;
use conduct_model::{AccessRole, BundleId, Digest, Span};
use conduct_node::{AccessToken, Command, View};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};

use crate::automation::webhooks::{TagPattern, Trigger, TriggerCall, TriggerStatus};
use crate::projects::client_program::ClientProgram;

/// To pull, pack and upload an image.
const DEPLOY_SPAN_MAX: Span = Span::secs(30 * 60);
const DEPLOYS_MAX: usize = 2;
const DEPLOYED_MAX: usize = 20;
const MESSAGE_BYTES_MAX: usize = 500;

/// A webhook can arrive before its image. After so many failures it is given up.
const ATTEMPTS_MAX: u32 = 8;

struct Triggers {
    node: NodeHandle,
    key: SecretsKey,
    program: ClientProgram,
    audit: Audit,
    deploys: Semaphore,
}

pub(crate) async fn run(node: NodeHandle, key: SecretsKey, program: ClientProgram, audit: Audit) {
    let triggers = Arc::new(Triggers {
        node: node.clone(),
        key,
        program,
        audit,
        deploys: Semaphore::new(DEPLOYS_MAX),
    });
    first_voter::for_each(node, move |name, trigger| Arc::clone(&triggers).follow(name, trigger))
        .await;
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

    /// Makes a change with an entry in the audit log.
    async fn change(&self, what: String, command: Command) -> anyhow::Result<()> {
        let by = Author::TRIGGER.to_owned();
        let author = Author { by, ..Author::anyone("local", "trigger", random_id()) };
        first_voter::outcome(self.audit.change(author, what, None, command).await?)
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
            Author::TRIGGER,
            DEPLOY_SPAN_MAX,
        );
        let source = format!("docker://{}:{}@sha256:{digest}", trigger.repository, image.tag);
        let words =
            ["deploy", &source, "--replace", &old.to_string(), "--queue", "--no-wait", "--quiet"];
        let arguments = [&words.map(str::to_owned)[..], &trigger.options].concat();
        let files = vec![("config.json".into(), docker_config(&image.registry, login))];
        let created =
            format!("create token {name} with the role deploy for {}", stored.scopes.join(","));
        self.change(created, Command::set(&name, &stored)).await?;
        let answer = self.program.run(arguments, files, token, DEPLOY_SPAN_MAX).await;
        self.change(format!("revoke token {name}"), Command::delete::<AccessToken>(&name)).await?;
        match answer?.messages.into_iter().find(|it| it.level == "error") {
            Some(error) => bail!(error.message),
            None => Ok(()),
        }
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

/// The file in which Docker and `conduct` look for logins.
fn docker_config(registry: &str, login: Option<RegistryLogin>) -> String {
    let mut config = serde_json::json!({"auths": {}});
    if let Some(RegistryLogin { username, password }) = login {
        config["auths"][registry] =
            serde_json::json!({"auth": BASE64_STANDARD.encode(format!("{username}:{password}"))});
    }
    config.to_string()
}
