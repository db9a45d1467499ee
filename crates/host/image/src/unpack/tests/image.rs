//! Whole images: their folders for overlayfs, their accounts, and damaged layers.

use std::fs;

use super::super::{Account, Found, Limits, Stack, account, find_account, unpack_for_overlay};
use super::{OWN_IDS, World};
use crate::{ImageError, Layer};

fn stack(world: &World, layers: &[Layer]) -> Stack {
    Stack::new(layers.iter().map(|layer| {
        let folder = world.path(&layer.digest().to_string());
        unpack_for_overlay(layer, &folder, OWN_IDS, Limits::default()).expect("sound");
        folder
    }))
}

fn listing(folder: &Found, prefix: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut children =
        Vec::from_iter(folder.clone().children().map(|child| child.expect("readable")));
    children.sort_by(|left, right| left.0.cmp(&right.0));
    for (name, child) in children {
        let name = format!("{prefix}{}", name.display());
        names.extend(listing(&child, &format!("{name}/")));
        names.push(name + if child.metadata.is_dir() { "/" } else { "" });
    }
    names.sort();
    names
}

#[test]
fn a_stack_shows_what_unpacking_into_one_folder_gives() {
    let world = World::new();
    let base = world.layer(|tar| {
        tar.file("gone", "1").file("kept/a", "1").file("kept/b", "1").file("opaque/old", "1");
        tar.file("again/old", "1").file("to-file/old", "1").file("to-folder", "1");
    });
    let change = world.layer(|tar| {
        tar.file(".wh.gone", "").file("kept/.wh.a", "").file("kept/c", "2");
        tar.file("opaque/new", "2").file("opaque/.wh..wh..opq", "");
        tar.file(".wh.again", "").file("again/new", "2");
        tar.file("to-file", "2").folder("to-folder").file("to-folder/new", "2");
    });
    let anew = world.layer(|tar| {
        tar.file(".wh..wh..opq", "").file("only", "3");
    });
    for layers in [vec![&base, &change], vec![&base, &change, &base], vec![&base, &anew]] {
        let layers: Vec<Layer> = layers.into_iter().cloned().collect();
        for folder in layers.iter().map(|it| it.digest().to_string()).chain(["rootfs".into()]) {
            _ = fs::remove_dir_all(world.path(&folder));
        }
        if layers.len() == 2 {
            world.unpack(&layers).expect("sound");
        }
        let root = stack(&world, &layers).find("/").expect("readable").expect("the root");
        match layers.len() {
            2 => assert_eq!(listing(&root, ""), world.rootfs()),
            _ => assert!(listing(&root, "").contains(&"gone".to_owned())),
        }
    }
}

#[test]
fn files_are_found_only_below_the_root_even_behind_links() {
    let world = World::new();
    let outside = world.outside();
    let base = world.layer(|tar| {
        tar.file("etc/passwd", "web:x:7:8::/:\n").file("usr/group", "web:x:9:\n");
    });
    let links = world.layer(|tar| {
        tar.link("data", &outside).link("settings", "../../../../etc").link("circle", "circle");
        tar.link("etc/group", "../usr/group");
    });
    let image = stack(&world, &[base, links]);
    let account = find_account(&image, "web:web").expect("it is defined");
    assert_eq!((account.user, account.group), (7, 9));
    let find = |path| image.find(path).expect("readable");
    assert!(find("/data").is_none() && find("/circle").is_none());
    assert!(find("/etc/passwd/below").is_none());
    assert_eq!(listing(&find("/settings").expect("a folder"), ""), ["group", "passwd"]);
}

#[test]
fn a_damaged_layer_is_reported_as_damaged() {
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
        let error = world.unpack(std::slice::from_ref(&layer));
        assert!(matches!(error, Err(ImageError::Digest { .. })), "{at}: {error:?}");
        bytes[at] ^= 1;
    }
}

#[test]
fn a_tar_may_end_with_its_last_file_but_not_within_it() {
    let world = World::new();
    let mut tar = super::Tar::new();
    tar.file("last", "content");
    let bytes = tar.bytes();
    for length in [512 + "content".len(), 1024, 1536] {
        world.unpack(&[world.blob(&bytes[..length])]).expect("Docker accepts it");
        assert_eq!(world.read("last"), "content");
    }
    let why = world.unpack(&[world.blob(&bytes[..515])]).expect_err("cut").to_string();
    assert!(why.contains("ends in the middle"), "{why}");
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
