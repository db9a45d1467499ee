//! Resolves user-supplied bundle references and formats bundles as tables and JSON.

use std::net::IpAddr;

use conduct_api::Bundle;
use conduct_hocon::nearest_name;
use serde_json::{Value, json};

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, Table};

/// Length of printed IDs, and the minimum length of an ID prefix. Shorter words, such as `db`, are
/// too likely to be names.
const SHORT_ID_CHARS: usize = 7;

impl Session<'_> {
    pub async fn bundles(&mut self) -> Result<Vec<Bundle>, Error> {
        let client = self.client()?;
        self.request(client.bundles()).await
    }

    /// Resolves a reference to exactly one bundle. Accepts a service name, a bundle ID or name (or
    /// a prefix of either), `NAME:TAG`, or an instance ID.
    pub async fn bundle(&mut self, reference: &str) -> Result<Bundle, Error> {
        let reference = self.qualify(reference).await?;
        let client = self.client()?;
        let mut found = client.bundles_matching(&reference).await?;
        if found.is_empty() {
            // The full list is needed to match an instance ID, or to suggest a fix for a typo.
            found = client.bundles().await?;
        }
        self.find_unique(&found, &reference)
    }

    /// Returns how suggested commands should refer to `bundle`: by name if the name is unambiguous,
    /// otherwise by ID.
    pub async fn reference(&mut self, bundle: &Bundle) -> Result<String, Error> {
        if bundle.service().is_some() && !bundle.is_spare {
            return Ok(self.label(&bundle.display_name()));
        }

        // Ignore request failures, since the ID is always a valid fallback.
        let all = self.client()?.bundles_matching(bundle.name()).await.unwrap_or_default();
        Ok(match find(&all, bundle.name()).as_slice() {
            [one] if one.bundle_id == bundle.bundle_id => self.label(&bundle.display_name()),
            _ => self.id(&bundle.bundle_id),
        })
    }

    /// Resolves a service name or bundle ID to a fully qualified service name.
    pub async fn service(&mut self, reference: &str) -> Result<String, Error> {
        let reference = self.qualify(reference).await?;
        let is_digit = |c: char| c.is_ascii_hexdigit() || c == '-';
        if reference.len() >= SHORT_ID_CHARS && reference.chars().all(is_digit) {
            let all = self.client()?.bundles().await?;
            if let [one] = find(&all, &reference).as_slice() {
                return Ok(one.name().to_owned());
            }
        }
        Ok(reference)
    }

    pub fn find_unique(&self, all: &[Bundle], reference: &str) -> Result<Bundle, Error> {
        let describe = |bundle: &Bundle| {
            let tag = bundle.tag().map_or_default(|tag| format!(" {tag}"));
            format!("{}  {}{tag}", self.id(&bundle.bundle_id), bundle.display_name())
        };

        let mut found = find(all, reference);
        // A job keeps its completed version until the release that runs the next one has finished.
        let is_finished_job = |job: &Bundle| {
            job.service().is_some() && job.completed > 0 && job.bundle_executions.is_empty()
        };
        if let [one, other] = found[..]
            && one.name() == other.name()
            && is_finished_job(one) != is_finished_job(other)
        {
            found.retain(|version| !is_finished_job(version));
        }

        match found.as_slice() {
            [one] => Ok((*one).clone()),
            [] => {
                let is_service = |bundle: &&Bundle| bundle.service() == Some(reference);
                if let Some(project) =
                    all.iter().find(is_service).map(|bundle| &bundle.attributes.system)
                {
                    let text = format!(
                        "{reference} is a service of {project}, but this is not that \
                         project's directory"
                    );
                    return Err(Failure::new(Exit::NotFound, text)
                        .hint(format_args!("Add: --project {project}"))
                        .into());
                }

                let failure =
                    Failure::new(Exit::NotFound, format_args!("no service matches {reference}"));
                let names: Vec<String> = all.iter().map(Bundle::display_name).collect();
                let suggestion = nearest_name(reference, names.iter().map(String::as_str));
                let failure = match suggestion {
                    Some(suggestion) => failure.hint(format_args!("Did you mean {suggestion}?")),
                    None => failure,
                };
                let has_others = all.iter().any(|bundle| bundle.service().is_none());
                let list = self.command(if has_others { "info" } else { "ls" });
                Err(failure.hint(format_args!("List what is deployed: {list}")).into())
            }
            several => {
                let message = format!(
                    "{reference} matches {} releases; use a longer name or ID",
                    several.len()
                );
                let candidates = several.iter().map(|bundle| describe(bundle));
                Err(Failure::new(Exit::NotFound, message).details(candidates).into())
            }
        }
    }
}

/// Returns the bundles that match a user-supplied name or ID. As on the server, the matching rules
/// are tried in order until one matches, so an exact name wins over a prefix. Superseded and failed
/// releases are returned only if no other bundle matches.
pub fn find<'b>(all: &'b [Bundle], reference: &str) -> Vec<&'b Bundle> {
    let matchers: [fn(&Bundle, &str) -> bool; 6] = [
        |bundle, reference| bundle.bundle_id == reference,
        |bundle, reference| {
            let mut tags = bundle.attributes.tags.iter();
            let (name, tag) = reference.split_once(':').unwrap_or((reference, ""));
            reference == bundle.name()
                || reference == bundle.display_name()
                || (name == bundle.name() && tags.any(|candidate| candidate == tag))
        },
        // A bundle's short ID is also a prefix of its configured variants, so prefer the plain
        // bundle.
        |bundle, reference| {
            let id = &bundle.bundle_id;
            reference.len() == SHORT_ID_CHARS && !id.contains('-') && id.starts_with(reference)
        },
        |bundle, reference| match (bundle.bundle_id.split_once('-'), reference.split_once('-')) {
            (Some((first, second)), Some((first_prefix, second_prefix))) => {
                is_id_prefix(first, first_prefix) && second.starts_with(second_prefix)
            }
            _ => is_id_prefix(&bundle.bundle_id, reference),
        },
        |bundle, reference| bundle.name().starts_with(reference),
        |bundle, reference| {
            let mut instances = bundle.bundle_executions.iter();
            instances.any(|execution| is_id_prefix(&execution.instance, reference))
        },
    ];

    let found = matchers.iter().map(|is_match| {
        let found =
            all.iter().filter(|bundle| !reference.is_empty() && is_match(bundle, reference));
        let has_other = found.clone().any(|bundle| !bundle.is_spare);
        found.filter(|bundle| !(bundle.is_spare && has_other)).collect::<Vec<_>>()
    });
    found.into_iter().find(|found| !found.is_empty()).unwrap_or_default()
}

fn is_id_prefix(id: &str, prefix: &str) -> bool {
    prefix.len() >= SHORT_ID_CHARS && id.starts_with(prefix)
}

/// Renders a table of routes, such as service names or ACLs, and the bundle that serves each. Omits
/// the bundle columns if `is_single` is set.
pub fn routes_table<'b>(
    session: &Session<'_>,
    headings: &[&'static str],
    rows: impl IntoIterator<Item = (Vec<String>, &'b Bundle)>,
    is_single: bool,
) -> String {
    let mut columns = headings.to_vec();
    if !is_single {
        columns.extend(["BUNDLE ID", "BUNDLE NAME"]);
    }
    columns.push("STATUS");

    let mut table = Table::new(&columns);
    for (mut cells, bundle) in rows {
        if !is_single {
            cells.extend([session.id(&bundle.bundle_id), bundle.name().to_owned()]);
        }
        cells.push(if bundle.ready_count() > 0 { "Running" } else { "Starting" }.to_owned());
        table.row(cells);
    }
    table.text()
}

/// Returns the JSON representation of a bundle that all commands share.
pub fn bundle_json(bundle: &Bundle) -> Value {
    let attributes = &bundle.attributes;
    let archives = bundle.bundle_installations.iter().map(|installation| {
        json!({
            "host": installation.unique_address.host(),
            "address": installation.unique_address.address,
            "uid": installation.unique_address.uid,
            "bundleFile": installation.bundle_file,
            "configurationFile": installation.configuration_file,
        })
    });
    let endpoints = bundle.bundle_config.endpoints.iter().map(|(name, endpoint)| {
        json!({
            "name": name,
            "protocol": endpoint.bind_protocol,
            "serviceName": endpoint.service_name,
            "acls": endpoint.acls,
        })
    });
    let scale = bundle.bundle_scale.as_ref();

    json!({
        "id": bundle.bundle_id,
        "name": bundle.name(),
        "tags": attributes.tags,
        "compatibilityVersion": attributes.compatibility_version,
        "system": attributes.system,
        "systemVersion": attributes.system_version,
        "roles": attributes.roles,
        "nrOfCpus": attributes.nr_of_cpus,
        "memoryBytes": attributes.memory,
        "diskSpaceBytes": attributes.disk_space,
        "bundleDigest": bundle.bundle_digest,
        "configurationDigest": bundle.configuration_digest,
        "scale": scale.map(|scale| scale.scale),
        "affinity": scale.and_then(|scale| scale.affinity.clone()),
        "ready": bundle.ready_count(),
        "error": bundle.error,
        "endpoints": endpoints.collect::<Vec<_>>(),
        "archives": archives.collect::<Vec<_>>(),
        "instances": instances_json(bundle),
    })
}

pub fn instances_json(bundle: &Bundle) -> Vec<Value> {
    let instance = bundle.bundle_executions.iter().map(|execution| {
        let endpoints = execution.endpoints.iter().map(|(name, ports)| {
            json!({"name": name, "bindPort": ports.bind_port, "hostPort": ports.host_port})
        });
        json!({
            "id": execution.instance,
            "host": execution.host,
            "node": execution.node,
            "pid": execution.pid,
            "startedAt": execution.start_time,
            "isReady": execution.is_started,
            "state": execution.state,
            "endpoints": endpoints.collect::<Vec<_>>(),
        })
    });
    instance.collect()
}

/// Returns a sort key that orders IP addresses numerically, followed by host names.
pub fn host_sort_key(host: &str) -> (bool, Option<IpAddr>, String) {
    let address = host.trim_start_matches('[').trim_end_matches(']').parse().ok();
    (address.is_none(), address, host.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ip_addresses_sort_numerically_before_host_names() {
        let mut hosts = ["10.0.0.10", "node-a", "10.0.0.9", "[::1]"];
        hosts.sort_by_key(|host| host_sort_key(host));
        assert_eq!(hosts, ["10.0.0.9", "10.0.0.10", "[::1]", "node-a"]);
    }

    #[test]
    fn bundles_are_found_by_id_name_tag_or_prefix() {
        let bundle = |(id, name, tag): (&str, &str, &str)| -> Bundle {
            let value = json!({"bundleId": id, "attributes": {"bundleName": name, "tags": [tag]}});
            serde_json::from_value(value).expect("a bundle")
        };
        let all: Vec<Bundle> = [
            ("0123456aaaa", "shop", "1.0"),
            ("0123456bbbb-9876543cccc", "shop", "2.0"),
            ("7777777dddd", "shopping", "1.0"),
            ("8888888eeee", "friend-impl", "1.0"),
        ]
        .map(bundle)
        .into();

        for (reference, expected) in [
            ("0123456aaaa", &["0123456aaaa"][..]),
            ("shop:1.0", &["0123456aaaa"]),
            ("shop:2.0", &["0123456bbbb-9876543cccc"]),
            ("0123456-9876543", &["0123456bbbb-9876543cccc"]),
            ("7777777", &["7777777dddd"]),
            ("shopping", &["7777777dddd"]),
            ("fri", &["8888888eeee"]),
            ("shop", &["0123456aaaa", "0123456bbbb-9876543cccc"]),
            ("0123456", &["0123456aaaa"]),
            ("012345", &[]),
            ("01-98", &[]),
            ("0123456-98", &["0123456bbbb-9876543cccc"]),
            ("zzz", &[]),
            ("", &[]),
        ] {
            let found: Vec<&str> =
                find(&all, reference).iter().map(|bundle| bundle.bundle_id.as_str()).collect();
            assert_eq!(found, expected, "{reference}");
        }
    }
}
