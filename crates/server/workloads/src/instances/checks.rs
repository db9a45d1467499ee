//! Collects failing instance health checks for `conduct why`.

use std::time::Duration;

use conduct_api::{Diagnosis, FailingCheck, InstanceChecks};
use conduct_base::app::{App, host_of};
use conduct_base::client::{Client, Role};
use conduct_base::peers::{PeerRequest, query_nodes, reachable};
use conduct_io::tasks::spawn_blocking;
use conduct_model::{InstanceId, NodeKey, SpecId};
use conduct_net::Sender;
use conduct_node::{InstanceState, View};
use conduct_runtime::read_checks;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

const ROUTER_TIMEOUT: Duration = Duration::from_millis(500);

/// Adds the spec's failing health checks to the diagnosis `why`. Check output is not part of the
/// replicated state, so it is fetched from the nodes that run the instances.
pub(crate) async fn add_checks(
    app: &App,
    client: &Client,
    view: &View,
    spec: SpecId,
    reason: &mut Diagnosis,
) {
    // During a rollout, the service name resolves to the old spec, so include the new one.
    let new = view.rollout_of(spec).map(|rollout| rollout.new).filter(|new| *new != spec);
    let specs = [Some(spec), new].into_iter().flatten().filter_map(|id| view.specs.get(&id));
    let running = specs.flat_map(|spec| &spec.instances);
    let running = running.filter(|(_, instance)| {
        instance.state.has_process() && instance.state != InstanceState::Stopping
    });
    let running: Vec<(InstanceId, NodeKey)> =
        running.map(|(id, instance)| (*id, instance.node)).collect();

    let running_on =
        |node| Vec::from_iter(running.iter().filter(|entry| entry.1 == node).map(|entry| entry.0));
    let nodes = reachable(view, |node, _| !running_on(*node).is_empty());
    let responses = query_nodes(nodes, |node| app.call(node, ReadChecks(running_on(node)))).await;

    // Nodes that did not respond are skipped.
    for (node, response) in responses {
        for checks in response.into_iter().flatten() {
            let is_new = new
                .and_then(|id| view.specs.get(&id))
                .is_some_and(|spec| spec.instances.contains_key(&checks.instance));
            if !is_new {
                reason.has_check = Some(checks.has_check);
            }

            if client.principal.role >= Role::Logs {
                reason.unresolved.extend(checks.unresolved);
            }
            for (component, state) in checks.exited_sidecars {
                reason.exited_sidecars.insert(format!("{}/{component}", checks.instance), state);
            }

            let adjective = if is_new { "new " } else { "" };
            let instance = checks.instance.short();
            let host = host_of(view, node);
            for FailingCheck { name, is_start, output } in checks.failing {
                let state = match (is_start, &output) {
                    (_, None) => "has not finished yet",
                    (true, _) => "has not passed yet",
                    (false, _) => "fails",
                };
                let output = match output {
                    Some(text) if client.principal.role >= Role::Logs => format!(": {text}"),
                    _ => String::new(),
                };
                reason.failing_checks.push(format!(
                    "the health check ({name}) of the {adjective}instance {instance} on {host} \
                         {state}{output}"
                ));
            }
        }
    }
}

/// Peer request for the health check status of the given instances.
#[derive(Serialize, Deserialize)]
pub struct ReadChecks(Vec<InstanceId>);

impl PeerRequest for ReadChecks {
    const NAME: &'static str = "checks";
    type Response = Vec<InstanceChecks>;

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let runs = app.runtime.runs().to_owned();
        let mut all = spawn_blocking(move || read_checks(&runs, &self.0)).await??;
        let view = app.node.latest_view();
        for checks in &mut all {
            let found =
                view.specs.iter().find(|(_, spec)| spec.instances.contains_key(&checks.instance));
            // Without a working router, no lookups were seen.
            if let Some((spec, _)) = found
                && let Ok(Ok(names)) =
                    timeout(ROUTER_TIMEOUT, app.runtime.network().failed_lookups(*spec)).await
            {
                checks.unresolved = names;
            }
        }
        Ok(all)
    }
}
