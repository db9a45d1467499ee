//! Checks `docs/architecture.md`: which crate uses which, and what the inner layers never use.
//! Also checks the names in `docs/guarantees.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use conduct_tests::{root, run};
use serde_json::Value;

/// The directories of `crates/`, each with the other layers that its crates may use.
const LAYERS: &[(&str, &[&str])] = &[
    ("types", &[]),
    ("formats", &["types"]),
    ("core", &["types"]),
    ("host", &["types", "formats"]),
    ("clients", &["types", "formats", "host"]),
    ("server", &["types", "formats", "core", "host", "clients"]),
];

/// The ingress looks up requests in the routing table, which depends on nothing else in the core.
const LAYER_EXCEPTION: (&str, &str) = ("conduct-ingress", "conduct-routing");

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

/// The layer of `conduct-NAME`, which is in `crates/LAYER/NAME`.
fn layer(name: &str) -> Option<&'static (&'static str, &'static [&'static str])> {
    let name = name.strip_prefix("conduct-")?;
    LAYERS.iter().find(|(layer, _)| root().join("crates").join(layer).join(name).is_dir())
}

fn directory(name: &str) -> PathBuf {
    let (layer, _) = layer(name).unwrap_or_else(|| panic!("{name} is in no layer"));
    root().join("crates").join(layer).join(name.trim_start_matches("conduct-"))
}

fn subdirectories(directory: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn crate_directories() -> Vec<PathBuf> {
    subdirectories(&root().join("crates")).iter().flat_map(|layer| subdirectories(layer)).collect()
}

#[test]
fn a_crate_uses_only_its_own_and_lower_layers() {
    let mut checked = 0;
    for (name, uses) in dependencies() {
        let Some((own, lower)) = layer(&name) else { continue };
        for used in uses.iter().filter(|used| (name.as_str(), used.as_str()) != LAYER_EXCEPTION) {
            let is_allowed =
                layer(used).is_some_and(|(other, _)| other == own || lower.contains(other));
            assert!(is_allowed, "{name} ({own}) uses {used}");
        }
        checked += 1;
    }
    assert_eq!(checked, crate_directories().len(), "conduct-NAME belongs in crates/LAYER/NAME");
}

#[test]
fn testing_one_package_selects_the_features_of_the_workspace_build() {
    let features = |selection: &str| {
        let mut tree = Command::new(env!("CARGO"));
        tree.args(["tree", "--offline", "--prefix=none", "--format={p} {f}", selection]);
        let output = run(tree.current_dir(root()));
        let lines = output.ok().lines().map(|line| line.trim_end_matches(" (*)").to_owned());
        lines.collect::<BTreeSet<_>>()
    };
    let workspace = features("--workspace");
    let unified = features("--package=workspace-hack");
    let missing: Vec<_> = workspace
        .difference(&unified)
        .filter(|line| !line.is_empty() && !line.contains(" (/") && !line.contains("mimalloc"))
        .collect();
    assert!(missing.is_empty(), "add these to tests/workspace-hack: {missing:#?}");

    for directory in crate_directories() {
        let manifest = std::fs::read_to_string(directory.join("Cargo.toml")).unwrap();
        assert!(manifest.contains("workspace-hack"), "{directory:?} lacks this dev-dependency");
    }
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
fn pure_crates_have_no_side_effects() {
    let mut wrong = Vec::new();
    for name in PURE {
        for file in sources(&directory(name).join("src")) {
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
    "runtime/src/health.rs",
    "network/src/dns.rs",
    "network/src/forward.rs",
    "network/src/ipv6.rs",
    "network/src/router.rs",
];

#[test]
fn the_daemon_starts_its_tasks_under_supervision() {
    let mut wrong = Vec::new();
    let directories = crate_directories().into_iter().chain([root().join("conductd")]);
    let directories = directories.filter(|directory| !directory.ends_with("bundle-lib"));
    let files = directories.flat_map(|directory| sources(&directory.join("src")));
    for file in files.filter(|file| !file.ends_with("io/src/tasks.rs")) {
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
    let crates = crate_directories().into_iter();
    for folder in crates.chain(["conductd", "conduct-cli", "sandbox"].map(|it| root().join(it))) {
        let circles = in_circles(&imports(&modules(&folder))).join(", ");
        assert!(circles.is_empty(), "in {}: {circles}", folder.display());
    }
}

#[test]
fn import_cycles_are_found_however_they_are_written() {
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

    modules.insert("crate::base::clock".to_owned(), "use crate::Cart;".to_owned());
    let circle = ["crate::base::clock", "crate::shop::cart", "crate::shop::price"];
    assert_eq!(in_circles(&imports(&modules)), circle);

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
