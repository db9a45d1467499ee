//! What a feature says about each of its routes: who may call it, the handler, and the description. The
//! types of the query, the body and the response come from the signature of the handler: `openapi.rs`.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Query, Request};
use axum::handler::Handler;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::routing::{self, MethodRouter};
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::json;
use utoipa::{IntoParams, ToSchema};

use crate::app::App;
use crate::caller::Role;
use crate::error::ApiError;
use crate::openapi::{Argument as _, Operation, Returned, Signature};

pub const JSON_LINES: &str = "application/x-ndjson";

/// An entry of the table of routes.
#[derive(Clone)]
pub struct Route {
    /// The least role with which it may be called.
    pub role: Option<Role>,
    pub method: &'static str,
    pub path: &'static str,
    handler: MethodRouter<App>,
    /// The handler reads the body itself, and limits its size and speed.
    is_upload: bool,
    pub operation: Operation,
}

/// A handler without its type, so that axum's wrappers are compiled once instead of once per route.
#[derive(Clone)]
struct BoxedHandler(Arc<dyn Fn(Request, App) -> BoxFuture<'static, Response> + Send + Sync>);

impl BoxedHandler {
    fn new<T>(handler: impl Handler<T, App>) -> BoxedHandler {
        BoxedHandler(Arc::new(move |request, app| Box::pin(handler.clone().call(request, app))))
    }
}

impl Handler<(), App> for BoxedHandler {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, app: App) -> Self::Future {
        (self.0)(request, app)
    }
}

/// The names in paths, and what a client writes there.
const PATH_PARAMETERS: &[(&str, &str)] = &[
    ("{digest}", "SHA-256 of the archive"),
    ("{time}", "When the state snapshot was taken"),
    ("{project}", "Name of the project"),
    ("{rollout}", "Id of the rollout"),
    ("{*secret}", "System and name of the secret, such as shop/db-password"),
    ("{bundle}", "Id, beginning of an id, name, or name:tag"),
    ("{member}", "Key or its beginning, address, or URI"),
    ("{node}", "Key or its beginning, address, or URI"),
    ("{*volume}", "Project and name of the volume, such as shop/data"),
    ("{address}", "Floating IP"),
    ("{token}", "Name of the access token"),
    ("{proxy}", "Name that the proxy gives itself"),
    ("{service}", "Name of the service"),
    ("{name}", "Its name"),
    ("{host}", "IP address"),
    ("{*file}", "Path of the file"),
    ("{*rest}", "Rest of the path, for the service"),
];

impl Route {
    fn new(
        role: Option<Role>,
        method: &'static str,
        path: &'static str,
        handler: MethodRouter<App>,
        describe: fn(&mut Operation),
        purpose: &str,
    ) -> Route {
        let mut route = Route {
            role,
            method,
            path,
            handler,
            is_upload: false,
            operation: Operation::new(json!({
                "description": purpose,
                "x-role": role.map_or("anyone", Role::as_str),
                // The names of the schemes in `routes.rs`.
                "security": role.map_or_else(Vec::new, |_| vec![json!({"bearer": []}), json!({"basic": []})]),
                "parameters": [],
                "responses": {},
            })),
        };
        for (name, description) in PATH_PARAMETERS {
            if path.contains(name) {
                let name = name.trim_matches(['{', '*', '}']);
                route.operation.push_parameter(json!({
                    "name": name, "in": "path", "required": true, "description": description,
                    "schema": {"type": "string"},
                }));
            }
        }
        if path.contains("{bundle}") {
            route = route
                .error(300, "Several bundles have this name")
                .error(404, "No bundle has this name");
        }
        if matches!(method, "PUT" | "POST" | "DELETE") {
            route = route
                .error(503, "This node accepts no changes now")
                .error(504, "Stored, but not confirmed in time: repeat the request");
        }
        describe(&mut route.operation);
        route
    }

    pub fn get<H, T, A>(
        role: impl Into<Option<Role>>,
        path: &'static str,
        handler: H,
        purpose: &str,
    ) -> Route
    where
        H: Handler<T, App> + Signature<A>,
        T: 'static,
    {
        Route::new(
            role.into(),
            "GET",
            path,
            routing::get(BoxedHandler::new(handler)),
            H::describe,
            purpose,
        )
    }

    pub fn put<H, T, A>(
        role: impl Into<Option<Role>>,
        path: &'static str,
        handler: H,
        purpose: &str,
    ) -> Route
    where
        H: Handler<T, App> + Signature<A>,
        T: 'static,
    {
        Route::new(
            role.into(),
            "PUT",
            path,
            routing::put(BoxedHandler::new(handler)),
            H::describe,
            purpose,
        )
    }

    pub fn post<H, T, A>(
        role: impl Into<Option<Role>>,
        path: &'static str,
        handler: H,
        purpose: &str,
    ) -> Route
    where
        H: Handler<T, App> + Signature<A>,
        T: 'static,
    {
        Route::new(
            role.into(),
            "POST",
            path,
            routing::post(BoxedHandler::new(handler)),
            H::describe,
            purpose,
        )
    }

    pub fn delete<H, T, A>(
        role: impl Into<Option<Role>>,
        path: &'static str,
        handler: H,
        purpose: &str,
    ) -> Route
    where
        H: Handler<T, App> + Signature<A>,
        T: 'static,
    {
        Route::new(
            role.into(),
            "DELETE",
            path,
            routing::delete(BoxedHandler::new(handler)),
            H::describe,
            purpose,
        )
    }

    /// All methods.
    pub fn any<H, T, A>(
        role: impl Into<Option<Role>>,
        path: &'static str,
        handler: H,
        purpose: &str,
    ) -> Route
    where
        H: Handler<T, App> + Signature<A>,
        T: 'static,
    {
        Route::new(
            role.into(),
            "ANY",
            path,
            routing::any(BoxedHandler::new(handler)),
            H::describe,
            purpose,
        )
        .upload()
    }

    /// Without this, the whole body is read before the handler runs.
    pub fn upload(mut self) -> Route {
        self.is_upload = true;
        self
    }

    /// The handler, behind the limits for the body.
    pub fn handler(&self) -> MethodRouter<App> {
        match self.is_upload {
            true => self.handler.clone(),
            false => self.handler.clone().layer(from_fn(read_body)),
        }
    }

    /// For a handler that reads the query itself.
    pub fn raw_query<T: IntoParams>(mut self) -> Route {
        Query::<T>::describe(&mut self.operation);
        self
    }

    pub fn header(mut self, name: &str, description: &str) -> Route {
        self.operation.push_parameter(json!({
            "name": name, "in": "header", "description": description, "schema": {"type": "string"},
        }));
        self
    }

    /// For a handler that reads the body itself.
    pub fn raw_body<T: ToSchema>(mut self, content_type: &str) -> Route {
        self.operation.add_body::<T>(content_type);
        self
    }

    /// For a handler that returns a `Response`, because it has several kinds of them.
    pub fn may_return<R: Returned>(mut self) -> Route {
        R::describe(&mut self.operation);
        self
    }

    pub fn json_lines<T: ToSchema>(mut self) -> Route {
        self.operation.add_response::<T>(JSON_LINES);
        self
    }

    /// An event stream that continues after an event that the client names.
    pub fn event_stream(self) -> Route {
        self.header("Last-Event-ID", "Id of the last event that the client has seen")
            .text("text/event-stream")
            .error(429, "Too many streams are open")
    }

    /// An event stream whose data is JSON.
    pub fn events<T: ToSchema>(mut self) -> Route {
        self.operation.add_response::<T>("text/event-stream");
        self
    }

    pub fn text(mut self, content_type: &str) -> Route {
        self.operation.add_content(content_type, &json!({"type": "string"}));
        self
    }

    /// Any response that has no body, or an error text.
    pub fn error(mut self, status: u16, description: &str) -> Route {
        let status = status.to_string();
        self.operation.json["responses"][status] = json!({"description": description});
        self
    }
}

const BODY_BYTES_MAX: usize = 64 * 1024;
/// A client that sends its body more slowly would hold the connection for ever.
pub const BODY_TIME_MAX: Duration = Duration::from_secs(10);

/// Reads the whole body before the handler runs.
async fn read_body(request: Request, next: Next) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let read = tokio::time::timeout(BODY_TIME_MAX, to_bytes(body, BODY_BYTES_MAX)).await;
    let body = read.map_err(|_| ApiError::too_slow())?;
    let body = body.map_err(|_| ApiError::too_large(BODY_BYTES_MAX as u64))?;
    let request = Request::from_parts(parts, Body::from(body));
    Ok(next.run(request).await)
}

/// For a route with [`Route::upload`], whose body may be larger than that of an ordinary request.
pub async fn read_json<T: DeserializeOwned>(body: Body, bytes_max: usize) -> Result<T, ApiError> {
    let read = tokio::time::timeout(BODY_TIME_MAX, to_bytes(body, bytes_max)).await;
    let bytes = read.map_err(|_| ApiError::too_slow())?;
    let bytes = bytes.map_err(|_| ApiError::too_large(bytes_max as u64))?;
    serde_json::from_slice(&bytes).map_err(ApiError::malformed)
}

pub const COUNT_MAX: u32 = 100;

/// The number of lines or events that a client wants.
pub fn count(wanted: Option<u32>, things: &str, subject: &str) -> Result<usize, ApiError> {
    const COUNT_DEFAULT: u32 = 10;
    match wanted.unwrap_or(COUNT_DEFAULT) {
        count @ 1..=COUNT_MAX => Ok(count as usize),
        count => Err(ApiError::malformed(format!(
            "'{count}' {things} of {subject} were requested, count is a number from 1 to {COUNT_MAX}"
        ))),
    }
}

/// All values of a name that may be repeated in a query.
pub fn query_values(query: Option<&str>, name: &str) -> impl Iterator<Item = String> {
    let pairs = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
    let values = pairs.filter(move |(key, _)| key == name);
    values.map(|(_, value)| value.into_owned())
}
