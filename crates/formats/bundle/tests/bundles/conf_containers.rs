//! Tests for the container, environment and health check keys of `bundle.conf`.

use std::num::NonZeroU16;

use conduct_bundle::conf::{ReadOutcome, capabilities, extra_privilege, read};
use conduct_bundle::rules;
use conduct_model::{
    Component, HealthChecks, HostMount, LimitPair, Mount, OneOff, ProbeTest, Restart, TimeSpan,
    service_bundle_name,
};

fn read_with_component(component: &str, overlay: Option<&str>) -> ReadOutcome {
    let conf = format!(
        r#"version = 1, name = db, compatibility-version = 1, system = db, system-version = 1
        nr-of-cpus = 1, memory = 64 MiB, disk-space = 1 GiB, roles = []
        secrets {{ key {{}}, rotating.on-change = signal }}
        components.db {{
          description = "", file-system-type = oci-image, start-command = [], endpoints {{}}
          {component}
        }}"#
    );
    read(&conf, overlay)
}

fn component(text: &str, overlay: Option<&str>) -> Component {
    let (descriptor, _) = read_with_component(text, overlay).into_result().expect(text);
    descriptor.components.into_values().next().expect("the bundle has one component")
}

#[test]
fn a_container_has_literal_commands_limits_and_four_kinds_of_mounts() {
    let text = r#"container {
        entrypoint = [], command = ["$(not expanded"], user = 7, shm-size = 1 MiB, init = true
        ulimits { nofile { soft = 1, hard = 2 }, memlock = -1 }
        mounts {
          "/a" { type = tmpfs, size = 1 KiB }
          "/b.ini" { type = configuration, source = files/b.ini, read-only = true }
          "/c" { type = secret, source = key }
          "/d" { type = host, source = /srv }
        }
    }"#;

    let container = component(text, None).container;
    assert_eq!(container.entrypoint, Some(Vec::new()));
    assert_eq!(container.command.unwrap(), ["$(not expanded"]);
    assert_eq!((container.user.as_deref(), container.shm_bytes), (Some("7"), Some(1 << 20)));
    assert_eq!(
        container.ulimits.into_values().collect::<Vec<_>>(),
        [LimitPair { soft: u64::MAX, hard: u64::MAX }, LimitPair { soft: 1, hard: 2 }]
    );
    assert_eq!(
        container.mounts.into_values().collect::<Vec<_>>(),
        [
            Mount::Tmpfs { bytes: Some(1024), options: vec!["mode=1777".to_owned()] },
            Mount::Configuration { path: "files/b.ini".to_owned(), read_only: true },
            Mount::Secret { name: "key".parse().unwrap(), attributes: None, read_only: true },
            Mount::Host(HostMount {
                path: "/srv".into(),
                read_only: false,
                propagation: None,
                must_exist: false
            }),
        ]
    );
}

#[test]
fn only_settings_beyond_docker_defaults_are_privileged() {
    for (text, count, privilege) in [
        ("user = root", 14, None),
        ("cap-drop = [net_raw]", 13, None),
        ("cap-drop = [ALL], cap-add = [CHOWN]", 1, None),
        ("cap-add = [NET_ADMIN]", 15, Some("the capability NET_ADMIN")),
        ("cap-add = [ALL], cap-drop = [KILL]", 40, Some("the capability DAC_READ_SEARCH")),
        ("privileged = true", 41, Some("privileged")),
        ("mounts./a { type = host, source = /srv }", 14, None),
        (
            "mounts./a { type = host, source = /srv, propagation = shared }",
            14,
            Some("mount propagation for /srv"),
        ),
    ] {
        let container = component(&format!("container {{ {text} }}"), None).container;
        assert_eq!(capabilities(&container).len(), count, "{text}");
        assert_eq!(extra_privilege(&container).as_deref(), privilege);
    }
}

#[test]
fn top_level_variables_override_component_variables() {
    let own = r#"environment { "a.b" = "pa$$w0rd", A = own }"#;
    let all = component(own, Some("environment.A = 1")).environment;
    assert_eq!((all["a.b"].as_str(), all["A"].as_str()), ("pa$$w0rd", "1"));
}

#[test]
fn start_and_liveness_are_separate_checks() {
    assert_eq!(component("", None).health, None);
    assert_eq!(component("health {}", None).health, Some(HealthChecks::default()));
    let text =
        "health { start { type = http, port = 80, status = [401] }, liveness.interval = 2s }";
    let HealthChecks { start, liveness, .. } = component(text, None).health.unwrap();
    let port = NonZeroU16::new(80);
    let path = "/".to_owned();
    assert_eq!(start.test, ProbeTest::Http { port, path, statuses: vec![401] });
    assert_eq!((liveness.test, liveness.interval), (ProbeTest::Auto, Some(TimeSpan::secs(2))));
}

#[test]
fn stop_grace_defaults_to_one_minute_with_volumes() {
    let grace = |overlay| {
        read_with_component("volumes.data = /data", overlay).descriptor.unwrap().stop_grace
    };
    assert_eq!(grace(None), Some(TimeSpan::secs(60)));
    assert_eq!(grace(Some("stop-grace = 1s")), Some(TimeSpan::secs(1)));
}

#[test]
fn invalid_container_and_health_settings_are_reported() {
    for (text, message) in [
        ("container.readonly = true", "did you mean read-only?"),
        ("container.cap-add = [FLY]", "FLY"),
        ("container.working-dir = srv", "a path that begins with /"),
        ("container.ulimits.nofile { soft = 2, hard = 1 }", "above the hard limit"),
        ("container.mounts./a { type = configuration, source = ../x }", "inside its source"),
        ("container.mounts./a { type = secret, source = other }", "is not in secrets"),
        ("container.mounts./a { type = secret, source = rotating }", "on-change = restart"),
        ("container.mounts./a.type = zfs", "volume, private, nfs or cifs"),
        ("container.init = true, file-system-type = docker", "needs the file-system-type"),
        (r#"environment { "A=B" = c }"#, "is not a valid variable name"),
        ("health.start.type = http", "the check needs a port"),
        ("health.start.port = 80", "type is missing"),
        ("health.liveness { type = command, command = [] }", "a command and its arguments"),
        ("stop-signal = SIGSTOP", "SIGSTOP"),
    ] {
        let found = read_with_component(text, None).diagnostics;
        assert!(
            found.iter().any(|diagnostic| diagnostic.message().contains(message)),
            "{text}: {found:?}"
        );
    }
}

#[test]
fn copies_of_secrets_are_limited_across_containers() {
    let mounts = (0..30)
        .map(|index| format!("container.mounts./{index} {{ type = secret, source = key }}\n"));
    let mut spec = read_with_component(&String::from_iter(mounts), None).descriptor.unwrap();
    let sidecar = spec.components.values().next().unwrap().clone();

    for containers in 2..=9 {
        spec.components.insert(format!("sidecar{containers}").parse().unwrap(), sidecar.clone());
        let is_rejected = rules::check(&spec)
            .iter()
            .any(|violation| violation.message.contains("copies of secrets"));
        assert_eq!(is_rejected, containers == 9, "{containers} containers");
    }
}

#[test]
fn a_job_cannot_take_the_name_of_a_service_in_another_project() {
    let mut spec = read_with_component("", None).descriptor.unwrap();
    spec.one_off = Some(OneOff::Detached);
    spec.restart = Restart::Never;

    for (job, is_valid) in [("api-web", true), ("-api-web", false)] {
        spec.system.version = job.parse().unwrap();
        spec.name = service_bundle_name("db", job).parse().unwrap();
        assert_eq!(rules::check(&spec).is_empty(), is_valid, "{job}");
    }
    assert_eq!(spec.name.as_str(), service_bundle_name("db-api", "web"));
}

#[test]
fn volume_uses_exclude_shadowed_and_per_node_volumes() {
    let volumes = r#"
        container.mounts."/tmp" { type = tmpfs }
        volumes {
          volume-data = /data/, volume-tmp = /tmp, volume-logs = /logs
          data { path = /data, size = 1 GiB, owner = "999:70", mode = 0750, shared = true }
          cache { path = /cache, per-node = true }
        }"#;

    let descriptor = read_with_component(volumes, None).descriptor.unwrap();
    let uses = descriptor.volume_uses();
    let uses: Vec<_> = uses
        .iter()
        .map(|volume| (volume.name.as_str(), volume.size_bytes, volume.access.allows_replicas()))
        .collect();
    assert_eq!(uses, [("data", Some(1 << 30), true), ("volume-logs", None, false)]);
    let data =
        descriptor.volumes().into_iter().find(|(name, _)| name.as_str() == "data").unwrap().1;
    assert_eq!((data.owner, data.mode), (Some((999, 70)), Some(0o750)));
}

#[test]
fn components_may_differ_only_in_the_path_of_a_volume() {
    let with = |volume: &str| {
        let other = format!(
            r#"components.other {{
              description = "", file-system-type = universal, start-command = [run], endpoints {{}}
              volumes.data {volume}
            }}"#
        );
        let outcome =
            read_with_component("volumes.data { path = /data, shared = true }", Some(&other));
        outcome.errors().map(|error| error.message().to_owned()).collect::<String>()
    };

    assert_eq!(with("{ shared = true }"), "");
    assert!(with("= /data").contains("declare the volume data differently"));
}

#[test]
fn snapshot_retention_defaults_to_24_without_a_count_or_age() {
    let policy = |keys: &str| {
        let volume = format!("volumes.data {{ path = /data, snapshots {{ {keys} }} }}");
        let policy =
            read_with_component(&volume, None).descriptor?.snapshot_policies().remove("data")?;
        let seconds = |span: TimeSpan| span.as_millis() / 1000;
        Some((policy.keep.get(), seconds(policy.keep_for), policy.pause.map(seconds)))
    };

    assert_eq!(policy("every = 1h"), Some((24, 0, Some(2))));
    assert_eq!(policy("keep-for = 1h, pause = off"), Some((1, 3600, None)));
    assert_eq!(policy("keep = 3, keep-for = 1m, pause = 5s"), Some((3, 60, Some(5))));
    for invalid in ["keep = 0", "every = 5", "pause = 1h", "before = true"] {
        assert_eq!(policy(invalid), None, "{invalid}");
    }
}

#[test]
fn snapshots_are_hourly_and_kept_for_a_week_unless_a_volume_opts_out() {
    let policy = |value: &str| {
        let volume = format!("volumes.data {{ path = /data, snapshots = {value} }}");
        let policy =
            read_with_component(&volume, None).descriptor?.snapshot_policies().remove("data")?;
        Some((policy.every, policy.keep_daily))
    };

    let hourly = Some(TimeSpan::secs(3600));
    assert_eq!(policy("{ pause = 5s }"), Some((hourly, 7)));
    assert_eq!(policy("{ keep = 3 }"), Some((hourly, 0)));
    assert_eq!(policy("{ every = off, keep-daily = 30 }"), Some((None, 30)));
    assert_eq!([policy("off"), policy("never")], [Some((None, 7)), None]);
}
