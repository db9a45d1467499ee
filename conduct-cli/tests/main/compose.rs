//! Tests that validate and generate Compose files without a cluster.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use conduct_tests::{CommandOutput, run};

fn conduct(dir: &Path, arguments: &[&str]) -> CommandOutput {
    let home = tempfile::tempdir().expect("a directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_conduct"));
    run(command.args(arguments).current_dir(dir).env_clear().env("HOME", home.path()))
}

/// Checks each Compose fixture against the expectations in its comments. `# valid:` lists the
/// expected services in order. `# error:` and `# warning:` give the message expected for the line
/// that they annotate.
#[test]
fn fixtures_produce_the_expected_diagnostics() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compose-files");
    let names =
        fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let names: Vec<String> = names.filter(|name| name.ends_with(".yaml")).collect();
    assert!(names.len() >= 40);

    let mut mismatches = String::new();
    for name in names {
        let text = fs::read_to_string(dir.join(&name)).unwrap();
        let output = conduct(&dir, &["up", "--check", &name]);
        let mut is_match = match text.lines().next().unwrap().strip_prefix("# valid: ") {
            Some(services) => output.stdout.ends_with(&format!(" is valid: {services}\n")),
            None => output.code == 2,
        };
        for kind in ["error: ", "warning: "] {
            let mut found = output.stderr.lines().filter_map(|line| line.strip_prefix(kind));
            for (line, number) in text.lines().zip(1..) {
                if let Some((_, message)) = line.split_once(&format!("# {kind}")) {
                    let location = format!("{name}:{number}:");
                    is_match &= found.next().is_some_and(|diagnostic| {
                        diagnostic.starts_with(&location) && diagnostic.contains(message)
                    });
                }
            }
            is_match &= found.next().is_none();
        }
        if !is_match {
            mismatches += &format!("{name}:\n{}{}\n", output.stdout, output.stderr);
        }
    }

    assert!(mismatches.is_empty(), "{mismatches}");
}

#[test]
fn hostile_files_are_rejected() {
    let outside = tempfile::tempdir().unwrap();
    let dir = outside.path().join("project");
    for name in ["links", "circle"] {
        fs::create_dir_all(dir.join(name)).unwrap();
    }
    fs::write(outside.path().join("key"), "KEY=private").unwrap();
    symlink("../../key", dir.join("links/key")).unwrap();
    symlink(".", dir.join("circle/again")).unwrap();
    run(Command::new("mkfifo").arg(dir.join("pipe"))).ok();
    fs::write(dir.join("bomb.env"), format!("A=x\n{}", "A=$A$A\n".repeat(64))).unwrap();

    let service = |keys: &str| format!("services: {{a: {{image: a, {keys}}}}}\n");
    let aliases = |levels: usize, width: usize| {
        let level = |index| {
            format!("x-{index}: &a{index} [{}]\n", format!("*a{} ,", index - 1).repeat(width))
        };
        format!("x-0: &a0 x\n{}", (1..levels).map(level).collect::<String>())
    };
    let extending: String = (0..199).map(|index| format!("  b{index}: {{extends: a}}\n")).collect();
    let is_outside = "outside the project directory";
    let expands = "expand to more than";

    for (text, message) in [
        (aliases(12, 9), expands),
        (aliases(5000, 1), "nested more than"),
        ("x: &a [*a]".to_owned(), "inside its own anchor"),
        (format!("x:\n{}x", "- ".repeat(100_000)), "nested more than"),
        ("#".repeat(2 << 20), "larger than"),
        (format!("services:\n  a: {{user: {}}}\n{extending}", "x".repeat(500_000)), expands),
        (service("extends: a"), "circular"),
        (service("extends: {file: compose.yaml, service: a}"), "circular"),
        (service("") + "include: [compose.yaml]", "circular"),
        (service("") + "include: [../key]", is_outside),
        (
            service("build: {dockerfile_inline: x, secrets: [s]}") + "secrets: {s: {file: ../key}}",
            is_outside,
        ),
        (service("build: {dockerfile_inline: x, additional_contexts: [a=..]}"), is_outside),
        (service("build: {dockerfile_inline: x, ssh: {'k=../key': }}"), "cannot contain ="),
        (service("volumes: ['./a/b:/one', './a.b:/other']"), "would map to the same volume"),
        (service("env_file: bomb.env"), expands),
        (
            service(&format!("user: '{}{}'", "${A:-".repeat(9999), "}".repeat(9999))),
            "nested more than",
        ),
        (service("user: !!python/object x"), "is not supported"),
        (service("ports: ['1-65535:1-65535']"), "at most 128 ports"),
        (service("scale: 99999999999"), "1000"),
        (service("env_file: pipe"), "not a regular file"),
        (service("env_file: ../key"), is_outside),
        (service("env_file: /etc/passwd"), is_outside),
        (service("env_file: links/key"), is_outside),
        (service("extends: {file: ../key, service: a}"), is_outside),
        (service("build: .."), is_outside),
        (service("build: {dockerfile: ../key}"), is_outside),
        (service("volumes: ['../key:/key']"), is_outside),
        (service("volumes: ['~/..:/key']"), is_outside),
        (service("volumes: ['./links/key:/key:ro']"), is_outside),
        (service("x-conduct: {bundle: ./circle}"), "could not copy"),
        (service("volumes: ['./bomb.env:../runtime-config.sh']"), "mount point"),
        (service("x-conduct: {bundle: ./links}"), is_outside),
        (service("x-conduct: {bundle: 'file:///etc'}"), "there is no file"),
        (service("x-conduct: {conf: {system: bank}}"), "system is not supported"),
        (service("secrets: [s]") + "secrets: {s: {file: ../key}}", is_outside),
        (service("configs: [c]") + "configs: {c: {file: links/key}}", is_outside),
        (service("") + "name: ../bank", "is not a valid project name"),
        ("services: {\"a\\e[2J\": {image: a}}".to_owned(), "cannot contain"),
    ] {
        fs::write(dir.join("compose.yaml"), text).unwrap();
        let output = conduct(&dir, &["up", "--check"]);
        output.failed(2, message);
        assert!(
            !output.stderr.contains("private") && !output.stderr.contains('\u{1b}'),
            "{output:?}"
        );
    }

    fs::write(dir.join("compose.yaml"), service("env_file: ../key")).unwrap();
    conduct(&dir, &["up", "--check", "--allow-path", ".."]).ok();

    fs::write(dir.join("compose.yaml"), service("")).unwrap();
    fs::write(outside.path().join("other.yaml"), service("")).unwrap();
    symlink("../other.yaml", dir.join("compose.override.yaml")).unwrap();
    conduct(&dir, &["up", "--check"]).failed(2, is_outside);
    conduct(&dir, &["up", "--check", "--allow-path", ".."]).ok();
}

#[test]
fn downloaded_files_access_only_explicitly_allowed_files_and_variables() {
    let text = "name: bank\nservices: {a: {image: a, user: '${HOME?}', env_file: a.env}}";
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/compose.yaml", server.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in server.incoming().map(Result::unwrap) {
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{text}", text.len())
                .unwrap();
        }
    });

    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("a.env"), "").unwrap();
    let check = |more: &[&str]| {
        conduct(dir.path(), &[&["up", "--check", "--project=far", &url], more].concat())
    };

    for command in ["up", "down"] {
        conduct(dir.path(), &[command, &url]).failed(2, "--project NAME");
    }
    check(&[]).failed(2, "HOME needs a value");
    check(&["--env=HOME=x"]).failed(2, "cannot use the local file a.env");
    assert_eq!(check(&["--env=HOME=x", "--project-directory=."]).ok(), "far is valid: a\n");
}

#[test]
fn init_generates_a_valid_file_for_each_project_type_without_overwriting() {
    for (file, content, expected) in [
        ("Dockerfile", "FROM x\nEXPOSE 53/udp 5000/tcp\n", "8080:5000"),
        ("Containerfile", "FROM x\n", "dockerfile: Containerfile"),
        ("package.json", r#"{"scripts": {"start": "x"}, "dependencies": {}}"#, "npm install"),
        ("package.json", "{}", "image: node"),
        ("app.py", "app = Flask(__name__)", "-m flask --app app"),
        ("go.mod", "", "go build"),
        ("index.html", "", "./index.html:"),
        ("bundle.conf", "", "bundle: ."),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        conduct(dir, &["init"]).failed(3, "Add a Dockerfile");
        fs::write(dir.join(file), content).unwrap();
        assert_eq!(conduct(dir, &["init"]).ok(), format!("Wrote compose.yaml for {file}.\n"));
        let written = fs::read_to_string(dir.join("compose.yaml")).unwrap();
        assert!(written.contains(expected), "{written}");
        assert_eq!(conduct(dir, &["init"]).ok(), "compose.yaml already exists and is valid.\n");
    }
}

#[test]
fn a_git_context_is_checked_out_and_cannot_reach_local_files() {
    if !conduct_tests::tools::have("git", "git") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let shell = |script: &str| {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(&dir).env("HOME", dir.path());
        run(command.env("CONDUCT", env!("CARGO_BIN_EXE_conduct")))
    };
    shell(
        r#"mkdir -p bin repo/app repo/link repo/ignore repo/own-ignore
        printf '#!/bin/sh\nfor last; do :; done; exec sh -c "$last"' > bin/ssh
        printf '#!/bin/sh\nfor last; do :; done; cat "$last/Dockerfile" >> built' > bin/docker
        chmod +x bin/*
        echo 'FROM private' > Dockerfile
        echo "services: {a: {build: 'ssh://host$PWD/repo#v1:\$DIR'}}" > compose.yaml
        cd repo
        echo 'FROM scratch' | tee app/Dockerfile ignore/Dockerfile own-ignore/Dockerfile
        ln -s "$HOME" outside
        ln -s "$HOME/Dockerfile" link/Dockerfile
        ln -s "$HOME/Dockerfile" ignore/.containerignore
        ln -s "$HOME/Dockerfile" own-ignore/Dockerfile.dockerignore
        ln -s Dockerfile app/.dockerignore
        git init -b v1 && git add . && git -c user.name=a -c user.email=a@b commit -m a"#,
    )
    .ok();

    let build = |path: &str| {
        shell(&format!("DIR={path} PATH=$PWD/bin:$PATH $CONDUCT -p a build --builder docker"))
    };
    build("app").ok();
    for path in ["outside", "link", "..", "ignore", "own-ignore"] {
        build(path).failed(1, "the Git context does not contain");
    }
    assert_eq!(fs::read_to_string(dir.path().join("built")).unwrap(), "FROM scratch\n");
}
