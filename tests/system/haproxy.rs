//! The bundle `conduct-haproxy`: HAProxy loses no request, and survives crashes and wrong settings.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use conduct_tests::tools::have;
use conduct_tests::{
    Bundle, Cluster, Load, Node, eventually, holds, http, kill, program, run, time_limit, within,
};
use serde_json::Value;

use crate::ingress::{check_no_failures, rate, wait_replaced};

/// Nodes without the embedded ingress. `None` without HAProxy, so that the test is skipped.
fn start(nodes: u8) -> Option<Cluster> {
    have("haproxy", "haproxy").then(|| Cluster::with(nodes, &["conduct.ingress.enabled=off"]))
}

/// Loads and starts the bundle with the default settings on all nodes.
fn run_haproxy(cluster: &Cluster) -> String {
    let id = cluster.load(0, &Bundle::haproxy(cluster.folder()));
    cluster.run(0, &id, cluster.nodes().len());
    id
}

fn get(node: &Node, port: u16, path: &str) -> Result<http::Response, String> {
    http::request((node.ip(), port).into(), "GET", path, &[], b"")
}

/// Whether HAProxy forwards requests to the service at this path.
fn reaches(node: &Node, path: &str) -> Result<(), String> {
    let response = get(node, 9000, path)?;
    holds(response.status == 200, (response.status, response.text()))
}

/// The state of the program that controls HAProxy.
fn status(node: &Node) -> Result<Value, String> {
    Ok(get(node, 9009, "/status")?.json())
}

/// Loads a release of a service and starts one instance.
fn run_service(cluster: &Cluster, name: &str) -> String {
    let id = cluster.load(0, &Bundle::answerer(cluster.folder(), name, "1.0.0"));
    cluster.run(0, &id, 1);
    id
}

#[test]
fn haproxy_loses_no_request_while_instances_releases_and_daemons_change() {
    let Some(cluster) = start(2) else { return };
    run_haproxy(&cluster);
    let folder = cluster.folder();
    let old = run_service(&cluster, "web");
    let new = cluster.load(0, &Bundle::answerer(folder, "web", "2.0.0"));
    let node = &cluster[1];
    eventually("HAProxy reaches the service", || reaches(node, "/web"));
    let load = Load::start(node.ingress(), "/web", rate());

    cluster.run(0, &old, 4);
    let killed = cluster[0].instances(&old).unwrap()[0].clone();
    kill(killed.pid, "KILL");
    wait_replaced(&cluster, &old, &killed, 4);
    cluster.run(0, &old, 2);
    cluster.run(0, &new, 2);
    cluster.run(0, &old, 0);
    // Another service changes the configuration, so that HAProxy reloads it.
    let other = run_service(&cluster, "other");
    eventually("HAProxy reaches the other service", || reaches(node, "/other"));
    for path in ["/other/../web", "/other/%2E.%2fweb", "/other/.."] {
        assert_eq!(get(node, 9000, path).unwrap().status, 400, "{path}");
    }
    cluster.run(0, &other, 0);
    eventually("the other service has no route", || {
        holds(get(node, 9000, "/other")?.status != 200, "it has a route")
    });
    run(&mut node.conductd(&["upgrade"])).ok();
    eventually("the daemon is ready", || node.ready());
    cluster.run(0, &new, 3);
    let tally = check_no_failures(load);
    for release in ["1.0.0 ", "2.0.0 "] {
        let got_requests = tally.texts.keys().any(|text| text.starts_with(release));
        assert!(got_requests, "{release} is not in {:?}", tally.texts);
    }

    let status = status(node).unwrap();
    assert!(status["serverChanges"].as_u64() > Some(0), "{status}");
    assert!(status["reloads"].as_u64() > Some(1), "{status}");
    assert_eq!(status.get("refused"), None, "{status}");
}

#[test]
fn haproxy_gives_a_canary_its_share_reports_its_errors_and_limits_requests() {
    let Some(cluster) = start(1) else { return };
    run_haproxy(&cluster);
    let web = cluster.load(0, &Bundle::answerer(cluster.folder(), "web", "1"));
    cluster.run(0, &web, 3);
    crate::rollouts::check_canaries(&cluster, &cluster[0]);
    crate::automation::check_rate_limits(&cluster[0]);
}

#[test]
fn an_instance_ends_only_after_its_requests_through_haproxy() {
    let Some(cluster) = start(1) else { return };
    run_haproxy(&cluster);
    let web = run_service(&cluster, "web");
    let node = &cluster[0];
    eventually("HAProxy reaches the service", || reaches(node, "/web"));
    let address = node.ingress();
    // The response takes a second.
    let slow = std::thread::spawn(move || http::request(address, "GET", "/web/slow", &[], b""));
    within(time_limit(), "the instance has the request", || {
        let statistics = get(node, 8999, "/;csv")?.text();
        let mut lines = statistics.lines().filter(|line| line.starts_with("web"));
        let is_busy = lines.any(|line| line.split(',').nth(4).is_some_and(|it| it != "0"));
        holds(is_busy, &statistics)
    });
    let stopped_at = Instant::now();
    cluster.run(0, &web, 0);
    let took = stopped_at.elapsed();
    let response = slow.join().unwrap().unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    assert!(took < Duration::from_secs(10), "{took:?}");
}

#[test]
fn a_killed_haproxy_is_restarted_at_once_without_restarting_its_instance() {
    let Some(cluster) = start(1) else { return };
    let node = &cluster[0];
    let id = run_haproxy(&cluster);
    let controller = node.instances(&id).unwrap()[0].clone();
    run_service(&cluster, "web");
    eventually("HAProxy reaches the service", || reaches(node, "/web"));

    let haproxy = haproxy_of(controller.pid).expect("HAProxy is a child of its controller");
    let reloads = |status: Value| status["reloads"].as_u64().expect("a number");
    let before = reloads(status(node).unwrap());
    let killed_at = Instant::now();
    kill(haproxy, "KILL");
    within(time_limit(), "another HAProxy runs", || {
        let now = haproxy_of(controller.pid);
        holds(now.is_some_and(|now| now != haproxy), now)
    });
    within(time_limit(), "HAProxy reaches the service", || reaches(node, "/web"));
    let took = killed_at.elapsed();
    // The limit is 5 s on an idle machine.
    assert!(took < Duration::from_secs(10), "{took:?}");
    let after = eventually("the new start is counted", || {
        let now = reloads(status(node)?);
        if now > before { Ok(now) } else { Err(now.to_string()) }
    });
    assert!(after - before <= 3, "{before}, {after}");
    node.wait_instances(&id, &[controller]);
}

#[test]
fn a_haproxy_that_dies_during_a_reload_does_not_delay_the_next_one() {
    let Some(cluster) = start(1) else { return };
    let node = &cluster[0];
    let id = run_haproxy(&cluster);
    let controller = node.instances(&id).unwrap()[0].pid;
    let haproxy = eventually("HAProxy runs", || {
        let status = status(node)?;
        holds(status["reloads"].as_u64() > Some(0), &status)?;
        haproxy_of(controller).ok_or_else(|| "no HAProxy".to_owned())
    });

    // A stopped process gets the signal for the reload, but does not handle it.
    kill(haproxy, "STOP");
    run_service(&cluster, "web");
    eventually("the reload is requested", || holds(has_pending_reload(haproxy), "not yet"));
    kill(haproxy, "KILL");
    let killed_at = Instant::now();
    within(time_limit(), "HAProxy reaches the service", || reaches(node, "/web"));
    assert!(killed_at.elapsed() < Duration::from_secs(8), "{:?}", killed_at.elapsed());
}

/// The HAProxy that a controller has started.
fn haproxy_of(controller: u64) -> Option<u64> {
    let children = fs::read_to_string(format!("/proc/{controller}/task/{controller}/children"));
    let children = children.expect("the controller runs");
    let mut pids = children.split_whitespace().filter_map(|pid| pid.parse().ok());
    pids.find(|pid: &u64| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == "haproxy")
    })
}

/// Whether SIGUSR2 was sent to a process that has not handled it.
fn has_pending_reload(pid: u64) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("HAProxy runs");
    let pending = status.lines().find_map(|line| line.strip_prefix("ShdPnd:"));
    let pending = u64::from_str_radix(pending.expect("a line of the kernel").trim(), 16);
    pending.expect("a mask") & (1 << (nix::libc::SIGUSR2 - 1)) != 0
}

fn run_configured(cluster: &Cluster, files: &[(&str, &str)], lines: &str) -> String {
    let id = load_configured(cluster, files, lines);
    cluster.run(0, &id, 1);
    id
}

/// Loads the bundle with a configuration: these files, and these lines in its
/// `runtime-config.sh`, in which `$here` is the folder of the files.
fn load_configured(cluster: &Cluster, files: &[(&str, &str)], lines: &str) -> String {
    let folder = cluster.folder().join("configuration");
    fs::create_dir_all(&folder).expect("a folder");
    let script = format!("here=$(dirname \"${{BASH_SOURCE[0]}}\")\n{lines}\n");
    for (name, text) in files.iter().chain([&("runtime-config.sh", script.as_str())]) {
        fs::write(folder.join(name), text).expect("a file");
    }
    let archive = cluster.folder().join("configuration.zip");
    let mut bndl = Command::new(program("bndl"));
    run(bndl.args(["-f", "configuration", "-o"]).arg(&archive).arg(&folder)).ok();
    let haproxy = Bundle::haproxy(cluster.folder());
    let mut conduct = cluster[0].conduct(&["load", "-q"]);
    run(conduct.arg(haproxy.archive()).arg(&archive)).ok().trim().to_owned()
}

/// A template that is valid until the bundle `broken` is loaded.
const TEMPLATE: &str = r"global
  stats socket {{adminSocket}} mode 600 level admin expose-fd listeners

defaults
  mode http
  timeout connect 5s
  timeout client 50s
  timeout server 50s

frontend web
  bind {{haproxyHost}}:9000
{{#ifAcl bundles 'web' '1' 'web'}}
  default_backend web

backend web
  {{#eachBackendServer}}
  server {{serverName}} {{host}}:{{port}}
  {{/eachBackendServer}}
{{/ifAcl}}
{{#ifAcl bundles 'broken' '1' 'web'}}
  this is no configuration
{{/ifAcl}}
";

#[test]
fn an_invalid_configuration_is_reported_and_the_previous_one_stays() {
    let Some(cluster) = start(1) else { return };
    let node = &cluster[0];
    let template = "export CONDUCTR_HAPROXY_CONFIG_OVERRIDE=\"$here/haproxy.tmpl\"";
    let id = run_configured(&cluster, &[("haproxy.tmpl", TEMPLATE)], template);
    run_service(&cluster, "web");
    eventually("HAProxy reaches the service", || reaches(node, "/web"));

    let broken = run_service(&cluster, "broken");
    eventually("the status contains the reason", || {
        let status = status(node)?;
        let refused = status["refused"].as_str().unwrap_or_default();
        holds(refused.contains("HAProxy refuses the configuration"), &status)
    });
    reaches(node, "/web").unwrap();
    eventually("the log contains it", || {
        let logs = run(&mut node.conduct(&["logs", &id, "-n", "100"]));
        holds(logs.ok().contains("the old configuration stays"), &logs)
    });

    cluster.run(0, &broken, 0);
    node.unload(&broken);
    eventually("the configuration is valid again", || {
        let status = status(node)?;
        holds(status.get("refused").is_none(), &status)
    });
    reaches(node, "/web").unwrap();
}

#[test]
fn a_configuration_can_set_passwords_and_the_port_of_the_statistics() {
    let Some(cluster) = start(1) else { return };
    let node = &cluster[0];
    let lines = "export HAPROXY_BASIC_AUTH=\"$here/users\"\nexport HAPROXY_STATS_PORT=8998";
    run_configured(&cluster, &[("users", "web/web me secret\n")], lines);
    run_service(&cluster, "web");
    let status = |headers: &[(&str, &str)]| {
        http::request(node.ingress(), "GET", "/web", headers, b"").map(|it| it.status)
    };
    eventually("a request without a password is refused", || {
        let status = status(&[])?;
        holds(status == 401, status)
    });
    // me:secret and me:wrong.
    eventually("a request with the password reaches the instance", || {
        let status = status(&[("authorization", "Basic bWU6c2VjcmV0")])?;
        holds(status == 200, status)
    });
    assert_eq!(status(&[("authorization", "Basic bWU6d3Jvbmc=")]), Ok(401));
    let page = get(node, 8998, "/").unwrap();
    assert!(page.text().contains("Statistics Report"), "{page:?}");
}

#[test]
fn a_configuration_can_set_a_certificate_for_https() {
    if !have("openssl", "openssl") || !have("curl", "curl") {
        return;
    }
    let Some(cluster) = start(1) else { return };
    let (node, folder) = (&cluster[0], cluster.folder());
    let script = format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 \
         -subj /CN=shop -addext subjectAltName=IP:{ip} -keyout shop.key -out shop.crt 2>&1 && \
         cat shop.crt shop.key",
        ip = node.ip()
    );
    let created = run(Command::new("sh").args(["-c", &script]).current_dir(folder));
    let pem = &created.ok()[created.ok().find("-----BEGIN").unwrap()..];
    let lines = "export HAPROXY_CERTIFICATE=\"$here/shop.pem\" HAPROXY_HTTPS_PORT=9444";
    run_configured(&cluster, &[("shop.pem", pem)], lines);
    run_service(&cluster, "web");

    let url = format!("https://{}:9444/web", node.ip());
    let curl = |options: &[&str]| {
        let mut curl = Command::new("curl");
        run(curl.args(["-fsS", "--noproxy", "*"]).args(options).arg(&url))
    };
    let certificate = folder.join("shop.crt").display().to_string();
    eventually("a client with the certificate gets a response", || {
        let ran = curl(&["--cacert", &certificate]);
        holds(ran.code == 0 && ran.stdout.starts_with("1.0.0"), &ran)
    });
    assert_eq!(curl(&[]).code, 60, "the certificate is unknown to others");
}

/// An HAProxy that the bundle has not started.
struct External(Child);

impl External {
    fn start(config: &Path) -> External {
        let text = format!(
            "defaults\n  mode http\n  timeout connect 1s\n  timeout client 1s\n  timeout server 1s\n\
             frontend none\n  bind abns@none-{}\n",
            std::process::id()
        );
        fs::write(config, text).expect("a file");
        let mut haproxy = Command::new("haproxy");
        let haproxy = haproxy.arg("-W").arg("-f").arg(config);
        let haproxy = haproxy.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        External(haproxy.expect("HAProxy starts"))
    }
}

impl Drop for External {
    fn drop(&mut self) {
        // Errors mean that it has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn an_external_haproxy_is_reloaded_by_a_script_of_its_owner() {
    if !have("haproxy", "haproxy") {
        return;
    }
    let settings = ["conduct.ingress.enabled=off", "conduct.isolation.exempt=[conduct-haproxy]"];
    let cluster = Cluster::with(1, &settings);
    let (node, folder) = (&cluster[0], cluster.folder());
    let config = folder.join("external.cfg");
    let external = External::start(&config);
    let script = folder.join("reload");
    // HAProxy ignores the signal while it reloads, so the script repeats it until there is a new worker.
    let text = format!(
        r#"#!/bin/sh
        echo "$HAPROXY_CONFIG_FILE" >> {folder:?}/reloads
        newest() {{ awk '{{print $NF}}' /proc/{master}/task/{master}/children; }}
        before=$(newest)
        for try in $(seq 0 99); do
            [ $((try % 20)) = 0 ] && kill -USR2 {master}
            sleep 0.05
            [ "$(newest)" = "$before" ] || exit 0
        done
        exit 1"#,
        master = external.0.id()
    );
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();

    let lines = format!(
        "export HAPROXY_CONFIG_FILE={} HAPROXY_RELOAD_SCRIPT_SOURCE={}",
        config.display(),
        script.display(),
    );
    let id = run_configured(&cluster, &[], &lines);
    run_service(&cluster, "web");
    eventually("the external HAProxy reaches the service", || reaches(node, "/web"));
    let reloads = fs::read_to_string(folder.join("reloads")).unwrap();
    assert!(reloads.lines().all(|line| Path::new(line) == config), "{reloads}");

    cluster.run(0, &id, 0);
    // Only the folder of `check` stays in the path.
    let without_sudo = format!(
        "{lines} CONDUCTR_HAPROXY_USE_SUDO=true HAPROXY_PROGRAM=$(command -v haproxy) PATH=${{PATH%%:*}}"
    );
    let id = load_configured(&cluster, &[], &without_sudo);
    node.scale(&id, 1);
    eventually("the log blames sudo, not the script", || {
        let lines = node.output(&id)?;
        holds(lines.iter().any(|it| it.contains("sudo is not installed")), &lines)
    });
}
