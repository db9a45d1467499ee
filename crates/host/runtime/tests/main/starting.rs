//! Environment of instances, and starts that fail.

use std::net::{IpAddr, TcpListener};

use conduct_api::LogStream;
use conduct_bundle::archive::{Mode, Packing, Stamp};
use conduct_model::runtime::{ExitStatus, Seed, SeedEndpoint};
use conduct_model::{BundleId, SortedMap};

use crate::host::{CONF, Host, packing};
use crate::tools::alive;

#[tokio::test]
async fn an_instance_gets_its_command_variables_and_ports_and_its_output_is_stored() {
    let mut host = Host::new().await;
    let bundle = host.bundle(
        r#"echo "port $1, then $2"; echo "others [$WEB_OTHER_IPS] [$WEB_OTHER_PORTS]" >&2
           echo "$BUNDLE_NAME $BUNDLE_SYSTEM $WEB_HOST $SERVICE_LOCATOR $PWD"; exec sleep 1000"#,
        "",
    );
    let seed = |last, port| Seed {
        host: IpAddr::from([10, 0, 0, last]),
        endpoints: SortedMap::from([(
            "web".to_owned(),
            SeedEndpoint { protocol: "http".to_owned(), port },
        )]),
    };
    let instance = host.order_start(bundle, None, vec![seed(1, 70), seed(2, 80)]);
    let (pid, ports) = host.launched(instance).await;
    let port = ports["web"].bind;
    assert!((host.first_port..host.first_port + 20).contains(&port));
    let root = host.folder.of(instance, "bundle/shop");
    let mut lines = host.lines(instance, 3).await;
    lines.sort();
    assert_eq!(
        lines,
        [
            (LogStream::Stdout, format!("port {port}, then a b")),
            (
                LogStream::Stdout,
                format!(
                    "shop shop http://127.0.0.1:{port} http://127.0.0.1:9008/services {}",
                    root.display()
                )
            ),
            (LogStream::Stderr, "others [10.0.0.1:10.0.0.2] [70:80]".to_owned()),
        ]
    );
    assert_eq!(host.stop_and_wait(instance).await.status, ExitStatus::Signal(15));
    assert!(!alive(pid));
}

#[tokio::test]
async fn a_configuration_overrides_the_bundle_and_its_script_is_sourced() {
    let mut host = Host::new().await;
    let plain = host.bundle("echo \"$GREETING from $BUNDLE_SYSTEM\"; exec sleep 1000", "");
    let mut packing = Packing::new("prod", Stamp::from_unix_secs(0)).unwrap();
    packing.bytes("bundle.conf", Mode::FILE, "system = prod").unwrap();
    packing
        .bytes("runtime-config.sh", Mode::FILE, "export GREETING=\"hello $(echo you)\"\n")
        .unwrap();
    let configured = BundleId::configured(plain.bundle, host.folder.store(&packing));
    let (instance, ..) = host.start(configured).await;
    let line = (LogStream::Stdout, "hello you from prod".to_owned());
    assert_eq!(host.lines(instance, 1).await, [line]);
    host.stop_and_wait(instance).await;
}

#[tokio::test]
async fn a_failed_start_names_the_reason_and_releases_its_ports() {
    let mut host = Host::new().await;
    let stranger = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = stranger.local_addr().unwrap().port();
    let fixed =
        format!("components.shop.endpoints.fixed {{ bind-protocol = tcp, bind-port = {port} }}");
    let bundle = host.bundle("exec sleep 1000", &fixed);
    let why = host.start_error(bundle).await;
    assert!(
        why.starts_with(&format!("port {port} for endpoint fixed is taken by another")),
        "{why}"
    );
    drop(stranger);
    let (instance, ..) = host.start(bundle).await;
    host.stop_and_wait(instance).await;
}

#[tokio::test]
async fn endpoints_of_one_instance_may_share_a_fixed_port() {
    let mut host = Host::new().await;
    let port = host.first_port + 1;
    let endpoint = |name: &str| {
        format!(
            "components.shop.endpoints.by-{name} {{ bind-protocol = {name}, bind-port = {port} }}\n"
        )
    };
    let bundle = host.bundle("exec sleep 1000", &["tcp", "udp", "http"].map(endpoint).concat());
    let (instance, ..) = host.start(bundle).await;
    host.stop_and_wait(instance).await;
}

#[tokio::test]
async fn ports_of_other_programs_are_skipped() {
    let mut host = Host::new().await;
    let taken: Vec<_> = (0..3)
        .map(|step| TcpListener::bind(("127.0.0.1", host.first_port + step)).unwrap())
        .collect();
    let bundle = host.bundle("exec sleep 1000", "");
    let (instance, _, ports) = host.start(bundle).await;
    assert_eq!(ports["web"].bind, host.first_port + 3);
    drop(taken);
    host.stop_and_wait(instance).await;
}

#[tokio::test]
async fn an_instance_with_an_invalid_program_ends_with_the_reason_in_its_log() {
    let mut host = Host::new().await;
    let cases = [
        ("shop/nowhere", "No such file", 127),
        ("shop/data", "Permission denied", 126),
        ("shop/odd", "Exec format error", 126),
    ];
    for (command, told, code) in cases {
        let mut packing = packing();
        let conf = format!(
            "{CONF} components.shop {{ description = x, file-system-type = universal
             endpoints {{}}, start-command = [\"{command}\"] }}"
        );
        let mut file = |name, mode, bytes: &[u8]| packing.bytes(name, mode, bytes).unwrap();
        file("bundle.conf", Mode::FILE, conf.as_bytes());
        file("shop/data", Mode::FILE, b"data");
        // A program of a machine that does not exist.
        file("shop/odd", Mode::PROGRAM, b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\xff\xff");
        let bundle = BundleId::plain(host.folder.store(&packing));
        let (instance, ..) = host.start(bundle).await;
        assert_eq!(host.ended(instance).await.status, ExitStatus::Code(code));
        let output = host.output(instance);
        let is_told = |line: &String| line.contains(command) && line.contains(told);
        assert!(output.iter().any(is_told), "{output:?}");
    }
}

#[tokio::test]
async fn all_components_run_with_the_variables_of_all_endpoints_and_end_together() {
    let mut host = Host::new().await;
    let more = r#"components.second {
        description = "", file-system-type = universal
        start-command = ["bash", "-c", "echo second $WEB_HOST_PORT; exec sleep 1000"]
        endpoints.other-one { bind-protocol = tcp, bind-port = 0 } }"#;
    let script = "echo first $OTHER_ONE_HOST; trap 'exit 4' TERM; while :; do sleep 0.01; done";
    let bundle = host.bundle(script, more);
    let (instance, pid, ports) = host.start(bundle).await;
    let mut lines: Vec<String> =
        host.lines(instance, 2).await.into_iter().map(|(_, text)| text).collect();
    lines.sort();
    let (web, other) = (ports["web"].host, ports["other-one"].host);
    assert_eq!(lines, [format!("first tcp://127.0.0.1:{other}"), format!("second {web}")]);
    let processes = host.folder.processes();
    host.stop_and_wait(instance).await;
    assert!(!alive(pid));
    assert!(!processes.into_iter().any(alive));
}

#[tokio::test]
async fn instances_get_all_documented_variables() {
    let mut host = Host::new().await;
    let bundle = host.bundle("env; echo done; exec sleep 1000", "tags = [one, two]");
    let (instance, _, ports) = host.start(bundle).await;
    let port = ports["web"].bind;
    let count = loop {
        let output = host.output(instance);
        if output.iter().any(|line| line == "done") {
            break output.len();
        }
        tokio::task::yield_now().await;
    };
    let output: SortedMap<String, String> = host
        .lines(instance, count)
        .await
        .iter()
        .filter_map(|(_, line)| line.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    let id = bundle.to_string();
    let (port_text, host_text) = (port.to_string(), format!("http://127.0.0.1:{port}"));
    let expected = [
        ("BUNDLE_ID", id.as_str()),
        ("BUNDLE_NAME", "shop"),
        ("BUNDLE_COMPATIBILITY_VERSION", "1"),
        ("BUNDLE_SYSTEM", "shop"),
        ("BUNDLE_SYSTEM_VERSION", "1"),
        ("BUNDLE_TAGS", "one,two"),
        ("BUNDLE_HOST_IP", "127.0.0.1"),
        ("CONDUCTR_CONTROL", "http://127.0.0.1:9005"),
        ("CONDUCTR_CONTROL_PROTOCOL", "http"),
        ("CONDUCTR_CONTROL_IP", "127.0.0.1"),
        ("CONDUCTR_CONTROL_PORT", "9005"),
        ("CONDUCTR_STATUS", "http://127.0.0.1:9007"),
        ("CONDUCTR_STATUS_PROTOCOL", "http"),
        ("CONDUCTR_STATUS_IP", "127.0.0.1"),
        ("CONDUCTR_STATUS_PORT", "9007"),
        ("SERVICE_LOCATOR", "http://127.0.0.1:9008/services"),
        ("SERVICE_LOCATOR_PROTOCOL", "http"),
        ("SERVICE_LOCATOR_IP", "127.0.0.1"),
        ("SERVICE_LOCATOR_PORT", "9008"),
        ("SERVICE_PROXY_IP", "127.0.0.1"),
        ("WEB_PROTOCOL", "http"),
        ("WEB_HOST", &host_text),
        ("WEB_HOST_PORT", &port_text),
        ("WEB_BIND_IP", "127.0.0.1"),
        ("WEB_BIND_PORT", &port_text),
        ("WEB_OTHER_PROTOCOLS", ""),
        ("WEB_OTHER_IPS", ""),
        ("WEB_OTHER_PORTS", ""),
    ];
    for (name, value) in expected {
        assert_eq!(output.get(name).map(String::as_str), Some(value), "{name}");
        let let_in = output["CONTAINER_ENV"].split(':').any(|one| one == name);
        assert!(let_in, "{name} is kept from containers");
    }
    let own = output["CONTAINER_ENV"].split(':').find(|name| ["PATH", "HOME"].contains(name));
    assert_eq!(own, None, "what is the host's own stays there");
    host.stop_and_wait(instance).await;
}

#[tokio::test]
async fn the_newest_two_run_folders_of_a_bundle_are_kept() {
    let mut host = Host::new().await;
    let bundle = host.bundle("exit 0", "");
    let mut instances = Vec::new();
    for _ in 0..5 {
        let (instance, ..) = host.start(bundle).await;
        host.ended(instance).await;
        let forget = conduct_model::runtime::RuntimeOrder::Forget { instance };
        host.runtime.order(forget);
        let done = host.folder.of(instance, "done.json");
        crate::tools::eventually("it is forgotten", || done.exists()).await;
        instances.push(instance);
    }
    let last = host.start(bundle).await.0;
    host.ended(last).await;
    let kept = || {
        let kept = |instance: &&_| host.folder.of(**instance, "").exists();
        instances.iter().filter(kept).count()
    };
    crate::tools::eventually("old ones go", || kept() == 2).await;
    assert!(host.folder.of(instances[4], "").exists());
    assert!(host.folder.of(instances[3], "").exists());
}

#[tokio::test]
async fn nothing_starts_that_differs_from_what_the_cluster_has_admitted() {
    type Change = fn(&mut conduct_model::runtime::Descriptor);
    let mut host = Host::new().await;
    let plain = host.bundle("true", "");
    let mut configuration = packing();
    let more = "components.shop { file-system-type = oci-image, container.cap-add = [SYS_PTRACE] }";
    configuration.bytes("bundle.conf", Mode::FILE, more).unwrap();
    let privileged = BundleId { configuration: Some(host.folder.store(&configuration)), ..plain };
    let cases: [(_, Change, _); 5] = [
        (plain, |it| it.conf_digest = Some(conduct_model::Digest::of(b"other")), "bundle.conf"),
        (plain, |it| it.conf_digest = None, "bundle.conf"),
        (plain, |it| it.name = "bank".to_owned(), "name or system"),
        (plain, |it| it.system.name = "bank".parse().unwrap(), "name or system"),
        (privileged, |it| it.is_trusted = false, "SYS_PTRACE"),
    ];
    for (bundle, change, what) in cases {
        host.setup.admission = change;
        let why = host.start_error(bundle).await;
        assert!(why.contains(&format!("{what} is not what the cluster has admitted")), "{why}");
    }
}

#[tokio::test]
async fn a_changed_file_of_a_prepared_instance_does_not_change_what_starts() {
    let mut host = Host::new().await;
    let instance = crate::host::next_instance();
    let bundle = host.bundle("echo $BUNDLE_SYSTEM", "");
    let [prepare, start] = host.orders(instance, bundle, None, Vec::new());
    host.runtime.order(prepare);
    host.wait(|it| {
        matches!(it, conduct_model::runtime::RuntimeEvent::Prepared { .. }).then_some(())
    })
    .await;
    let file = host.folder.of(instance, "bundle/shop/bundle.conf");
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + "\nsystem = bank").unwrap();
    host.runtime.order(start);
    host.ended(instance).await;
    assert_eq!(host.output(instance), ["shop"]);
}
