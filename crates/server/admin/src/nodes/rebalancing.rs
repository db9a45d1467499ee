//! The moves that even out the load of the nodes. `conduct-scheduler` plans them and carries them out.

use axum::Json;
use conduct_api as api;
use conduct_api::{Done, paths};
use conduct_base::app::{App, current_view, host_of, name_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::{SortedMap, SystemName};
use conduct_node::{Command, Move, Rebalancing, View};

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::Admin,
            paths::REBALANCING,
            plan_moves,
            "Lists the moves that would even out the load of the nodes.",
        ),
        Route::post(
            Role::Admin,
            paths::REBALANCING,
            begin_moves,
            "Begins these moves. Each instance ends after its successor is ready.",
        ),
        Route::delete(
            Role::Admin,
            paths::REBALANCING,
            cancel_moves,
            "Cancels the moves that have not begun.",
        ),
    ]
}

fn describe_moves(view: &View, moves: &[Move]) -> List<api::Move> {
    let describe = |it: &Move| api::Move {
        bundle: it.bundle.to_string(),
        bundle_name: view
            .bundles
            .get(&it.bundle)
            .map(|it| name_of(it))
            .unwrap_or_default()
            .to_owned(),
        instance: it.instance.to_string(),
        from: host_of(view, it.from),
        to: host_of(view, it.to),
    };
    List(moves.iter().map(describe).collect())
}

async fn plan_moves(app: App) -> Result<List<api::Move>, ApiError> {
    Ok(describe_moves(&*app.view().await?, &app.node.rebalance().await?))
}

async fn begin_moves(app: App, caller: Caller) -> Result<List<api::Move>, ApiError> {
    let (view, moves) = (current_view(&app).await?, app.node.rebalance().await?);
    let mut systems: SortedMap<&SystemName, Rebalancing> = SortedMap::new();
    for Move { bundle, instance, to, .. } in &moves {
        if let Some(descriptor) = view.bundles.get(bundle).and_then(|it| it.descriptor.as_ref()) {
            systems.entry(&descriptor.system.name).or_default().moves.insert(*instance, *to);
        }
    }
    for (system, moves) in systems {
        let mut caller = caller.clone();
        caller.author.request_id = random_id();
        app.change(caller, "rebalance", system.as_str(), Command::set(system.as_str(), &moves))
            .await?;
    }
    Ok(describe_moves(&view, &moves))
}

async fn cancel_moves(app: App, caller: Caller) -> Result<Json<Done>, ApiError> {
    for (system, _) in current_view(&app).await?.objects.iter::<Rebalancing>() {
        app.send(Command::delete::<Rebalancing>(system)).await?;
    }
    Ok(Json(Done { request_id: caller.request.to_string() }))
}
