//! Hostile archives. Each is refused with the name of the entry and the broken rule, and leaves no
//! files.

use std::fs;
use std::io::Cursor;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use conduct_bundle::archive::{
    Archive, ArchiveError, Extracted, Limits, Mode, Packing, Stamp, extract,
};

use crate::processor_time;
use crate::raw_zip::{Raw, end, zip};

/// Unpacks `bytes` and checks that this leaves the whole archive or nothing.
fn unpack_within(bytes: &[u8], limits: Limits) -> Result<Extracted, ArchiveError> {
    let home = tempfile::tempdir().unwrap();
    let target = home.path().join("target");
    let result =
        Archive::open(Cursor::new(bytes), limits).and_then(|archive| extract(&archive, &target));
    let left: Vec<_> = fs::read_dir(home.path()).unwrap().map(|it| it.unwrap().path()).collect();
    let expected = if result.is_ok() { vec![target] } else { vec![] };
    assert_eq!(left, expected);
    result
}

fn unpack(bytes: &[u8]) -> Result<Extracted, ArchiveError> {
    unpack_within(bytes, Limits::default())
}

fn refusal(bytes: &[u8]) -> String {
    unpack(bytes).unwrap_err().to_string()
}

/// An archive with a bad entry between two valid ones.
fn around(bad: Raw) -> Vec<u8> {
    zip(&[Raw::stored("shop/bundle.conf", b"{}"), bad, Raw::stored("shop/z", b"z")])
}

#[test]
fn names_that_leave_the_target_folder_are_refused() {
    let cases: &[(&[u8], &str)] = &[
        (b"../evil", "\"../evil\": its name contains .."),
        (b"shop/../../evil", "\"shop/../../evil\": its name contains .."),
        (b"..", "\"..\": its name contains .."),
        (b"../", "\"../\": its name contains .."),
        (b"/etc/passwd", "\"/etc/passwd\": its name is absolute"),
        (b"//host/share", "\"//host/share\": its name is absolute"),
        (b"C:/evil", "\"C:/evil\": its name begins with a drive letter"),
        (b"c:evil", "\"c:evil\": its name begins with a drive letter"),
        (b"..\\evil", "\"..\\\\evil\": its name contains a backslash"),
        (b"shop\\evil", "\"shop\\\\evil\": its name contains a backslash"),
        (b"shop/a\0.txt", "\"shop/a\\0.txt\": its name contains the control character '\\0'"),
        (b"a\x1b[2J", "\"a\\u{1b}[2J\": its name contains the control character '\\u{1b}'"),
        (b"", "\"\": its name is empty"),
        (b"/", "\"/\": its name is empty"),
        (b"./a", "\"./a\": its name has an empty part or a lone dot"),
        (b"a//b", "\"a//b\": its name has an empty part or a lone dot"),
        (b"\xff\xfe", "\"\u{fffd}\u{fffd}\": its name is not UTF-8"),
    ];
    for (name, message) in cases {
        let expected = format!("the archive is refused because of {message}");
        assert_eq!(refusal(&around(Raw::stored(name, b""))), expected);
    }
    let long = refusal(&around(Raw::stored("x".repeat(256), b"")));
    assert!(long.ends_with("…: its name is too long: 256 bytes, at most 255"), "{long}");
    let deep = refusal(&around(Raw::stored(["x"; 33].join("/"), b"")));
    assert!(deep.ends_with("it is 33 levels deep, at most 32 are allowed"), "{deep}");
}

#[test]
fn names_that_cannot_exist_together_are_refused() {
    let with = |names: &[&str]| {
        let entries: Vec<Raw> = names.iter().map(|name| Raw::stored(name, b"")).collect();
        refusal(&zip(&entries))
    };
    let because = |what: &str| format!("the archive is refused because of {what}");
    assert_eq!(with(&["a", "b", "a"]), because("\"a\": its name occurs twice"));
    assert_eq!(with(&["a/", "a/"]), because("\"a\": its name occurs twice"));
    assert_eq!(
        with(&["x/README", "x/Readme"]),
        because("\"x/Readme\": its name differs from \"README\" only in upper and lower case")
    );
    assert_eq!(
        with(&["Lib/a", "lib/b"]),
        because("\"lib/b\": its name differs from \"Lib\" only in upper and lower case")
    );
    assert_eq!(with(&["a", "a/b"]), because("\"a/b\": it is a file and a folder at once"));
}

#[test]
fn links_and_special_files_are_refused() {
    let cases = [
        (0o120_777, "it is a link, and links are not allowed in bundles"),
        (0o020_666, "it is a character device, only files and folders are allowed in bundles"),
        (0o060_666, "it is a block device, only files and folders are allowed in bundles"),
        (0o010_666, "it is a FIFO, only files and folders are allowed in bundles"),
        (0o140_666, "it is a socket, only files and folders are allowed in bundles"),
        (0o150_666, "it is a file of unknown type, only files and folders are allowed in bundles"),
    ];
    for (mode, message) in cases {
        let bad = Raw::stored("shop/x", b"/etc/passwd").with(|raw| raw.unix_mode = mode);
        let expected = format!("the archive is refused because of \"shop/x\": {message}");
        assert_eq!(refusal(&around(bad)), expected);
    }
    // A link, and a file that would be written through it.
    let link = Raw::stored("shop/lib", b"/tmp").with(|raw| raw.unix_mode = 0o120_777);
    let through = Raw::stored("shop/lib/evil", b"evil");
    assert!(refusal(&zip(&[link, through])).contains("\"shop/lib\": it is a link"));
    let folder = Raw::stored("shop/x/", b"content");
    assert!(refusal(&around(folder)).ends_with("\"shop/x/\": it is a folder with content"));
}

#[cfg(unix)]
#[test]
fn setuid_and_sticky_bits_are_dropped() {
    use std::os::unix::fs::PermissionsExt;
    let home = tempfile::tempdir().unwrap();
    let target = home.path().join("target");
    let bytes = zip(&[
        Raw::stored("shop/run", b"x").with(|raw| raw.unix_mode = 0o106_755),
        Raw::stored("shop/tmp/", b"").with(|raw| raw.unix_mode = 0o041_777),
        Raw::stored("shop/plain", b"x").with(|raw| raw.unix_mode = 0),
    ]);
    let archive = Archive::open(Cursor::new(bytes), Limits::default()).unwrap();
    extract(&archive, &target).unwrap();
    let mode = |name: &str| fs::metadata(target.join(name)).unwrap().permissions().mode() & 0o7777;
    assert_eq!(mode("shop/run"), 0o755);
    assert_eq!(mode("shop/tmp"), 0o777);
    assert_eq!(mode("shop/plain"), 0o644);
}

#[test]
fn an_entry_whose_header_and_directory_disagree_is_refused() {
    let good = || Raw::stored("shop/a", b"content");
    let cases = [
        (good().local(|raw| raw.name = b"shop/b".to_vec()), "name"),
        (good().local(|raw| raw.method = 8), "compression method"),
        (good().local(|raw| raw.bytes = 3), "size"),
        (good().local(|raw| raw.crc = 3), "checksum"),
        (good().with(|raw| raw.bytes = 3), "size"),
    ];
    for (bad, what) in cases {
        let expected = format!("its header and the directory disagree about its {what}");
        let message = refusal(&around(bad));
        assert!(message.contains("\"shop/a\": ") && message.ends_with(&expected), "{message}");
    }
}

#[test]
fn content_that_does_not_match_the_directory_is_refused() {
    let because = |bad: Raw| refusal(&around(bad));
    let wrong_sum = Raw::stored("shop/a", b"content").with(|raw| raw.crc ^= 1);
    assert!(because(wrong_sum).ends_with("\"shop/a\": its checksum is wrong"));
    let less = Raw::deflated("shop/a", b"content").with(|raw| raw.bytes = 100);
    assert!(because(less).ends_with("it has fewer than the 100 bytes that the directory states"));
    let garbage = Raw::deflated("shop/a", &[1; 100]).with(|raw| raw.content.fill(0xff));
    assert!(because(garbage).ends_with("its compressed content is damaged"));
    let behind = Raw::deflated("shop/a", b"content").with(|raw| {
        raw.content.extend(b"hidden");
        raw.packed += 6;
    });
    assert!(because(behind).ends_with("its compressed content is damaged"));
    let encrypted = Raw::stored("shop/a", b"content").with(|raw| raw.flags = 1);
    assert!(because(encrypted).ends_with("it is encrypted"));
    let half_encrypted = Raw::stored("shop/a", b"content").local(|raw| raw.flags = 1);
    assert!(because(half_encrypted).ends_with("it is encrypted"));
    let bzip2 = Raw::stored("shop/a", b"content").with(|raw| raw.method = 12);
    assert!(because(bzip2).ends_with("its compression method 12 is not supported"));
}

#[test]
fn an_archive_that_readers_could_understand_differently_is_refused() {
    let good = zip(&[Raw::stored("shop/a", b"content")]);
    let refused = |bytes: &[u8]| {
        let message = refusal(bytes);
        message.strip_prefix("the archive is refused: ").unwrap_or(&message).to_owned()
    };
    assert_eq!(refused(b""), "it is not a zip file");
    assert_eq!(refused(b"name = shop"), "it is not a zip file");
    assert_eq!(refused(&good[..good.len() - 1]), "it is not a zip file");
    assert_eq!(refused(&[&good[..], b"x"].concat()), "it is not a zip file");
    assert_eq!(refused(&[b"#!/bin/sh\n", &good[..]].concat()), "its end record is damaged");

    let body = &good[..good.len() - 22];
    let directory_at = (body.len() - 52) as u32;
    let other_end = end(0, 0, body.len() as u32, b"");
    let two_ends = [body, &end(1, 52, directory_at, &other_end)].concat();
    assert_eq!(refused(&two_ends), "it has more than one end record");
    let commented = [body, &end(1, 52, directory_at, b"made by hand")].concat();
    assert!(unpack(&commented).is_ok());

    let fewer = [body, &end(0, 52, directory_at, b"")].concat();
    assert_eq!(refused(&fewer), "its directory is damaged");
    let more = [body, &end(2, 52, directory_at, b"")].concat();
    assert_eq!(refused(&more), "its directory is damaged");
    let elsewhere = [body, &end(1, 52, 3, b"")].concat();
    assert_eq!(refused(&elsewhere), "its end record is damaged");
    let mut disks = good.clone();
    let at = good.len() - 18;
    disks[at] = 1;
    assert_eq!(refused(&disks), "it is split into several parts");
}

#[test]
fn decompression_bombs_are_stopped_early() {
    let zeros = vec![0; 32 << 20];
    let honest = Raw::deflated("shop/bomb", &zeros);
    let lying = honest.clone().with(|raw| raw.bytes = 1000);
    let small = |n| Raw::deflated(format!("shop/{n}"), &zeros[..1 << 20]);
    let giant = Raw::stored("shop/sparse", b"").with(|raw| {
        raw.packed = u32::MAX - 1;
        raw.bytes = u32::MAX - 1;
    });
    let bombs = [
        (around(honest), "\"shop/bomb\": it unpacks to more than 200 times its size"),
        (around(lying), "\"shop/bomb\": it has more than the 1000 bytes that the directory states"),
        (zip(&(0..40).map(small).collect::<Vec<_>>()), "unpacks to more than 200 times its size"),
        (around(giant), "\"shop/sparse\": its content overlaps another entry"),
    ];
    for (bomb, message) in bombs {
        let (refusal, took) = processor_time(|| refusal(&bomb));
        assert!(refusal.ends_with(message), "{refusal}");
        assert!(took < Duration::from_secs(2), "{took:?}: {refusal}");
    }
}

#[test]
fn the_size_limit_applies_to_all_files_together() {
    let two = zip(&[Raw::stored("a", &[1; 1000]), Raw::stored("b", &[2; 1000])]);
    let total = |total_bytes| Limits { total_bytes, ..Limits::default() };
    let message = unpack_within(&two, total(1500)).unwrap_err().to_string();
    let expected = "\"b\": the archive unpacks to more than 1500 bytes";
    assert!(message.ends_with(expected), "{message}");
    assert!(unpack_within(&two, total(2000)).is_ok());
}

#[test]
fn entries_that_share_content_are_refused() {
    let kernel = Raw::deflated("a", &[7; 60_000]);
    let shared: Vec<Raw> = (0..100)
        .map(|n| {
            let name = format!("{n:03}");
            if n == 0 {
                Raw { name: name.into(), ..kernel.clone() }
            } else {
                // Without content: the directory refers to that of the first entry.
                let nothing = Raw { name: name.into(), content: vec![], ..kernel.clone() };
                Raw { offset: Some(0), ..nothing }
            }
        })
        .collect();
    let message = refusal(&zip(&shared));
    assert!(message.ends_with("its content overlaps another entry"), "{message}");

    // An entry whose content is the next entry.
    let inner = Raw::stored("inner", &[9; 500]);
    let quoting = Raw::stored("outer", b"").with(|raw| {
        raw.packed = 100;
        raw.bytes = 100;
    });
    let message = refusal(&zip(&[quoting, inner]));
    assert!(message.contains("\"outer\": its content overlaps"), "{message}");
    // An entry whose content overlaps the directory.
    let last = Raw::stored("last", b"x").with(|raw| {
        raw.packed = 60;
        raw.bytes = 60;
    });
    assert!(refusal(&zip(&[last])).contains("\"last\": its content overlaps"));
}

#[test]
fn an_archive_inside_an_archive_is_not_unpacked() {
    let bomb = zip(&[Raw::deflated("bomb", &vec![0; 4 << 20])]);
    let outer = zip(&[Raw::stored("shop/inner.zip", &bomb)]);
    let unpacked = unpack(&outer).unwrap();
    assert_eq!((unpacked.files, unpacked.bytes), (1, bomb.len() as u64));
}

#[test]
fn too_many_files_and_folders_are_refused() {
    let limits = Limits { entries: 10, ..Limits::default() };
    let many: Vec<Raw> = (0..11).map(|n| Raw::stored(format!("{n}"), b"")).collect();
    let message = unpack_within(&zip(&many), limits.clone()).unwrap_err().to_string();
    assert_eq!(message, "the archive is refused: it has more than 10 files and folders");
    // Three files in nine folders without entries.
    let implied: Vec<Raw> = ["a/b/c/1", "d/e/f/2", "g/h/i/3"].map(|it| Raw::stored(it, b"")).into();
    let message = unpack_within(&zip(&implied), limits.clone()).unwrap_err().to_string();
    assert_eq!(message, "the archive is refused: it has more than 10 files and folders");
    assert!(unpack_within(&zip(&many[1..]), limits).is_ok());
    assert_eq!(Limits::default().entries, 100_000);

    let limits = Limits { directory_bytes: 200, ..Limits::default() };
    let message = unpack_within(&zip(&many), limits).unwrap_err().to_string();
    assert_eq!(
        message,
        "the archive is refused: its directory has 518 bytes, at most 200 are allowed"
    );
}

#[test]
fn a_folder_that_is_replaced_by_a_link_during_unpacking_is_not_followed() {
    let mut packing = Packing::new("", Stamp::EARLIEST).unwrap();
    for n in 0..60 {
        packing.bytes(&format!("a/b/{n}"), Mode::FILE, "evil").unwrap();
    }
    let mut bytes = Vec::new();
    packing.write_to(&mut bytes).unwrap();
    let archive = Archive::open(Cursor::new(bytes), Limits::default()).unwrap();

    let home = tempfile::tempdir().unwrap();
    let outside = tempfile::tempdir().unwrap();
    fs::create_dir(outside.path().join("b")).unwrap();
    let is_over = AtomicBool::new(false);
    let mut swapped = 0;
    thread::scope(|scope| {
        let attacker = scope.spawn(|| {
            let mut swaps = 0;
            while !is_over.load(Ordering::Relaxed) {
                swaps += swap(home.path(), outside.path());
            }
            swaps
        });
        for round in 0..200 {
            // The result depends on timing. The files outside must not.
            let _ = extract(&archive, &home.path().join("target"));
            let _ = fs::remove_dir_all(home.path().join("target"));
            if round > 20 && fs::read_dir(outside.path().join("b")).unwrap().count() > 0 {
                break;
            }
        }
        is_over.store(true, Ordering::Relaxed);
        swapped = attacker.join().unwrap();
    });
    assert!(swapped > 0, "no folder was replaced by a link");
    assert_eq!(fs::read_dir(outside.path().join("b")).unwrap().count(), 0);
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 1);
}

/// Replaces a folder that is being filled by a link for a moment. Returns the number of links.
fn swap(home: &Path, outside: &Path) -> u32 {
    let folder = home.join("target.part/a");
    let aside = home.join("aside");
    if fs::rename(&folder, &aside).is_err() {
        return 0;
    }
    let linked = symlink(outside, &folder).is_ok();
    let _ = fs::remove_file(&folder);
    let _ = fs::rename(&aside, &folder);
    let _ = fs::remove_dir_all(&aside);
    u32::from(linked)
}
