//! Reading and writing Compose files, without a cluster.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use conduct_tests::{Ran, run};

fn conduct(folder: &Path, arguments: &[&str]) -> Ran {
    let home = tempfile::tempdir().expect("a folder");
    let mut command = Command::new(env!("CARGO_BIN_EXE_conduct"));
    run(command.args(arguments).current_dir(folder).env_clear().env("HOME", home.path()))
}

/// Comments say what is expected: `# valid:` the services in their order, `# error:` and `# warning:`
/// a message for their line.
#[test]
fn usual_files_are_valid_or_each_problem_is_named_with_its_line() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compose-files");
    let names =
        fs::read_dir(&folder).unwrap().map(|it| it.unwrap().file_name().into_string().unwrap());
    let names: Vec<String> = names.filter(|it| it.ends_with(".yaml")).collect();
    assert!(names.len() >= 40);
    let mut wrong = String::new();
    for name in names {
        let text = fs::read_to_string(folder.join(&name)).unwrap();
        let ran = conduct(&folder, &["apply", "--check", &name]);
        let mut is_right = match text.lines().next().unwrap().strip_prefix("# valid: ") {
            Some(services) => ran.stdout.ends_with(&format!(" is valid: {services}\n")),
            None => ran.code == 2,
        };
        for kind in ["error: ", "warning: "] {
            let mut found = ran.stderr.lines().filter_map(|line| line.strip_prefix(kind));
            for (line, number) in text.lines().zip(1..) {
                if let Some((_, message)) = line.split_once(&format!("# {kind}")) {
                    let place = format!("{name}:{number}:");
                    is_right &= found
                        .next()
                        .is_some_and(|it| it.starts_with(&place) && it.contains(message));
                }
            }
            is_right &= found.next().is_none();
        }
        if !is_right {
            wrong += &format!("{name}:\n{}{}\n", ran.stdout, ran.stderr);
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
}

#[test]
fn hostile_files_are_refused() {
    let outside = tempfile::tempdir().unwrap();
    let folder = outside.path().join("project");
    for name in ["links", "circle"] {
        fs::create_dir_all(folder.join(name)).unwrap();
    }
    fs::write(outside.path().join("key"), "KEY=private").unwrap();
    symlink("../../key", folder.join("links/key")).unwrap();
    symlink(".", folder.join("circle/again")).unwrap();
    run(Command::new("mkfifo").arg(folder.join("pipe"))).ok();
    fs::write(folder.join("bomb.env"), format!("A=x\n{}", "A=$A$A\n".repeat(64))).unwrap();

    let service = |keys: &str| format!("services: {{a: {{image: a, {keys}}}}}\n");
    let aliases = |levels: usize, width: usize| {
        let level = |it| format!("x-{it}: &a{it} [{}]\n", format!("*a{} ,", it - 1).repeat(width));
        format!("x-0: &a0 x\n{}", (1..levels).map(level).collect::<String>())
    };
    let heirs: String = (0..199).map(|it| format!("  b{it}: {{extends: a}}\n")).collect();
    let (is_outside, expands) = ("outside the folder of the project", "expand to more than");
    for (text, message) in [
        (aliases(12, 9), expands),
        (aliases(5000, 1), "nested more than"),
        ("x: &a [*a]".to_owned(), "inside its own anchor"),
        (format!("x:\n{}x", "- ".repeat(100_000)), "nested more than"),
        ("#".repeat(2 << 20), "larger than"),
        (format!("services:\n  a: {{user: {}}}\n{heirs}", "x".repeat(500_000)), expands),
        (service("extends: a"), "circle"),
        (service("extends: {file: compose.yaml, service: a}"), "circle"),
        (service("") + "include: [compose.yaml]", "circle"),
        (service("") + "include: [../key]", is_outside),
        (
            service("build: {dockerfile_inline: x, secrets: [s]}") + "secrets: {s: {file: ../key}}",
            is_outside,
        ),
        (service("build: {dockerfile_inline: x, additional_contexts: [a=..]}"), is_outside),
        (service("build: {dockerfile_inline: x, ssh: {'k=../key': }}"), "cannot hold ="),
        (service("volumes: ['./a/b:/one', './a.b:/other']"), "would be one volume"),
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
        (service("volumes: ['./links:/keys:ro']"), is_outside),
        (service("volumes: ['./circle:/x:ro']"), "could not copy"),
        (service("volumes: ['./bomb.env:../runtime-config.sh']"), "could not copy"),
        (service("x-conduct: {bundle: ./links}"), is_outside),
        (service("x-conduct: {bundle: 'file:///etc'}"), "there is no file"),
        (service("x-conduct: {conf: {system: bank}}"), "system cannot be set"),
        (service("secrets: [s]") + "secrets: {s: {file: ../key}}", is_outside),
        (service("configs: [c]") + "configs: {c: {file: links/key}}", is_outside),
        (service("") + "name: ../bank", "cannot be the name"),
        ("services: {\"a\\e[2J\": {image: a}}".to_owned(), "cannot hold"),
    ] {
        fs::write(folder.join("compose.yaml"), text).unwrap();
        let ran = conduct(&folder, &["apply", "--check"]);
        ran.failed(2, message);
        assert!(!ran.stderr.contains("private") && !ran.stderr.contains('\u{1b}'), "{ran:?}");
    }
    fs::write(folder.join("compose.yaml"), service("env_file: ../key")).unwrap();
    conduct(&folder, &["apply", "--check", "--allow-path", ".."]).ok();

    fs::write(folder.join("compose.yaml"), service("")).unwrap();
    fs::write(outside.path().join("other.yaml"), service("")).unwrap();
    symlink("../other.yaml", folder.join("compose.override.yaml")).unwrap();
    conduct(&folder, &["apply", "--check"]).failed(2, is_outside);
    conduct(&folder, &["apply", "--check", "--allow-path", ".."]).ok();
}

#[test]
fn a_downloaded_file_gets_only_the_files_and_variables_that_options_give_it() {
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
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("a.env"), "").unwrap();
    let check = |more: &[&str]| {
        conduct(folder.path(), &[&["apply", "--check", "--project=far", &url], more].concat())
    };
    for command in ["apply", "down"] {
        conduct(folder.path(), &[command, &url]).failed(2, "--project NAME");
    }
    check(&[]).failed(2, "HOME needs a value");
    check(&["--env=HOME=x"]).failed(2, "cannot use the local file a.env");
    assert_eq!(check(&["--env=HOME=x", "--project-directory=."]).ok(), "far is valid: a\n");
}

#[test]
fn init_writes_a_valid_file_for_each_kind_of_folder_and_overwrites_nothing() {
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
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        conduct(folder, &["init"]).failed(3, "Add a Dockerfile");
        fs::write(folder.join(file), content).unwrap();
        assert_eq!(conduct(folder, &["init"]).ok(), format!("Wrote compose.yaml for {file}.\n"));
        let written = fs::read_to_string(folder.join("compose.yaml")).unwrap();
        assert!(written.contains(expected), "{written}");
        assert_eq!(conduct(folder, &["init"]).ok(), "compose.yaml exists already, and is valid.\n");
    }
}
