//! Changes through several nodes at the same time, and through nodes that die or lose contact.

use std::fs;
use std::thread;

use conduct_tests::{Bundle, Node, eventually, holds};

use crate::harness::Cluster;

/// Waits until all nodes show the same bundles. Returns their ids.
#[track_caller]
fn wait_agreement(cluster: &Cluster) -> Vec<String> {
    eventually("all nodes show the same bundles", || {
        let all: Result<Vec<_>, String> = cluster.nodes().iter().map(Node::bundles).collect();
        let all = all?;
        let is_equal = all.iter().all(|it| *it == all[0]);
        is_equal.then(|| all[0].clone()).ok_or_else(|| format!("{all:?}"))
    })
}

#[test]
fn two_changes_of_the_scale_at_the_same_time_have_one_result_and_two_offsets_add_up() {
    let (cluster, id) = Cluster::with_app(3);
    let put_twice = |first: &str, second: &str| {
        thread::scope(|scope| {
            for (node, query) in [(0, first), (1, second)] {
                let (node, path) = (&cluster[node], format!("/v2/bundles/{id}?{query}"));
                scope.spawn(move || assert_eq!(node.put(&path).status, 200));
            }
        });
    };
    put_twice("scale=1", "scale=0");
    let scale = |node: &Node| -> Result<u64, String> {
        let bundle = node.bundle(&id)?;
        bundle["bundleScale"]["scale"].as_u64().ok_or_else(|| bundle.to_string())
    };
    let scale = eventually("all nodes show the same scale", || {
        let scales: Result<Vec<u64>, String> = cluster.nodes().iter().map(scale).collect();
        let scales = scales?;
        scales.iter().all(|it| *it == scales[0]).then_some(scales[0]).ok_or(format!("{scales:?}"))
    });
    assert!(scale <= 1, "{scale}");
    cluster.wait_running(2, &id, scale as usize);

    cluster.run(0, &id, 1);
    put_twice("scaleOffset=1", "scaleOffset=1");
    cluster.wait_running(0, &id, 3);
}

#[test]
fn an_unload_and_a_run_at_the_same_time_leave_no_instance_of_an_unloaded_bundle() {
    let (cluster, id) = Cluster::with_app(3);
    let (run, unload) = thread::scope(|scope| {
        let run = scope.spawn(|| cluster[0].put(&format!("/v2/bundles/{id}?scale=2")));
        let unload = cluster[1].delete(&format!("/v2/bundles/{id}"));
        (run.join().unwrap(), unload)
    });
    assert!([200, 404].contains(&run.status), "{}", run.text());
    // The unload is refused if the node has received the run before.
    if unload.status == 200 {
        eventually("no node shows the bundle", || {
            let all: Result<Vec<_>, String> = cluster.nodes().iter().map(Node::bundles).collect();
            let all = all?;
            holds(all.iter().all(Vec::is_empty), &all)
        });
    } else {
        assert_eq!(run.status, 200, "{}", run.text());
        cluster.wait_running(2, &id, 2);
    }
}

#[test]
fn loads_and_unloads_at_the_same_time_have_the_same_result_on_all_nodes() {
    let cluster = Cluster::start(3);
    let first = Bundle::answerer(cluster.folder(), "web", "1.0.0");
    let second = Bundle::answerer(cluster.folder(), "web", "2.0.0");
    let load_both = |bundles: [&Bundle; 2]| {
        thread::scope(|scope| {
            let [one, other] = [0, 1].map(|node| {
                let (bundle, node) = (bundles[node], &cluster[node]);
                scope.spawn(move || node.load(bundle))
            });
            [one.join().unwrap(), other.join().unwrap()]
        })
    };
    let [id, same] = load_both([&first, &first]);
    assert_eq!(id, same);
    assert_eq!(wait_agreement(&cluster), [id.as_str()]);

    // Either of them can win.
    thread::scope(|scope| {
        scope.spawn(|| cluster[1].unload(&id));
        cluster[0].load(&first);
    });
    let left = wait_agreement(&cluster);
    assert!(left.is_empty() || left == [id.clone()], "{left:?}");
    // A load after an acknowledged unload always wins.
    assert_eq!(cluster.load(2, &first), id);
    assert_eq!(wait_agreement(&cluster), [id.as_str()]);

    let [first_id, second_id] = load_both([&first, &second]);
    eventually("both releases are loaded", || {
        let both = wait_agreement(&cluster);
        holds(both.len() == 2, &both)
    });
    let ambiguous = cluster[2].put("/v2/bundles/web?scale=1");
    assert_eq!(ambiguous.status, 300, "{}", ambiguous.text());
    let text = ambiguous.text();
    assert!(text.contains(&first_id) && text.contains(&second_id), "{text}");
}

#[test]
fn an_acknowledged_change_is_kept_if_the_node_dies_right_after_it() {
    let mut cluster = Cluster::start(3);
    let app = Bundle::ready(cluster.folder(), "app", "");
    let id = cluster[0].load(&app);
    cluster[0].kill();
    for number in [1, 2] {
        eventually("the other nodes know the bundle", || cluster[number].bundle(&id).map(|_| ()));
    }
    cluster.start_node(0);
    cluster.settle();

    cluster[1].scale(&id, 2);
    cluster[1].kill();
    cluster.wait_running(2, &id, 2);
}

#[test]
fn repeated_loads_and_unloads_leave_no_data_also_on_a_node_that_was_down() {
    let mut cluster = Cluster::with(3, &["conduct.archives.retain=100ms"]);
    let [app, other] = ["app", "other"].map(|it| Bundle::ready(cluster.folder(), it, ""));
    let kept = cluster.load(0, &other);
    let load_and_unload = |cluster: &Cluster, through: usize| {
        let id = cluster[through].load(&app);
        cluster[1 - through].unload(&id);
    };
    let size = |node: &Node| fs::metadata(node.folder().join("records.redb")).unwrap().len();
    load_and_unload(&cluster, 0);
    cluster[2].kill();
    let before = size(&cluster[0]);
    for number in 0..20 {
        load_and_unload(&cluster, number % 2);
    }
    let after = size(&cluster[0]);
    assert!(after <= 2 * before, "{before} bytes became {after}");
    cluster.start_node(2);
    cluster.settle();
    assert_eq!(wait_agreement(&cluster), [kept.as_str()]);
    for node in cluster.nodes() {
        eventually("only the archive of the loaded bundle is left", || {
            let archives = fs::read_dir(node.folder().join("archives"));
            let count = archives.map_err(|it| it.to_string())?.count();
            holds(count == 1, count)
        });
    }
}

#[test]
fn a_node_without_a_majority_refuses_changes_and_names_a_node_that_accepts_them() {
    let folder = tempfile::tempdir().unwrap();
    let cut_file = folder.path().join("cut");
    let mut cluster = Cluster::start(2);
    let third = cluster.add();
    let setting = format!("conduct.testing.cut-file={}", cut_file.display());
    cluster.start_node_with(third, &[&setting]);
    cluster.settle();
    eventually("all three nodes are voters", || {
        let members = cluster[0].json("/v2/members")?;
        let all = members["members"].as_array().into_iter().flatten();
        holds(all.filter(|it| it["voter"] == true).count() == 3, &members)
    });
    let id = cluster.load(0, &Bundle::ready(cluster.folder(), "app", ""));

    let others = [0, 1].map(|number| format!("{}:9004\n", cluster[number].ip()));
    fs::write(&cut_file, others.concat()).unwrap();
    let refusal = eventually("the third node refuses changes", || {
        let response = cluster[third].put(&format!("/v2/bundles/{id}?scale=1"));
        if response.status == 503 { Ok(response.text()) } else { Err(response.text()) }
    });
    assert!(refusal.contains("reaches 1 of 3 voters and accepts no changes"), "{refusal}");
    // The node may have noticed the loss of only one of the others yet. Then it names the other one.
    let named = (0..2).find(|&number| refusal.contains(&cluster[number].ip().to_string()));
    cluster.run(named.expect(&refusal), &id, 2);
    fs::remove_file(&cut_file).unwrap();
    eventually("the third node is ready again", || cluster[third].ready());
    cluster.wait_running(third, &id, 2);
}
