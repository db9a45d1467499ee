//! Layers that exceed the limits.

use std::io::{Read, repeat};

use super::super::{Limits, unpack_cached};
use super::{OWN_IDS, World, listing};
use crate::ImageError;

fn too_large(error: ImageError) -> String {
    match error {
        ImageError::TooLarge { what, max } => format!("{what}: {max}"),
        other => panic!("refused for another reason: {other:?}"),
    }
}

#[test]
fn the_limits_for_bytes_and_entries_apply_to_all_layers_together() {
    let world = World::new();
    let layer = |name: &str| {
        world.layer(|tar| {
            tar.file(name, &"x".repeat(600));
        })
    };
    let both = [layer("a"), layer("b")];
    let limits = Limits { bytes_max: 1000, ..Limits::default() };
    let error = world.unpack_within(&both, limits).expect_err("1,200 bytes");
    assert_eq!(too_large(error), "the unpacked image: 1000 bytes");
    let limits = Limits { entries_max: 1, ..Limits::default() };
    let error = world.unpack_within(&both, limits).expect_err("two entries");
    assert_eq!(too_large(error), "the image: 1 entries");
}

#[test]
fn links_cannot_nest_folders_deeper_than_the_limit() {
    let world = World::new();
    let layer = world.layer(|tar| {
        tar.folder("0/1/2/3");
        for round in 0..20 {
            let (link, target) = (format!("l{round}"), format!("l{}/1/2/3", round - 1));
            tar.link(&link, if round == 0 { "0/1/2/3" } else { &target });
            tar.folder(&format!("{link}/1/2/3"));
        }
    });
    let limits = Limits { depth_max: 32, ..Limits::default() };
    world.unpack_within(&[layer], limits).expect_err("80 folders deep");
    let deepest = world.rootfs().iter().map(|name| name.matches('/').count()).max();
    assert!(deepest <= Some(33), "{deepest:?}");
}

/// Larger than layers of any ratio may be.
const BOMB_BYTES: u64 = Limits::RATIO_FROM_BYTES + (32 << 20);

#[test]
fn a_decompression_bomb_is_refused_and_leaves_no_files() {
    let world = World::new();
    let mut tar = tar::Builder::new(flate2::write::GzEncoder::new(
        Vec::new(),
        flate2::Compression::default(),
    ));
    let mut header = tar::Header::new_gnu();
    header.set_size(BOMB_BYTES);
    header.set_cksum();
    tar.append_data(&mut header, "zeros", repeat(0).take(BOMB_BYTES)).expect("in memory");
    let bomb = world.blob(&tar.into_inner().expect("in memory").finish().expect("in memory"));

    let error = unpack_cached(&[bomb], &world.path("cache"), OWN_IDS);
    assert_eq!(
        too_large(error.expect_err("1,000 : 1")),
        "an unpacked layer: 200 times its compressed size"
    );
    assert!(listing(&world.path("cache")).is_empty());
}

#[test]
fn a_sparse_file_counts_with_its_full_size() {
    let world = World::new();
    let mut header = tar::Header::new_gnu();
    header.as_old_mut().name[..5].copy_from_slice(b"holes");
    header.set_entry_type(tar::EntryType::GNUSparse);
    header.set_size(0);
    header.set_mode(0o644);
    let sparse = header.as_gnu_mut().expect("a GNU header");
    // One empty block at the end of a hole of 64 GiB.
    sparse.realsize[..12].copy_from_slice(b"\x80\0\0\0\0\0\0\x10\0\0\0\0");
    sparse.sparse[0].offset[..12].copy_from_slice(b"\x80\0\0\0\0\0\0\x10\0\0\0\0");
    sparse.sparse[0].numbytes[..12].copy_from_slice(b"00000000000\0");
    header.set_cksum();
    let layer = world.layer(|tar| tar.0.append(&header, &b""[..]).expect("in memory"));
    let limits = Limits { bytes_max: 1 << 20, ..Limits::default() };
    let error = world.unpack_within(&[layer], limits).expect_err("a hole of 64 GiB");
    assert_eq!(too_large(error), "the unpacked image: 1048576 bytes");
}
