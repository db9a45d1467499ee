//! `conduct ps`: lists service instances across all nodes.

use conduct_api::{Bundle, Project, ProjectService};
use conduct_model::display_name;
use serde_json::{Value, json};

use crate::bundles::host_sort_key;
use crate::errors::Error;
use crate::projects::{Ingress, Selection, addresses, release_of, releases_of};
use crate::session::Session;
use crate::{Exit, Failure, Table, sanitize, times};

/// List service instances across all nodes
///
/// Outside a project directory, lists the instances of all projects.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct ps web")]
pub(crate) struct Args {
    /// Only show these services, or the services of the named project
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Accepted for Docker Compose compatibility; stopped services are always listed.
    #[arg(short = 'a', long = "all", hide = true)]
    _all: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let is_cluster_wide = args.services.is_empty() && session.project_name().await?.is_none();
    let selected: Vec<(Project, Vec<ProjectService>)> = if is_cluster_wide {
        let projects = session.client()?.projects().await?;
        projects.into_iter().map(|project| (project.clone(), project.services)).collect()
    } else {
        match session.select_with_hosts(&args.services).await? {
            Selection::Services(project, services) => vec![(project, services)],
            Selection::Bundle(bundle) => vec![find_service(&bundle, session).await?],
        }
    };
    let bundles = session.bundles().await?;
    let ingress = session.ingress(&bundles).await?;

    let headings =
        ["PROJECT", "SERVICE", "INSTANCE", "IMAGE", "NODE", "STATE", "UP", "IP", "ADDRESSES"];
    let first_column = usize::from(!is_cluster_wide);
    let mut table = Table::new(&headings[first_column..]);
    let mut documents = Vec::new();
    for (project, services) in &selected {
        for service in services {
            for row in instance_rows(project, service, &bundles, &ingress) {
                let text = |key: &str| row[key].as_str().unwrap_or_default().to_owned();
                let addresses =
                    row["addresses"].as_array().into_iter().flatten().filter_map(Value::as_str);
                let cells = [
                    text("project"),
                    text("service"),
                    session.instance_id(&text("id")),
                    text("image"),
                    text("host"),
                    text("state"),
                    times::uptime(&text("startedAt")).unwrap_or_default(),
                    text("ip"),
                    addresses.collect::<Vec<_>>().join(" "),
                ];
                table.row(&cells[first_column..]);
                documents.push(row);
            }
        }
    }

    let ids = documents
        .iter()
        .filter(|row| row["sidecarOf"].is_null())
        .filter_map(|row| row["id"].as_str());
    let text = if session.output.quiet {
        ids.map(|id| session.instance_id(id) + "\n").collect()
    } else {
        table.text()
    };
    session.show(&text, &json!(documents))?;

    super::cluster::warn_if_quarantined(session).await?;
    for (project, services) in &selected {
        for (service, problem) in
            services.iter().filter_map(|service| Some((service, problem(service, &bundles)?)))
        {
            let why_command = session.command(&format!(
                "why {}",
                session.label(&display_name(&project.name, &service.name))
            ));
            session.hint(sanitize(&format!("{}: {problem}. Details: {why_command}", service.name)));
        }
        let last = project.releases.last();
        let reverted = last.and_then(|last| {
            project.releases.iter().find(|release| Some(release.number) == last.reverts)
        });
        if let Some(release) = reverted.or(last).filter(|release| {
            release.ended_at.is_none()
                || release.monitoring == Some(conduct_api::MonitoringState::Failed)
        }) {
            session.hint(sanitize(&format!(
                "Release {} of {}: {}",
                release.number, project.name, release.message
            )));
        }
    }
    Ok(Exit::Done)
}

/// Returns what is wrong with a service, including crashes that are not a crash loop yet.
fn problem(service: &ProjectService, bundles: &[Bundle]) -> Option<String> {
    service.problem.clone().or_else(|| {
        let release = bundles.iter().find(|bundle| bundle.bundle_id == service.bundle)?;
        let failure = release.last_failure.as_ref()?;
        (service.ready + release.completed < service.scale).then(|| failure.reason.clone())
    })
}

async fn find_service(
    bundle: &Bundle,
    session: &mut Session<'_>,
) -> Result<(Project, Vec<ProjectService>), Error> {
    let name = sanitize(&bundle.display_name());
    let project = session.client()?.project(&bundle.attributes.system).await?;
    let found = project.and_then(|project| {
        let service = project
            .services
            .iter()
            .find(|service| bundle.service() == Some(&service.name))?
            .clone();
        Some((project, vec![service]))
    });
    let failure =
        Failure::new(Exit::NotFound, format_args!("{name} is not a service of a project"));
    Ok(found.ok_or(
        failure.hint(format_args!("Details: {}", session.command(&format!("info {name}")))),
    )?)
}

/// Returns one row per instance of `service`, plus one per sidecar of each instance. A service
/// without instances gets placeholder rows.
fn instance_rows(
    project: &Project,
    service: &ProjectService,
    bundles: &[Bundle],
    ingress: &Ingress,
) -> Vec<Value> {
    let row = |release: &Bundle, node: Option<&str>, state: &str| {
        let has_crashed = state == "starting" && release.last_failure.is_some();
        let applied = project.releases.iter().flat_map(|entry| &entry.services);
        let applied = applied
            .filter(|entry| entry.bundle == release.bundle_id)
            .find_map(|entry| entry.image.as_ref());
        json!({
            "project": project.name,
            "service": service.name,
            "release": release.bundle_id,
            "image": applied.or(service.image.as_ref()),
            "state": if has_crashed { "restarting" } else { state },
            "addresses": addresses(release, node, ingress),
        })
    };

    let releases = releases_of(&project.name, &service.name, bundles);
    let mut instances: Vec<_> = releases
        .flat_map(|release| {
            release.bundle_executions.iter().map(move |instance| (release, instance))
        })
        .collect();
    instances.sort_by_key(|(_, instance)| host_sort_key(&instance.host));
    let rows = instances.into_iter().map(|(release, instance)| {
        let mut row = row(
            release,
            Some(&instance.host),
            if instance.state == "running" && !instance.is_active {
                "not ready"
            } else {
                &instance.state
            },
        );
        row["id"] = json!(instance.instance);
        row["host"] = json!(instance.host);
        row["startedAt"] = json!(instance.start_time);
        row["ip"] = json!(instance.address);
        row
    });
    let mut rows: Vec<Value> = rows.collect();
    if rows.is_empty() {
        rows.push(row(&release_of(service, bundles), None, &service.state.to_string()));
    }

    let main_rows = rows.clone();
    for (name, image) in &service.sidecars {
        rows.extend(main_rows.iter().cloned().map(|mut row| {
            row["service"] = json!(name);
            row["image"] = json!(image);
            row["sidecarOf"] = json!(service.name);
            row
        }));
    }
    rows
}
