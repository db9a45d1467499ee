//! The health checks of instances that fail, for `conduct why`.

use conduct_api::{FailingCheck, InstanceChecks, Why};
use conduct_base::app::{App, host_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, ask_nodes, reachable};
use conduct_io::tasks::spawn_blocking;
use conduct_model::{BundleId, InstanceId, NodeKey};
use conduct_net::Sender;
use conduct_node::{InstanceState, View};
use conduct_runtime::read_checks;
use serde::{Deserialize, Serialize};

/// Asks the nodes of the instances, so that the output of checks is in no replicated record.
pub(crate) async fn add_checks(
    app: &App,
    caller: &Caller,
    view: &View,
    bundle: BundleId,
    why: &mut Why,
) {
    // During a rollout, the name of a service means its old release.
    let new = view.rollout_of(bundle).map(|it| it.new).filter(|new| *new != bundle);
    let releases = [Some(bundle), new].into_iter().flatten().filter_map(|it| view.bundles.get(&it));
    let running = releases.flat_map(|it| &it.instances);
    let running =
        running.filter(|(_, it)| it.state.has_process() && it.state != InstanceState::Stopping);
    let running: Vec<(InstanceId, NodeKey)> = running.map(|(id, it)| (*id, it.node)).collect();
    let running_on = |node| Vec::from_iter(running.iter().filter(|it| it.1 == node).map(|it| it.0));
    let nodes = reachable(view, |node, _| !running_on(*node).is_empty());
    let answers = ask_nodes(nodes, |node| app.call(node, ReadChecks(running_on(node)))).await;
    // Of a node that does not answer, nothing can be said.
    for (node, answer) in answers {
        for checks in answer.into_iter().flatten() {
            let is_new = new
                .and_then(|it| view.bundles.get(&it))
                .is_some_and(|it| it.instances.contains_key(&checks.instance));
            if !is_new {
                why.has_check = Some(checks.has_check);
            }
            let adjective = if is_new { "new " } else { "" };
            let (instance, host) = (checks.instance.short(), host_of(view, node));
            for FailingCheck { name, is_start, output } in checks.failing {
                let state = match (is_start, &output) {
                    (_, None) => "has not finished yet",
                    (true, _) => "has not passed yet",
                    (false, _) => "fails",
                };
                let output = output.filter(|_| caller.person.role >= Role::Logs);
                let output = output.map(|it| format!(": {it}")).unwrap_or_default();
                why.failing_checks.push(format!(
                    "the health check ({name}) of the {adjective}instance {instance} on {host} \
                         {state}{output}"
                ));
            }
        }
    }
}

/// Asks a node for the health checks of these instances.
#[derive(Serialize, Deserialize)]
pub struct ReadChecks(Vec<InstanceId>);

impl PeerRequest for ReadChecks {
    const NAME: &'static str = "checks";
    type Response = Vec<InstanceChecks>;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let runs = app.runtime.runs().to_owned();
        Ok(spawn_blocking(move || read_checks(&runs, &self.0)).await??)
    }
}
