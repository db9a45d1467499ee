//! What an operator needs to know before and after forcing new voters.

use std::time::Duration;

use axum::Json;
use conduct_api::{Knowledge, LateChange, Survey, SurveyedNode, Timestamp, paths};
use conduct_base::app::{App, host_of, name_of};
use conduct_base::caller::Role;
use conduct_base::error::ApiError;
use conduct_base::openapi::List;
use conduct_base::peer_access::Need;
use conduct_base::peers::PeerRequest;
use conduct_base::route::Route;
use conduct_model::SortedMap;
use conduct_net::Sender;
use conduct_node::{LateChanges, LateOutcome, Secret, Status, View};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

const ANSWER_TIME_MAX: Duration = Duration::from_secs(3);

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::Admin,
            paths::SURVEY,
            survey,
            "Asks all core nodes what they know, and lists what only nodes that do not answer have.",
        ),
        Route::get(
            Role::Admin,
            paths::LATE_CHANGES,
            late_changes,
            "Lists the changes that nodes brought back after a recovery, and that the survivors did \
             not have. Oldest first.",
        ),
    ]
}

/// What this node answers in a survey.
fn knowledge(view: &View) -> Knowledge {
    Knowledge {
        has_quorum: view.quarantine.is_none(),
        voters_epoch: view.voters_epoch,
        bundles: view.bundles.len() as u32,
        instances: view.bundles.values().filter_map(|it| it.desired).map(|it| it.scale).sum(),
        secrets: view.objects.count::<Secret>() as u32,
    }
}

async fn survey(app: App) -> Result<Json<Survey>, ApiError> {
    let view = app.view().await?;
    let others = view.members.iter().filter(|(node, member)| {
        **node != view.node && member.status != Status::Left && member.counts_as_core()
    });
    let app = &app;
    let others = join_all(others.map(|(node, _)| async move {
        let answer = tokio::time::timeout(ANSWER_TIME_MAX, app.call(*node, AskKnowledge)).await;
        (*node, answer.ok().and_then(Result::ok))
    }));
    let mut nodes = vec![(view.node, Some(knowledge(&view)))];
    nodes.extend(others.await);
    nodes[1..].sort_by_key(|(node, _)| view.members[node].address);
    let answers = |node| match nodes.iter().find(|(asked, _)| *asked == node) {
        Some((_, knowledge)) => knowledge.is_some(),
        None => view.members.get(&node).is_some_and(|agent| agent.status == Status::Alive),
    };
    let bundles = view.bundles.iter();
    let lost = bundles.filter(|(_, it)| !it.installations.iter().any(|node| answers(*node)));
    let volumes = view.volumes.iter();
    let volumes = volumes.filter(|(_, it)| it.present().is_some_and(|at| !answers(at.node)));
    Ok(Json(Survey {
        voters_epoch: view.voters_epoch,
        bundles_without_archive: lost
            .map(|(id, it)| format!("{} {}", name_of(it), id.short()))
            .collect(),
        unreachable_volumes: volumes.map(|(id, _)| id.to_string()).collect(),
        nodes: nodes
            .iter()
            .map(|(node, knowledge)| SurveyedNode {
                key: node.to_string(),
                host: host_of(&view, *node),
                is_voter: view.voters.contains(node),
                knowledge: knowledge.clone(),
            })
            .collect(),
    }))
}

async fn late_changes(app: App) -> Result<List<LateChange>, ApiError> {
    let view = app.view().await?;
    // Several nodes list the same change.
    let mut all = SortedMap::new();
    for (_, late) in view.objects.iter::<LateChanges>() {
        for change in late.changes {
            let listed = all.entry((change.at, change.what.clone())).or_insert(LateChange {
                requested_at: Timestamp(change.at),
                change: change.what,
                recovered_at: Timestamp(late.recovered_at),
                ..LateChange::default()
            });
            // One node may have dropped what another has merged.
            if listed.outcome.is_empty() || change.outcome != LateOutcome::Dropped {
                listed.outcome = match change.outcome {
                    LateOutcome::Merged => "merged",
                    LateOutcome::Overridden => "overridden",
                    LateOutcome::Dropped => "dropped",
                }
                .to_owned();
            }
            listed.hosts.push(host_of(&view, late.node));
            listed.hosts.sort();
            listed.may_lack_older |= late.may_lack_older;
        }
    }
    Ok(List(all.into_values().collect()))
}

/// Asks a node what it knows of the cluster.
#[derive(Serialize, Deserialize)]
pub struct AskKnowledge;

impl PeerRequest for AskKnowledge {
    const NAME: &'static str = "knowledge";
    type Response = Knowledge;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        Ok(knowledge(&app.node.views().borrow()))
    }
}
