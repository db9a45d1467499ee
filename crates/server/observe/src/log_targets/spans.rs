//! Spans for rollouts and for the starts of instances. A rollout is a trace, and its starts belong to it.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use conduct_base::node::{NodeHandle, random_id};
use conduct_ingress::{SpanKind, TraceSpan, Tracer};
use conduct_model::{RequestId, Wall};
use conduct_node::{Decision, Event, EventKind, RolloutResult, Stage, View};
use tokio::sync::broadcast::error::RecvError;

pub(super) async fn record(node: NodeHandle, tracer: Arc<Tracer>) {
    let (mut events, views) = (node.events(), node.views());
    loop {
        match events.recv().await {
            Ok(event) => span(&views.borrow(), &event).into_iter().for_each(|it| tracer.record(it)),
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

fn span(view: &View, event: &Event) -> Option<TraceSpan> {
    let EventKind::Scheduling(decision) = &event.kind else { return None };
    let time = |at: Wall| SystemTime::UNIX_EPOCH + Duration::from_millis(at.as_millis());
    // Any owner computes the same id for the span of a rollout.
    let root = |rollout: RequestId| rollout.as_u128() as u64 | 1;
    let start = |millis: u64, is_error| {
        let (bundle, instance) = (event.bundle?, event.instance?);
        let name = &view.bundles.get(&bundle)?.descriptor.as_ref()?.name;
        let began = Wall::from_millis(event.at.as_millis().saturating_sub(millis));
        // The view may be later than the event, and the last start can end its rollout.
        let mut rollouts = view.objects.rollouts().into_iter().filter(|it| it.release() == bundle);
        let rollout =
            rollouts.find(|it| it.ended.as_ref().is_none_or(|it| it.at >= began)).map(|it| it.id);
        Some(TraceSpan {
            trace: rollout.unwrap_or_else(random_id).as_u128(),
            id: root(random_id()),
            parent: rollout.map(root),
            kind: SpanKind::Internal,
            name: format!("start {name}"),
            bundle: name.clone(),
            start: time(began),
            end: time(event.at),
            is_error,
            attributes: vec![
                ("conduct.digest".into(), bundle.to_string().into()),
                ("conduct.instance".into(), instance.to_string().into()),
            ],
        })
    };
    match decision {
        Decision::Started { took } => start(took.as_millis(), false),
        Decision::StartFailed { termination, .. } => start(termination.lasted.as_millis(), true),
        Decision::Rollout(rollout) if rollout.has_ended() => {
            let request =
                view.objects.rollouts().into_iter().find(|it| it.id == rollout.id)?.request;
            Some(TraceSpan {
                trace: rollout.id.as_u128(),
                id: root(rollout.id),
                parent: None,
                kind: SpanKind::Internal,
                name: format!("rollout {}", request.service),
                bundle: request.service,
                start: time(request.at.min(event.at)),
                end: time(event.at),
                is_error: rollout.stage != Stage::Ended(RolloutResult::Succeeded),
                attributes: vec![
                    ("conduct.digest".into(), rollout.new.to_string().into()),
                    ("user.name".into(), request.by.into()),
                ],
            })
        }
        _ => None,
    }
}
