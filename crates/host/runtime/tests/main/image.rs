//! Builds a minimal busybox image for tests.

use std::sync::OnceLock;

use conduct_bundle::archive::{ArchiveBuilder, Mode};
use conduct_image::Platform;
use conduct_model::Digest;
use serde_json::{Value, json};

/// The busybox applets that are symlinked into `/bin` of the test image.
const APPLETS: &[&str] = &[
    "sh", "sleep", "id", "touch", "cat", "grep", "env", "ls", "unshare", "mount", "head", "tail",
    "stat", "hostname", "nc", "kill", "dd", "chown", "su", "rm", "df",
];

pub(crate) fn layer() -> &'static [u8] {
    static LAYER: OnceLock<Vec<u8>> = OnceLock::new();
    LAYER.get_or_init(|| {
        let mut tar = tar::Builder::new(Vec::new());
        let mut entry = |name: &str, kind, mode, (user, group), link: &str, content: &[u8]| {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(mode);
            header.set_uid(user);
            header.set_gid(group);
            header.set_size(content.len() as u64);
            if link.is_empty() {
                tar.append_data(&mut header, name, content)
            } else {
                tar.append_link(&mut header, name, link)
            }
            .expect("writing to memory cannot fail");
        };

        let busybox = std::fs::read("/bin/busybox").expect("busybox-static is not installed");
        let dir = tar::EntryType::Directory;
        entry("bin", dir, 0o755, (0, 0), "", b"");
        let file = tar::EntryType::Regular;
        entry("bin/busybox", file, 0o755, (0, 0), "", &busybox);
        for applet in APPLETS {
            let name = format!("bin/{applet}");
            entry(&name, tar::EntryType::Symlink, 0o777, (0, 0), "busybox", b"");
        }

        entry("etc/passwd", file, 0o644, (0, 0), "", b"root:x:0:0::/:\nweb:x:7:8::/srv:\n");
        entry("data", dir, 0o700, (7, 8), "", b"");
        entry("seed/file", file, 0o640, (7, 8), "", b"of the image\n");
        entry("seed/link", tar::EntryType::Symlink, 0o777, (0, 0), "/etc/shadow", b"");
        entry("linked/a", file, 0o600, (7, 8), "", b"");
        entry("linked/b", tar::EntryType::Link, 0o600, (7, 8), "linked/a", b"");
        entry("outside", tar::EntryType::Symlink, 0o777, (0, 0), "/usr/share", b"");
        entry("app/uploads", tar::EntryType::Symlink, 0o777, (0, 0), "../storage/uploads", b"");
        tar.into_inner().expect("writing to memory cannot fail")
    })
}

/// Packs an OCI image layout into a component's directory. `run` is the image's container config.
pub(crate) fn pack_image(packing: &mut ArchiveBuilder<'_>, component: &str, run: &Value) {
    pack_image_with_layer(packing, component, run, layer(), None);
}

/// Packs a test image like [`pack_image`], but replaces the data of the busybox layer with
/// `content` without updating its digest. `top` is a second layer.
pub(crate) fn pack_image_with_layer(
    packing: &mut ArchiveBuilder<'_>,
    component: &str,
    run: &Value,
    content: &[u8],
    top: Option<Vec<u8>>,
) {
    let mut add = |digest: Digest, bytes: Vec<u8>| {
        let size = bytes.len();
        packing
            .add_bytes(&format!("{component}/blobs/sha256/{digest}"), Mode::FILE, bytes)
            .expect("invalid archive path");
        json!({ "digest": format!("sha256:{digest}"), "size": size })
    };

    let layer = add(Digest::of(layer()), content.to_vec());
    let mut blob = |bytes: Vec<u8>| add(Digest::of(&bytes), bytes);
    let layers = Vec::from_iter([layer].into_iter().chain(top.map(&mut blob)));
    let platform = Platform::host();
    let config = json!({ "os": platform.os, "architecture": platform.architecture, "config": run });
    let config = blob(config.to_string().into_bytes());
    let manifest = json!({ "schemaVersion": 2, "config": config, "layers": layers });
    let manifest = blob(manifest.to_string().into_bytes());

    let mut file = |name: &str, value: Value| {
        packing
            .add_bytes(&format!("{component}/{name}"), Mode::FILE, value.to_string())
            .expect("invalid archive path");
    };
    file("oci-layout", json!({ "imageLayoutVersion": "1.0.0" }));
    file("refs/latest", manifest);
}

/// Packs an OCI runtime bundle that contains busybox into a component's directory.
pub(crate) fn pack_runtime_bundle(
    packing: &mut ArchiveBuilder<'_>,
    component: &str,
    config: &Value,
) {
    let busybox = std::fs::read("/bin/busybox").expect("busybox-static is not installed");
    packing
        .add_bytes(&format!("{component}/config.json"), Mode::FILE, config.to_string())
        .expect("invalid archive path");
    packing
        .add_bytes(&format!("{component}/rootfs/bin/busybox"), Mode::EXECUTABLE, busybox)
        .expect("invalid archive path");
}
