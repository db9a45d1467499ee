//! Groups what is wrong now into problems: a root cause with its consequences. `conduct status`,
//! the console and notifications all show this grouping.
//!
//! Nodes, services and volumes are judged directly from the cluster view, which needs neither a
//! quorum nor a pending period. Firing alerts add the conditions that are measured over time.

use std::sync::Arc;

use conduct_access::claims::required_domains;
use conduct_api::{Alert, Problem, Symptom, Timestamp};
use conduct_base::app::host_of;
use conduct_base::client::Client;
use conduct_base::members::status_name;
use conduct_base::previews::Preview;
use conduct_model::{Ejection, Resources, previews};
use conduct_model::{
    NodeKey, SortedMap, SortedSet, SpecId, VolumeId, WallTime, display_name, split_display_name,
};
use conduct_node::{Amounts, Cause, InstanceState, SingleCopy, SpecView, Status, View, VolumeView};
use conduct_storage::volumes::replicas::{describe_replica, explain_single_copy};
use conduct_storage::volumes::routes::{VolumeStatus, is_orphan};

use crate::metrics::failing_disks;

/// How long a node failure accounts for the errors and restarts of the projects that ran there. It
/// covers the time windows of `HighErrorRate` and `CrashLoop`.
const ATTRIBUTION_WINDOW_MILLIS: u64 = 11 * 60_000;

/// Returns the current problems, most fundamental first. With a `client`, omits everything outside
/// its scope.
pub(crate) fn find_problems(
    view: &View,
    alerts: &[Alert],
    client: Option<&Client>,
    now: WallTime,
) -> Vec<Problem> {
    let mut findings = node_findings(view);
    findings.extend(project_findings(view));
    findings.extend(preview_findings(view));
    findings.extend(volume_findings(view));
    findings.extend(service_findings(view));

    // The view knows of these before their alerts fire.
    let failing = view.specs.values().filter(|spec| spec.has_failing_requests).map(|spec| {
        let name = spec.display_name();
        ("HighErrorRate", format!("Requests to {name} are failing."), name)
    });
    let ejected = ejections(view).into_iter().map(|(name, text)| ("InstanceEjected", text, name));
    for (name, message, subject) in ejected.chain(failing) {
        let alert = Alert { name: name.to_owned(), subject, message, since: Timestamp(now) };
        if !alerts
            .iter()
            .any(|other| (&other.name, &other.subject) == (&alert.name, &alert.subject))
        {
            findings.push(alert_finding(view, &alert, alerts, now));
        }
    }

    let is_new = |alert: &&Alert| {
        !["NoQuorum", "NodeDown", "DiskFailing"].contains(&alert.name.as_str())
            && !findings.iter().any(|finding| finding.symptom.matches(alert))
    };
    let new_alerts: Vec<&Alert> = alerts.iter().filter(is_new).collect();
    findings.extend(new_alerts.into_iter().map(|alert| alert_finding(view, alert, alerts, now)));

    if let Some(client) = client.filter(|client| !client.is_unscoped()) {
        findings.retain_mut(|finding| {
            let Symptom { name, subject, projects, .. } = &mut finding.symptom;
            projects.retain(|project| client.check_project(project).is_ok());
            let is_project_wide = name.starts_with("Domain")
                || ["ProjectOnHold", "PreviewAtLimit"].contains(&name.as_str());
            ["NoQuorum", "NodeDown"].contains(&name.as_str())
                || !projects.is_empty() && (is_project_wide || client.can_see(subject))
        });
    }
    group(&findings)
}

/// Describes the ejected instances of each service that has any.
pub(crate) fn ejections(view: &View) -> SortedMap<String, String> {
    let mut services: SortedMap<String, Vec<String>> = SortedMap::new();
    for spec in view.specs.values() {
        for (id, ejection) in &spec.ejected {
            let Some(instance) = spec.instances.get(id) else { continue };
            let fault = match ejection {
                Ejection::Errors => "fails far more requests",
                Ejection::Latency => "responds far more slowly",
            };
            let name = spec.display_name();
            let host = host_of(view, instance.node);
            services.entry(name.clone()).or_default().push(format!(
                "The instance {} of {name} on {host} is ejected: it {fault} than the others.",
                id.short()
            ));
        }
    }
    services.into_iter().map(|(name, lines)| (name, lines.join(" "))).collect()
}

/// Something whose outage can cause other symptoms.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Resource {
    Quorum,
    Node(String),
    /// The free disk space of a node.
    Disk(String),
    Volume(String),
    Service(String),
}

struct Finding {
    symptom: Symptom,
    /// The resource that is unavailable, if any.
    outage: Option<Resource>,
    /// The resources whose outage would explain the symptom, likeliest first.
    suspects: Vec<Resource>,
}

impl Finding {
    fn new(name: &str, subject: &str, message: String) -> Finding {
        let symptom = Symptom {
            name: name.to_owned(),
            subject: subject.to_owned(),
            message,
            ..Symptom::default()
        };
        Finding { symptom, outage: None, suspects: Vec::new() }
    }
}

/// Follows each finding's suspects to the outage that nothing else explains.
fn group(findings: &[Finding]) -> Vec<Problem> {
    let mut outages: SortedMap<&Resource, usize> = SortedMap::new();
    let mut first_reports: SortedMap<(&str, &str), usize> = SortedMap::new();
    for (index, finding) in findings.iter().enumerate() {
        if let Some(resource) = &finding.outage {
            outages.entry(resource).or_insert(index);
        }
    }

    let mut causes: Vec<usize> = (0..findings.len()).collect();
    for (index, Finding { symptom, suspects, .. }) in findings.iter().enumerate() {
        // Several nodes can raise the same alert.
        let key = (symptom.name.as_str(), symptom.subject.as_str());
        let first_report = *first_reports.entry(key).or_insert(index);
        let failed = suspects.iter().filter_map(|suspect| outages.get(&suspect).copied());
        // Services of different releases can depend on each other, which must not form a cycle.
        let cause = failed.chain([first_report]).find(|other| root_of(&causes, *other) != index);
        causes[index] = cause.unwrap_or(index);
    }

    let mut problems: SortedMap<usize, Problem> = SortedMap::new();
    for (index, finding) in findings.iter().enumerate() {
        let root = root_of(&causes, index);
        let problem = problems.entry(root).or_default();
        if root == index {
            problem.cause = finding.symptom.clone();
        } else {
            problem.consequences.push(finding.symptom.clone());
        }
    }
    problems.into_values().collect()
}

fn root_of(causes: &[usize], mut index: usize) -> usize {
    while causes[index] != index {
        index = causes[index];
    }
    index
}

fn node_resource(view: &View, node: NodeKey) -> Resource {
    Resource::Node(host_of(view, node))
}

fn node_findings(view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(quarantine) = &view.quarantine {
        let host = host_of(view, view.node);
        let message = format!(
            "No quorum: {host} reaches {} of {} voters and rejects changes ({})",
            quarantine.reachable, quarantine.voters, quarantine.reason
        );
        let outage = Some(Resource::Quorum);
        findings.push(Finding { outage, ..Finding::new("NoQuorum", &host, message) });
    }

    for (key, member) in &view.members {
        // A node may leave on purpose, unless the quorum still counts on it.
        let is_retired = member.status == Status::Left && !view.voters.contains(key);
        if member.status != Status::Alive && !is_retired {
            let host = host_of(view, *key);
            let message = format!("Node {host}: {}", status_name(member.status));
            findings.push(Finding {
                outage: Some(node_resource(view, *key)),
                // A minority cannot tell failed nodes from its own isolation.
                suspects: vec![Resource::Quorum],
                ..Finding::new("NodeDown", &host, message)
            });
        }
    }

    let alive = view.members.iter().filter(|(_, member)| member.status == Status::Alive);
    for (key, _) in alive.filter(|(_, member)| member.is_disk_full) {
        let host = host_of(view, *key);
        let message = format!("Node {host}: the disk is full, so volumes cannot grow");
        let outage = Some(Resource::Disk(host.clone()));
        findings.push(Finding { outage, ..Finding::new("DiskFull", &host, message) });
    }

    for host in failing_disks(view) {
        let message = format!("Node {host}: the disk is full, failing or unresponsive");
        let outage = Some(Resource::Node(host.clone()));
        let suspects = vec![Resource::Disk(host.clone())];
        findings.push(Finding { outage, suspects, ..Finding::new("DiskFailing", &host, message) });
    }
    findings
}

fn project_findings(view: &View) -> impl Iterator<Item = Finding> {
    view.projects_on_hold.iter().map(|project| {
        let message = format!(
            "Project {project}: may not recover from failures, because {} cannot read its records",
            host_of(view, view.node)
        );
        let mut finding = Finding::new("ProjectOnHold", project.as_str(), message);
        finding.symptom.projects.push(project.to_string());
        finding
    })
}

fn preview_findings(view: &View) -> impl Iterator<Item = Finding> {
    view.objects.iter::<Preview>().filter_map(|(project, _)| {
        let message = format!("Preview {project}: {}", find_reached_limit(view, project)?);
        let mut finding = Finding::new("PreviewAtLimit", project, message);
        finding.symptom.projects.push(project.to_owned());
        Some(finding)
    })
}

fn find_reached_limit(view: &View, preview: &str) -> Option<String> {
    let is_own = |spec: &&Arc<SpecView>| {
        spec.scale() > 0
            && spec.descriptor.as_ref().is_some_and(|own| own.project.name.as_str() == preview)
    };
    let killed = view.specs.values().filter(is_own).find_map(|spec| {
        let failure = spec.last_failure.as_ref()?;
        (matches!(failure.cause, Cause::OutOfMemory | Cause::OutOfDisk)
            || failure.to_string().contains(previews::RESERVED))
        .then(|| format!("{} reached a limit: {failure}", spec.display_name()))
    });
    let least = Resources { cpu_millis: 0, memory_bytes: 1, disk_bytes: 1 };
    let least = Amounts::of_instance(least).plus(Amounts::of_volume(0));
    let quotas = view.quotas_of(&preview.parse().ok()?);
    let reached = quotas
        .iter()
        .filter(|(pattern, _)| pattern == preview)
        .find_map(|(_, quota)| quota.excess(preview, view.quota_usage(preview), least));
    killed.or(reached.map(|excess| {
        format!("has reached its quota of {}", excess.measure.describe(excess.limit))
    }))
}

fn volume_findings(view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, volume) in &view.volumes {
        let status = VolumeStatus::of(view, volume);
        let unavailable = |text: &str| ("VolumeUnavailable", text.to_owned());
        let (name, text) = match status {
            VolumeStatus::NodeDown => unavailable("its node is down"),
            VolumeStatus::Unreachable => unavailable("its node is unreachable"),
            VolumeStatus::FailingOver => unavailable("failover in progress"),
            VolumeStatus::Locked => unavailable("locked"),
            VolumeStatus::Suspended => unavailable("writes wait for its replica or a quorum"),
            VolumeStatus::Unverified => unavailable("waits for its other copy after a reboot"),
            VolumeStatus::Missing => ("VolumeMissing", "missing on its node".to_owned()),
            VolumeStatus::Full => ("VolumeFull", "full".to_owned()),
            VolumeStatus::Degraded => ("VolumeDegraded", "only one copy is current".to_owned()),
            _ => {
                findings.extend(missing_replica_finding(view, id, volume));
                continue;
            }
        };
        let problem = describe_replica(view, volume).and_then(|replica| replica.problem);
        let text = problem.map_or(text.clone(), |problem| format!("{text} ({problem})"));

        let subject = id.to_string();
        let mut finding = Finding::new(name, &subject, format!("Volume {id}: {text}"));
        if !is_orphan(view, id) {
            finding.symptom.projects.push(id.project.to_string());
        }
        let mut copies = Vec::from_iter(volume.current());
        copies.extend(volume.replica().and_then(|replica| replica.copy));
        if status == VolumeStatus::Degraded {
            copies.extend(volume.copies.keys().copied());
        } else {
            finding.outage = Some(Resource::Volume(subject));
        }
        finding.suspects = copies.iter().map(|copy| node_resource(view, copy.node)).collect();
        let disks = copies.iter().map(|copy| Resource::Disk(host_of(view, copy.node)));
        match status {
            VolumeStatus::Full | VolumeStatus::Degraded => finding.suspects.extend(disks),
            VolumeStatus::Suspended => finding.suspects.push(Resource::Quorum),
            _ => {}
        }
        findings.push(finding);
    }
    findings
}

/// Reports a volume that the cluster could replicate, but does not.
fn missing_replica_finding(view: &View, id: &VolumeId, volume: &VolumeView) -> Option<Finding> {
    let reason = volume.decided.as_ref()?.single_copy.as_ref()?;
    if !matches!(reason, SingleCopy::InUse | SingleCopy::Failed(_)) || is_orphan(view, id) {
        return None;
    }
    let message = format!("Volume {id}: one copy. {}", explain_single_copy(view, id)?);
    let mut finding = Finding::new("VolumeNotReplicated", &id.to_string(), message);
    finding.symptom.projects.push(id.project.to_string());
    Some(finding)
}

fn service_findings(view: &View) -> Vec<Finding> {
    // During a rollout, a service has instances of two specs.
    let mut services: SortedMap<(String, &str), Vec<(SpecId, &SpecView)>> = SortedMap::new();
    for (id, spec) in &view.specs {
        let Some(descriptor) = spec.descriptor.as_deref() else { continue };
        if !descriptor.lifecycle.is_one_off && (spec.scale() > 0 || !spec.instances.is_empty()) {
            let key = (descriptor.display_name(), descriptor.project.name.as_str());
            services.entry(key).or_default().push((*id, &**spec));
        }
    }
    services.values().filter_map(|specs| service_finding(view, specs)).collect()
}

fn ready_count(spec: &SpecView) -> usize {
    spec.instances.values().filter(|instance| instance.active).count()
}

/// Returns how many instances should be ready. Jobs and exited instances count only after an error.
fn desired_count(spec: &SpecView) -> usize {
    if spec.error.is_some() {
        spec.scale() as usize
    } else if spec.descriptor.as_ref().is_some_and(|descriptor| descriptor.lifecycle.runs_once()) {
        0
    } else {
        spec.remaining_scale() as usize
    }
}

fn service_finding(view: &View, specs: &[(SpecId, &SpecView)]) -> Option<Finding> {
    let ready: usize = specs.iter().map(|(_, spec)| ready_count(spec)).sum();
    let desired: usize = specs.iter().map(|(_, spec)| desired_count(spec)).sum();
    let (id, spec) = *specs.iter().find(|(_, spec)| ready_count(spec) < desired_count(spec))?;

    let last_failure = spec.last_failure.as_ref().map(|exit| format!("last failure: {exit}"));
    let reason = spec.error.clone().or(last_failure);
    let is_starting = view.rollout_of(id).is_some()
        || spec.instances.values().any(|instance| {
            use InstanceState::{Prepared, Preparing, Starting};
            matches!(instance.state, Preparing | Prepared | Starting)
        });
    if ready >= desired || is_starting && reason.is_none() && spec.stranded.is_empty() {
        return None;
    }

    let name = spec.display_name();
    let reason = reason.as_deref().and_then(|text| text.lines().next());
    let reason = reason.map_or_default(|text| format!(" ({text})"));
    let message = format!("Service {name}: {ready} of {desired} ready{reason}");
    let mut finding = Finding::new("InstancesMissing", &name, message);
    finding.symptom.spec_id = Some(id.to_string());
    finding.symptom.projects.extend(project_of(spec));
    finding.outage = (ready == 0).then_some(Resource::Service(name));
    finding.suspects = dependencies(spec);
    if !spec.is_crash_loop {
        let lost = spec.stranded.values().map(|instance| instance.node);
        let nodes = lost.chain(spec.assigned.iter().copied());
        finding.suspects.extend(nodes.map(|node| node_resource(view, node)));
    }
    Some(finding)
}

fn project_of(spec: &SpecView) -> Option<String> {
    Some(spec.descriptor.as_ref()?.project.name.to_string())
}

/// Returns the volumes and services that a service needs.
fn dependencies(spec: &SpecView) -> Vec<Resource> {
    let Some(descriptor) = &spec.descriptor else { return Vec::new() };
    let project = descriptor.project.name.as_str();
    let own = descriptor.volumes.local.iter().map(|used| format!("{project}/{}", used.name));
    let volumes = own.chain(descriptor.volumes.external.values().map(ToString::to_string));
    let services = descriptor.depends_on.iter().map(|name| display_name(project, name));
    volumes.map(Resource::Volume).chain(services.map(Resource::Service)).collect()
}

fn alert_finding(view: &View, alert: &Alert, alerts: &[Alert], now: WallTime) -> Finding {
    let Alert { name, subject, message, .. } = alert;
    let mut finding = Finding::new(name, subject, message.clone());
    let prefix = |text: &str| split_display_name(text).map(|(project, _)| project.to_owned());
    let mut projects: SortedSet<String> = prefix(subject).into_iter().collect();

    match name.as_str() {
        "InstancesMissing" | "CrashLoop" | "HighErrorRate" | "InstanceEjected" => {
            finding.suspects.push(Resource::Service(subject.clone()));
            let running = || view.specs.values().filter(|spec| spec.scale() > 0);
            for spec in running().filter(|spec| spec.display_name() == *subject) {
                projects.extend(project_of(spec));
                finding.suspects.extend(dependencies(spec));
            }

            // A node that has only just failed has no alert yet.
            let is_recent = |host: &String| {
                !alerts.iter().any(|other| {
                    let age = now.as_millis().saturating_sub(other.since.0.as_millis());
                    other.name == "NodeDown"
                        && other.subject == *host
                        && age > ATTRIBUTION_WINDOW_MILLIS
                })
            };
            let lost = running()
                .filter(|spec| project_of(spec).is_some_and(|own| projects.contains(&own)))
                .flat_map(|spec| spec.stranded.values())
                .map(|instance| host_of(view, instance.node));
            finding.suspects.extend(lost.filter(is_recent).map(Resource::Node));
        }
        "SinglePointOfFailure" => {
            let cores = view.members.iter().filter(|(_, member)| member.counts_as_core());
            finding.suspects.extend(cores.map(|(key, _)| node_resource(view, *key)));
        }
        "BackupStale" | "SnapshotTooOld" => {
            finding.suspects.push(Resource::Volume(subject.clone()));
        }
        "DomainWithoutCertificate" | "DomainCertificateExpiring" => {
            for (domain, services) in required_domains(view) {
                if domain.to_string().as_str() == subject.as_str() {
                    projects.extend(services.iter().map(String::as_str).filter_map(prefix));
                }
            }
        }
        _ => {}
    }

    finding.symptom.projects = projects.into_iter().collect();
    finding
}

#[cfg(test)]
mod tests {
    use conduct_base::fixtures::view_with_token;
    use conduct_model::{AccessRole, Digest};

    use super::*;

    #[test]
    fn a_project_that_the_node_cannot_schedule_is_a_problem() {
        let now = WallTime::default();
        let mut view = view_with_token(Digest::of(b"token"), AccessRole::View, now);
        assert_eq!(find_problems(&view, &[], None, now), []);

        view.projects_on_hold.insert("shop".parse().unwrap());
        let problems = find_problems(&view, &[], None, now);
        let [Problem { cause, .. }] = &problems[..] else { panic!("{problems:?}") };
        assert_eq!(cause.name, "ProjectOnHold");
        assert_eq!(cause.projects, ["shop"]);
    }

    #[test]
    fn chains_cycles_and_duplicates_each_form_one_problem() {
        let service = |name: &str, dependency: &str| Finding {
            outage: Some(Resource::Service(name.to_owned())),
            suspects: vec![Resource::Service(dependency.to_owned())],
            ..Finding::new("InstancesMissing", name, String::new())
        };
        let problems = group(&[
            service("web", "api"),
            service("api", "db"),
            service("db", "healthy"),
            service("hen", "egg"),
            service("egg", "hen"),
            Finding::new("HighErrorRate", "blog", String::new()),
            Finding::new("HighErrorRate", "blog", String::new()),
        ]);

        let subjects = problems.iter().map(|problem| {
            Vec::from_iter(problem.symptoms().map(|symptom| symptom.subject.as_str())).join(" ")
        });
        assert_eq!(Vec::from_iter(subjects), ["db web api", "egg hen", "blog blog"]);
    }
}
