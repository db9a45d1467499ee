//! `conduct info`

use conduct_api::{Bundle, Execution};

use super::acls::{http_rules, http_table, tcp_ports, tcp_table};
use super::service_names::services;
use crate::bundles::{by_address, document, routes_table};
use crate::errors::Error;
use crate::session::{Format, Session};
use crate::{Exit, Table, binary_size, count, plain, times};

/// List all bundles and their state, or show everything about one
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct info shop")]
pub(crate) struct Args {
    /// Bundle to show, or a system or Compose project to list [default: all]
    bundle: Option<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let mut bundles = session.bundles().await?;
    if let Some(reference) = &args.bundle {
        let reference = &session.qualify(reference).await?;
        let is_member = |it: &Bundle| it.attributes.system == *reference;
        // The name of several releases stays ambiguous, although it is usually that of their system.
        let is_system =
            bundles.iter().any(is_member) && bundles.iter().all(|it| it.name() != reference);
        match session.one_of(&bundles, reference) {
            Ok(bundle) => {
                session.show(&details(session, &bundle), &document(&bundle))?;
                super::acls::warn_of_ports(session, &bundle).await?;
                super::cluster::warn_of_quarantine(session).await?;
                return Ok(Exit::Done);
            }
            Err(_) if is_system => bundles.retain(is_member),
            Err(error) => return Err(error),
        }
    }
    // The earlier releases of a project are in its history.
    let is_old = |it: &Bundle| {
        let attributes = &it.attributes;
        let is_service =
            it.name() == format!("{}-{}", attributes.system, attributes.system_version);
        is_service && it.is_spare && it.bundle_executions.is_empty()
    };
    bundles.retain(|it| !is_old(it));
    let text = if session.output.quiet {
        bundles.iter().map(|it| format!("{}\n", marked_id(session, it))).collect()
    } else {
        list(session, &bundles)
    };
    session.show(&text, &bundles.iter().map(document).collect())?;
    for bundle in &bundles {
        super::acls::warn_of_ports(session, bundle).await?;
    }
    super::cluster::warn_of_quarantine(session).await?;
    super::monitor::alerts::warn_of_log_targets(session).await?;
    let failing: Vec<&Bundle> = bundles.iter().filter(|it| it.has_error).collect();
    for bundle in &failing {
        if let (problem, Some(help)) = split_error(bundle.error.as_deref().unwrap_or_default()) {
            session.hint(plain(&format!("{}: {problem}. {help}", bundle.name())));
        }
    }
    if let Some(first) = failing.first() {
        let problems = count(failing.len(), "bundle has a problem", "bundles have problems");
        let why = session.command(&format!("why {}", session.id(&first.bundle_id)));
        session.hint(format_args!("{problems}: {why}"));
    }
    Ok(Exit::Done)
}

/// The problem, and the sentences that say what helps.
fn split_error(error: &str) -> (&str, Option<&str>) {
    error.split_once(". ").map_or((error, None), |(problem, help)| (problem, Some(help)))
}

/// All bundles, a row each. Releases of one bundle stand together.
pub(crate) fn list(session: &Session<'_>, bundles: &[Bundle]) -> String {
    let mut bundles: Vec<&Bundle> = bundles.iter().collect();
    bundles.sort_by_key(|it| (it.name(), it.tag(), &it.bundle_id));
    if session.format() != Format::Table {
        return columns(session, &bundles);
    }
    let mut table = Table::new(&["ID", "NAME", "TAG", "READY", "STATE"]);
    for bundle in bundles {
        let scale = bundle.bundle_scale.as_ref().map_or(0, |it| it.scale) as usize;
        let (ready, all) = (bundle.started(), bundle.bundle_executions.len());
        let completed = bundle.completed as usize;
        let state = match &bundle.error {
            Some(error) => split_error(error).0,
            None if bundle.bundle_installations.is_empty() => "loading",
            None if ready + completed < scale => "starting",
            None if all > scale && bundle.is_spare && ready > 0 => "in a rollout",
            None if all > scale => "stopping",
            None if scale == 0 => "stopped",
            None if ready == 0 => "completed",
            None => "ready",
        };
        let id = session.id(&bundle.bundle_id);
        let tag = bundle.tag().unwrap_or_default();
        table.row([id.as_str(), bundle.name(), tag, &format!("{ready} of {scale}"), state]);
    }
    table.text()
}

/// The columns of ConductR's client.
fn columns(session: &Session<'_>, bundles: &[&Bundle]) -> String {
    let mut table = Table::new(&["ID", "NAME", ">TAG", ">#REP", ">#STR", ">#RUN", "ROLES"]);
    for bundle in bundles {
        let ready = bundle.started();
        let mut roles = bundle.attributes.roles.clone();
        roles.sort_unstable();
        table.row([
            marked_id(session, bundle),
            bundle.name().to_owned(),
            bundle.tag().unwrap_or_default().to_owned(),
            bundle.bundle_installations.len().to_string(),
            (bundle.bundle_executions.len() - ready).to_string(),
            ready.to_string(),
            roles.join(", "),
        ]);
    }
    table.text()
}

fn marked_id(session: &Session<'_>, bundle: &Bundle) -> String {
    format!("{}{}", if bundle.has_error { "! " } else { "" }, session.id(&bundle.bundle_id))
}

/// Everything about one bundle, in sections.
fn details(session: &Session<'_>, bundle: &Bundle) -> String {
    let it = &bundle.attributes;
    let size = |bytes| Some(binary_size(bytes).replace(".0 ", " "));
    let error = if bundle.has_error { "Yes" } else { "No" };
    let attributes = labelled([
        ("Bundle Id", Some(session.id(&bundle.bundle_id))),
        ("Bundle Name", Some(bundle.name().to_owned())),
        ("Compatibility Version", Some(it.compatibility_version.clone())),
        ("System", Some(it.system.clone())),
        ("System Version", Some(it.system_version.clone())),
        ("Tags", Some(it.tags.join(", "))),
        ("Nr of CPUs", Some(it.nr_of_cpus.to_string())),
        ("Memory", size(it.memory)),
        ("Disk Space", size(it.disk_space)),
        ("Roles", Some(it.roles.join(", "))),
        ("Bundle Digest", Some(bundle.bundle_digest.clone())),
        ("Configuration Digest", bundle.configuration_digest.clone()),
        ("Error", Some(error.to_owned())),
        ("Cause", bundle.error.clone()),
    ]);
    let scale = bundle.bundle_scale.as_ref().map(|scale| {
        labelled([
            ("Nr of Reschedules", Some(scale.nr_of_reschedules.to_string())),
            ("Scale", Some(scale.scale.to_string())),
            ("Affinity", scale.affinity.as_deref().map(|id| session.id(id))),
        ])
    });
    let mut installations: Vec<_> = bundle.bundle_installations.iter().collect();
    installations.sort_by_key(|it| by_address(it.unique_address.host()));
    let path = |uri: &str| uri.strip_prefix("file://").unwrap_or(uri).to_owned();
    let installations = installations.into_iter().map(|it| {
        labelled([
            ("Host", Some(it.unique_address.host().to_owned())),
            ("Bundle", Some(path(&it.bundle_file))),
            ("Bundle configuration", it.configuration_file.as_deref().map(path)),
        ])
    });
    let installations = installations.collect::<Vec<_>>().join("\n");
    let (rules, ports) = (http_rules(&[bundle]), tcp_ports(&[bundle]));
    let services: Vec<_> = services(bundle).map(|name| (vec![name.to_owned()], bundle)).collect();
    let sections = [
        ("BUNDLE ATTRIBUTES", Some(attributes)),
        ("BUNDLE SCALE", scale),
        ("BUNDLE INSTALLATIONS", (!installations.is_empty()).then_some(installations)),
        ("BUNDLE EXECUTIONS", (!bundle.bundle_executions.is_empty()).then(|| instances(bundle))),
        ("HTTP ACLS", (!rules.is_empty()).then(|| http_table(session, &rules, true))),
        ("TCP ACLS", (!ports.is_empty()).then(|| tcp_table(session, &ports, true))),
        (
            "SERVICE NAMES",
            (!services.is_empty())
                .then(|| routes_table(session, &["SERVICE NAME"], services, true)),
        ),
    ];
    let section = |(heading, content): (&str, Option<String>)| {
        Some(format!("{heading}\n{}\n{}\n", "-".repeat(heading.len()), content?))
    };
    sections.into_iter().filter_map(section).collect()
}

/// Labels with their values; those without a value are left out.
pub(super) fn labelled<const N: usize>(rows: [(&str, Option<String>); N]) -> String {
    let mut table = Table::new(&["", ""]);
    for (label, value) in rows {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            table.row([label, &value]);
        }
    }
    table.text_without_headings()
}

fn instances(bundle: &Bundle) -> String {
    let process = |it: &Execution| {
        let unknown = || "Unknown".to_owned();
        let pid = it.pid.filter(|pid| *pid > 0).map(|pid| pid.to_string());
        let started = it.start_time.map(|time| time.to_string());
        let started = started.as_deref();
        let full = |time: &str| times::full(time, false).split(' ').next_back().map(plain);
        [
            it.host.clone(),
            pid.unwrap_or_else(unknown),
            started.and_then(full).unwrap_or_else(unknown),
            started.and_then(times::uptime).unwrap_or_else(unknown),
        ]
    };
    let mut rows: Vec<Vec<String>> = Vec::new();
    let mut headings = vec!["HOST", ">PID", ">STARTED", ">UPTIME"];
    if bundle.bundle_executions.iter().any(|it| !it.endpoints.is_empty()) {
        headings.insert(0, "ENDPOINT");
        headings.extend([">BIND_PORT", ">HOST_PORT"]);
        for execution in &bundle.bundle_executions {
            for (name, ports) in &execution.endpoints {
                let mut row = vec![name.clone()];
                row.extend(process(execution));
                row.extend([ports.bind_port.to_string(), ports.host_port.to_string()]);
                rows.push(row);
            }
        }
    } else {
        rows.extend(bundle.bundle_executions.iter().map(|it| process(it).to_vec()));
    }
    rows.sort_by(|a, b| a[..2].cmp(&b[..2]));
    let mut table = Table::new(&headings);
    rows.into_iter().for_each(|row| table.row(row));
    table.text()
}
