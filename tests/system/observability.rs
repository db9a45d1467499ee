//! Tests that logs, events, metrics and traces are exported to external systems. Prometheus, alerts
//! and the log store are covered by `docs/operations/monitoring.md`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use conduct_tests::client::{conduct, json};
use conduct_tests::http;
use conduct_tests::prometheus::Prometheus;
use conduct_tests::receiver::{Receiver, RecordedRequest};
use conduct_tests::tools::have;
use conduct_tests::{Bundle, Cluster, eventually, holds, root, run};
use serde_json::{Value, json};

/// Builds a bundle that reports readiness, runs the given Python code, and then stays idle.
fn writer(cluster: &Cluster, name: &str, code: &str) -> Bundle {
    let script = format!(
        r#"import os, sys, time, urllib.request
status = "%s/bundles/%s?isStarted=true" % (os.environ["CONDUCTR_STATUS"], os.environ["BUNDLE_ID"])
urllib.request.urlopen(urllib.request.Request(status, method="PUT")).read()
{code}
sys.stdout.flush()
time.sleep(1000)"#
    );
    Bundle::python(cluster.dir(), name, &script, "max-per-node = 1")
}

/// A real rsyslog server with TLS that writes the structured data and message of each record to a
/// file.
struct Rsyslog(Child);

impl Rsyslog {
    fn start(dir: &Path, address: SocketAddr) -> Rsyslog {
        let key =
            rcgen::generate_simple_self_signed([address.ip().to_string()]).expect("a certificate");
        let at = dir.display();
        let ip = address.ip();
        let port = address.port();
        let configuration = format!(
            r#"global(DefaultNetstreamDriverCAFile="{at}/cert.pem" DefaultNetstreamDriverCertFile="{at}/cert.pem" DefaultNetstreamDriverKeyFile="{at}/key.pem")
module(load="imtcp" StreamDriver.Name="gtls" StreamDriver.Mode="1" StreamDriver.AuthMode="anon")
input(type="imtcp" address="{ip}" port="{port}")
template(name="line" type="string" string="%app-name% %msgid% %structured-data% %msg%\n")
action(type="omfile" file="{at}/received" template="line")"#
        );
        for (name, text) in [
            ("cert.pem", key.cert.pem()),
            ("key.pem", key.signing_key.serialize_pem()),
            ("rsyslog.conf", configuration),
        ] {
            fs::write(dir.join(name), text).expect("a file");
        }

        let mut server = Command::new("rsyslogd");
        let server =
            server.args(["-n", "-iNONE", "-f"]).arg(dir.join("rsyslog.conf")).stderr(Stdio::null());
        let server = Rsyslog(server.spawn().expect("rsyslogd starts"));
        eventually("rsyslog listens", || {
            TcpStream::connect(address).map_err(|error| error.to_string())
        });
        server
    }
}

impl Drop for Rsyslog {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn rsyslog_gets_every_line_although_the_daemon_is_killed() {
    if !have("rsyslogd", "rsyslog-gnutls") {
        return;
    }

    let mut cluster = Cluster::start(1);
    let dir = cluster.dir().to_owned();
    let address = (cluster[0].ip(), 6514).into();
    let _server = Rsyslog::start(&dir, address);
    let add = format!("monitor log-target set all syslog tls://{address}");
    conduct(&cluster[0], &add).failed(4, "invalid peer certificate");
    conduct(&cluster[0], &format!("{add} --ca {}/cert.pem", dir.display())).ok();

    let code = "for tick in range(10**6):\n  print(*('line %d' % (tick * 500 + it) for it in range(1, 501)), sep='\\n', flush=True)\n  time.sleep(0.1)";
    let id = cluster.load(0, &writer(&cluster, "chatty", code));
    cluster.run(0, &id, 1);
    let size = || fs::metadata(dir.join("received")).map_or(0, |metadata| metadata.len());
    for _ in 0..if conduct_tests::runs_long_tests() { 100 } else { 4 } {
        let before = size();
        eventually("lines arrive", || holds(size() > before + 100_000, size()));
        cluster[0].kill();
        cluster.start_node(0);
        cluster.settle();
    }

    cluster.run(0, &id, 0);
    let last = json(&cluster[0], "logs chatty -n 1")[0]["sequence"].as_u64().expect("a number");
    let received = eventually("the last line has arrived", || {
        let text = fs::read_to_string(dir.join("received")).map_err(|error| error.to_string())?;
        holds(text.contains(&format!("sequence=\"{last}\"")), last).map(|()| text)
    });

    let lines = received
        .lines()
        .filter(|line| line.starts_with("chatty stdout [mdc@49285 bundleName=\"chatty\" "));
    let numbers =
        lines.filter_map(|line| line.split_once("sequence=\"")?.1.split_once("\"] line "));
    let numbers: BTreeSet<u64> = numbers
        .filter(|(sequence, text)| sequence == text)
        .filter_map(|(sequence, _)| sequence.parse().ok())
        .collect();
    assert_eq!((1..last).find(|number| !numbers.contains(number)), None);
    assert!(received.contains("chatty event [") && received.contains("conductd daemon ["));
}

/// Asserts that `object` has exactly the given fields. A trailing `?` marks a field as optional.
fn check_fields<'v>(object: &'v Value, fields: &[&str]) -> &'v Value {
    let present = object.as_object().unwrap_or_else(|| panic!("not an object: {object}"));
    assert!(
        present.keys().all(|name| fields.iter().any(|field| field.trim_end_matches('?') == name)),
        "{object}"
    );
    assert!(
        fields.iter().all(|field| field.ends_with('?') || present.contains_key(*field)),
        "{object}"
    );
    object
}

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_else(|| panic!("not an array: {value}"))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("not a string: {value}"))
}

fn check_nanos(value: &Value) {
    let seconds = text(value).parse::<u64>().expect("nanoseconds") / 1_000_000_000;
    assert!(
        seconds.abs_diff(std::time::UNIX_EPOCH.elapsed().expect("a time").as_secs()) < 3_600,
        "{value}"
    );
}

/// Converts the OTLP attribute list of `record` to a JSON object.
fn attributes(record: &Value) -> Value {
    let pairs = list(&record["attributes"]).iter().map(|attribute| {
        let value = check_fields(
            &check_fields(attribute, &["key", "value"])["value"],
            &["stringValue?", "intValue?"],
        );
        (
            text(&attribute["key"]).to_owned(),
            text(value.get("stringValue").unwrap_or(&value["intValue"])).into(),
        )
    });
    Value::Object(pairs.collect())
}

/// Validates a request that a daemon sent to a log target against the protocol's schema, and
/// returns the exported records as a flat list.
fn records(request: &RecordedRequest) -> Vec<Value> {
    let mut all = Vec::new();
    let content_type = request.header("content-type");
    let otlp = |[resources, scopes, items]: [&str; 3], fields: &[&str]| {
        assert_eq!(content_type, "application/json");
        let body = request.json();
        let mut all = Vec::new();
        for resource in list(&check_fields(&body, &[resources])[resources]) {
            let service = attributes(&check_fields(resource, &["resource", scopes])["resource"]);
            for item in list(&resource[scopes])
                .iter()
                .flat_map(|scope| list(&check_fields(scope, &["scope", items])[items]))
            {
                fields
                    .iter()
                    .filter(|field| field.ends_with("UnixNano"))
                    .for_each(|field| check_nanos(&item[field]));
                all.push(json!({"service": service["service.name"], "attributes": attributes(check_fields(item, fields)), "item": item}));
            }
        }
        all
    };

    match request.path.as_str() {
        "/_bulk" => {
            assert!(content_type == "application/x-ndjson" && request.body.ends_with(b"\n"));
            let lines: Vec<Value> = request
                .body
                .lines()
                .map(|line| line.expect("text").parse().expect("JSON"))
                .collect();
            for pair in lines.chunks(2) {
                assert_eq!(
                    check_fields(&check_fields(&pair[0], &["index"])["index"], &["_index", "_id"])
                        ["_index"],
                    "conductr"
                );
                all.push(pair[1].clone());
            }
        }
        "/loki/api/v1/push" => {
            assert_eq!(content_type, "application/json");
            let check_labels = |labels: &Value| {
                let is_label = |(name, value): (&String, &Value)| {
                    name.chars().all(|c| c.is_ascii_alphabetic() || c == '_')
                        && !text(value).is_empty()
                };
                assert!(labels.as_object().expect("labels").iter().all(is_label), "{labels}");
            };
            for stream in list(&check_fields(&request.json(), &["streams"])["streams"]) {
                check_labels(&check_fields(stream, &["stream", "values"])["stream"]);
                for value in list(&stream["values"]) {
                    let [time, line, metadata] = list(value) else { panic!("{value}") };
                    check_nanos(time);
                    check_labels(metadata);
                    all.push(json!({"labels": stream["stream"], "line": text(line), "metadata": metadata}));
                }
            }
        }
        "/v1/logs" => {
            all = otlp(
                ["resourceLogs", "scopeLogs", "logRecords"],
                &["timeUnixNano", "severityNumber", "severityText", "body", "attributes"],
            );
        }
        "/v1/traces" => {
            let fields = [
                "traceId",
                "spanId",
                "parentSpanId",
                "name",
                "kind",
                "startTimeUnixNano",
                "endTimeUnixNano",
                "status",
                "attributes",
            ];
            all = otlp(["resourceSpans", "scopeSpans", "spans"], &fields);
            assert!(all.iter().all(|span| {
                [("traceId", 32), ("spanId", 16)]
                    .iter()
                    .all(|(id, digits)| text(&span["item"][id]).len() == *digits)
            }));
        }
        "/events" => {
            assert_eq!(content_type, "application/cloudevents-batch+json");
            let fields = [
                "specversion",
                "id",
                "source",
                "type",
                "time",
                "datacontenttype",
                "subject?",
                "data",
            ];
            all.extend(
                list(&request.json()).iter().map(|event| check_fields(event, &fields).clone()),
            );
        }
        other => panic!("no protocol has the path {other}"),
    }
    all
}

fn wait_for_record(receiver: &Receiver, path: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
    eventually(&format!("a record has reached {path}"), || {
        let all: Vec<Value> = receiver
            .accepted()
            .iter()
            .filter(|request| request.path == path)
            .flat_map(records)
            .collect();
        all.iter()
            .find(|record| is_wanted(record))
            .cloned()
            .ok_or_else(|| format!("{:.3000}", json!(all).to_string()))
    })
}

#[test]
fn logs_events_and_traces_reach_their_targets_and_what_is_dropped_is_counted() {
    let mut cluster =
        Cluster::with(1, &["conduct.ingress.enabled=on", "conduct.limits.log-target=100KiB"]);
    let receiver = Receiver::start();
    let dead = Receiver::start();
    let agent = cluster.add_agent();
    cluster.start_node(agent);
    let node = &cluster[0];
    let url = receiver.url("");
    dead.respond_with(503);
    for target in [
        format!(
            "es elasticsearch {} --service sho* --multiline",
            url.replace("//", "//me:target-password@")
        ),
        format!("loki loki {url} --service shop --header X-Scope-OrgID:team"),
        format!("otel otlp {url} --service shop --service web --sample 0"),
        format!("hook webhook {url}/events"),
        format!("dead loki {} --service flood --only logs", dead.url("")),
    ] {
        conduct(node, &format!("monitor log-target set {target}")).ok();
    }
    conduct(node, &format!("monitor log-target set bad syslog {url}"))
        .failed(2, "must start with tls:// or tcp://");

    let code = r#"print('{"level":"warn","msg":"cart is empty","user":7}\nError: no stock\n    at order (shop.js:1)\npassword hunter2-marker')"#;
    let shop = cluster.load(0, &writer(&cluster, "shop", code));
    cluster.run(0, &shop, 2);

    for host in cluster.nodes().iter().map(|member| member.ip().to_string()) {
        let line = wait_for_record(&receiver, "/_bulk", |record| {
            record["message"] == "cart is empty" && record["header"]["hostname"] == host
        });
        let metadata = &line["data"]["mdc@49285"];
        let fields = &line["fields"];
        assert_eq!(
            [
                &metadata["bundleId"],
                &metadata["sequence"],
                &fields["user"],
                &line["header"]["pri"]["severity"]
            ],
            [&*shop, "1", "7", "WARN"]
        );
    }
    wait_for_record(&receiver, "/_bulk", |record| {
        record["message"] == "Error: no stock\n    at order (shop.js:1)"
    });
    wait_for_record(&receiver, "/_bulk", |record| {
        record["data"]["mdc@49285"]["tag"] == "conductr" && record["event"]["subject"] == "shop"
    });

    let line = wait_for_record(&receiver, "/loki/api/v1/push", |record| {
        record["line"] == "Error: no stock"
    });
    assert_eq!([&line["labels"]["service_name"], &line["metadata"]["sequence"]], ["shop", "2"]);
    let line = wait_for_record(&receiver, "/v1/logs", |record| {
        record["item"]["body"]["stringValue"] == "cart is empty"
    });
    assert_eq!(
        [&line["service"], &line["attributes"]["user"], &line["item"]["severityText"]],
        ["shop", "7", "WARN"]
    );
    wait_for_record(&receiver, "/events", |event| {
        event["type"] == "conductr.executor.launched"
            && event["data"]["host"] == cluster[agent].ip().to_string()
    });

    let header = |path: &str, name| {
        receiver
            .accepted()
            .iter()
            .find(|request| request.path.contains(path))
            .map(|request| request.header(name).to_owned())
    };
    assert_eq!(
        [header("bulk", "authorization"), header("loki", "x-scope-orgid")]
            .map(Option::unwrap_or_default),
        ["Basic bWU6dGFyZ2V0LXBhc3N3b3Jk", "team"]
    );

    assert_eq!(list(&json(node, "logs shop --level warn --since 1h")).len(), 2);
    assert_eq!(list(&json(node, "logs shop --grep (?i)^error|order")).len(), 4);

    check_traces(&cluster, &receiver);
    check_dropped_lines(&cluster, &dead);
    assert!(receiver.accepted().iter().all(|request| request.path == "/events"
        || !String::from_utf8_lossy(&request.body).contains("flood")));

    let secret = node.request("PUT", "/v2/secrets/shop/password", &[], b"hunter2-marker");
    let file = cluster.dir().join("support.tar.gz");
    assert_eq!(secret.map(|response| response.status), Ok(200));
    conduct(node, &format!("cluster support {}", file.display())).ok();
    let unpack = |option| run(Command::new("tar").arg(option).arg(&file)).ok().to_owned();
    assert!(unpack("-tf").contains(&format!("nodes/{}/daemon.log", cluster[agent].ip())));
    let all = unpack("-xOf");
    assert!(
        all.contains("password [secret]")
            && all.contains("conduct_log_target_up")
            && !all.contains("hunter2")
            && !all.contains("target-password")
    );

    conduct(node, "monitor log-target remove es").ok();
    let spool = cluster[agent].dir().join("log-targets/es");
    eventually("the spool is removed", || holds(!spool.exists(), &spool));

    cluster[agent].kill();
    assert!(
        conduct(&cluster[0], "logs shop")
            .stderr
            .contains(&format!("did not respond: {}", cluster[agent].ip()))
    );
}

fn check_traces(cluster: &Cluster, receiver: &Receiver) {
    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    let web = Bundle::responder(cluster.dir(), "web", "1");
    conduct(&cluster[0], &format!("deploy {} --monitor 0", web.archive().display())).ok();
    let span = |is_wanted: &dyn Fn(&Value) -> bool| {
        wait_for_record(receiver, "/v1/traces", |record| is_wanted(&record["item"]))
    };
    let rollout = span(&|span| span["name"] == "rollout web");
    let start = span(&|span| span["name"] == "start web");
    assert_eq!(
        [&start["item"]["traceId"], &start["item"]["parentSpanId"]],
        [&rollout["item"]["traceId"], &rollout["item"]["spanId"]]
    );

    eventually("the ingress responds", || {
        let headers = [("traceparent", &*format!("00-{TRACE}-00f067aa0ba902b7-01"))];
        let status = http::request(cluster[0].ingress(), "GET", "/web", &headers, b"")?.status;
        holds(status == 200, status)
    });
    let request =
        span(&|span| span["name"] == "GET web" && span["parentSpanId"] == "00f067aa0ba902b7");
    let attempt = span(&|span| span["parentSpanId"] == request["item"]["spanId"]);
    assert_eq!(
        [&attempt["item"]["traceId"], &attempt["attributes"]["http.response.status_code"]],
        [TRACE, "200"]
    );
}

fn check_dropped_lines(cluster: &Cluster, dead: &Receiver) {
    // This output exceeds the per-instance rate limit, and far exceeds the spool limit.
    let code = "print('x\\n' * 199999, end='', flush=True)\nfor _ in range(1000): time.sleep(0.5); print('later', flush=True)";
    // Run on the agent, whose alerts take an extra hop.
    let on_agent = format!(r#"constraints = ["address != {}"]"#, cluster[0].ip());
    let flood = cluster.load(0, &writer(cluster, "flood", code).with(&on_agent));
    cluster.run(0, &flood, 1);

    eventually("conduct info reports dropped lines", || {
        let info = conduct(&cluster[0], "info").stderr;
        let targets = conduct(&cluster[0], "monitor log-target list").stdout;
        holds(
            info.contains("lines for the log target dead") && targets.contains("returned 503"),
            (info, targets),
        )
    });

    dead.respond_with(200);
    let last = wait_for_record(dead, "/loki/api/v1/push", |record| record["line"] == "later");
    let number = |record: &Value, name| {
        record["metadata"][name].as_str().map_or(0, |value| value.parse::<u64>().expect("a number"))
    };
    let all: Vec<Value> = dead
        .accepted()
        .iter()
        .flat_map(records)
        .filter(|record| number(record, "sequence") <= number(&last, "sequence"))
        .collect();
    assert_eq!(
        all.iter().map(|record| 1 + number(record, "dropped")).sum::<u64>(),
        number(&last, "sequence")
    );
}

/// Acts as an SMTP server for one email, and returns everything that the client sent.
fn receive_mail(listener: &TcpListener) -> String {
    let (mut socket, _) = listener.accept().expect("a connection");
    let lines = BufReader::new(socket.try_clone().expect("a socket")).lines();
    let mut all = String::new();
    let mut is_data = false;
    socket.write_all(b"220 mail\r\n").expect("the greeting is sent");
    for line in lines.map_while(Result::ok) {
        let reply = match line.as_str() {
            "DATA" => "354 go on\r\n",
            "QUIT" => "221 bye\r\n",
            line if is_data && line != "." => "",
            _ => "250 ok\r\n",
        };
        is_data = line == "DATA" || reply.is_empty();
        socket.write_all(reply.as_bytes()).expect("the reply is sent");
        all += &format!("{line}\n");
    }
    all
}

#[test]
fn metrics_rules_and_the_dashboard_are_valid_for_prometheus() {
    if !have("prometheus", "prometheus") {
        return;
    }

    let mut cluster = Cluster::with(1, &["conduct.ingress.enabled=on"]);
    let statsd = SocketAddr::from((cluster[0].ip(), 8125));
    cluster[0].stop();
    cluster.start_node_with(0, &[&format!("conduct.statsd=\"{statsd}\"")]);
    cluster.settle();
    let more =
        "annotations.prometheus { endpoint = web, path = /stats }, components.web.volumes.data {}";
    let id = cluster.load(0, &Bundle::responder(cluster.dir(), "web", "1").with(more));
    let node = &cluster[0];
    let pid = cluster.run(0, &id, 1)["bundleExecutions"][0]["pid"].as_u64().expect("a pid");

    conduct_tests::kill(pid, "KILL");
    let web_labels = format!("{{service=\"web\",digest=\"{}\"", &id[..7]);
    let metrics = eventually("all kinds of series are there", || {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        socket.send_to(b"shop.orders:1|c|#kind:book\nshop.wait:30|ms", statsd).expect("it is sent");
        http::request(node.ingress(), "GET", "/web", &[], b"")?;
        let metrics = node.get("/metrics")?.text();
        let bundle_series = [
            "ingress_latency_seconds_count",
            "instance_cpu_seconds_total",
            "instance_memory_bytes",
        ]
        .map(|name| format!("conduct_{name}{web_labels}"));
        let others = [
            format!("conduct_service_instances{web_labels},state=\"running\"}} 1"),
            format!("conduct_instance_failures_total{web_labels},reason=\"killed\"}} 1"),
            format!("conduct_service_restarts_total{web_labels}}} 1"),
            "conduct_volume_free_bytes{volume=\"web/data\"}".to_owned(),
            "statsd_shop_orders_total{kind=\"book\"}".to_owned(),
        ];
        let missing = bundle_series.iter().chain(&others).find(|series| !metrics.contains(*series));
        holds(missing.is_none(), missing).map(|()| metrics)
    });

    let file = cluster.dir().join("metrics");
    let shipped = root().join("conduct-cli/monitoring");
    fs::write(&file, &metrics).expect("a file");
    run(Command::new("sh").args(["-c", "promtool check metrics < \"$0\""]).arg(&file)).ok();
    run(Command::new("promtool").args(["test", "rules", "alerts-test.yml"]).current_dir(&shipped))
        .ok();

    let targets = node.json("/v2/prometheus/targets?kind=services").expect("a list");
    assert_eq!(
        [&targets[0]["labels"]["service"], &targets[0]["labels"]["__metrics_path__"]],
        ["web", "/stats"]
    );

    let read = |path: &Path| fs::read_to_string(path).expect("a file");
    let rules = read(&shipped.join("alerts.yml"));
    let dashboard = read(&shipped.join("dashboard.json"));
    let runbook = read(&root().join("docs/operations/alerts.md"));
    let prometheus = Prometheus::start("{}");
    for alert in rules.lines().filter_map(|line| line.split_once("- alert: ")) {
        assert!(runbook.contains(&format!("\n## {}\n", alert.1)), "{alert:?}");
    }

    for panel in list(&dashboard.parse::<Value>().expect("JSON")["panels"]) {
        prometheus
            .query(&text(&panel["targets"][0]["expr"]).replace("$__rate_interval", "1m"))
            .expect("a valid query");
    }

    let all = rules + &dashboard;
    for name in all
        .split(|c: char| !c.is_ascii_lowercase() && c != '_')
        .filter(|word| word.starts_with("conduct_"))
    {
        assert!(
            metrics.contains(&format!("# TYPE {} ", name.trim_end_matches("_bucket")))
                || name.contains("log_target")
                || name.contains("snapshot"),
            "{name}"
        );
    }

    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let add = format!(
        "monitor notifier set ops smtp://{} --from cluster@example.org --to ops@example.org",
        listener.local_addr().expect("an address")
    );
    let mail = std::thread::spawn(move || receive_mail(&listener));
    conduct(node, &add).ok();
    let mail = mail.join().expect("a mail");
    assert!(
        mail.contains("RCPT TO:<ops@example.org>")
            && mail.contains("Subject: [conduct] This cluster will now send"),
        "{mail}"
    );
}

#[test]
fn a_sandbox_with_the_feature_logging_has_a_log_store() {
    if !have("curl", "curl") {
        return;
    }

    let home = conduct_tests::SandboxHome::default();
    let search = "for try in $(seq 600); do curl -fsSL \"http://$CONDUCTR_IP:9008/services/elastic-search?q=IS+loaded&bundle=conduct-log\" | grep 'logstore is loaded' && break; sleep 0.2; done";
    let output = run(home.command("sandbox exec -n 1 -f logging -- sh -c").arg(search));
    assert!(
        output.ok().contains("<td>conduct-logstore<td>INFO<td>conduct-logstore is loaded"),
        "{output:?}"
    );
}
