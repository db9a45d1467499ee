//! Checks `docs/architecture.md`: which crate uses which, and what the inner layers never use.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use conduct_tests::root;
use serde_json::Value;

/// The layers from bottom to top. A crate uses only crates of lower layers.
const LAYERS: &[(&str, &[&str])] = &[
    ("values", &["conduct-model", "conduct-hocon"]),
    (
        "rules",
        &[
            "conduct-membership",
            "conduct-state",
            "conduct-scheduler",
            "conduct-routing",
            "conduct-bundle",
            "conduct-api",
        ],
    ),
    ("node", &["conduct-node"]),
    ("tasks", &["conduct-tasks"]),
    ("shared by edges", &["conduct-backup", "conduct-listener", "conduct-image", "conduct-tls"]),
    (
        "edges",
        &[
            "conduct-net",
            "conduct-runtime",
            "conduct-client",
            "conduct-terminal",
            "conduct-ingress",
            "conduct-sim",
        ],
    ),
    ("features", &["conduct-server"]),
    ("wiring", &["conductd", "conduct-cli", "conduct-haproxy", "sandbox"]),
];

/// Crates outside of the layers: tools, tests, and bundles, which use only environment variables
/// and HTTP.
const OUTSIDE: &[&str] = &[
    "xtask",
    "conduct-tests",
    "conduct-figures",
    "conduct-bundle-lib",
    "conduct-logstore",
    "conduct-visualizer",
    "chirper-common",
    "chirper-friend",
    "chirper-chirp",
    "chirper-activity",
    "chirper-front-end",
];

/// The only crates that bundles can use. Otherwise, bundles outside of this repository could not do
/// the same.
const FOR_BUNDLES: &[&str] = &["conduct-bundle-lib", "chirper-common"];

/// Crates without side effects.
const PURE: &[&str] = &[
    "conduct-model",
    "conduct-hocon",
    "conduct-membership",
    "conduct-state",
    "conduct-scheduler",
    "conduct-routing",
    "conduct-api",
    "conduct-node",
];

/// Names that must not appear in pure crates: side effects, and collections with a random order.
const IMPURE: &[&str] = &[
    "std::fs",
    "TcpStream",
    "TcpListener",
    "UdpSocket",
    "UnixStream",
    "std::thread",
    "std::env",
    "std::process",
    "std::io",
    "tokio",
    "Instant::now",
    "SystemTime",
    "HashMap",
    "HashSet",
    "thread_rng",
    "rand::rng",
    "static mut",
];

/// All crates of the workspace with their dependencies, without those for tests.
fn dependencies() -> BTreeMap<String, Vec<String>> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(root())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo writes JSON");
    let packages = metadata["packages"].as_array().expect("there are packages");
    packages
        .iter()
        .map(|package| {
            let uses = package["dependencies"].as_array().expect("a list").iter();
            let shipped = uses.filter(|used| used["kind"] != "dev" && used["path"].is_string());
            let names = shipped.map(|used| text(&used["name"])).collect();
            (text(&package["name"]), names)
        })
        .collect()
}

fn text(value: &Value) -> String {
    value.as_str().expect("a text").to_owned()
}

fn layer(name: &str) -> Option<usize> {
    LAYERS.iter().position(|(_, crates)| crates.contains(&name))
}

#[test]
fn a_crate_uses_only_lower_layers() {
    let mut wrong = Vec::new();
    for (name, uses) in dependencies() {
        if OUTSIDE.contains(&name.as_str()) {
            continue;
        }
        let Some(own) = layer(&name) else {
            wrong.push(format!("{name} is in no layer"));
            continue;
        };
        for used in uses {
            if layer(&used).is_none_or(|below| below >= own) {
                wrong.push(format!("{name} ({}) uses {used}", LAYERS[own].0));
            }
        }
    }
    assert!(wrong.is_empty(), "dependencies on the same or a higher layer:\n{}", wrong.join("\n"));
}

#[test]
fn bundles_use_no_internal_crates() {
    let is_bundle = |name: &str| name.starts_with("chirper-") || name == "conduct-bundle-lib";
    for (name, uses) in dependencies().iter().filter(|(name, _)| is_bundle(name)) {
        for used in uses {
            assert!(FOR_BUNDLES.contains(&used.as_str()), "{name} uses {used}");
        }
    }
}

#[test]
fn the_folder_of_a_crate_has_its_name() {
    for name in dependencies().keys().filter(|name| layer(name).is_some()) {
        // `conduct-haproxy` is in the folder `bundles/haproxy`.
        let bundle = name.trim_start_matches("conduct-");
        let here = [
            root().join("crates").join(name),
            root().join(name),
            root().join("bundles").join(bundle),
        ];
        assert!(here.iter().any(|folder| folder.join("Cargo.toml").is_file()), "{name}");
    }
}

#[test]
fn pure_crates_have_no_side_effects() {
    let mut wrong = Vec::new();
    for name in PURE {
        for file in sources(&root().join("crates").join(name).join("src")) {
            let code = std::fs::read_to_string(&file).expect("a source file is text");
            // Tests are at the end of a file.
            let shipped = code.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            let lines = shipped.lines().enumerate();
            for (number, line) in lines.filter(|(_, line)| !line.trim_start().starts_with("//")) {
                for word in IMPURE.iter().filter(|word| line.contains(**word)) {
                    wrong.push(format!("{}:{}: {word}", file.display(), number + 1));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "effects in pure crates:\n{}", wrong.join("\n"));
}

/// These run in helper processes of an instance, whose shim notices when they fail.
const OUTSIDE_THE_DAEMON: &[&str] =
    &["conduct-runtime/src/health.rs", "conduct-runtime/src/network/relay.rs"];

#[test]
fn the_daemon_starts_its_tasks_through_conduct_tasks() {
    let mut wrong = Vec::new();
    let all = dependencies();
    let crates = all["conductd"].iter().chain(&all["conduct-server"]);
    let crates: BTreeSet<_> = crates.filter(|it| *it != "conduct-tasks").collect();
    let crates = crates.into_iter();
    let folders = crates.map(|it| root().join("crates").join(it)).chain([root().join("conductd")]);
    for file in folders.flat_map(|it| sources(&it.join("src"))) {
        let code = std::fs::read_to_string(&file).expect("a source file is text");
        let shipped = code.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        if ["tokio::spawn", "task::spawn("].iter().any(|it| shipped.contains(it))
            && !OUTSIDE_THE_DAEMON.iter().any(|it| file.ends_with(it))
        {
            wrong.push(file);
        }
    }
    assert!(wrong.is_empty(), "use supervise or spawn_once instead of tokio::spawn: {wrong:#?}");
}

/// All source files below `folder` without tests.
fn sources(folder: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(folder) else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for entry in entries {
        let path = entry.expect("a folder can be listed").path();
        let name = path.file_stem().and_then(|name| name.to_str()).unwrap_or_default().to_owned();
        if path.is_dir() && name != "tests" {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|end| end == "rs") && !name.ends_with("tests") {
            found.push(path);
        }
    }
    found
}

#[test]
fn the_page_names_all_crates() {
    let page = root().join("docs/architecture.md");
    let page = std::fs::read_to_string(page).expect("docs/architecture.md is there");
    for name in dependencies().keys().filter(|name| layer(name).is_some()) {
        assert!(page.contains(&format!("`{name}`")), "docs/architecture.md does not name {name}");
    }
}

#[test]
fn no_two_files_import_each_other() {
    let crates = std::fs::read_dir(root().join("crates")).unwrap().map(|it| it.unwrap().path());
    for folder in crates.chain(["conductd", "conduct-cli", "sandbox"].map(|it| root().join(it))) {
        let src = folder.join("src");
        let modules = sources(&src).into_iter().map(|file| {
            let path = file.strip_prefix(&src).unwrap().with_extension("").display().to_string();
            let import = format!("\nuse crate::{}::", path.replace('/', "::"));
            (import, std::fs::read_to_string(&file).unwrap(), file)
        });
        let modules: Vec<_> = modules.collect();
        for (import, code, file) in &modules {
            for (other_import, other_code, other) in &modules {
                let is_circle = code.contains(other_import) && other_code.contains(import);
                assert!(file == other || !is_circle, "{file:?} and {other:?}");
            }
        }
    }
}
