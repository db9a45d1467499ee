//! Tests for health checks and the built-in `check` command.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use conduct_model::runtime::{Adopted, Health, RuntimeEvent};
use serde_json::json;

use crate::containers::image_bundle;
use crate::host::{Host, Setup};
use crate::tools::{eventually, have, have_containers, is_alive};

#[tokio::test]
async fn a_check_waits_for_its_address_and_signals_the_start() {
    if !have("python3", "python3") {
        return;
    }

    // Fake the node's status service.
    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    let setup = Setup { status_port: service.local_addr().unwrap().port(), ..Setup::default() };
    let request = std::thread::spawn(move || {
        let (mut stream, _) = service.accept().expect("failed to accept the check's connection");
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line).expect("failed to read the request line");
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").expect("failed to write the response");
        line
    });

    let mut host = Host::with(setup).await;
    let bundle = host.bundle(
        "exec python3 -m http.server --bind $WEB_BIND_IP $1",
        r#"components.status { description = "", file-system-type = universal, endpoints {}
           start-command = ["check", "$WEB_HOST/?retry-count=100&retry-delay=0.1"] }"#,
    );

    let (instance, pid, _) = host.start(bundle).await;
    let line = tokio::task::spawn_blocking(|| request.join()).await.unwrap().unwrap();
    assert_eq!(line.trim_end(), format!("PUT /bundles/{bundle}?isStarted=true HTTP/1.1"));
    assert!(is_alive(pid), "the instance must keep running after its check exits");
    host.stop_and_wait(instance).await;
}

impl Host {
    async fn wait_for(&mut self, expected: RuntimeEvent) {
        self.wait(|event| (*event == expected).then_some(())).await;
    }
}

#[tokio::test]
async fn an_image_health_check_runs_in_its_container_even_without_a_daemon() {
    if !have_containers() {
        return;
    }

    let mut host = Host::new().await;
    let check =
        json!({ "Test": ["CMD-SHELL", "cat $FILE"], "Interval": 200_000_000, "Retries": 2 });
    let run = json!({ "Cmd": ["sleep", "1000"], "Env": ["FILE=/well"], "Healthcheck": check });
    let (instance, pid, _) =
        host.start(image_bundle(&host, &run, "components.web.health {}")).await;
    let file = format!("/proc/{pid}/root/well");
    std::os::unix::fs::symlink("/dev/null", &file).unwrap();
    host.wait_for(RuntimeEvent::Started { instance }).await;

    let stopped = host.close();
    std::fs::remove_file(&file).unwrap();
    let reason =
        "liveness check of web has failed: the command exited with status 1: cat: can't open";
    eventually("the reason is in the log", || {
        let mut logs = std::fs::read_dir(stopped.dir.instance_path(instance, "log")).unwrap();
        logs.any(|log| std::fs::read_to_string(log.unwrap().path()).unwrap().contains(reason))
    })
    .await;

    let mut host = stopped.open().await;
    assert!(matches!(host.adopted[&instance], Adopted::Alive { started: true, .. }));
    host.wait_for(RuntimeEvent::Health { instance, health: Health::Bad }).await;
    std::os::unix::fs::symlink("/dev/null", &file).unwrap();
    host.wait_for(RuntimeEvent::Health { instance, health: Health::Good }).await;
    host.kill_and_wait(instance).await;
    host.wait_for_cleanup().await;
}

#[tokio::test]
async fn a_start_check_does_not_wait_for_its_interval_or_for_all_ports() {
    if !have("python3", "python3") {
        return;
    }

    let mut host = Host::new().await;
    let bundle = host.bundle(
        "exec python3 -m http.server --bind $WEB_BIND_IP $1",
        "components.shop { health.start.interval = 1h
                           endpoints.closed { bind-protocol = tcp, bind-port = 0 } }",
    );
    let (instance, ..) = host.start(bundle).await;
    host.wait_for(RuntimeEvent::Started { instance }).await;
    host.kill_and_wait(instance).await;
}

#[tokio::test]
async fn a_failed_start_check_stops_the_instance_and_logs_the_reason() {
    let mut host = Host::new().await;
    let bundle = host.bundle(
        "exec sleep 1000",
        r#"environment.WHY = "no $database", components.shop.health.start {
           type = command, command = [sh, "-c", "echo $WHY; exit 2"], interval = 10ms, retries = 2 }"#,
    );

    let (instance, ..) = host.start(bundle).await;
    host.wait_for_exit(instance).await;
    let reason = "has failed: the command exited with status 2: no $database";
    assert_eq!(
        host.output(instance).last(),
        Some(&format!("conduct: the start check of shop {reason}"))
    );
}

#[tokio::test]
async fn a_short_job_is_ready_before_it_exits_and_gets_its_variables_verbatim() {
    let mut host = Host::new().await;
    let extra_conf = r#"restart = never, components.shop {
        environment { PW = "pa$$w0rd '`x`", UID = 5, "a.b" = c }
        start-command = [printenv, PW, UID, a.b] }"#;
    let (instance, ..) = host.start(host.bundle("", extra_conf)).await;
    host.wait_for(RuntimeEvent::Started { instance }).await;
    host.wait_for_exit(instance).await;
    assert_eq!(host.output(instance), ["pa$$w0rd '`x`", "5", "c"]);
}
