//! Whole images, and the cache of unpacked images.

use std::fs;

use serde_json::json;

use super::super::{
    Account, ImageRequest, UnpackedImage, account, find_account, find_folder, remove_unused,
    unpack_cached, unpack_image,
};
use super::{OWN_IDS, World, listing};
use crate::{ImageError, Platform};

/// Writes an image layout with one layer.
fn layout(world: &World, user: &str, fill: impl FnOnce(&mut super::Tar)) {
    let blob = |bytes: &[u8]| {
        let layer = world.blob(bytes);
        json!({ "digest": format!("sha256:{}", layer.digest()), "size": bytes.len() })
    };
    let mut tar = super::Tar::new();
    fill(&mut tar);
    let layer = blob(&tar.bytes());
    let here = Platform::here();
    let config = json!({
        "os": here.os, "architecture": here.architecture, "variant": here.variant,
        "config": { "User": user, "Cmd": ["/bin/web"], "Env": ["A=1"] },
    });
    let config = blob(config.to_string().as_bytes());
    let manifest = json!({ "schemaVersion": 2, "config": config, "layers": [layer] });
    let manifest = blob(manifest.to_string().as_bytes());
    let write = |name: &str, value: serde_json::Value| {
        fs::write(world.path(name), value.to_string()).expect("write");
    };
    write("oci-layout", json!({ "imageLayoutVersion": "1.0.0" }));
    write("index.json", json!({ "manifests": [manifest] }));
}

fn unpack(world: &World) -> Result<UnpackedImage, ImageError> {
    let (layout, cache) = (world.path(""), world.path("cache"));
    unpack_image(&cache, &ImageRequest { layout: &layout, tag: None, ids: OWN_IDS })
}

#[test]
fn folders_are_found_only_below_the_root_even_behind_links() {
    let world = World::new();
    let outside = world.outside();
    layout(&world, "web:web", |tar| {
        tar.file("etc/passwd", "web:x:7:8::/:\n");
        tar.file("etc/group", "web:x:9:\n");
        tar.link("data", &outside);
        tar.link("settings", "../../../../etc");
    });
    let image = unpack(&world).expect("sound");
    let account = find_account(&image.rootfs, &image.config.user).expect("it is defined");
    assert_eq!((account.user, account.group), (7, 9));
    assert_eq!(image.config.cmd, ["/bin/web"]);
    let find = |path| find_folder(&image.rootfs, path).expect("readable");
    assert_eq!(find("/data"), None);
    assert_eq!(find("/settings"), image.rootfs.join("etc").canonicalize().ok());
}

#[test]
fn only_used_images_stay_in_the_cache() {
    let world = World::new();
    layout(&world, "", |tar| {
        tar.file("first", "1");
    });
    let first = unpack(&world).expect("sound").rootfs;
    layout(&world, "", |tar| {
        tar.file("second", "2");
    });
    let second = unpack(&world).expect("sound").rootfs;
    fs::create_dir_all(world.path("cache/.unpacking-by-a-killed-daemon/rootfs")).expect("a folder");
    remove_unused(&world.path("cache"), std::slice::from_ref(&second)).expect("removed");
    assert!(!first.exists() && second.join("second").is_file());
    assert_eq!(fs::read_dir(world.path("cache")).expect("a folder").count(), 1);
}

#[test]
fn an_image_for_another_platform_is_refused() {
    let world = World::new();
    layout(&world, "", |tar| {
        tar.file("x", "1");
    });
    let config = json!({ "os": "linux", "architecture": "s390x" }).to_string();
    let config_layer = world.blob(config.as_bytes());
    let manifest = json!({ "layers": [], "config": {
        "digest": format!("sha256:{}", config_layer.digest()), "size": config.len() } })
    .to_string();
    let manifest_layer = world.blob(manifest.as_bytes());
    let index = json!({ "manifests": [{
        "digest": format!("sha256:{}", manifest_layer.digest()), "size": manifest.len() }] });
    fs::write(world.path("index.json"), index.to_string()).expect("write");
    let why = unpack(&world).expect_err("another platform").to_string();
    assert!(why.contains("linux/s390x"), "{why}");
}

#[test]
fn callers_at_the_same_time_share_one_unpacked_image() {
    let world = World::new();
    let layers = [world.layer(|tar| {
        for number in 0..200 {
            tar.file(&format!("f{number}"), "x");
        }
    })];
    let unpack = || unpack_cached(&layers, &world.path("cache"), OWN_IDS);
    let folders: Vec<_> = std::thread::scope(|threads| {
        let all: Vec<_> = (0..4).map(|_| threads.spawn(unpack)).collect();
        all.into_iter().map(|one| one.join().expect("no panic").expect("sound")).collect()
    });
    assert!(folders.iter().all(|folder| *folder == folders[0]));
    assert_eq!(listing(&folders[0]).len(), 200);
    assert_eq!(fs::read_dir(world.path("cache")).expect("a folder").count(), 1);
}

#[test]
fn a_damaged_layer_is_reported_as_damaged_and_leaves_no_files() {
    let world = World::new();
    let layer = world.layer(|tar| {
        tar.file("good", "x").file("bad", "x");
    });
    let path = world.path(layer.name());
    let mut bytes = fs::read(&path).expect("the blob");
    // In the content of a file, in a header, and after the end of the tar.
    for at in [512, 1024 + 150, bytes.len() - 1] {
        bytes[at] ^= 1;
        fs::write(&path, &bytes).expect("write");
        let error = unpack_cached(std::slice::from_ref(&layer), &world.path("cache"), OWN_IDS);
        assert!(matches!(error, Err(ImageError::Digest { .. })), "{at}: {error:?}");
        assert!(listing(&world.path("cache")).is_empty());
        bytes[at] ^= 1;
    }
}

const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nweb:x:101:102::/srv:\nodd line\n7:x:8:9::/:";
const GROUP: &str = "root:x:0:\nweb:x:102:\nssl:x:103:root,web\nlog:x:104:web\nodd";

#[test]
fn users_and_groups_are_found_by_name_and_by_id() {
    let check = |text: &str, user: u32, group: u32, groups: &[u32]| {
        let expected = Account { user, group, groups: groups.to_vec() };
        assert_eq!(account(text, PASSWD, GROUP).expect(text), expected, "{text}");
    };
    check("", 0, 0, &[103]);
    check("web", 101, 102, &[103, 104]);
    check("101", 101, 102, &[103, 104]);
    check("web:log", 101, 104, &[]);
    check("1000:1000", 1000, 1000, &[]);
    check("1000", 1000, 0, &[]);
    check(":log", 0, 104, &[]);
    // Names win over ids.
    check("7", 8, 9, &[]);
}

#[test]
fn an_undefined_user_or_group_is_refused_by_name() {
    for (text, expected) in [("nginx", "user \"nginx\""), ("web:wheel", "group \"wheel\"")] {
        let why = account(text, PASSWD, GROUP).expect_err(text).to_string();
        assert!(why.contains(expected), "{why}");
    }
    assert!(account("web", "", "").is_err());
}
