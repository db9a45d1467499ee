//! Checks `docs/architecture.md`: which crate uses which, and what the inner layers never use.
//! Also checks the names in `docs/guarantees.md`.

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
    ("node", &["conduct-node", "conduct-compose"]),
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
    "conduct-compose",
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

/// These run in helper processes. A shim notices when that of its instance fails, and a panic ends the router.
const OUTSIDE_THE_DAEMON: &[&str] = &[
    "conduct-runtime/src/health.rs",
    "conduct-runtime/src/network/dns.rs",
    "conduct-runtime/src/network/forward.rs",
    "conduct-runtime/src/network/ipv6.rs",
    "conduct-runtime/src/network/router.rs",
];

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
fn the_guarantees_name_only_checkers_and_tests_that_exist() {
    let read = |file: PathBuf| std::fs::read_to_string(file).unwrap();
    let folders = ["tests", "crates/core/sim/tests", "crates/host/net/tests"];
    let code: String = folders.iter().flat_map(|it| sources(&root().join(it))).map(read).collect();
    let page = read(root().join("docs/guarantees.md"));
    let names = page.split('`').skip(1).step_by(2);
    let (checkers, others): (Vec<&str>, Vec<&str>) = names.partition(|it| it.ends_with(".rs"));
    let tests: Vec<&str> = others.into_iter().filter(|it| it.contains('_')).collect();
    assert!(!checkers.is_empty() && !tests.is_empty(), "the page has another form");
    for checker in checkers {
        let file = root().join("crates/core/sim/src/checkers").join(checker);
        assert!(file.is_file(), "there is no checker {checker}");
    }
    for test in tests {
        assert!(code.contains(&format!("fn {test}(")), "there is no test {test}");
    }
}

#[test]
fn no_files_import_each_other_in_a_circle() {
    let crates = std::fs::read_dir(root().join("crates")).unwrap().map(|it| it.unwrap().path());
    for folder in crates.chain(["conductd", "conduct-cli", "sandbox"].map(|it| root().join(it))) {
        let circles = in_circles(&imports(&modules(&folder))).join(", ");
        assert!(circles.is_empty(), "in {}: {circles}", folder.display());
    }
}

#[test]
fn the_base_of_the_server_imports_no_feature() {
    let imports = imports(&modules(&root().join("crates/server/daemon")));
    assert!(imports["crate::base::app"].contains("crate::base::node"), "{imports:#?}");
    assert_eq!(imports_above_base(&imports), Vec::<String>::new());
}

#[test]
fn circles_and_imports_above_the_base_are_found_however_they_are_written() {
    let mut modules: BTreeMap<String, String> = [
        ("crate", "mod base;\nmod shop;\npub use shop::cart::Cart;"),
        ("crate::base", "pub(crate) mod clock;"),
        ("crate::base::clock", "// crate::shop::start"),
        ("crate::shop", "mod cart;\nmod price;\nfn start() { cart::fill(); }"),
        (
            "crate::shop::cart",
            "use crate::{\n    base::clock,\n    shop::{price::{self, Tax}},\n};",
        ),
        ("crate::shop::price", "use crate::base::clock as time;\nfn now() { time::now(); }"),
    ]
    .map(|(name, code)| (name.to_owned(), code.to_owned()))
    .into();
    assert!(in_circles(&imports(&modules)).is_empty());
    assert!(imports_above_base(&imports(&modules)).is_empty());

    modules.insert("crate::base::clock".to_owned(), "use crate::Cart;".to_owned());
    let circle = ["crate::base::clock", "crate::shop::cart", "crate::shop::price"];
    assert_eq!(in_circles(&imports(&modules)), circle);
    assert_eq!(
        imports_above_base(&imports(&modules)),
        ["crate::base::clock uses crate::shop::cart"]
    );

    modules.insert("crate::shop::price".to_owned(), "fn tax() { super::start(); }".to_owned());
    assert_eq!(in_circles(&imports(&modules)), ["crate::shop", circle[1], circle[2]]);
}

/// The code of each file of a crate without its tests, by the path of its module.
fn modules(folder: &Path) -> BTreeMap<String, String> {
    let src = folder.join("src");
    let module = |file: PathBuf| {
        let path = file.strip_prefix(&src).unwrap().with_extension("");
        let parts = path.iter().map(|it| it.to_str().unwrap());
        let parts = parts.filter(|it| !["lib", "main", "mod"].contains(it));
        let name = ["crate"].into_iter().chain(parts).collect::<Vec<_>>().join("::");
        let code = std::fs::read_to_string(&file).unwrap();
        (name, code.split("mod tests {").next().unwrap().to_owned())
    };
    sources(&src).into_iter().map(module).collect()
}

type Imports = BTreeMap<String, BTreeSet<String>>;

/// The modules whose items each module uses. To declare a module or to export its items is no use: an
/// exported item counts for the module that defines it.
fn imports(modules: &BTreeMap<String, String>) -> Imports {
    let (mut names, mut used) = (BTreeMap::new(), Vec::new());
    for (module, code) in modules {
        let lines = code.lines().map(|line| line.split("//").next().unwrap().trim());
        let (mut rest, mut statement) = (String::new(), String::new());
        for line in lines {
            let is_use = ["use ", "pub use ", "pub(crate) use ", "pub(super) use "]
                .iter()
                .any(|it| line.starts_with(it));
            if !is_use && statement.is_empty() {
                rest.extend([line, " "]);
                continue;
            }
            statement += line;
            if let Some((head, tree)) =
                statement.strip_suffix(';').and_then(|it| it.split_once("use "))
            {
                for item in flatten(tree) {
                    let (path, alias) = item.split_once(" as ").unwrap_or((&item, ""));
                    let path = path.trim_end_matches("::self");
                    let name =
                        if alias.is_empty() { path.rsplit("::").next().unwrap() } else { alias };
                    let path = absolute(modules, module, path);
                    used.extend(head.is_empty().then(|| (module, path.clone())));
                    names.insert(format!("{module}::{name}"), path);
                }
                statement.clear();
            }
        }
        let words = rest.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
        for (first, path) in words.filter_map(|it| Some((it.split_once("::")?.0, it))) {
            let is_imported = names.contains_key(&format!("{module}::{first}"));
            used.push((
                module,
                if is_imported {
                    format!("{module}::{path}")
                } else {
                    absolute(modules, module, path)
                },
            ));
        }
    }
    let mut imports: Imports = modules.keys().map(|it| (it.clone(), BTreeSet::new())).collect();
    for (module, path) in used {
        let home = home(modules, &names, &path).filter(|it| it != module);
        imports.get_mut(module).unwrap().extend(home);
    }
    imports
}

/// `a::{b, c::{d}}` gives `a::b` and `a::c::d`.
fn flatten(tree: &str) -> Vec<String> {
    let (mut paths, mut prefixes, mut word) = (Vec::new(), Vec::new(), String::new());
    for c in tree.chars().chain([',']) {
        match c {
            '{' => prefixes.push(std::mem::take(&mut word).trim().to_owned()),
            ',' | '}' => {
                paths.extend((!word.trim().is_empty()).then(|| prefixes.concat() + word.trim()));
                word.clear();
                prefixes.truncate(prefixes.len() - usize::from(c == '}'));
            }
            _ => word.push(c),
        }
    }
    paths
}

/// A path into the same crate begins with `crate` afterwards.
fn absolute(modules: &BTreeMap<String, String>, module: &str, path: &str) -> String {
    match path.split_once("::") {
        Some(("self", rest)) => format!("{module}::{rest}"),
        Some(("super", rest)) => {
            let parent = module.rsplit_once("::").map_or(module, |it| it.0);
            match rest.starts_with("super::") {
                true => absolute(modules, parent, rest),
                false => format!("{parent}::{rest}"),
            }
        }
        Some((first, _)) if modules.contains_key(&format!("{module}::{first}")) => {
            format!("{module}::{path}")
        }
        _ => path.to_owned(),
    }
}

/// The module that defines the item of a path. `names` has what each module imports or exports.
fn home(
    modules: &BTreeMap<String, String>,
    names: &BTreeMap<String, String>,
    path: &str,
) -> Option<String> {
    let ends = path.match_indices("::").map(|(at, _)| at).chain([path.len()]);
    let item = ends.map(|end| &path[..end]).find(|it| !modules.contains_key(*it))?;
    match names.get(item).filter(|it| *it != item) {
        Some(source) => home(modules, names, &path.replacen(item, source, 1)),
        None => Some(item.rsplit_once("::")?.0.to_owned()),
    }
}

/// The modules that reach themselves.
fn in_circles(imports: &Imports) -> Vec<String> {
    let reaches_itself = |start: &&String| {
        let (mut reached, mut next) = (BTreeSet::new(), vec![*start]);
        while let Some(module) = next.pop() {
            next.extend(imports[module].iter().filter(|it| reached.insert(*it)));
        }
        reached.contains(start)
    };
    imports.keys().filter(reaches_itself).cloned().collect()
}

fn imports_above_base(imports: &Imports) -> Vec<String> {
    let is_base = |module: &str| module.split("::").nth(1) == Some("base");
    let of_base = imports.iter().filter(|(module, _)| is_base(module));
    let above = of_base.flat_map(|(module, used)| {
        used.iter().filter(|it| !is_base(it)).map(move |it| format!("{module} uses {it}"))
    });
    above.collect()
}
