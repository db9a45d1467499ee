//! Deployment triggers, which automatically deploy new images. A trigger learns of an image through
//! a webhook or by polling the registry.
//!
//! A new version differs from the running one only in its image (`successor.rs`). The trigger loads
//! it and writes a release of the service's project, or starts a rollout for a bundle.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use conduct_access::with_secret::WithSecret as _;
use conduct_api::{LoadQuery, RegistryCredentials, RolloutStart};
use conduct_base::app::{App, current_view};
use conduct_base::client::{Author, Client, Principal};
use conduct_base::clock;
use conduct_base::error::ApiError;
use conduct_base::first_voter::{self, RECONCILE_INTERVAL, retry_delay};
use conduct_base::node::random_id;
use conduct_base::secrets_key::SecretsKey;
use conduct_bundle::conf;
use conduct_client::registry::{self, ImageName};
use conduct_io::listener::proxy_protocol::AddressPair;
use conduct_io::tasks::spawn_blocking;
use conduct_model::errors::shorten;
use conduct_model::runtime::Descriptor;
use conduct_model::{Mount, ServiceSpec, SortedSet, SpecId};
use conduct_node::{Command, ProjectChange, View};
use conduct_storage::images::unpack::wait_until_unpacked;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::automation::successor::{Successor, to_login};
use crate::automation::webhooks::{TagPattern, Trigger, TriggerCall, TriggerStatus};
use crate::bundles::routes::read_spec;
use crate::bundles::uploads::{self, Archives};
use crate::projects::routes::change_project;
use crate::rollouts;

const CONCURRENT_DEPLOYS_MAX: usize = 2;
const HISTORY_MAX: usize = 20;
const MESSAGE_BYTES_MAX: usize = 500;
const PULL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Maximum number of attempts to handle a webhook. Retries are needed because it can arrive before
/// the image is available.
const ATTEMPTS_MAX: u32 = 8;

struct Triggers {
    app: App,
    key: SecretsKey,
    deploys: Semaphore,
}

pub(crate) async fn run(app: App, key: SecretsKey) {
    let node = app.node.clone();
    let triggers = Arc::new(Triggers { app, key, deploys: Semaphore::new(CONCURRENT_DEPLOYS_MAX) });
    first_voter::for_each(node, move |name, trigger| Arc::clone(&triggers).watch(name, trigger))
        .await;
}

impl Triggers {
    async fn watch(self: Arc<Triggers>, service: String, trigger: Trigger) {
        let mut views = self.app.node.views();
        let mut failures = 0;
        let mut status: TriggerStatus = views.borrow().objects.get(&service).unwrap_or_default();
        let mut next_poll = trigger.poll.map(|_| Instant::now());

        loop {
            let view = Arc::clone(&views.borrow_and_update());
            let call = view
                .objects
                .version::<TriggerCall>(&service)
                .filter(|version| Some(*version) != status.call);
            let is_due = call.is_some() || next_poll.is_some_and(|at| at <= Instant::now());
            if !is_due || is_deploying(&view, &service) {
                sleep(RECONCILE_INTERVAL).await;
                tokio::select! {
                    changed = views.changed() => if changed.is_err() { return },
                    Some(()) = async { sleep_until(next_poll?).await; Some(()) } => {}
                }
                continue;
            }

            let before = status.clone();
            let tag = match view.objects.get::<TriggerCall>(&service) {
                Some(pending) if call.is_some() => pending.tag,
                _ => None,
            };
            let result = self.deploy_if_new(&view, &service, &trigger, tag, &mut status).await;
            status.has_failed = result.is_err();
            failures = if result.is_err() { failures + 1 } else { 0 };
            match result {
                Ok(None) if call.is_none() && !before.has_failed && !before.message.is_empty() => {}
                Ok(message) => {
                    let last = status.deployed.last().map_or("nothing", |(tag, _)| tag);
                    status.message =
                        message.unwrap_or_else(|| format!("deployed {last}; no new image since"));
                }
                Err(error) => status.message = format!("{error:#}"),
            }
            status.message = shorten(&status.message, MESSAGE_BYTES_MAX);

            if failures == 0 || failures >= ATTEMPTS_MAX {
                status.call = call.or(status.call);
                failures = 0;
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
                    first_voter::commit(&self.app.node, Command::set(&service, &status)).await
                {
                    tracing::warn!(service, "could not store the trigger status: {error:#}");
                }
            }

            next_poll = trigger.poll.and_then(|interval| {
                Instant::now().checked_add(Duration::from_millis(interval.as_millis()))
            });
            if failures > 0 {
                sleep(retry_delay(failures)).await;
            }
        }
    }

    /// Deploys the image with `tag`, or the newest matching image, unless it has been deployed
    /// before. Returns a status message if there is something to report.
    async fn deploy_if_new(
        &self,
        view: &View,
        service: &str,
        trigger: &Trigger,
        tag: Option<String>,
        status: &mut TriggerStatus,
    ) -> anyhow::Result<Option<String>> {
        let auth = Trigger::secret(view, &self.key, service).and_then(|secret| secret.credentials);
        let credentials = || auth.clone().map(to_login);

        let mut image: ImageName = trigger.repository.parse()?;
        image.tag = match tag.or(trigger.pattern.literal_tag().map(str::to_owned)) {
            Some(tag) => tag,
            None => {
                let tags = registry::tags(&image, credentials()).await?.into_iter();
                let newest = tags
                    .filter(|candidate| trigger.pattern.matches(candidate))
                    .max_by(|a, b| TagPattern::compare(a, b));
                newest.with_context(|| format!("no tag of {} matches", trigger.repository))?
            }
        };

        let running =
            running_spec(view, service).into_iter().flat_map(|(_, descriptor)| &descriptor.tags);
        let known = running
            .map(String::as_str)
            .chain(status.deployed.iter().map(|(deployed_tag, _)| &**deployed_tag));
        let known = known.filter(|candidate| trigger.pattern.matches(candidate));
        if let Some(last) = known.max_by(|a, b| TagPattern::compare(a, b))
            && trigger.pattern.is_ordered()
            && TagPattern::compare(&image.tag, last).is_lt()
        {
            return Ok(Some(format!("ignored {}, which is older than {last}", image.tag)));
        }

        let digest = registry::digest(&image, credentials()).await?;
        if status.deployed.iter().any(|(_, deployed)| *deployed == digest) {
            return Ok(None);
        }

        image.digest = Some(digest);
        let is_new = self
            .deploy(service, trigger, &image, auth)
            .await
            .map_err(|error| anyhow!("could not deploy {}: {}", image.tag, error.text))?;
        status.deployed.push((image.tag.clone(), digest));
        status.deployed.drain(..status.deployed.len().saturating_sub(HISTORY_MAX));
        Ok(Some(if is_new {
            format!("deployed {}", image.tag)
        } else {
            format!("ignored {}, which was deployed before", image.tag)
        }))
    }

    /// Deploys `image`, and returns once the cluster has accepted it. Returns `false`
    /// instead if the service runs this image or has it in its history.
    async fn deploy(
        &self,
        service: &str,
        trigger: &Trigger,
        image: &ImageName,
        credentials: Option<RegistryCredentials>,
    ) -> Result<bool, ApiError> {
        let app = &self.app;
        let _permit = self.deploys.acquire().await.map_err(ApiError::internal)?;
        let view = current_view(app).await?;
        let (old, descriptor) = running_spec(&view, service)?;
        let client = client_for(app, descriptor);

        let old_spec = read_spec(app, &view, old).await?;
        let deployed = deployed_versions(&view, service, old);
        let successor = Successor {
            app,
            client: &client,
            view: &view,
            old,
            old_spec: &old_spec,
            deployed: &deployed,
            image,
            credentials,
        };
        let built = timeout(PULL_TIMEOUT, Box::pin(successor.build())).await;
        let built = built.map_err(|_| ApiError::conflict("pulling it timed out"))?;
        let Some(archives) = built? else { return Ok(false) };
        let new = load(app, &client, &old_spec, descriptor, archives).await?;

        let project = &descriptor.project.name;
        let stops_first = view.objects.releases(project).current().is_some_and(|(_, release)| {
            release.services.values().any(|entry| entry.spec == old && entry.plan.max_surge == 0)
        });
        wait_until_unpacked(app, &client, &new.to_string(), stops_first).await?;

        if let Some(name) = descriptor.service() {
            // Pulling takes time, and the new spec has the settings from before it.
            let change =
                ProjectChange::Deploy { service: name.to_owned(), spec: new, replaces: Some(old) };
            change_project(app, client, project.as_str(), change, None).await?;
        } else {
            // Admission makes the same check for a rollout that is not queued.
            let options = RolloutStart {
                spec_id: new.to_string(),
                replace: Some(old.to_string()),
                queue: false,
                ..trigger.rollout.clone().unwrap_or_default()
            };
            rollouts::start(app, client, &options).await?;
        }
        Ok(true)
    }
}

/// Returns all loaded versions of the service or bundle with this display name.
fn versions<'v>(view: &'v View, name: &'v str) -> impl Iterator<Item = (SpecId, &'v Descriptor)> {
    let all = view.specs.iter();
    all.filter_map(|(id, spec)| Some((*id, spec.descriptor.as_deref()?)))
        .filter(move |(_, descriptor)| descriptor.display_name() == name)
}

/// Returns whether the service's project has a release or rollout in progress.
fn is_deploying(view: &View, name: &str) -> bool {
    let rollouts = view.objects.rollouts();
    let projects = versions(view, name).map(|(_, descriptor)| &descriptor.project.name);
    SortedSet::from_iter(projects).into_iter().any(|project| {
        view.objects.releases(project).0.values().any(|release| release.finished.is_none())
            || rollouts.iter().any(|entry| entry.project == *project && entry.finished.is_none())
    })
}

/// Returns `running` and the versions in the history of the service or bundle.
fn deployed_versions(view: &View, name: &str, running: SpecId) -> Vec<SpecId> {
    let history = view.objects.specs_in_histories();
    let loaded = versions(view, name).map(|(id, _)| id);
    loaded.filter(|id| *id == running || history.contains(id)).collect()
}

/// Returns the service's running spec, or fails unless there is exactly one. This keeps a trigger
/// from starting a service that an operator has stopped.
fn running_spec<'v>(view: &'v View, name: &'v str) -> Result<(SpecId, &'v Descriptor), ApiError> {
    let is_running = |(id, descriptor): &(SpecId, &Descriptor)| {
        let releases = view.objects.releases(&descriptor.project.name);
        let current = releases.current().zip(descriptor.service());
        match current.and_then(|((_, release), service)| release.services.get(service)) {
            Some(job) if job.policies.schedule.is_some() => job.spec == *id && !job.is_stopped,
            _ => view.specs[id].scale() > 0,
        }
    };
    match Vec::from_iter(versions(view, name).filter(is_running))[..] {
        [only] => Ok(only),
        [] => Err(ApiError::conflict("the service is not running")),
        _ => Err(ApiError::conflict("several releases of the service are running")),
    }
}

/// Returns the identity of a trigger. It has the role of the administrator who created the trigger,
/// so that it can update a privileged service; [`changed_access`] keeps it from granting more.
fn client_for(app: &App, service: &Descriptor) -> Client {
    let scopes = vec![service.name.clone(), service.project.name.to_string()];
    let address = app.settings.control_address();
    let request = random_id();
    let by = Author::TRIGGER.to_owned();
    Client {
        connection: AddressPair { source: address, destination: address },
        request,
        principal: Principal { scopes, ..Principal::administrator(&by) },
        author: Author { by, ..Author::anonymous("local", "trigger", request) },
    }
}

/// Loads the successor of a version with the same privileges.
async fn load(
    app: &App,
    client: &Client,
    before: &ServiceSpec,
    descriptor: &Descriptor,
    archives: Archives,
) -> Result<SpecId, ApiError> {
    let unpacker = app.runtime.unpacker();
    let read = spawn_blocking(move || archives.spec(&unpacker).map(|spec| (spec, archives)));
    let (after, archives) = read.await.map_err(ApiError::internal)??;
    if let Some(subject) = changed_access(before, &after) {
        let text = format!("it changes the service's {subject}; deploy it manually");
        return Err(ApiError::conflict(text));
    }

    let query = LoadQuery {
        untrusted: !descriptor.is_trusted,
        scoped: descriptor.is_scoped,
        ..LoadQuery::default()
    };
    let uploader = client.with_request_id(random_id());
    Ok(uploads::store(app, uploader, query, archives, None).await?.1)
}

/// Names the first difference in what two specs may access. A registry can serve a bundle with any
/// settings, and the helper process that writes a service's archives is not trusted either.
fn changed_access(old: &ServiceSpec, new: &ServiceSpec) -> Option<&'static str> {
    let privileges = |spec: &ServiceSpec| {
        let containers = spec.components.values().map(|component| &component.container);
        let privileged = containers.filter(|container| {
            conf::extra_privilege(container).is_some()
                || container.mounts.values().any(|mount| matches!(mount, Mount::Host(_)))
        });
        Vec::from_iter(privileged.cloned())
    };
    let types = |spec: &ServiceSpec| {
        Vec::from_iter(spec.main_components().map(|(_, component)| component.file_system_type))
    };
    let host_ports = |spec: &ServiceSpec| {
        let ports = spec.endpoints().map(|(_, endpoint)| endpoint.bind_port);
        let fixed = SortedSet::from_iter(ports.filter(|port| *port != 0));
        (!conf::needs_network_namespace(spec)).then_some(fixed)
    };
    let routes = |spec: &ServiceSpec| {
        let endpoints = spec.endpoints().map(|(_, endpoint)| endpoint);
        Vec::from_iter(endpoints.filter(|endpoint| !endpoint.acls.is_empty()).cloned())
    };

    let differences = [
        ("name", old.name != new.name || old.project.name != new.project.name),
        ("components", types(old) != types(new)),
        ("privileges", privileges(old) != privileges(new)),
        ("networks", old.networking != new.networking || host_ports(old) != host_ports(new)),
        ("secrets", old.secrets != new.secrets),
        ("volumes", old.volumes() != new.volumes() || old.exclusive != new.exclusive),
        ("hostnames", old.hostnames != new.hostnames),
        // A bundle defines its own routes, which are checked against the scope of the trigger.
        ("routes", old.service.is_some() && routes(old) != routes(new)),
    ];
    differences.into_iter().find_map(|(subject, differs)| differs.then_some(subject))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONF: &str = r#"
        version = "1", name = web, compatibility-version = "1", system = shop, system-version = "1"
        nr-of-cpus = 0.1, memory = 32 MiB, disk-space = 10 MB, roles = [web], network = own
        components.web {
            description = "", file-system-type = oci-image, start-command = []
        }
    "#;

    #[test]
    fn a_new_image_cannot_change_what_the_service_may_access() {
        let read = |overlay| conf::read(CONF, Some(overlay)).descriptor.expect(overlay);
        for (overlay, expected) in [
            ("tags = [v2], components.web.environment.A = b", None),
            ("system = bank", Some("name")),
            ("network = host", Some("networks")),
            (r#"components.web.volumes.data = "/data""#, Some("volumes")),
        ] {
            assert_eq!(changed_access(&read("tags = [v1]"), &read(overlay)), expected, "{overlay}");
        }

        let plain = read("tags = [v1]");
        let mut privileged = plain.clone();
        let component = privileged.components.get_mut("web").unwrap();
        component.container.cap_add.insert("NET_ADMIN".parse().unwrap());
        assert_eq!(changed_access(&plain, &privileged), Some("privileges"));
        assert_eq!(changed_access(&privileged, &plain), Some("privileges"));
    }
}
