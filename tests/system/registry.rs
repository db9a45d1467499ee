//! Loads images from a real registry.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use conduct_tests::tools::have;
use conduct_tests::{Addresses, Cluster, Ran, eventually, program, run};

const PORT: u16 = 5000;

/// Lets `me` in with `secret`.
const USERS: &str = "me:$2b$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a\n";

/// Who can pull images from a registry.
#[derive(Clone, Copy, PartialEq)]
enum Access {
    ToAll,
    ToUsers,
}

/// A registry with one image, on its own address.
struct Registry {
    ip: Ipv4Addr,
    server: Child,
    _addresses: Addresses,
    folder: tempfile::TempDir,
}

impl Registry {
    fn start(access: Access) -> Registry {
        let addresses = Addresses::reserve();
        let ip = addresses.ip(1);
        let folder = tempfile::tempdir().expect("a folder");
        let store = folder.path().join("store");
        let mut conf = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage:\n  filesystem:\n    rootdirectory: {}\n\
             http:\n  addr: {ip}:{PORT}\n",
            store.display()
        );
        if access == Access::ToUsers {
            let users = folder.path().join("users");
            fs::write(&users, USERS).expect("a file");
            let users = users.display();
            conf += &format!("auth:\n  htpasswd:\n    realm: images\n    path: {users}\n");
        }
        let file = folder.path().join("registry.yml");
        fs::write(&file, conf).expect("a file");
        let mut server = Command::new("docker-registry");
        let server = server.arg("serve").arg(&file);
        let server = server.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let registry =
            Registry { ip, server: server.expect("it starts"), _addresses: addresses, folder };
        eventually("the registry responds", || {
            conduct_tests::http::request((ip, PORT).into(), "GET", "/v2/", &[], b"").map(|_| ())
        });
        registry
    }

    fn image(&self) -> String {
        format!("{}:{PORT}/team/feed:4.2", self.ip)
    }

    fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Builds an image and pushes it.
    fn fill(&self) {
        let image = self.image();
        let line = format!(
            "set -e
             umoci init --layout img
             umoci new --image img:4.2
             umoci unpack --rootless --image img:4.2 b
             mkdir -p b/rootfs/bin
             cp \"$(command -v busybox)\" b/rootfs/bin/busybox
             umoci repack --image img:4.2 b
             umoci config --image img:4.2 --config.exposedports 7100/tcp --config.cmd /bin/busybox
             skopeo copy -q --dest-tls-verify=false --dest-creds me:secret oci:img:4.2 docker://{image}"
        );
        let mut shell = Command::new("sh");
        run(shell.args(["-c", &line]).current_dir(self.folder())).ok();
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // Errors mean that it has ended already.
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

fn tools() -> bool {
    [
        ("docker-registry", "docker-registry"),
        ("skopeo", "skopeo"),
        ("umoci", "umoci"),
        ("busybox", "busybox-static"),
    ]
    .iter()
    .all(|(tool, package)| have(tool, package))
}

/// Loads an image with `conduct load`.
fn load(cluster: &Cluster, arguments: &[&str]) -> Ran {
    let all = [&["load", "-q"], arguments].concat();
    run(&mut cluster[0].conduct(&all))
}

/// Loads an image from a pipe and changes its descriptor with `bndl`.
fn piped(cluster: &Cluster, save: &str) {
    let conduct = cluster[0].conduct(&[]);
    let mut shell = Command::new("sh");
    shell.envs(conduct.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let (bndl, conduct) = (program("bndl"), program("conduct"));
    let line = format!(
        "{save} | {} --name piped --endpoint web --bind-protocol http --acl /feed \
         | {} load -q | xargs {1} info --output json",
        bndl.display(),
        conduct.display()
    );
    let ran = run(shell.args(["-c", &line]));
    let bundle: serde_json::Value = serde_json::from_str(ran.ok()).expect("JSON");
    assert_eq!(bundle["name"], "piped");
    let request = &bundle["endpoints"][0]["acls"][0]["http"]["requests"][0];
    assert_eq!(request["pathBeg"], "/feed", "{bundle}");
}

#[test]
fn an_image_is_pulled_from_a_registry_and_cached() {
    if !tools() {
        return;
    }
    let cluster = Cluster::start(1);
    let registry = Registry::start(Access::ToAll);
    registry.fill();
    let image = registry.image();
    let first = load(&cluster, &[&image]);
    let id = first.ok().trim().to_owned();
    assert_eq!(id.len(), 32, "{first:?}");
    let info = cluster[0].json("/v2/bundles").expect("a list");
    assert_eq!(info[0]["attributes"]["bundleName"], "feed");
    assert_eq!(info[0]["attributes"]["tags"][0], "4.2");

    let missing = format!("{}:{PORT}/team/other:1", registry.ip);
    load(&cluster, &[&missing]).failed(3, "team/other");
    let saved = format!(
        "skopeo copy -q --src-tls-verify=false docker://{image} docker-archive:/dev/stdout:{image}"
    );
    piped(&cluster, &saved);
    drop(registry);
    let kept = load(&cluster, &["--offline", &image]);
    assert_eq!(kept.ok().trim(), id, "a cached image has the same id");
}

#[test]
fn the_password_for_a_registry_is_read_from_a_file_and_never_printed() {
    if !tools() {
        return;
    }
    let cluster = Cluster::start(1);
    let registry = Registry::start(Access::ToUsers);
    registry.fill();
    let image = registry.image();
    let refused = load(&cluster, &[&image]);
    refused.failed(3, "shows no such image to an anonymous user");

    let home = cluster[0].folder().join("home/.lightbend");
    fs::create_dir_all(&home).expect("a folder");
    let name = format!("docker.credentials-{}:{PORT}", registry.ip);
    assert!(refused.stderr.contains(&name), "{refused:?}");
    let file = home.join(name);
    fs::write(&file, "user = me\npassword = wrong\n").expect("a file");
    let refused = load(&cluster, &[&image]);
    refused.failed(3, "shows no such image to me");
    assert!(!refused.stderr.contains("wrong"), "{refused:?}");
    fs::write(&file, "user = me\npassword = secret\n").expect("a file");
    assert_eq!(load(&cluster, &[&image]).ok().trim().len(), 32);
}
