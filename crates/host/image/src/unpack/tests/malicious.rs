//! Tests with malicious layers that try to modify files outside the image root.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use super::super::{Limits, Stack, unpack_layers};
use super::{Fixture, ROOTLESS_IDS, listing};
use crate::ImageError;

fn rejection(error: &ImageError) -> (&str, &str) {
    match error {
        ImageError::Rejected { entry, reason } => (entry, reason),
        other => panic!("unexpected error: {other:?}"),
    }
}

#[test]
fn a_path_that_contains_dot_dot_is_rejected() {
    for name in ["../outside/x", "a/../../outside/x", "..", "a/..", "/../outside/x"] {
        let fixture = Fixture::new();
        let layer = fixture.layer(|tar| {
            tar.file(name, "x");
        });
        let error = fixture.unpack(&[layer]).expect_err(name);
        assert_eq!(rejection(&error), (name, "its path contains .."));
        assert!(fixture.rootfs().is_empty());
    }
}

#[test]
fn writing_through_a_symlink_stays_inside_the_root() {
    let fixture = Fixture::new();
    let outside = fixture.outside();
    let layer = fixture.layer(|tar| {
        tar.link("absolute", &outside).file("absolute/victim", "dead").file("absolute/new", "x");
        tar.link("upwards", "../../../outside").file("upwards/victim", "dead");
        tar.link("self", "/proc/self/root").file("self/tmp/x", "x");
    });

    fixture.unpack(&[layer]).expect("the writes are confined to the root");
    assert_eq!(fixture.read("outside/victim"), "dead");
    assert_eq!(fixture.read(&format!("{}/new", &outside[1..])), "x");
    assert_eq!(
        fixture.read("proc/self/root/tmp/x"),
        "x",
        "proc is an ordinary directory in the image"
    );
}

#[test]
fn a_file_replaces_an_existing_symlink_instead_of_following_it() {
    let fixture = Fixture::new();
    let victim = fixture.path("outside/victim").display().to_string();
    let layer = fixture.layer(|tar| {
        tar.link("file", &victim).file("file", "x");
    });
    fixture.unpack(&[layer]).expect("a valid layer");
    assert_eq!(fixture.rootfs(), ["file"]);
}

#[test]
fn a_hard_link_cannot_escape_the_root() {
    let victim = |fixture: &Fixture| fixture.path("outside/victim").display().to_string();
    for upwards in ["../outside/victim", "/../outside/victim"] {
        let fixture = Fixture::new();
        let layer = fixture.layer(|tar| {
            tar.hard_link("h", upwards);
        });
        fixture.unpack(&[layer]).expect_err(upwards);
    }

    let fixture = Fixture::new();
    let outside = fixture.outside();
    let target = victim(&fixture);
    let direct = fixture.layer(|tar| {
        tar.hard_link("h", &target);
    });
    let error = fixture.unpack(&[direct]).expect_err("the target is not in the image");
    assert!(matches!(error, ImageError::MissingLinkTarget(entry) if entry == "h"));

    let via_symlink = fixture.layer(|tar| {
        tar.link("l", &outside).hard_link("h", "l/victim").file("h", "dead");
    });
    fixture.unpack(&[via_symlink]).expect_err("the target is not in the image");
}

#[test]
fn a_whiteout_cannot_remove_a_file_outside_the_root() {
    let fixture = Fixture::new();
    let outside = fixture.outside();
    let layer = fixture.layer(|tar| {
        tar.link("l", &outside).file("l/.wh.victim", "").file("l/.wh..wh..opq", "");
        tar.link("gone", &outside).file(".wh.gone", "");
    });
    fixture.unpack(&[layer]).expect("the whiteouts have no effect");

    for name in [".wh..", ".wh...", "a/.wh...", ".wh."] {
        let fixture = Fixture::new();
        let lower = fixture.layer(|tar| {
            tar.file("a/keep", "x");
        });
        let upper = fixture.layer(|tar| {
            tar.file(name, "");
        });
        let error = fixture.unpack(&[lower, upper]).expect_err(name);
        assert_eq!(rejection(&error).0, name);
        assert_eq!(fixture.rootfs(), ["a/", "a/keep"]);
    }
}

#[test]
fn a_symlink_race_cannot_escape_the_root() {
    let fixture = Fixture::new();
    let layer = fixture.layer(|tar| {
        for number in 0..3000 {
            tar.file(&format!("d/f{number}"), "x");
        }
    });
    let root = fixture.path("rootfs");
    let done = AtomicBool::new(false);
    fs::create_dir_all(root.join("d")).expect("a directory");

    std::thread::scope(|threads| {
        threads.spawn(|| {
            let dir = root.join("d");
            let aside = root.join("aside");
            let up = Path::new("../../outside");
            while !done.load(Ordering::Relaxed) {
                // Any of these calls can fail if the other thread wins the race.
                let _ = fs::rename(&dir, &aside);
                let _ = symlink(fixture.path("outside"), &dir);
                let _ = fs::remove_file(&dir);
                let _ = symlink(up, &dir);
                let _ = fs::remove_file(&dir);
                let _ = fs::rename(&aside, &dir);
            }
        });
        for _ in 0..3 {
            // Unpacking may fail depending on timing, but must never write outside the root.
            let layers = std::slice::from_ref(&layer);
            let _ = unpack_layers(layers, &root, ROOTLESS_IDS, Limits::default());
        }
        done.store(true, Ordering::Relaxed);
    });

    assert_eq!(listing(&fixture.path("outside")), ["victim"]);
}

#[test]
fn devices_and_fifos_are_skipped() {
    let fixture = Fixture::new();
    let layer = fixture.layer(|tar| {
        tar.entry("dev/sda", tar::EntryType::Block, 0o666, "", b"");
        tar.entry("dev/null", tar::EntryType::Char, 0o666, "", b"");
        tar.entry("pipe", tar::EntryType::Fifo, 0o666, "", b"").file("file", "x");
    });
    fixture.unpack(&[layer]).expect("the other entries are valid");
    assert_eq!(fixture.rootfs(), ["file"]);
}

#[test]
fn symlinks_are_resolved_relative_to_the_image_root() {
    let fixture = Fixture::new();
    let layer = fixture.layer(|tar| {
        tar.file("real/passwd", "root:x:0:0")
            .link("etc", "/real")
            .link("up", "../../../etc/hostname");
        tar.dir("directory");
    });
    fixture.unpack(&[layer]).expect("a valid layer");

    let image = Stack::new(std::iter::once(fixture.path("rootfs")));
    let read = |path: &str| fs::read_to_string(image.find(path).ok()??.path()).ok();
    assert_eq!(read("/etc/passwd").as_deref(), Some("root:x:0:0"));
    assert_eq!(read("up"), None, "the image has no etc/hostname");
    assert_eq!([read("directory"), read("../outside/victim")], [None, None]);
}
