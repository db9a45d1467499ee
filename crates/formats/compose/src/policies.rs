//! The `x-conduct` keys that belong to a release instead of a service's spec: `schedule`,
//! `autoscale`, `rate_limit` and `rollout`, and the project's `logs`.
//!
//! Defaults are filled in here, so that the result equals what the cluster reports for an unchanged
//! service. The cluster checks the rules that depend on the image or on its nodes.

use conduct_api::{
    AutoscalingPolicy, RateLimit, RolloutPolicy, RolloutStrategy, SchedulePolicy, ServicePolicies,
};
use conduct_hocon::Value;
use conduct_model::{LogRetention, Rate};
use serde_json::json;

use crate::document::Problems;
use crate::pre_start;
use crate::service::Service;
use crate::syntax::{parse_bytes, parse_millis};
use crate::yaml::{
    ComposeError, ComposeResult, entries, field, flag, items, mapping, required, text,
};

/// Each policy's key under `x-conduct`, with its options.
const KEYS: [(&str, &[&str]); 4] = [
    ("autoscale", &["cooldown", "cpu", "max", "min", "requests"]),
    ("rate_limit", &["per_client", "per_service"]),
    ("rollout", &["interval", "manual", "max_p99", "steps", "sticky", "strategy"]),
    ("schedule", &["catch_up", "cron", "overlap", "retries", "time_zone", "timeout"]),
];

const CRON_BYTES_MAX: usize = 200;

/// Keys that a policy cannot be combined with.
const CONFLICTS: [(&str, &[&str]); 2] = [
    ("autoscale", &["x-conduct.replica"]),
    (
        "schedule",
        &[
            "deploy.mode",
            "pre_start",
            "x-conduct.autoscale",
            "x-conduct.replica",
            "x-conduct.rollout",
        ],
    ),
];

/// Reads a service's policies, and adjusts the settings that they imply.
pub(crate) fn add_to(service: &mut Service, problems: &mut Problems) -> ComposeResult<()> {
    service.policies = read(&service.definition, problems)?;
    if let Some(policy) = &service.policies.autoscale
        && service.replicas > 0
    {
        service.replicas = service.replicas.clamp(policy.min, policy.max);
    }
    if let Some(policy) = &service.policies.schedule {
        if service.replicas != 1 {
            return Err(ComposeError::at(&service.definition, "a cron job cannot have replicas")
                .help("remove the count; to suspend the job, use conduct schedule pause"));
        }
        service.replicas = 0;
        service.is_job = true;
        // Otherwise a run on a partitioned node could overlap with the next one.
        service.settings.is_exclusive |= !policy.allow_overlap;
    }
    Ok(())
}

fn read(definition: &Value, problems: &mut Problems) -> ComposeResult<ServicePolicies> {
    let policy = |key: &str| field(definition.get("x-conduct")?, key);
    for (key, others) in CONFLICTS {
        let other = others.iter().find(|other| definition.at(other).is_some());
        if let Some((value, other)) = policy(key).zip(other) {
            let other = other.replace("replica", "numbered");
            return Err(ComposeError::at(value, format!("{key} cannot be combined with {other}")));
        }
    }

    let [autoscale, rate_limit, rollout, schedule] = KEYS.map(|(key, options)| {
        let value = policy(key)?;
        let long_form = match (key, value.as_object()) {
            ("schedule", Err(_)) => mapping(value, [("cron", value.clone())]),
            _ => value.clone(),
        };
        problems.check_keys(&long_form, options, &[]);
        Some(long_form)
    });
    Ok(ServicePolicies {
        schedule: schedule.as_ref().map(read_schedule).transpose()?,
        autoscale: autoscale.as_ref().map(read_autoscale).transpose()?,
        rate_limit: rate_limit.as_ref().map(read_rate_limit).transpose()?,
        rollout: rollout.as_ref().map(read_rollout).transpose()?,
        pre_start_of: pre_start::parent(definition).map(str::to_owned),
        logs: None,
    })
}

/// Reads the top-level `x-conduct.logs`.
pub(crate) fn read_log_retention(
    document: &Value,
    problems: &mut Problems,
) -> ComposeResult<Option<LogRetention>> {
    let Some(extension) = field(document, "x-conduct") else { return Ok(None) };
    problems.check_keys(extension, &["logs"], &[]);
    let Some(logs) = field(extension, "logs") else { return Ok(None) };
    problems.check_keys(logs, &["max_age", "max_size"], &[]);

    let size_bytes = field(logs, "max_size").map(parse_bytes).transpose()?;
    let retention = LogRetention {
        size_bytes: size_bytes.unwrap_or(LogRetention::DEFAULT.size_bytes),
        age_ms: millis(logs, "max_age")?.unwrap_or(LogRetention::DEFAULT.age_ms),
    };
    retention.validate().map(Some).map_err(|reason| ComposeError::at(logs, reason))
}

/// Returns the value of `x-conduct.logs` that declares `retention`.
pub fn log_retention_keys(retention: LogRetention) -> serde_json::Value {
    let with_unit = |number: u64, factor: u64, large: &str, small: &str| match number % factor {
        0 => format!("{}{large}", number / factor),
        _ => format!("{number}{small}"),
    };
    json!({
        "max_age": with_unit(retention.age_ms, 3_600_000, "h", "ms"),
        "max_size": with_unit(retention.size_bytes, 1 << 20, "MiB", "B"),
    })
}

fn read_schedule(value: &Value) -> ComposeResult<SchedulePolicy> {
    let location = required(value, "cron")?;
    let cron = location.as_str()?;
    if cron.len() > CRON_BYTES_MAX || cron.parse::<croner::Cron>().is_err() {
        return Err(ComposeError::at(location, "this is not a valid cron expression")
            .help("specify minute, hour, day, month and weekday, such as '30 3 * * MON-FRI'"));
    }

    Ok(SchedulePolicy {
        job: String::new(),
        cron: cron.to_owned(),
        time_zone: Some(text(value, "time_zone")?.unwrap_or("UTC").to_owned()),
        allow_overlap: flag(value, "overlap")?.unwrap_or(false),
        catch_up: flag(value, "catch_up")?.unwrap_or(false),
        retries: field(value, "retries").map_or(Ok(0), |count| count.as_i64_in(0..=100))? as u32,
        timeout_ms: millis(value, "timeout")?.filter(|millis| *millis > 0),
    })
}

fn read_autoscale(value: &Value) -> ComposeResult<AutoscalingPolicy> {
    if field(value, "cpu").is_none() && field(value, "requests").is_none() {
        return Err(ComposeError::at(value, "autoscale needs a target: cpu or requests"));
    }

    let min = field(value, "min").map_or(Ok(1), |min| min.as_i64_in(1..=1_000))?;
    let cpu = field(value, "cpu").map(|percent| percent.as_i64_in(1..=100_000)).transpose()?;
    Ok(AutoscalingPolicy {
        min: min as u32,
        max: required(value, "max")?.as_i64_in(min..=1_000)? as u32,
        cpu_percent: cpu.map(|percent| percent as u32),
        requests_per_second: field(value, "requests").map(read_target).transpose()?,
        cooldown_ms: millis(value, "cooldown")?.or(Some(AutoscalingPolicy::DEFAULT_COOLDOWN_MS)),
    })
}

/// Reads an autoscaling target, rounded to the thousandths that the cluster stores.
fn read_target(value: &Value) -> ComposeResult<f64> {
    let number =
        value.as_str()?.parse::<f64>().ok().filter(|number| (0.001..1e12).contains(number));
    let number = number.ok_or_else(|| value.type_error("a number greater than 0"))?;
    Ok((number * 1e3).round() / 1e3)
}

fn read_rate_limit(value: &Value) -> ComposeResult<RateLimit> {
    let parse = |rate: &Value| -> ComposeResult<Rate> {
        rate.as_str()?.parse::<Rate>().map_err(|error| ComposeError::at(rate, error))
    };
    let per_client = field(value, "per_client").map(parse).transpose()?;
    let per_service = field(value, "per_service").map(parse).transpose()?;
    if per_client.or(per_service).is_none() {
        return Err(ComposeError::at(value, "rate_limit needs per_client, per_service, or both"));
    }
    Ok(RateLimit { per_client, per_service })
}

fn read_rollout(value: &Value) -> ComposeResult<RolloutPolicy> {
    let steps = items(value.get("steps")).iter().map(|step| Ok(step.as_i64_in(1..=100)? as u8));
    let mut policy = RolloutPolicy {
        strategy: RolloutStrategy::BlueGreen,
        steps: steps.collect::<ComposeResult<_>>()?,
        interval_ms: millis(value, "interval")?,
        sticky: flag(value, "sticky")?.unwrap_or(false),
        manual: flag(value, "manual")?.unwrap_or(false),
        max_p99_ms: millis(value, "max_p99")?,
    };

    let strategy = required(value, "strategy")?;
    match strategy.as_str()? {
        "blue-green" => {}
        "canary" => {
            policy.strategy = RolloutStrategy::Canary;
            policy.interval_ms.get_or_insert(RolloutPolicy::DEFAULT_INTERVAL_MS);
            if policy.steps.is_empty() {
                policy.steps = RolloutPolicy::DEFAULT_STEPS.to_vec();
            }
        }
        _ => return Err(strategy.type_error("canary or blue-green").into()),
    }
    Ok(policy)
}

fn millis(value: &Value, key: &str) -> ComposeResult<Option<u64>> {
    field(value, key).map(parse_millis).transpose()
}

/// Removes the policies from a service definition, so that they do not affect the spec's digest.
pub(crate) fn remove(definition: &mut Value) {
    for (key, _) in KEYS {
        definition.remove(&["x-conduct", key]);
    }
    if entries(definition.get("x-conduct")).next().is_none() {
        definition.remove(&["x-conduct"]);
    }
}

/// Returns the `x-conduct` block that declares `policies`.
pub(crate) fn to_keys(policies: &ServicePolicies) -> serde_json::Value {
    let duration = |millis: Option<u64>| millis.map(|millis| format!("{}s", millis as f64 / 1e3));
    let mut keys = json!({});
    if let Some(policy) = &policies.schedule {
        keys["schedule"] = json!({
            "cron": policy.cron,
            "time_zone": policy.time_zone,
            "overlap": policy.allow_overlap,
            "catch_up": policy.catch_up,
            "retries": policy.retries,
            "timeout": duration(policy.timeout_ms),
        });
    }
    if let Some(policy) = &policies.autoscale {
        keys["autoscale"] = json!({
            "min": policy.min,
            "max": policy.max,
            "cpu": policy.cpu_percent,
            "requests": policy.requests_per_second,
            "cooldown": duration(policy.cooldown_ms),
        });
    }
    if let Some(limit) = &policies.rate_limit {
        keys["rate_limit"] =
            json!({"per_client": limit.per_client, "per_service": limit.per_service});
    }
    if let Some(policy) = &policies.rollout {
        keys["rollout"] = json!({
            "strategy": policy.strategy,
            "steps": policy.steps,
            "interval": duration(policy.interval_ms),
            "sticky": policy.sticky,
            "max_p99": duration(policy.max_p99_ms),
            "manual": policy.manual,
        });
    }

    let unset = [json!(null), json!(false), json!(0), json!([])];
    let blocks = keys.as_object_mut().into_iter().flat_map(|all| all.values_mut());
    for options in blocks.filter_map(serde_json::Value::as_object_mut) {
        options.retain(|_, value| !unset.contains(value));
    }
    keys
}

fn flow_style(value: &serde_json::Value) -> String {
    match value {
        serde_json::Value::Null => "none".to_owned(),
        serde_json::Value::Object(fields) => {
            let fields = fields.iter().map(|(key, value)| format!("{key}: {}", flow_style(value)));
            format!("{{{}}}", Vec::from_iter(fields).join(", "))
        }
        other => other.to_string(),
    }
}

/// Describes each policy that differs, one per line.
pub fn differences(old: &ServicePolicies, new: &ServicePolicies) -> Vec<String> {
    let [old, new] = [old, new].map(|policies| {
        let mut keys = to_keys(policies);
        keys["logs"] = policies.logs.map_or_default(log_retention_keys);
        keys
    });
    let keys = KEYS.into_iter().map(|(key, _)| key).chain(["logs"]);
    keys.filter(|key| old[*key] != new[*key])
        .map(|key| {
            format!("x-conduct.{key}: {} → {}", flow_style(&old[key]), flow_style(&new[key]))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::Reader;

    fn parse(block: &str) -> Result<ServicePolicies, String> {
        let mut reader = Reader::default();
        let definition = reader.parse("test", &format!("image: a\nx-conduct: {block}")).unwrap();
        read(&definition, &mut reader.problems).map_err(|error| error.0.to_string())
    }

    /// Every reader checks its keys against a sorted list, which must match the schema's.
    #[test]
    fn the_json_schema_has_exactly_the_keys_that_the_readers_accept() {
        let root = env!("CARGO_MANIFEST_DIR");
        // The code that precedes each list.
        let readers = [
            ("component", "src/spec.rs", "check_keys(overrides,&"),
            ("conf", "src/spec.rs", "supported="),
            ("mount", "src/mounts.rs", r#"location,"x-conduct",&"#),
            ("name", "src/service.rs", "letkeys="),
            ("route", "../bundle/src/conf/values.rs", "HTTP_RULE_KEYS:&[&str]=&"),
            ("service", "src/service.rs", "letknown="),
            ("snapshots", "../bundle/src/conf/volumes.rs", "SNAPSHOT_KEYS:&[&str]=&"),
            ("volume", "../bundle/src/conf/volumes.rs", "VOLUME_KEYS:&[&str]=&"),
        ];
        let schema =
            fs::read(format!("{root}/../../../docs/reference/x-conduct.schema.json")).unwrap();
        let schema: serde_json::Value = serde_json::from_slice(&schema).unwrap();

        let keys_of = |name: &str| {
            let properties = schema["definitions"][name]["properties"].as_object().unwrap();
            let mut keys = Vec::from_iter(properties.keys().map(String::as_str));
            // These two lists are shared with `bundle.conf`, where they differ slightly.
            match name {
                "route" => keys.retain(|key| *key != "port"),
                "volume" => keys.extend(["path", "read-only", "shared-with"]),
                _ => {}
            }
            keys.sort_unstable();
            json!(keys)
        };
        for (name, options) in KEYS {
            assert_eq!(keys_of(name), json!(options), "update {name} in x-conduct.schema.json");
        }
        for (name, file, prefix) in readers {
            let code = fs::read_to_string(format!("{root}/{file}")).unwrap();
            let code = code.replace(char::is_whitespace, "").replace(",]", "]");
            let list = format!("{prefix}{}", keys_of(name));
            assert!(code.contains(&list), "{name} in x-conduct.schema.json differs from {file}");
        }
    }

    #[test]
    fn exported_policies_are_read_back_unchanged() {
        for block in [
            "{schedule: '@daily'}",
            "{schedule: {cron: 0 3 * * *, time_zone: CET, overlap: true, catch_up: true, retries: 2, timeout: 1500ms}}",
            "{autoscale: {min: 2, max: 3, cpu: 70, requests: 0.5, cooldown: 0s}}",
            "{rate_limit: {per_client: 1/s, per_service: 9/h}, rollout: {strategy: blue-green}}",
            "{rollout: {strategy: canary, steps: [10], interval: 1m, sticky: true, manual: true}}",
            "{rollout: {strategy: blue-green, max_p99: 500ms}}",
        ] {
            let policies = parse(block).unwrap();
            assert_ne!(policies, ServicePolicies::default());
            assert_eq!(parse(&flow_style(&to_keys(&policies))).unwrap(), policies);
        }
    }

    #[test]
    fn an_invalid_policy_is_reported_with_its_line() {
        for (block, reason) in [
            ("{schedule: 61 * * * *}", "not a valid cron expression"),
            ("{schedule: '@daily', autoscale: {}}", "cannot be combined"),
            ("{autoscale: {max: 2}}", "needs a target"),
            ("{rate_limit: {per_client: 5}}", "such as 10/s"),
            ("{rollout: {strategy: slow}}", "canary or blue-green"),
        ] {
            let error = parse(block).unwrap_err();
            assert!(error.contains(reason) && error.contains("test:2"), "{error}");
        }
    }
}
