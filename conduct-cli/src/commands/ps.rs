//! `conduct ps`

use conduct_api::{Bundle, Project, ProjectService};
use serde_json::{Value, json};

use crate::bundles::by_address;
use crate::errors::Error;
use crate::projects::{Chosen, Ingress, addresses, release_of, releases_of};
use crate::session::Session;
use crate::{Exit, Failure, Table, plain, times};

/// List the instances of services, on all nodes
///
/// Outside the folder of a project, it lists those of all projects.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct ps web")]
pub(crate) struct Args {
    /// Only these services, or the services of the project with this name
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Stopped services are always listed.
    #[arg(short = 'a', long = "all", hide = true)]
    _all: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let is_cluster = args.services.is_empty() && session.project_name().await?.is_none();
    let chosen: Vec<(Project, Vec<ProjectService>)> = if is_cluster {
        let all = session.client()?.projects().await?;
        all.into_iter().map(|it| (it.clone(), it.services)).collect()
    } else {
        match session.choose_with_hosts(&args.services).await? {
            Chosen::Services(project, services) => vec![(project, services)],
            Chosen::Bundle(bundle) => vec![service_of(&bundle, session).await?],
        }
    };
    let bundles = session.bundles().await?;
    let ingress = session.ingress(&bundles).await?;
    let headings =
        ["PROJECT", "SERVICE", "INSTANCE", "IMAGE", "NODE", "STATE", "UP", "IP", "ADDRESSES"];
    let first = usize::from(!is_cluster);
    let (mut table, mut documents) = (Table::new(&headings[first..]), Vec::new());
    for (project, services) in &chosen {
        for service in services {
            for it in rows(project, service, &bundles, &ingress) {
                let text = |key: &str| it[key].as_str().unwrap_or_default().to_owned();
                let addresses =
                    it["addresses"].as_array().into_iter().flatten().filter_map(Value::as_str);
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
                table.row(&cells[first..]);
                documents.push(it);
            }
        }
    }
    let ids =
        documents.iter().filter(|it| it["sidecarOf"].is_null()).filter_map(|it| it["id"].as_str());
    let text = if session.output.quiet {
        ids.map(|it| session.instance_id(it) + "\n").collect()
    } else {
        table.text()
    };
    session.show(&text, &json!(documents))?;
    super::cluster::warn_of_quarantine(session).await?;
    for (project, services) in &chosen {
        for (service, problem) in services.iter().filter_map(|it| Some((it, it.problem.as_ref()?)))
        {
            let why = session.command(&format!(
                "why {}",
                session.label(&format!("{}-{}", project.name, service.name))
            ));
            session.hint(plain(&format!("{}: {problem}. Details: {why}", service.name)));
        }
        if let Some(release) = project.releases.last().filter(|it| it.ended_at.is_none()) {
            session.hint(plain(&format!(
                "Release {} of {}: {}",
                release.number, project.name, release.message
            )));
        }
    }
    Ok(Exit::Done)
}

async fn service_of(
    bundle: &Bundle,
    session: &mut Session<'_>,
) -> Result<(Project, Vec<ProjectService>), Error> {
    let (name, project) =
        (plain(bundle.name()), session.client()?.project(&bundle.attributes.system).await?);
    let found = project.and_then(|project| {
        let service =
            project.services.iter().find(|it| it.name == bundle.attributes.system_version)?.clone();
        Some((project, vec![service]))
    });
    let failure = Failure::new(Exit::NotFound, format_args!("{name} is no service of a project"));
    Ok(found.ok_or(
        failure.hint(format_args!("See it: {}", session.command(&format!("info {name}")))),
    )?)
}

/// One for each instance, and for each of its sidecars. A service without instances has them all the same.
fn rows(
    project: &Project,
    service: &ProjectService,
    bundles: &[Bundle],
    ingress: &Ingress,
) -> Vec<Value> {
    let row = |release: &Bundle, node: Option<&str>, state: &str| {
        let applied = project.releases.iter().flat_map(|it| &it.services);
        let applied =
            applied.filter(|it| it.bundle == release.bundle_id).find_map(|it| it.image.as_ref());
        json!({
            "project": project.name,
            "service": service.name,
            "release": release.bundle_id,
            "image": applied.or(service.image.as_ref()),
            "state": state,
            "addresses": addresses(release, node, ingress),
        })
    };
    let releases = releases_of(&project.name, &service.name, bundles);
    let mut instances: Vec<_> =
        releases.flat_map(|it| it.bundle_executions.iter().map(move |one| (it, one))).collect();
    instances.sort_by_key(|(_, it)| by_address(&it.host));
    let rows = instances.into_iter().map(|(release, it)| {
        let mut row = row(
            release,
            Some(&it.host),
            if it.state == "running" && !it.is_active { "not ready" } else { &it.state },
        );
        (row["id"], row["host"], row["startedAt"]) =
            (json!(it.instance), json!(it.host), json!(it.start_time));
        row["ip"] = json!(it.address);
        row
    });
    let mut rows: Vec<Value> = rows.collect();
    if rows.is_empty() {
        rows.push(row(&release_of(service, bundles), None, &service.state));
    }
    let own = rows.clone();
    for (name, image) in &service.sidecars {
        rows.extend(own.iter().cloned().map(|mut row| {
            (row["service"], row["image"], row["sidecarOf"]) =
                (json!(name), json!(image), json!(service.name));
            row
        }));
    }
    rows
}
