//! Routes for rebalancing instances across nodes. `conduct-scheduler` plans and executes the moves.

use axum::Json;
use conduct_api as api;
use conduct_api::{Done, paths};
use conduct_base::app::{App, current_view, host_of};
use conduct_base::client::{Client, Role};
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
            "Shows which instances would be moved to balance the load across nodes.",
        ),
        Route::post(
            Role::Admin,
            paths::REBALANCING,
            start_moves,
            "Starts moving instances between nodes to balance the load. Each instance is stopped \
             only after its replacement is ready.",
        ),
        Route::delete(
            Role::Admin,
            paths::REBALANCING,
            cancel_moves,
            "Cancels rebalancing for instances that have not started moving yet.",
        ),
    ]
}

fn describe_moves(view: &View, moves: &[Move]) -> List<api::Move> {
    let describe = |planned: &Move| api::Move {
        bundle: planned.bundle.to_string(),
        service: view.display_name_of(planned.bundle).unwrap_or_default(),
        instance: planned.instance.to_string(),
        from: host_of(view, planned.from),
        to: host_of(view, planned.to),
    };
    List(moves.iter().map(describe).collect())
}

async fn plan_moves(app: App) -> Result<List<api::Move>, ApiError> {
    Ok(describe_moves(&*app.view().await?, &app.node.rebalance().await?))
}

async fn start_moves(app: App, client: Client) -> Result<List<api::Move>, ApiError> {
    let view = current_view(&app).await?;
    let moves = app.node.rebalance().await?;
    let mut systems: SortedMap<&SystemName, Rebalancing> = SortedMap::new();
    for Move { bundle, instance, to, .. } in &moves {
        if let Some(descriptor) =
            view.bundles.get(bundle).and_then(|loaded| loaded.descriptor.as_ref())
        {
            systems.entry(&descriptor.system.name).or_default().moves.insert(*instance, *to);
        }
    }

    for (system, moves) in systems {
        let mut client = client.clone();
        client.author.request_id = random_id();
        app.change(client, "rebalance", system.as_str(), Command::set(system.as_str(), &moves))
            .await?;
    }
    Ok(describe_moves(&view, &moves))
}

async fn cancel_moves(app: App, client: Client) -> Result<Json<Done>, ApiError> {
    for (system, _) in current_view(&app).await?.objects.iter::<Rebalancing>() {
        app.send(Command::delete::<Rebalancing>(system)).await?;
    }
    Ok(Json(Done { request_id: client.request.to_string() }))
}
