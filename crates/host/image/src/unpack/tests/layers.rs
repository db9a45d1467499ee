//! The result of several layers: later files replace earlier ones, whiteouts remove lower ones.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use conduct_model::SortedMap;
use proptest::prelude::*;

use super::super::Limits;
use super::{World, gzip};
use crate::unpack::root::IdRange;

#[test]
fn later_layers_replace_files_whatever_their_compression() {
    let world = World::new();
    let plain = world.layer(|tar| {
        tar.folder("etc").file("etc/motd", "old").file("etc/keep", "kept").link("conf", "etc");
    });
    let bytes = |content: &str| {
        let mut tar = super::Tar::new();
        tar.file("conf/motd", content);
        tar.bytes()
    };
    let zipped = world.blob(&gzip(&bytes("newer")));
    let zstd = zstd::stream::encode_all(&bytes("newest")[..], 3).expect("in memory");
    let zstd = world.blob(&zstd);

    world.unpack(&[plain, zipped, zstd]).expect("sound layers");
    assert_eq!(world.rootfs(), ["conf -> etc", "etc/", "etc/keep", "etc/motd"]);
    assert_eq!(world.read("etc/motd"), "newest");
}

#[test]
fn a_whiteout_follows_links_inside_the_image() {
    let world = World::new();
    let lower = world.layer(|tar| {
        tar.file("usr/lib/old.so", "x").file("usr/lib/other.so", "x").link("lib", "usr/lib");
    });
    let upper = world.layer(|tar| {
        tar.file("lib/.wh.old.so", "").file("lib/new.so", "x");
    });
    world.unpack(&[lower, upper]).expect("sound layers");
    let expected = ["lib -> usr/lib", "usr/", "usr/lib/", "usr/lib/new.so", "usr/lib/other.so"];
    assert_eq!(world.rootfs(), expected);
}

#[test]
fn a_layer_can_replace_a_folder_by_a_file_and_hide_its_content() {
    let world = World::new();
    let lower = world.layer(|tar| {
        tar.file("var/old/deep/file", "x");
    });
    let upper = world.layer(|tar| {
        tar.file("var/old", "file").file("var/old/.wh.deep", "");
    });
    world.unpack(&[lower, upper]).expect("as umoci writes it");
    assert_eq!(world.rootfs(), ["var/", "var/old"]);

    let under_a_file = world.layer(|tar| {
        tar.file("var/old/new", "x");
    });
    world.unpack(&[under_a_file]).expect_err("there is a file in the way");
}

#[test]
fn a_read_only_folder_gets_its_files() {
    let world = World::new();
    let layer = world.layer(|tar| {
        tar.entry("ro", tar::EntryType::Directory, 0o555, "", b"").file("ro/file", "x");
        tar.entry("tmp", tar::EntryType::Directory, 0o1777, "", b"");
    });
    world.unpack(&[layer]).expect("a sound layer");
    let looks = |name: &str| fs::metadata(world.path("rootfs").join(name)).expect(name);
    assert_eq!(looks("ro").permissions().mode() & 0o7777, 0o555);
    assert_eq!(looks("tmp").permissions().mode() & 0o7777, 0o1777);
    assert_eq!(looks("ro").mtime(), 1_000_000_000, "new files must not change the time");
    fs::set_permissions(world.path("rootfs/ro"), fs::Permissions::from_mode(0o755)).expect("own");
}

#[test]
fn a_missing_target_of_a_link_is_created_as_a_folder() {
    let world = World::new();
    let layer = world.layer(|tar| {
        tar.link("lib", "usr/lib").link("opt", "/data/../srv").file("lib/a.so", "x");
        tar.file("opt/b", "x");
    });
    world.unpack(&[layer]).expect("a sound layer");
    let files = ["lib -> usr/lib", "opt -> /data/../srv", "srv/", "srv/b", "usr/", "usr/lib/"];
    assert_eq!(world.rootfs()[1..7], files);
    assert_eq!(world.rootfs()[0], "data/", "the kernel cannot resolve /opt/b without it");
}

#[test]
fn files_lose_their_setuid_bit_and_get_an_owner_in_the_id_range() {
    let world = World::new();
    let layer = world.layer(|tar| {
        tar.entry("su", tar::EntryType::Regular, 0o4755, "", b"x").hard_link("su2", "su");
    });
    let ids = IdRange { first: 200_000, count: 10 };
    let result = world.unpack_as(&[layer], ids, Limits::default());
    if nix::unistd::geteuid().is_root() {
        result.expect("root can change owners");
        let file = fs::metadata(world.path("rootfs/su2")).expect("the link");
        assert_eq!((file.uid(), file.gid()), (200_000, 200_000));
        assert_eq!(file.permissions().mode() & 0o7777, 0o755);
    } else {
        result.expect_err("only root can change owners");
    }
}

/// One entry of a layer. `d…` is always a folder, `f…` a file, `x…` either.
#[derive(Debug, Clone)]
enum Op {
    File(String),
    Folder(String),
    Hide(String),
    HideAll(String),
}

type Model = SortedMap<String, bool>;

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let folder = || {
        prop::collection::vec(prop::sample::select(vec!["d1", "d2"]), 0..3)
            .prop_map(|parts| parts.iter().map(|part| format!("{part}/")).collect::<String>())
    };
    let name = |names: &'static [&'static str]| {
        (folder(), prop::sample::select(names)).prop_map(|(folder, name)| format!("{folder}{name}"))
    };
    let op = prop_oneof![
        3 => name(&["f1", "f2", "x1"]).prop_map(Op::File),
        2 => name(&["d1", "d2", "x1"]).prop_map(Op::Folder),
        2 => name(&["f1", "f2", "x1", "d1", "d2"]).prop_map(Op::Hide),
        1 => folder().prop_map(Op::HideAll),
    ];
    prop::collection::vec(op, 0..12)
}

/// The rule of the format: first the whiteouts of a layer apply to lower layers, then its entries.
fn model(layers: &[Vec<Op>]) -> Model {
    let mut all = Model::new();
    for ops in layers {
        for op in ops {
            match op {
                Op::Hide(name) => {
                    all.retain(|path, _| path != name && !path.starts_with(&format!("{name}/")));
                }
                Op::HideAll(folder) => {
                    all.retain(|path, _| path.len() <= folder.len() || !path.starts_with(folder));
                }
                Op::File(_) | Op::Folder(_) => {}
            }
        }
        for op in ops {
            let (name, is_folder) = match op {
                Op::File(name) => (name, false),
                Op::Folder(name) => (name, true),
                Op::Hide(_) | Op::HideAll(_) => continue,
            };
            for (at, _) in name.match_indices('/') {
                all.insert(name[..at].to_owned(), true);
            }
            all.insert(name.clone(), is_folder);
        }
    }
    all
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn random_layers_give_the_result_that_the_format_defines(
        layers in prop::collection::vec(ops(), 1..4)
    ) {
        let world = World::new();
        let blobs: Vec<_> = layers.iter().map(|ops| world.layer(|tar| for op in ops {
            match op {
                Op::File(name) => tar.file(name, "x"),
                Op::Folder(name) => tar.folder(&format!("{name}/")),
                Op::Hide(name) => {
                    let at = name.rfind('/').map_or(0, |slash| slash + 1);
                    tar.file(&format!("{}.wh.{}", &name[..at], &name[at..]), "")
                }
                Op::HideAll(folder) => tar.file(&format!("{folder}.wh..wh..opq"), ""),
            };
        })).collect();
        world.unpack(&blobs).expect("sound layers");
        let mut expected: Vec<String> = model(&layers)
            .into_iter()
            .map(|(name, is_folder)| if is_folder { format!("{name}/") } else { name })
            .collect();
        expected.sort();
        prop_assert_eq!(world.rootfs(), expected);
    }
}
