//! The store of volumes, and volumes of processes. Copies are sent to the same node here.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

use conduct_model::runtime::{RuntimeEvent, RuntimeOrder, VolumeEvent, VolumeOrder};
use conduct_model::{Digest, NodeKey, VolumeCopy, VolumeEpoch};
use conduct_runtime::unmount_volumes;
use conduct_volumes::test_volume_sizes;
use nix::unistd::geteuid;

use crate::host::Host;

const DATA: &str = "components.shop.volumes.data = /var/lib/shop";

fn shell(folder: &Path, script: &str) -> String {
    let ran =
        Command::new("bash").args(["-ec", script]).current_dir(folder).output().expect("bash runs");
    assert!(ran.status.success(), "{script}: {}", String::from_utf8_lossy(&ran.stderr));
    String::from_utf8_lossy(&ran.stdout).into_owned()
}

/// All that a copy has to keep.
fn listing(folder: &Path) -> String {
    shell(
        folder,
        r"find . ! -type s -printf '%p %y %m %U:%G %T@ %l' \( -type f -printf ' %s %n' -o -true \) -printf '\n' | sort
        find . -type f -size -100M -print0 | sort -z | xargs -0r md5sum",
    )
}

fn next(copy: &VolumeCopy) -> VolumeCopy {
    VolumeCopy { epoch: VolumeEpoch { number: copy.epoch.number + 1, nonce: 7 }, ..copy.clone() }
}

fn send(source: &VolumeCopy, size_bytes: Option<u64>, is_final: bool) -> VolumeOrder {
    let to = NodeKey::from_digest(Digest::of(b"host"));
    VolumeOrder::Send { copy: next(source), size_bytes, from: source.epoch, to, is_final }
}

async fn pass(host: &mut Host, source: &VolumeCopy, is_final: bool) {
    let answer = host.order_volume(send(source, None, is_final)).await;
    assert_eq!(answer, VolumeEvent::Sent { copy: next(source) });
}

fn why(event: VolumeEvent) -> String {
    match event {
        VolumeEvent::Failed { why, .. } => why,
        other => panic!("it did not fail: {other:?}"),
    }
}

#[tokio::test]
async fn a_process_finds_its_volume_with_and_without_isolation_and_never_gets_an_empty_one() {
    let script = r#"echo run >> "$CONDUCT_VOLUME_DATA/log"; wc -l < "$CONDUCT_VOLUME_DATA/log"
        echo "$CONDUCT_VOLUME_DATA"; touch "$CONDUCT_VOLUME_MY_CACHE/file""#;
    let volumes = format!("{DATA}, components.shop.volumes.my-cache {{ per-node = true }}");
    let mut host = Host::new().await;
    let copy = host.create_volume("shop/data", None).await;
    let (bundle, folder) = (host.bundle(script, &volumes), host.volume_folder(&copy).await);
    assert_eq!(host.run(bundle).await, ["1", "/var/lib/shop"]);

    host.setup.isolation.is_off = true;
    let mut host = host.reopen().await;
    assert_eq!(host.found, std::slice::from_ref(&copy));
    assert_eq!(host.run(bundle).await, ["2", folder.to_str().unwrap()]);

    fs::remove_dir_all(folder.parent().unwrap()).unwrap();
    let instance = host.order_start(bundle, None, Vec::new());
    let deleted = RuntimeEvent::Volume(VolumeEvent::Deleted { copy });
    host.wait(|event| (*event == deleted).then_some(())).await;
    assert_eq!(
        host.failed(instance).await,
        "the folder of the volume shop/data is missing on this node"
    );
    assert!(!folder.exists());
}

#[tokio::test]
async fn a_link_in_one_volume_does_not_lead_the_mount_of_another_elsewhere() {
    let mut host = Host::new().await;
    host.create_volume("shop/data", None).await;
    host.run(host.bundle("ln -s /tmp /var/lib/shop/inner", DATA)).await;
    let inner = "components.shop.volumes.more { path = /var/lib/shop/inner/x, per-node = true }";
    let why = host.start_error(host.bundle("true", &format!("{DATA}, {inner}"))).await;
    assert!(why.contains("could not mount a volume at /var/lib/shop/inner/x"), "{why}");
}

#[tokio::test]
async fn a_second_writer_does_not_start_even_after_a_restart_of_the_daemon_unless_both_share() {
    let mut host = Host::new().await;
    host.create_volume("shop/data", None).await;
    let alone = host.bundle("exec sleep 1000", DATA);
    let shared = host.bundle("exec sleep 1000", "components.shop.volumes.data.shared = true");
    let (first, ..) = host.start(alone).await;
    let mut host = host.reopen().await;
    let why = host.start_error(shared).await;
    assert!(why.contains("could not use the volume shop/data: another instance uses it"), "{why}");
    host.kill_and_wait(first).await;
    host.start(shared).await;
    host.start(shared).await;
    assert!(host.start_error(alone).await.contains("another instance uses it"));
}

#[tokio::test]
async fn a_volume_with_a_size_is_full_for_its_program_only_and_is_mounted_again_after_a_reboot() {
    if let Err(why) = test_volume_sizes() {
        return conduct_tests::tools::skip(why);
    }
    let mut host = Host::new().await;
    let copy = host.create_volume("shop/data", Some(32 << 20)).await;
    let script =
        "cd /var/lib/shop; ls -A; LC_ALL=C head -c 40M /dev/zero 2>&1 > big; touch /tmp/other";
    let output = host.run(host.bundle(script, DATA)).await;
    assert!(output.len() == 1 && output[0].contains("No space left"), "{output:?}");

    let stopped = host.close();
    unmount_volumes(&stopped.folder.path().join("volumes")).unwrap();
    let mut host = stopped.open().await;
    host.wait_until_volume_is_full(true).await;
    assert!(host.runtime.usage().unwrap().volumes[0].used_bytes > 20 << 20);
    let why = why(host.order_volume(send(&copy, Some(8 << 20), false)).await);
    assert!(why.starts_with("the files do not fit into the new size"), "{why}");
    host.run(host.bundle("rm /var/lib/shop/big", DATA)).await;
    host.wait_until_volume_is_full(false).await;
    // Empty files use up the inodes.
    host.run(host.bundle("cd /var/lib/shop; seq 20000 | xargs touch 2> /dev/null || :", DATA))
        .await;
    host.wait_until_volume_is_full(true).await;
    assert!(host.runtime.usage().unwrap().volumes[0].used_bytes < 8 << 20);

    host.order_volume(VolumeOrder::Delete { copy: copy.clone() }).await;
    assert_eq!(
        shell(host.folder.path(), "ls -A volumes/shop/data; grep $PWD /proc/mounts || :"),
        ""
    );
}

#[tokio::test]
async fn the_final_pass_makes_the_copy_equal_and_rewrites_only_what_has_changed() {
    let mut host = Host::new().await;
    let source = host.create_volume("shop/data", None).await;
    let folder = host.volume_folder(&source).await;
    shell(
        &folder,
        r"mkdir -p a b gone/deep to-file locked; echo one > a/same; echo two > b/same
        touch -r a/same b/same; touch gone/deep/x to-folder locked/x $'odd\xff name' empty
        head -c 3M /dev/urandom > table; cp table shrinks; cp table punched; echo old > rewritten
        echo linked > first; ln first second; ln first b/third; echo x > mode; echo kept > kept
        truncate -s 1G sparse; echo end >> sparse; mkfifo fifo; ln -s /etc link; chmod 555 locked",
    );
    std::os::unix::net::UnixListener::bind(folder.join("socket")).unwrap();
    // Only files that are some seconds old are not read again.
    let changed_at = fs::metadata(folder.join("socket")).unwrap().modified().unwrap();
    conduct_tests::eventually("the files are old", || {
        conduct_tests::holds(
            changed_at.elapsed().unwrap_or_default().as_secs() >= 3,
            "they are new",
        )
    });
    pass(&mut host, &source, false).await;

    // What the final pass leaves alone keeps these marks.
    let incomplete = folder.parent().unwrap().with_file_name("2-00000007.incomplete/data");
    let marked = ["kept", "table"]
        .map(|name| File::options().write(true).open(incomplete.join(name)).unwrap());
    marked.iter().for_each(|file| file.write_all_at(b"MARK", 0).unwrap());
    shell(
        &folder,
        r"mv a c; mv b a; mv c b; rm -r gone to-folder link second; rmdir to-file; touch to-file
        mkdir to-folder link; touch link/passwd; echo own > second; chmod 4700 mode
        touch -r rewritten time; echo new > rewritten; touch -r time rewritten
        echo changed | dd of=table bs=1M seek=2 conv=notrunc status=none; truncate -s 1000 shrinks
        fallocate -p -o 4096 -l 1M punched; chmod 755 locked; touch locked/y; chmod 555 locked",
    );
    pass(&mut host, &source, true).await;
    let copy = host.volume_folder(&next(&source)).await;
    for name in ["kept", "table"] {
        assert!(fs::read(copy.join(name)).unwrap().starts_with(b"MARK"), "{name} was sent again");
        let source = folder.join(name).display().to_string();
        shell(
            &copy,
            &format!(
                "dd if={source} of={name} bs=4 count=1 conv=notrunc status=none; touch -r {source} {name}"
            ),
        );
    }
    assert_eq!(listing(&copy), listing(&folder));
    assert!(fs::metadata(copy.join("sparse")).unwrap().blocks() < 100);
    assert_eq!(shell(&copy, "tail -c 4 sparse; ls socket 2> /dev/null || :"), "end\n");

    // The copy may be in use by now.
    let before = listing(&copy);
    shell(&folder, "echo late > kept");
    pass(&mut host, &source, true).await;
    assert_eq!(listing(&copy), before);
    shell(host.folder.path(), "chmod -R u+w volumes");
}

#[tokio::test]
async fn a_program_that_swaps_folders_for_links_gets_no_file_of_the_node_into_the_copy() {
    let mut host = Host::new().await;
    let source = host.create_volume("shop/data", None).await;
    let secret = host.folder.path().join("secret");
    shell(host.folder.path(), "mkdir secret; echo secret > secret/file");
    let script = format!(
        "cd /var/lib/shop; exec perl -e 'for (1..20) {{ mkdir qq(d$_); open F, qq(>d$_/file); close F; symlink q({}), qq(l$_) }}
        $| = 1; print qq(ready\\n);
        while (1) {{ for (1..20) {{ rename qq(d$_), q(t); rename qq(l$_), qq(d$_); rename q(t), qq(l$_) }} }}'",
        secret.display()
    );
    let (instance, ..) = host.start(host.bundle(&script, DATA)).await;
    assert_eq!(host.lines(instance, 1).await[0].1, "ready");
    for _ in 0..3 {
        pass(&mut host, &source, false).await;
        assert_eq!(shell(host.folder.path(), "grep -rl secret volumes || :"), "");
    }
    // The final pass waits for the end of the instance.
    host.runtime.order(RuntimeOrder::Volume(send(&source, None, true)));
    host.stop(instance, conduct_model::Span::ZERO);
    host.wait(|event| {
        matches!(event, RuntimeEvent::Volume(VolumeEvent::Sent { .. })).then_some(())
    })
    .await;
    assert_eq!(
        listing(&host.volume_folder(&next(&source)).await),
        listing(&host.volume_folder(&source).await)
    );
    assert_eq!(shell(&secret, "ls; cat file"), "file\nsecret\n");
}

#[tokio::test]
async fn a_restart_between_the_passes_loses_only_the_incomplete_copy() {
    let mut host = Host::new().await;
    let source = host.create_volume("shop/data", None).await;
    let folder = host.volume_folder(&source).await;
    shell(&folder, "echo data > file");
    pass(&mut host, &source, false).await;
    let mut host = host.reopen().await;
    assert_eq!(host.found, std::slice::from_ref(&source));
    conduct_tests::eventually("the incomplete copy is gone", || {
        let left = shell(host.folder.path(), "ls volumes/shop/data");
        conduct_tests::holds(left == "1-00000000\n", &left)
    });
    pass(&mut host, &source, true).await;
    assert_eq!(listing(&host.volume_folder(&next(&source)).await), listing(&folder));

    shell(&folder, "mkdir -p $(printf 'd/%.0s' {1..200})");
    host.order_volume(VolumeOrder::Delete { copy: next(&source) }).await;
    assert!(why(host.order_volume(send(&source, None, false)).await).contains("levels of folders"));
}

#[tokio::test]
async fn a_restored_copy_gets_the_ids_of_this_node_and_a_failed_or_cancelled_one_leaves_nothing() {
    let mut host = Host::new().await;
    let copy = next(&host.create_volume("shop/data", None).await);
    let restore = |script: &str| VolumeOrder::Create {
        copy: copy.clone(),
        size_bytes: None,
        snapshot: Some(script.to_owned()),
    };
    assert_eq!(why(host.order_volume(restore("touch half; false")).await), "it failed");
    host.runtime.order(RuntimeOrder::Volume(restore("exec sleep 1000")));
    let deleted = host.order_volume(VolumeOrder::Delete { copy: copy.clone() }).await;
    assert_eq!(deleted, VolumeEvent::Deleted { copy: copy.clone() });
    assert_eq!(shell(host.folder.path(), "ls volumes/shop/data"), "1-00000000\n");

    let foreign = if geteuid().is_root() { "chown 1879048193 . file" } else { "true" };
    for script in
        [format!("echo old > file; chmod 600 file; {foreign}"), "echo again > file".to_owned()]
    {
        assert_eq!(
            host.order_volume(restore(&script)).await,
            VolumeEvent::Complete { copy: copy.clone() }
        );
    }
    host.setup.epochs.insert(copy.volume.name.clone(), copy.epoch);
    assert_eq!(host.run(host.bundle("cat /var/lib/shop/file", DATA)).await, ["old"]);
}
