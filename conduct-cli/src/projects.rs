//! The project that a command is about, and its services by their names in the Compose file.

use std::net::SocketAddr;

use conduct_api::{Bundle, Project, ProjectService};
use conduct_model::{SortedMap, SortedSet};

use crate::compose::{FileOptions, no_service};
use crate::errors::Error;
use crate::retry::retry;
use crate::session::{Session, variable};
use crate::{Exit, Failure, plain};

/// The default of `conduct.ingress.port`.
const INGRESS_PORT: u16 = 9000;

/// What the names on a command line mean.
pub(crate) enum Chosen {
    /// Each service comes after those that it depends on.
    Services(Project, Vec<ProjectService>),
    Bundle(Box<Bundle>),
}

/// Whose logs or events are shown.
pub(crate) struct Source {
    /// `None` for a single bundle.
    pub project: Option<(String, Vec<ProjectService>)>,
    /// The id of each release, with the name of its service.
    pub releases: SortedMap<String, String>,
}

impl Source {
    /// A name may also be that of a service which has failed or was removed.
    pub(crate) async fn of(
        names: &[String],
        with_old: bool,
        session: &mut Session<'_>,
    ) -> Result<Source, Error> {
        let (chosen, with_old) = match session.choose_with_hosts(names).await {
            Ok(chosen) => (chosen, with_old),
            Err(error) => (session.former_service(names).await.ok_or(error)?, true),
        };
        let mut source = Source { project: None, releases: SortedMap::new() };
        match chosen {
            Chosen::Bundle(it) => _ = source.releases.insert(it.bundle_id, String::new()),
            Chosen::Services(project, services) => {
                source.project = Some((project.name, services));
                source.add_releases(&session.bundles().await?, with_old);
            }
        }
        Ok(source)
    }

    /// Adds the releases that run or ran last, and returns the new ones.
    pub(crate) fn add_releases(
        &mut self,
        bundles: &[Bundle],
        with_old: bool,
    ) -> Vec<(String, String)> {
        let Some((project, services)) = &self.project else { return Vec::new() };
        let all = services.iter().flat_map(|service| {
            let releases = releases_of(project, &service.name, bundles);
            let shown = releases
                .filter(move |it| with_old || !it.is_spare || !it.bundle_executions.is_empty());
            shown.map(|it| (it.bundle_id.clone(), service.name.clone()))
        });
        let new: Vec<_> = all.filter(|(id, _)| !self.releases.contains_key(id)).collect();
        self.releases.extend(new.clone());
        new
    }

    /// Of the longest name of a service.
    pub(crate) fn width(&self) -> usize {
        self.project.iter().flat_map(|(_, all)| all).map(|it| it.name.len()).max().unwrap_or(0)
    }
}

impl Session<'_> {
    pub(crate) fn has_compose_file(&self) -> bool {
        !self.options.compose_files.is_empty() || FileOptions::has_default()
    }

    /// The name that `--project`, a variable, or the Compose file in this folder gives.
    pub(crate) async fn project_name(&mut self) -> Result<Option<String>, Error> {
        match self.options.project.clone().or_else(|| variable("COMPOSE_PROJECT_NAME")) {
            None if self.has_compose_file() => {
                FileOptions::default().project_name(self).await.map(Some)
            }
            name => Ok(name),
        }
    }

    /// The project with this name, or else that of [`Session::project_name`].
    pub(crate) async fn project(&mut self, name: Option<&str>) -> Result<Project, Error> {
        let name = match name {
            Some(name) => name.to_owned(),
            None => self.project_name().await?.ok_or_else(|| {
                Failure::new(Exit::Usage, "there is no compose.yaml in this folder")
                    .hint("Name the project: --project NAME")
                    .hint(format_args!("All projects: {}", self.command("project list")))
            })?,
        };
        let client = self.client()?;
        let project = self.answer(retry(|| client.project(&name))).await?.ok_or_else(|| {
            Failure::new(
                Exit::NotFound,
                format_args!("the cluster has no project {}", plain(&name)),
            )
            .hint(format_args!("Run its Compose file: {}", self.command("apply")))
        })?;
        self.named_project = Some(name);
        Ok(project)
    }

    /// The project of this folder or of `--project`, if the cluster has it. A name may also mean a bundle,
    /// so a Compose file that cannot be read does not stop a command.
    pub(crate) async fn present_project(&mut self) -> Result<Option<Project>, Error> {
        if self.options.project.is_some() {
            return self.project(None).await.map(Some);
        }
        match self.project_name().await {
            Ok(Some(name)) => Ok(self.client()?.project(&name).await?),
            Ok(None) => Ok(None),
            Err(error) => {
                let why = error.into_failure().message;
                let why = why.lines().next().unwrap_or_default().trim_start_matches("error: ");
                self.output.warning(format_args!("ignored the Compose file of this folder: {why}"));
                Ok(None)
            }
        }
    }

    /// The name of the bundles of a service of the present project. Any other reference stays as it is,
    /// but it must not be the beginning of a name: that could be a service of another project.
    pub(crate) async fn qualify(&mut self, reference: &str) -> Result<String, Error> {
        let Some(project) = self.present_project().await? else {
            self.check_not_declared(reference).await?;
            return Ok(reference.to_owned());
        };
        if project.services.iter().any(|it| it.name == reference) {
            let name = format!("{}-{reference}", project.name);
            self.named_project = Some(project.name);
            return Ok(name);
        }
        let all = self.client()?.bundles().await?;
        let is_whole = |it: &&Bundle| it.name() == reference || !it.name().starts_with(reference);
        // With --project, a command never reaches another one.
        let is_meant =
            |it: &&Bundle| self.options.project.is_none() || it.attributes.system == project.name;
        let found = crate::bundles::find(&all, reference);
        match found.iter().any(|it| is_whole(it) && is_meant(it)) || reference == project.name {
            true => Ok(reference.to_owned()),
            false => Err(unknown_service(&project, reference).into()),
        }
    }

    /// Fails for a service of a Compose file whose project does not run, unless a bundle has this whole name.
    async fn check_not_declared(&mut self, name: &str) -> Result<(), Error> {
        if self.has_compose_file()
            && FileOptions::default().declared(self).await.is_ok_and(|it| it.contains(&name.into()))
            && self.client()?.bundles().await?.iter().all(|it| it.name() != name)
        {
            self.project(None).await?;
        }
        Ok(())
    }

    /// The service of the present project that has this sidecar.
    pub(crate) async fn host_of(&mut self, sidecar: &str) -> Result<Option<String>, Error> {
        // The next step reports a Compose file that cannot be read.
        let Ok(Some(name)) = self.project_name().await else { return Ok(None) };
        let client = self.client()?;
        let project = self.answer(retry(|| client.project(&name))).await?;
        let mut services = project.into_iter().flat_map(|it| it.services);
        Ok(services.find(|it| it.sidecars.contains_key(sidecar)).map(|it| it.name))
    }

    /// Like [`Session::choose`], but a sidecar stands for the service in whose instances it runs.
    pub(crate) async fn choose_with_hosts(&mut self, names: &[String]) -> Result<Chosen, Error> {
        let mut hosts = Vec::new();
        for name in names {
            hosts.push(self.host_of(name).await?.unwrap_or_else(|| name.clone()));
        }
        self.choose(&hosts).await
    }

    /// Services of the present project, all of them without names. One name may also be that of a bundle,
    /// or, where no project is present, of a project.
    pub(crate) async fn choose(&mut self, names: &[String]) -> Result<Chosen, Error> {
        let project = match names {
            [name] => match self.present_project().await? {
                Some(project) if !meant(&project, name).is_empty() => project,
                present => return self.choose_other(name, present.is_some()).await,
            },
            _ => self.project(None).await?,
        };
        if let Some(name) = names.iter().find(|name| meant(&project, name).is_empty()) {
            return Err(unknown_service(&project, name).into());
        }
        self.named_project = Some(project.name.clone());
        let names: Vec<&str> = names.iter().flat_map(|it| meant(&project, it)).collect();
        let chosen =
            project.services.iter().filter(|it| names.is_empty() || names.contains(&&*it.name));
        let chosen = chosen.cloned().collect();
        Ok(Chosen::Services(project, chosen))
    }

    async fn former_service(&mut self, names: &[String]) -> Option<Chosen> {
        let [name] = names else { return None };
        let project = self.project(None).await.ok()?;
        project.releases.iter().flat_map(|it| &it.services).find(|it| it.name == *name)?;
        Some(Chosen::Services(
            project,
            vec![ProjectService { name: name.clone(), ..Default::default() }],
        ))
    }

    async fn choose_other(&mut self, name: &str, has_project: bool) -> Result<Chosen, Error> {
        let (client, name) = match has_project {
            true => (self.client()?, self.qualify(name).await?),
            false => (self.client()?, name.to_owned()),
        };
        let all = client.bundles().await?;
        if all.iter().any(|it| it.attributes.system == name)
            && all.iter().all(|it| it.name() != name)
            && let Some(project) = client.project(&name).await?
        {
            let services = project.services.clone();
            return Ok(Chosen::Services(project, services));
        }
        if !has_project {
            self.check_not_declared(&name).await?;
        }
        Ok(Chosen::Bundle(Box::new(self.one_of(&all, &name)?)))
    }

    /// What a command calls the bundles with this name: a service as the person has named it.
    pub(crate) fn label(&self, bundle_name: &str) -> String {
        let service = self
            .named_project
            .as_ref()
            .and_then(|it| bundle_name.strip_prefix(it.as_str())?.strip_prefix('-'));
        plain(service.unwrap_or(bundle_name))
    }

    /// A command line about a project. It names that, unless the folder does.
    pub(crate) async fn command_in(&mut self, project: &str, words: &str) -> String {
        let is_known = self.project_name().await.is_ok_and(|it| it.as_deref() == Some(project));
        let command = self.command(&plain(words));
        if is_known { command } else { format!("{command} --project {}", plain(project)) }
    }

    /// A command line about a release. It names the service, if that belongs to a project.
    pub(crate) async fn command_for(&mut self, verb: &str, id: &str) -> Result<String, Error> {
        let bundles = self.bundles().await?;
        if let Some(it) = bundles.iter().find(|it| it.bundle_id == id)
            && let Some(service) = it.service()
            && self.client()?.project(&it.attributes.system).await?.is_some()
        {
            return Ok(self.command_in(&it.attributes.system, &format!("{verb} {service}")).await);
        }
        Ok(self.command(&format!("{verb} {}", self.id(id))))
    }

    /// Nodes do not report the port of their ingress, so outside of a sandbox this assumes the default.
    pub(crate) async fn ingress(&mut self, bundles: &[Bundle]) -> Result<Ingress, Error> {
        let cluster = self.cluster()?;
        let domains = match bundles.iter().flat_map(domain_names).next() {
            Some(_) => cluster.client.list(conduct_api::paths::DOMAINS).await?,
            None => Vec::new(),
        };
        if let Some(url) = cluster.ingress {
            return Ok(Ingress { url, domains });
        }
        let agents = cluster.client.agents().await?;
        let best = agents.iter().min_by_key(|it| {
            (it.observed_by.is_empty(), !it.roles.iter().any(|role| role == "proxy"), it.host())
        });
        let url = format!("http://{}:{INGRESS_PORT}", best.map_or("localhost", |it| it.host()));
        Ok(Ingress { url, domains })
    }
}

/// Where callers reach services.
pub(crate) struct Ingress {
    url: String,
    domains: Vec<conduct_api::Domain>,
}

/// The hosts of a bundle that get certificates.
pub(crate) fn domain_names(bundle: &Bundle) -> impl Iterator<Item = &str> {
    let acls = bundle.bundle_config.endpoints.values().flat_map(|it| it.acls.iter().flatten());
    let rules = acls.flat_map(|acl| &acl.http).flat_map(|http| &http.requests);
    rules.filter(|it| it.options.https).filter_map(|it| it.host.as_deref())
}

/// The service with this name, or else its numbered replicas.
fn meant<'p>(project: &'p Project, name: &str) -> Vec<&'p str> {
    let all = project.services.iter().map(|it| it.name.as_str());
    let is_replica = |it: &&str| {
        it.rsplit_once('-').is_some_and(|(of, number)| of == name && number.parse::<u32>().is_ok())
    };
    match all.clone().find(|it| *it == name) {
        Some(own) => vec![own],
        None => all.filter(is_replica).collect(),
    }
}

pub(crate) fn unknown_service(project: &Project, name: &str) -> Failure {
    if let [first, ..] = meant(project, name)[..] {
        return Failure::new(Exit::Usage, plain(&format!("{name} has numbered replicas")))
            .hint(plain(&format!("Name one, such as {first}. To have more or fewer, change replicas in the file and apply.")));
    }
    if let Some(host) = project.services.iter().find(|it| it.sidecars.contains_key(name)) {
        let message = format!("{name} is a sidecar: it runs in the instances of {}", host.name);
        return Failure::new(Exit::Usage, plain(&message))
            .hint(plain(&format!("To act on both, name {}.", host.name)));
    }
    no_service(&project.name, name, project.services.iter().map(|it| it.name.as_str()))
}

/// The loaded releases of a service.
pub(crate) fn releases_of<'b>(
    project: &str,
    service: &str,
    all: &'b [Bundle],
) -> impl Iterator<Item = &'b Bundle> + use<'b> {
    let (project, name) = (project.to_owned(), format!("{project}-{service}"));
    all.iter().filter(move |it| it.attributes.system == project && it.name() == name)
}

/// The release that stands for a service. An empty one if it was removed a moment ago.
pub(crate) fn release_of(service: &ProjectService, all: &[Bundle]) -> Bundle {
    let found = all.iter().find(|it| it.bundle_id == service.bundle).cloned();
    found.unwrap_or_else(|| Bundle { bundle_id: service.bundle.clone(), ..Bundle::default() })
}

/// Where requests from outside reach a release, or only its instances on one `node`.
pub(crate) fn addresses(bundle: &Bundle, node: Option<&str>, ingress: &Ingress) -> Vec<String> {
    let (scheme, authority) = ingress.url.split_once("://").unwrap_or(("http", &ingress.url));
    let (host, http_port) = authority.rsplit_once(':').unwrap_or((authority, "80"));
    let mut all = Vec::new();
    for acl in bundle.bundle_config.endpoints.values().flat_map(|it| it.acls.iter().flatten()) {
        all.extend(acl.tcp.iter().flat_map(|it| &it.requests).map(|port| format!("{host}:{port}")));
        for rule in acl.http.iter().flat_map(|it| &it.requests) {
            let (host, path) = (
                rule.host.as_deref().unwrap_or(host),
                rule.path_beg.as_ref().or(rule.path.as_ref()),
            );
            let domain = ingress.domains.iter().find(|it| it.id == host);
            all.extend(path.map(|path| match domain {
                Some(domain) => format!("{}{}", domain.url, path.trim_end_matches('/')),
                None if rule.options.https => {
                    format!("https://{host}{}", path.trim_end_matches('/'))
                }
                None => format!("{scheme}://{host}:{http_port}{path}"),
            }));
        }
    }
    let nodes = bundle.bundle_executions.iter().map(|it| it.host.as_str());
    let nodes: SortedSet<&str> = nodes.filter(|it| node.is_none_or(|node| node == *it)).collect();
    for port in &bundle.bundle_config.ports {
        let hosts = match port.scope.as_str() {
            "node" => nodes.clone(),
            "loopback" => ["127.0.0.1"].into(),
            _ => [host].into(),
        };
        let suffix = if port.protocol == "udp" { "/udp" } else { "" };
        all.extend(hosts.into_iter().map(|host| match host.parse() {
            Ok(ip) => format!("{}{suffix}", SocketAddr::new(ip, port.published)),
            Err(_) => format!("{host}:{}{suffix}", port.published),
        }));
    }
    all
}
