//! Real software as ordinary OCI images, and a real registry that serves them.
//!
//! `tests/images/build.py` builds the images from Debian's packages, once per machine. Each has the
//! tag `latest` and the one below, and contains BusyBox.
//!
//! | image | what is special |
//! |---|---|
//! | `busybox:1` | the smallest |
//! | `nginx:1` | port 80, logs linked to `/dev/stdout`, `SIGQUIT` |
//! | `redis:7` | port 6379, a volume, changes from root to its own user |
//! | `postgres:15` | the same with port 5432, `POSTGRES_*`, `/docker-entrypoint-initdb.d`, `SIGINT` |
//! | `nats:2` | ports 4222 and 8222, `HEALTHCHECK` |
//! | `python:3` | Django, Flask, psycopg2 and a Redis client |
//! | `node:18` | `USER node` |
//!
//! Long tests also have `patroni:3` (with PostgreSQL), `etcd:3`, `mariadb:10`, `wordpress:6`,
//! `prometheus:2` and `node-exporter:1`.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::tools::{have, have_root, have_that};
use crate::{Addresses, Ran, eventually, http, root, run, runs_long_tests};

const REGISTRY_PORT: u16 = 5000;

/// Lets `me` in with `secret`.
const USERS: &str = "me:$2b$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a\n";

/// Whether this machine can build and serve the images. If not, a test returns at once.
#[track_caller]
pub fn available() -> bool {
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    have_root()
        && have_that(release.lines().any(|line| line == "ID=debian"), "it needs Debian")
        && have("python3", "python3")
        && have("docker-registry", "docker-registry")
}

/// The OCI layout of an image such as `nginx`. All tests share it, so none may change it.
#[track_caller]
pub fn layout(name: &str) -> PathBuf {
    let layout = built().join("layouts").join(name);
    assert!(layout.is_dir(), "there is no image {name}");
    layout
}

/// Makes the OCI layout `folder` of `busybox` and one more layer for each file, which lands in `/app`. The
/// layers are tars without their closing blocks.
pub fn with_layers(folder: &Path, files: &[(&str, u64)]) {
    run(Command::new("cp").arg("-rT").arg(layout("busybox")).arg(folder)).ok();
    files.iter().for_each(|(name, bytes)| add_layer(folder, name, *bytes));
}

/// Adds a file with random bytes to a layout of [`with_layers`].
pub fn add_layer(folder: &Path, name: &str, bytes: u64) {
    let line = r#"head -c $2 /dev/urandom > "$0/$1" && umoci insert --image "$0:latest" "$0/$1" /app/$1 && rm "$0/$1""#;
    run(Command::new("sh").args(["-c", line]).arg(folder).args([name, &bytes.to_string()])).ok();
}

/// Sends a layout to a registry, or to a node. `login` is `USER:PASSWORD`.
pub fn push(layout: &Path, image: &str, login: Option<&str>) -> Ran {
    let mut skopeo = Command::new("skopeo");
    skopeo
        .args(["copy", "-q", "--dest-tls-verify=false"])
        .args(login.map(|it| format!("--dest-creds={it}")));
    run(skopeo.arg(format!("oci:{}:latest", layout.display())).arg(format!("docker://{image}")))
}

/// Starts a read-only registry with all images.
pub fn registry() -> Registry {
    Registry::start(|conf, _| {
        conf["storage"]["filesystem"]["rootdirectory"] = json!(built().join("registry"));
        conf["storage"]["maintenance"]["readonly"]["enabled"] = json!(true);
    })
}

fn built() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(build)
}

/// The folder for what is built once per machine.
pub fn cache() -> PathBuf {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|it| it.is_absolute());
    let cache = cache.unwrap_or_else(|| std::env::home_dir().expect("a home").join(".cache"));
    let cache = cache.join("conduct-test-images");
    fs::create_dir_all(&cache).expect("a cache folder");
    cache
}

fn build() -> PathBuf {
    let recipe = root().join("tests/images");
    let files = fs::read_dir(&recipe).expect("the recipe").map(|it| it.expect("a file").path());
    let mut contents: Vec<_> = files.map(|file| fs::read(file).expect("a file")).collect();
    contents.sort();
    let mut key = DefaultHasher::new();
    let large = runs_long_tests().then_some("large");
    (contents, large).hash(&mut key);

    let cache = cache();
    let lock = File::create(cache.join("lock")).expect("a file");
    lock.lock().expect("a lock");
    let folder = cache.join(format!("{:016x}", key.finish()));
    if !folder.exists() {
        let unfinished = tempfile::tempdir_in(&cache).expect("a folder");
        let images = unfinished.path().join("images");
        run(Command::new("python3").arg(recipe.join("build.py")).arg(&images).args(large)).ok();
        fs::rename(images, &folder).expect("a new name");
    }
    folder
}

/// A `docker-registry` on its own address. It ends when it is dropped.
#[derive(Debug)]
pub struct Registry {
    server: Child,
    addresses: Addresses,
    _folder: TempDir,
}

impl Registry {
    /// An empty registry to which everybody can push.
    pub fn open() -> Registry {
        Registry::start(|_, _| {})
    }

    /// An empty registry for the user `me` with the password `secret`.
    pub fn with_password() -> Registry {
        Registry::start(|conf, folder| {
            let users = folder.join("users");
            fs::write(&users, USERS).expect("a file");
            conf["auth"]["htpasswd"] = json!({"realm": "images", "path": users});
        })
    }

    fn start(configure: impl FnOnce(&mut Value, &Path)) -> Registry {
        let addresses = Addresses::reserve();
        let folder = tempfile::tempdir().expect("a folder");
        let mut conf = json!({
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": folder.path().join("store")}},
            "http": {"addr": format!("{}:{REGISTRY_PORT}", addresses.ip(1))},
        });
        configure(&mut conf, folder.path());
        let file = folder.path().join("registry.yml");
        fs::write(&file, format!("{conf:#}")).expect("a file");
        let mut server = Command::new("docker-registry");
        server.arg("serve").arg(file).stdout(Stdio::null()).stderr(Stdio::null());
        let server = server.spawn().expect("docker-registry starts");
        let registry = Registry { server, addresses, _folder: folder };
        eventually("the registry responds", || {
            http::request(registry.address(), "GET", "/v2/", &[], b"").map(drop)
        });
        registry
    }

    pub fn address(&self) -> SocketAddr {
        (self.addresses.ip(1), REGISTRY_PORT).into()
    }

    /// The full name of an image such as `nginx` or `redis:7`.
    pub fn image(&self, name: &str) -> String {
        format!("{}/library/{name}", self.address())
    }

    /// The environment variable with which `conduct` pulls plain names such as `nginx` from here.
    pub fn variable(&self) -> (&'static str, String) {
        ("CONDUCT_REGISTRY_MIRROR", self.address().to_string())
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // Errors mean that it has ended already.
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}
