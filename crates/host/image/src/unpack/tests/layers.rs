//! Tests for applying multiple layers: later entries replace earlier ones, and whiteouts delete
//! files of lower layers.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use conduct_model::SortedMap;
use proptest::prelude::*;

use super::super::Limits;
use super::{Fixture, gzip};
use crate::unpack::root::IdRange;

#[test]
fn later_layers_replace_files_regardless_of_compression() {
    let fixture = Fixture::new();
    let plain = fixture.layer(|tar| {
        tar.dir("etc").file("etc/motd", "old").file("etc/keep", "kept").link("conf", "etc");
    });
    let bytes = |content: &str| {
        let mut tar = super::Tar::new();
        tar.file("conf/motd", content);
        tar.bytes()
    };
    let zipped = fixture.blob(&gzip(&bytes("newer")));
    let zstd = zstd::stream::encode_all(&bytes("newest")[..], 3).expect("in memory");
    let zstd = fixture.blob(&zstd);

    fixture.unpack(&[plain, zipped, zstd]).expect("valid layers");
    assert_eq!(fixture.rootfs(), ["conf -> etc", "etc/", "etc/keep", "etc/motd"]);
    assert_eq!(fixture.read("etc/motd"), "newest");
}

#[test]
fn a_whiteout_follows_links_inside_the_image() {
    let fixture = Fixture::new();
    let lower = fixture.layer(|tar| {
        tar.file("usr/lib/old.so", "x").file("usr/lib/other.so", "x").link("lib", "usr/lib");
    });
    let upper = fixture.layer(|tar| {
        tar.file("lib/.wh.old.so", "").file("lib/new.so", "x");
    });

    fixture.unpack(&[lower, upper]).expect("valid layers");
    let expected = ["lib -> usr/lib", "usr/", "usr/lib/", "usr/lib/new.so", "usr/lib/other.so"];
    assert_eq!(fixture.rootfs(), expected);
}

#[test]
fn a_layer_can_replace_a_directory_by_a_file_and_hide_its_content() {
    let fixture = Fixture::new();
    let lower = fixture.layer(|tar| {
        tar.file("var/old/deep/file", "x");
    });
    let upper = fixture.layer(|tar| {
        tar.file("var/old", "file").file("var/old/.wh.deep", "");
    });
    fixture.unpack(&[lower, upper]).expect("umoci produces such layers");
    assert_eq!(fixture.rootfs(), ["var/", "var/old"]);

    let under_a_file = fixture.layer(|tar| {
        tar.file("var/old/new", "x");
    });
    fixture.unpack(&[under_a_file]).expect_err("the parent is not a directory");
}

#[test]
fn files_are_unpacked_into_a_read_only_directory() {
    let fixture = Fixture::new();
    let layer = fixture.layer(|tar| {
        tar.entry("ro", tar::EntryType::Directory, 0o555, "", b"").file("ro/file", "x");
        tar.entry("tmp", tar::EntryType::Directory, 0o1777, "", b"");
    });
    fixture.unpack(&[layer]).expect("a valid layer");

    let metadata = |name: &str| fs::metadata(fixture.path("rootfs").join(name)).expect(name);
    assert_eq!(metadata("ro").permissions().mode() & 0o7777, 0o555);
    assert_eq!(metadata("tmp").permissions().mode() & 0o7777, 0o1777);
    assert_eq!(metadata("ro").mtime(), 1_000_000_000, "new files must not change the mtime");
    fs::set_permissions(fixture.path("rootfs/ro"), fs::Permissions::from_mode(0o755))
        .expect("chmod");
}

#[test]
fn writing_through_a_dangling_symlink_creates_the_target_directory() {
    let fixture = Fixture::new();
    let layer = fixture.layer(|tar| {
        tar.link("lib", "usr/lib").link("opt", "/data/../srv").file("lib/a.so", "x");
        tar.file("opt/b", "x");
    });
    fixture.unpack(&[layer]).expect("a valid layer");
    let files = ["lib -> usr/lib", "opt -> /data/../srv", "srv/", "srv/b", "usr/", "usr/lib/"];
    assert_eq!(fixture.rootfs()[1..7], files);
    assert_eq!(fixture.rootfs()[0], "data/", "the kernel cannot resolve /opt/b without it");
}

#[test]
fn files_keep_setuid_and_capabilities_and_get_an_owner_in_the_id_range() {
    let fixture = Fixture::new();
    let mut net_raw = [0; 20];
    net_raw[..6].copy_from_slice(&[1, 0, 0, 2, 0, 0x20]);
    let layer = fixture.layer(|tar| {
        let record = [b"57 SCHILY.xattr.security.capability=", &net_raw[..], b"\n"].concat();
        tar.entry("pax", tar::EntryType::XHeader, 0o644, "", &record);
        tar.entry("su", tar::EntryType::Regular, 0o4755, "", b"x").hard_link("su2", "su");
    });

    let ids = IdRange { first: 200_000, count: 10 };
    let result = fixture.unpack_as(&[layer], ids, Limits::default());
    if nix::unistd::geteuid().is_root() {
        result.expect("root can change owners");
        let file = fs::metadata(fixture.path("rootfs/su2")).expect("the link");
        assert_eq!((file.uid(), file.gid()), (200_000, 200_000));
        assert_eq!(file.permissions().mode() & 0o7777, 0o4755);

        let mut stored = [0; 20];
        rustix::fs::getxattr(fixture.path("rootfs/su"), "security.capability", &mut stored)
            .expect("the capabilities");
        assert_eq!(stored, net_raw);
    } else {
        result.expect_err("only root can change owners");
    }
}

/// A randomly generated entry of an image layer. The first letter of a name gives its type: `d` for
/// a directory, `f` for a file, and `x` for either.
#[derive(Debug, Clone)]
enum Op {
    File(String),
    Directory(String),
    Whiteout(String),
    OpaqueWhiteout(String),
}

type Model = SortedMap<String, bool>;

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let dir = || {
        prop::collection::vec(prop::sample::select(vec!["d1", "d2"]), 0..3)
            .prop_map(|parts| parts.iter().map(|part| format!("{part}/")).collect::<String>())
    };
    let name = |names: &'static [&'static str]| {
        (dir(), prop::sample::select(names))
            .prop_map(|(directory, name)| format!("{directory}{name}"))
    };

    let op = prop_oneof![
        3 => name(&["f1", "f2", "x1"]).prop_map(Op::File),
        2 => name(&["d1", "d2", "x1"]).prop_map(Op::Directory),
        2 => name(&["f1", "f2", "x1", "d1", "d2"]).prop_map(Op::Whiteout),
        1 => dir().prop_map(Op::OpaqueWhiteout),
    ];
    prop::collection::vec(op, 0..12)
}

/// Computes the expected file tree according to the OCI specification: a layer's whiteouts are
/// applied to the lower layers first, then its entries are added.
fn model(layers: &[Vec<Op>]) -> Model {
    let mut all = Model::new();
    for ops in layers {
        for op in ops {
            match op {
                Op::Whiteout(name) => {
                    all.retain(|path, _| path != name && !path.starts_with(&format!("{name}/")));
                }
                Op::OpaqueWhiteout(dir) => {
                    all.retain(|path, _| path.len() <= dir.len() || !path.starts_with(dir));
                }
                Op::File(_) | Op::Directory(_) => {}
            }
        }

        for op in ops {
            let (name, is_dir) = match op {
                Op::File(name) => (name, false),
                Op::Directory(name) => (name, true),
                Op::Whiteout(_) | Op::OpaqueWhiteout(_) => continue,
            };
            for (at, _) in name.match_indices('/') {
                all.insert(name[..at].to_owned(), true);
            }
            all.insert(name.clone(), is_dir);
        }
    }
    all
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn random_layers_match_the_reference_model(
        layers in prop::collection::vec(ops(), 1..4)
    ) {
        let fixture = Fixture::new();
        let blobs: Vec<_> = layers.iter().map(|ops| fixture.layer(|tar| for op in ops {
            match op {
                Op::File(name) => tar.file(name, "x"),
                Op::Directory(name) => tar.dir(&format!("{name}/")),
                Op::Whiteout(name) => {
                    let at = name.rfind('/').map_or(0, |slash| slash + 1);
                    tar.file(&format!("{}.wh.{}", &name[..at], &name[at..]), "")
                }
                Op::OpaqueWhiteout(dir) => tar.file(&format!("{dir}.wh..wh..opq"), ""),
            };
        })).collect();
        fixture.unpack(&blobs).expect("valid layers");
        let mut expected: Vec<String> = model(&layers)
            .into_iter()
            .map(|(name, is_dir)| if is_dir { format!("{name}/") } else { name })
            .collect();
        expected.sort();
        prop_assert_eq!(fixture.rootfs(), expected);
    }
}
