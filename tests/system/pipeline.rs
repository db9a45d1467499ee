//! Tests of deployment pipelines with the tools that teams use for them.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use conduct_tests::tools::have;
use conduct_tests::{Bundle, Cluster, run};
use serde_json::json;

fn shell(dir: &Path, script: &str) -> Command {
    let mut command = Command::new("bash");
    command.args(["-eo", "pipefail", "-c", script]).current_dir(dir);
    command
}

#[test]
fn sops_provides_a_secret_only_with_consent_and_only_for_local_files() {
    const FILE: &str = "
services: {web: {x-conduct: {bundle: ./app}, secrets: [key]}}
secrets: {key: {x-conduct: {command: [sops, decrypt, --extract, '[\"key\"]', secrets.yaml]}}}";
    if !(have("sops", "sops") && have("age-keygen", "age") && have("script", "bsdutils")) {
        return;
    }

    let cluster = Cluster::start(1);
    let node = &cluster[0];
    let dir = cluster.dir();
    Bundle::ready(dir, "app", "");
    fs::write(dir.join("compose.yaml"), FILE).unwrap();
    let encrypt = "age-keygen -o age.txt; echo 'key: hunter2' > secrets.yaml
        sops encrypt --in-place --age $(age-keygen -y age.txt) secrets.yaml";
    run(&mut shell(dir, encrypt)).ok();

    let up = |key: &str, options: &[&str]| {
        let mut command = node.conduct(&["-p", "shop", "up"]);
        run(command.args(options).current_dir(dir).env("SOPS_AGE_KEY_FILE", key))
    };
    let consent = "--secret-commands=run";
    fs::write(dir.join(".env"), "CONDUCT_SECRET_COMMANDS=run").unwrap();
    up("age.txt", &["--yes"]).failed(2, "--secret-commands run");
    up("/dev/null", &[consent]).failed(1, "could not read the secret key from sops");

    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/compose.yaml", server.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in server.incoming().map(Result::unwrap) {
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{FILE}", FILE.len())
                .unwrap();
        }
    });
    up("age.txt", &[&url, consent, "--project-directory=."])
        .failed(2, "cannot run secret commands");

    let uploaded = "services: {web: {image: '127.0.0.1:1/app', secrets: [key]}}
secrets: {key: {x-conduct: {command: /bin/echo value}}}";
    let files = json!({"compose.yaml": uploaded, ".env": "CONDUCT_SECRET_COMMANDS=run"});
    let body = json!({"project": "shop", "files": files, "composeFiles": ["compose.yaml"], "dryRun": false});
    let headers = [("Content-Type", "application/json")];
    let response =
        node.request("POST", "/v2/compose", &headers, body.to_string().as_bytes()).unwrap();
    assert!(response.text().contains("the secret shop/key is not set"), "{}", response.text());

    for (response, code) in [("n", 1), ("y", 0)] {
        let conduct = node.conduct(&[]);
        let binary = conduct.get_program().display();
        let mut terminal =
            shell(dir, &format!("echo {response} | script -qec '{binary} -p shop diff' /dev/null"));
        terminal.envs(conduct.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let output = run(terminal.env("SOPS_AGE_KEY_FILE", "age.txt"));
        assert!(output.code == code && output.stdout.contains("key: \"sops\""), "{output:?}");
    }

    let output = up("age.txt", &[consent]);
    assert!(!output.ok().contains("hunter2") && !output.stderr.contains("hunter2"));
    up("/dev/null", &["--secret-commands=skip"]).ok();
    assert_eq!(node.request("POST", "/v2/secrets/shop/key", &[], b"hunter2").unwrap().status, 200);
}
