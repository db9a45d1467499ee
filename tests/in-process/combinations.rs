//! Tests what the CLI reports when commands on one project overlap. The simulator's
//! `sequences.rs` checks their effects.

use std::process::Stdio;
use std::{fs, thread};

use conduct_tests::{CommandOutput, eventually, holds, run};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::harness::Cluster;
use crate::harness::instances::{CRASH_TAG, JOB_TAG};

struct Shop(Cluster);

impl Shop {
    fn write(&self, job: u32, web: &str, replicas: u32) {
        let job = self.0.push_tag("migrate", &format!("{JOB_TAG}{job}"));
        let web = self.0.push_tag("web", web);
        let text = format!(
            "name: shop
services:
  migrate: {{image: '{job}', command: [migrate]}}
  web:
    image: '{web}'
    command: [serve]
    secrets: [key]
    deploy: {{replicas: {replicas}}}
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
secrets: {{key: {{file: key.txt}}}}"
        );
        fs::write(self.0.dir().join("compose.yaml"), text).unwrap();
    }

    fn set_key(&self, value: &str) {
        fs::write(self.0.dir().join("key.txt"), value).unwrap();
    }

    fn start(nodes: u8) -> Shop {
        let shop = Shop(Cluster::start(nodes));
        shop.write(1, "one", 1);
        shop.set_key("first");
        shop.conduct("up").ok();
        shop
    }

    fn conduct(&self, line: &str) -> CommandOutput {
        run(self.0[0].conduct(&Vec::from_iter(line.split(' '))).current_dir(self.0.dir()))
    }

    fn releases(&self) -> Vec<Value> {
        self.0[0].json("/v2/projects/shop").unwrap()["releases"].as_array().unwrap().clone()
    }

    fn start_second_migration(&self) {
        self.write(2, "two", 1);
        self.conduct("up --no-wait").ok();
        eventually("the migration runs", || {
            let job = &self.0[0].json("/v2/projects/shop")?["services"][0];
            holds(job["ready"] == 1, job)
        });
    }

    fn was_job_stopped(&self) -> bool {
        self.conduct("events migrate").ok().contains("stopping")
    }
}

#[test]
fn a_second_up_and_a_rollback_wait_for_a_running_migration() {
    for command in ["up", "rollback"] {
        let shop = Shop::start(1);
        shop.start_second_migration();
        shop.write(3, "three", 1);
        assert!(shop.conduct("diff").ok().contains("waits for the run that is in progress"));

        let output = shop.conduct(command);
        output.ok();
        let note = "Release 3 is waiting for migrate of release 2 to finish";
        assert!(output.stderr.contains(note), "{output:?}");
        assert!(!shop.was_job_stopped());
    }
}

#[test]
fn an_abort_or_a_down_stops_a_running_migration() {
    for command in ["rollout abort", "down"] {
        let shop = Shop::start(1);
        shop.start_second_migration();
        shop.conduct(command).ok();
        eventually("the migration is stopped", || {
            let events = shop.0[0].json("/v2/projects/shop")?;
            let mut releases = events["releases"].as_array().unwrap().iter();
            holds(releases.all(|release| !release["endedAt"].is_null()), &events)
        });
        assert!(command == "down" || shop.was_job_stopped());
    }
}

#[test]
fn up_fails_if_a_stop_interrupts_the_first_deployment() {
    let shop = Shop(Cluster::start(1));
    shop.write(1, "one", 1);
    shop.set_key("first");
    thread::scope(|scope| {
        let up = scope.spawn(|| shop.conduct("up"));
        eventually("the release exists", || shop.0[0].json("/v2/projects/shop"));
        shop.conduct("stop").ok();
        up.join().unwrap().failed(5, "superseded release 1");
    });
}

#[test]
fn a_purge_succeeds_if_the_project_is_deployed_again_before_it_notices() {
    let shop = Shop::start(1);
    let mut purge = shop.0[0].conduct(&["down", "--purge", "--yes"]);
    let mut purge = purge.current_dir(shop.0.dir()).stderr(Stdio::null()).spawn().unwrap();
    let pid = Pid::from_raw(purge.id().cast_signed());
    eventually("the purge has begun", || {
        let project = shop.0[0].json("/v2/projects/shop");
        holds(!project.as_ref().is_ok_and(|project| project["releases"][1].is_null()), &project)
    });
    kill(pid, Signal::SIGSTOP).unwrap();

    eventually("the project is gone", || holds(shop.0[0].json("/v2/projects/shop").is_err(), ""));
    shop.conduct("up").ok();
    kill(pid, Signal::SIGCONT).unwrap();
    assert!(purge.wait().unwrap().success());
}

#[test]
fn a_diff_says_that_pruning_waits_for_a_running_job() {
    let shop = Shop::start(1);
    shop.start_second_migration();
    let web = shop.0.push_tag("web", "one");
    let text = format!("name: shop\nservices: {{web: {{image: '{web}', command: [serve]}}}}");
    fs::write(shop.0.dir().join("compose.yaml"), text).unwrap();
    assert!(shop.conduct("diff --prune").ok().contains("waits for the run that is in progress"));
}

#[test]
fn a_job_has_one_name_while_its_next_version_runs() {
    let shop = Shop::start(1);
    shop.start_second_migration();
    shop.conduct("scale migrate=0").failed(5, "is a job");
}

#[test]
fn a_dry_run_shows_what_the_rollback_then_does() {
    let shop = Shop::start(1);
    shop.write(2, "two", 2);
    shop.set_key("second");
    shop.conduct("up").ok();

    let text = shop.conduct("rollback --dry-run").ok().to_owned();
    let lines =
        ["back to release 1.", "replace service web", "replicas: 2 → 1", "restore secret key"];
    assert!(lines.iter().all(|line| text.contains(line)), "{text}");
    let predicted: Value =
        serde_json::from_str(shop.conduct("rollback --dry-run --output json").ok()).unwrap();
    assert_eq!(shop.releases().len(), 2);

    shop.conduct("rollback").ok();
    let actions = |release: &Value| {
        let services = release["services"].as_array().unwrap().iter();
        Vec::from_iter(
            services
                .map(|service| ["specId", "action", "replicas"].map(|key| service[key].clone())),
        )
    };
    assert_eq!(actions(&shop.releases()[2]), actions(&predicted));
}

#[test]
fn a_rollback_restores_the_secrets_of_a_release_that_deployed_other_services() {
    let shop = Shop::start(1);
    shop.write(2, "one", 1);
    shop.conduct("up migrate").ok();
    shop.set_key("second");
    shop.conduct("up").ok();

    assert_eq!(shop.conduct("rollback").ok(), "shop was rolled back to release 2.\n");
    shop.set_key("first");
    assert!(!shop.conduct("diff").ok().contains("secret"));
}

#[test]
fn twenty_commands_at_once_through_three_nodes_all_take_effect() {
    let shop = Shop::start(3);
    let id = shop.releases()[0]["services"][1]["specId"].as_str().unwrap().to_owned();
    thread::scope(|scope| {
        for number in 0..20 {
            let path = format!("/v2/bundles/{id}?scaleOffset=1");
            let node = &shop.0[number % 3];
            scope.spawn(move || {
                let response = node.put(&path);
                assert_eq!(response.status, 200, "{}", response.text());
            });
        }
    });
    eventually("the last release has all replicas", || {
        let last = shop.releases().pop().unwrap();
        holds(last["number"] == 21 && last["services"][1]["replicas"] == 21, &last)
    });
}

#[test]
fn diff_predicts_the_action_that_the_history_records() {
    let shop = Shop::start(1);
    let steps = [
        ("scale web=2", "one", 1),
        ("stop web", "one", 1),
        ("stop web", "two", 1),
        ("restart web", "three", 2),
        ("rollback web", "three", 2),
        ("up --no-rollback", CRASH_TAG, 3),
        ("down", "one", 1),
    ];
    for (command, version, replicas) in steps {
        if version == CRASH_TAG {
            shop.write(1, version, 1);
        }
        shop.conduct(command);
        shop.write(1, version, replicas);

        let changes: Value = serde_json::from_str(shop.conduct("diff --output json").ok()).unwrap();
        let web = changes.as_array().unwrap().iter().find(|change| change["name"] == "web");
        shop.conduct("up");
        let release = shop.releases().pop().unwrap();
        assert_eq!(release["services"][1]["action"], web.unwrap()["action"], "after {command}");
    }
}
