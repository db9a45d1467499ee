//! Tests of the schedules, autoscaling, rate limits and rollout strategies in a Compose file.

use std::fs;

use conduct_tests::{CommandOutput, eventually, run};
use serde_json::Value;

use crate::harness::Cluster;

struct Shop {
    cluster: Cluster,
    image: String,
}

impl Shop {
    fn start() -> Shop {
        let cluster = Cluster::start(1);
        let image = cluster.push_image("idle");
        Shop { cluster, image }
    }

    /// Writes a Compose file with a name and an `x-conduct` block for each service.
    fn write(&self, version: u32, services: &[(&str, &str)]) {
        let image = &self.image;
        let lines = services.iter().map(|(name, block)| {
            format!("  {name}: {{image: '{image}', command: [v{version}], x-conduct: {{{block}}}}}")
        });
        let text = format!("name: shop\nservices:\n{}", Vec::from_iter(lines).join("\n"));
        fs::write(self.cluster.dir().join("compose.yaml"), text).unwrap();
    }

    fn run(&self, line: &str) -> CommandOutput {
        let words: Vec<&str> = line.split(' ').collect();
        run(self.cluster[0].conduct(&words).current_dir(self.cluster.dir()))
    }

    /// Returns the rate limit of the service `web`.
    fn rate_limit(&self) -> Value {
        let projects = self.json("ls");
        let services = projects[0]["services"].as_array().unwrap();
        let web = services.iter().find(|service| service["name"] == "web").unwrap();
        web["policies"]["rateLimit"].clone()
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(self.run(&format!("{line} --output json")).ok()).unwrap()
    }

    #[track_caller]
    fn assert_prints(&self, line: &str, expected: &str) {
        let output = self.run(line);
        assert!(output.ok().contains(expected), "{line}: {output:?}");
    }

    /// Waits until the project has `count` instances, and returns their IDs.
    fn instances(&self, count: usize) -> String {
        eventually("the project has its instances", || {
            let ids = self.run("ps -q").ok().to_owned();
            if ids.lines().count() == count { Ok(ids) } else { Err(ids) }
        })
    }
}

#[test]
fn a_cron_job_follows_the_release_and_its_run_survives_a_deployment() {
    let shop = Shop::start();
    let services = [("report", "schedule: '0 3 29 2 *'")];
    shop.write(1, &services);
    shop.assert_prints("up", "scheduled");
    shop.assert_prints("ps", "scheduled");
    shop.run("schedule remove report").failed(2, "x-conduct.schedule");
    shop.run("schedule run report --no-wait").ok();
    shop.run("schedule pause report").ok();
    let instance = shop.instances(1);

    shop.write(2, &services);
    shop.run("up").ok();
    shop.run("diff --exit-code").ok();
    assert_eq!(shop.instances(1), instance);
    let schedule = &shop.json("schedule list")[0];
    assert_eq!(schedule["isPaused"], true);
    assert_ne!(schedule["policy"]["job"], schedule["runs"][0]["job"]);

    shop.run("stop report").ok();
    assert_eq!(shop.json("schedule history report")[0]["state"], "stopped");
    shop.run("schedule run report").failed(5, "is stopped");
    shop.run("up").ok();
    shop.run("schedule run report --no-wait").ok();
    shop.instances(1);

    shop.run("down").ok();
    assert_eq!(shop.json("schedule list")[0], Value::Null);
    shop.run("rollback").ok();
    let schedule = &shop.json("schedule list")[0];
    assert_eq!(schedule["isPaused"], false);
    assert_eq!(schedule["runs"][1]["state"], "stopped");
    shop.assert_prints("ps", "scheduled");
}

#[test]
fn a_policy_change_is_a_release_that_restarts_nothing() {
    let shop = Shop::start();
    shop.write(1, &[("web", "")]);
    shop.run("up").ok();
    let instance = shop.instances(1);
    shop.run("service rate-limit set web --per-client 5/s").failed(2, "x-conduct.rate_limit");
    shop.run("service autoscale set web --max 4 --cpu 70").failed(2, "x-conduct.autoscale");

    shop.write(1, &[("web", "rate_limit: {per_client: 5/s}")]);
    shop.assert_prints("diff", "x-conduct.rate_limit: none → ");
    shop.run("up").ok();
    assert_eq!(shop.rate_limit()["perClient"], "5/s");
    shop.assert_prints("history", "web (policies)");
    let exported = shop.run("project export");
    fs::write(shop.cluster.dir().join("compose.yaml"), exported.ok()).unwrap();
    shop.run("diff --exit-code").ok();

    shop.run("rollback").ok();
    assert_eq!(shop.rate_limit(), Value::Null);
    assert_eq!(shop.instances(1), instance);

    shop.write(1, &[("web", "autoscale: {min: 3, max: 4, cpu: 70}")]);
    shop.run("up").ok();
    shop.instances(3);
    shop.write(2, &[("web", "autoscale: {min: 2, max: 4, cpu: 70}")]);
    shop.assert_prints("up", "3 of 3");
    shop.run("diff --exit-code").ok();
    shop.write(2, &[("web", "")]);
    shop.run("up").ok();
    shop.instances(1);
}

#[test]
fn manual_rollouts_wait_until_the_project_is_promoted_or_aborted() {
    let shop = Shop::start();
    let services = [
        ("api", "rollout: {strategy: blue-green, manual: true}"),
        ("web", "rollout: {strategy: canary, steps: [50], interval: 1s, manual: true}"),
    ];
    shop.write(1, &services);
    shop.run("up").ok();
    let old = shop.instances(2);
    shop.run("rollout promote").failed(5, "no release of shop is in progress");

    shop.write(2, &services);
    shop.run("up").failed(4, "conduct rollout promote");
    shop.instances(4);
    shop.assert_prints("history", "waiting for promotion");
    assert!(!shop.run("diff").ok().contains("restarts"));
    shop.assert_prints("rollout abort", "was rolled back");
    assert_eq!(shop.instances(2), old);

    shop.run("up").failed(4, "waiting for promotion");
    shop.run("rollout promote").ok();
    shop.run("diff --exit-code").ok();
    shop.run("restart").ok();
    shop.run("rollback").ok();
}

#[test]
fn a_failed_migration_keeps_its_service_and_cron_jobs_from_starting() {
    let shop = Shop::start();
    shop.write(1, &[("web", ""), ("report", "schedule: '@daily'")]);
    let path = shop.cluster.dir().join("compose.yaml");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(path, text.replace("x-conduct: {}", "pre_start: [{command: hang}]")).unwrap();

    shop.run("up --wait-timeout 2").failed(1, "web-pre-start-1");
    shop.run("start web").failed(5, "web has pre_start steps");
    shop.run("up --no-wait").ok();
    shop.run("stop web-pre-start-1").failed(5, "conduct rollout abort");
    assert_eq!(shop.json("schedule list")[0], Value::Null);
}

#[test]
fn rolling_back_a_service_skips_the_pre_start_steps_that_have_not_begun() {
    let shop = Shop::start();
    shop.write(1, &[("web", "")]);
    shop.run("up").ok();
    shop.write(2, &[("web", "")]);
    let path = shop.cluster.dir().join("compose.yaml");
    let steps = "pre_start: [{command: first}, {command: second}]";
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("x-conduct: {}", steps)).unwrap();

    shop.run("up --no-wait").ok();
    shop.assert_prints("rollback web --dry-run", "remove service web-pre-start-2");
}

#[test]
fn policies_are_restored_from_a_backup() {
    let old = Shop::start();
    let web = "rate_limit: {per_client: 5/s}, autoscale: {min: 2, max: 4, cpu: 70}";
    old.write(1, &[("web", web), ("report", "schedule: '0 3 29 2 *'")]);
    old.run("up").ok();
    old.run("schedule pause report").ok();
    old.run("backup shop.zip").ok();

    let new = Shop::start();
    new.run(&format!("restore {}/shop.zip", old.cluster.dir().display())).ok();
    assert_eq!(new.rate_limit()["perClient"], "5/s");
    new.assert_prints("service autoscale list", "shop/web");
    assert_eq!(new.json("schedule list")[0]["isPaused"], true);
    new.instances(2);
    new.run("schedule run shop/report --no-wait").ok();
    new.instances(3);
}

#[test]
fn detached_updates_report_rollbacks_and_a_forgotten_env_file_is_noticed() {
    let shop = Shop::start();
    let text = format!("name: shop\nservices:
          web: {{image: '{0}', command: web}}
          stuck: {{image: '{0}', command: hang, profiles: [dev], deploy: {{mode: replicated-job}}}}", shop.image);
    for (name, text) in
        [("compose.yaml", &*text), (".env", "COMPOSE_PROFILES=dev"), ("prod.env", "")]
    {
        fs::write(shop.cluster.dir().join(name), text).unwrap();
    }
    shop.run("--env-file prod.env up -d --wait").ok();
    shop.run("scale web=2").ok();

    let update = shop.run("up -d --wait-timeout 1");
    assert!(update.stderr.contains("warning: shop was deployed with --env-file"), "{update:?}");
    update.failed(1, "Rolled back");
    shop.run("run --rm web migrate").failed(2, "was deployed with --env-file prod.env");
}

#[test]
fn stop_skips_inactive_profiles_and_start_includes_dependencies() {
    let shop = Shop::start();
    let text = "name: shop\nservices:
      db: {image: IMAGE, command: db}
      web: {image: IMAGE, command: web, depends_on: [db]}
      tool: {image: IMAGE, command: tool, profiles: [dev]}";
    fs::write(
        shop.cluster.dir().join("compose.yaml"),
        text.replace("IMAGE", &format!("'{}'", shop.image)),
    )
    .unwrap();
    shop.run("--profile dev up").ok();
    shop.run("stop").ok();
    shop.instances(1);
    shop.run("start web").ok();
    shop.instances(3);
}

#[test]
fn history_shows_what_changed_even_during_a_canary() {
    let shop = Shop::start();
    let canary = "rollout: {strategy: canary, steps: [50], interval: 1s, manual: true}";
    let services = [("api", ""), ("web", canary)];
    shop.write(1, &services);
    shop.run("up").ok();
    shop.run("deploy api --env A=1").ok();
    shop.assert_prints("history", " api (settings) ");

    shop.write(2, &services);
    shop.run("up").failed(4, "waiting for promotion");
    shop.assert_prints("history web", " web (command) ");
    shop.run("scale web=4 --no-wait").ok();
    shop.assert_prints("history web", " web=4 (command) ");
    shop.run("restart api --no-wait").ok();
    shop.assert_prints("history api", " api (command, environment) restarted ");
}

#[test]
fn an_explicit_project_scopes_names_and_lists_or_is_rejected() {
    let shop = Shop::start();
    let job = ("job", "schedule: '0 3 29 2 *'");
    shop.write(1, &[job, ("web", "autoscale: {min: 1, max: 2, cpu: 70}")]);
    shop.run("up").ok();
    shop.write(1, &[job]);
    shop.run("-p pure up").ok();
    shop.run("-p shop secret set s1 --file compose.yaml").ok();

    for line in ["volume remove shop/v", "schedule resume shop/job", "secret remove shop/s1"] {
        shop.run(&format!("-p pure {line}")).failed(2, "is not in the project pure");
    }
    for line in ["schedule list", "service autoscale list", "secret list"] {
        shop.assert_prints(&format!("-p shop {line}"), "shop/");
        assert!(!shop.run(&format!("-p pure {line}")).ok().contains("shop/"), "{line}");
    }
    for line in ["acls", "service-names", "load web.zip", "info", "volume recover node"] {
        shop.run(&format!("-p pure {line}")).failed(2, "--project does not apply");
    }

    shop.run("-p pure scale job=1").failed(5, "conduct schedule run pure/job");
    shop.run("rollout show job").failed(3, "conduct deploy IMAGE --replace shop/job");
}
