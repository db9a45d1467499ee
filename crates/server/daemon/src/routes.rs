//! Joins the routes of all resources into one table. The routers, `/v2/openapi.json` and
//! `docs/reference/api.md` are made from it.
//!
//! To add a route, write two things into a file of its feature: an entry in `routes()`, which says
//! who may call it, and the handler that the entry names. Then let the reference be written again:
//! `CONDUCT_REFERENCE=write cargo test -p conduct-cli -p conduct-daemon reference`.

use std::sync::{Arc, OnceLock};

use axum::extract::{Request, State};
use axum::handler::Handler as _;
use axum::http::header;
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use bytes::Bytes;
use conduct_access::check::{AccessRules, admit, allow_consoles};
use conduct_admin::{backups, nodes, upgrades};
use conduct_base::app::App;
use conduct_base::audit;
use conduct_base::caller::{ANYONE, Role};
use conduct_base::error::ApiError;
use conduct_base::route::Route;
use conduct_model::SortedMap;
use conduct_observe::console;
use conduct_storage::{images, volumes};
use conduct_traffic::{addresses, domains, services};
use conduct_workloads::{automation, bundles, instances, projects, rollouts};
use serde_json::{Value, json};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Port {
    /// For people and their programs.
    Control,
    /// For instances.
    Status,
    /// For instances and their callers.
    Locator,
}

/// Routes of one port, under a heading of the reference.
struct Section {
    title: &'static str,
    port: Port,
    routes: Vec<Route>,
}

fn sections() -> Vec<Section> {
    let section = |title, port, routes| Section { title, port, routes };
    let bundles =
        [bundles::routes::routes(), bundles::uploads::routes(), instances::logs::routes()].concat();
    let purpose = "Returns this description as an OpenAPI document.";
    let description = Route::get(ANYONE, "/v2/openapi.json", openapi, purpose);
    let mut others = services::locator::license_routes();
    others.push(description.text("application/json"));
    vec![
        section("Projects", Port::Control, projects::routes::routes()),
        section("Bundles", Port::Control, bundles),
        section("Images", Port::Control, images::routes()),
        section(
            "Rollouts",
            Port::Control,
            [rollouts::routes(), rollouts::deployments::routes()].concat(),
        ),
        section(
            "Triggers and notifiers",
            Port::Control,
            [automation::webhooks::routes(), conduct_observe::notifiers::routes()].concat(),
        ),
        section(
            "Autoscaling, rate limits and rebalancing",
            Port::Control,
            [
                automation::autoscaling::routes(),
                services::rate_limits::routes(),
                nodes::rebalancing::routes(),
            ]
            .concat(),
        ),
        section(
            "Domains and floating addresses",
            Port::Control,
            [domains::routes::routes(), addresses::routes()].concat(),
        ),
        section("Networks", Port::Control, services::network_routes::routes()),
        section("Schedules", Port::Control, automation::schedules::routes()),
        section(
            "Instances",
            Port::Control,
            [instances::usage::routes(), instances::sessions::routes()].concat(),
        ),
        section("Members and agents", Port::Control, nodes::members::routes()),
        section("Versions and upgrades", Port::Control, upgrades::routes::routes()),
        section("Events", Port::Control, conduct_observe::events::routes()),
        section("Access", Port::Control, conduct_access::tokens::routes()),
        section("Quotas", Port::Control, conduct_access::quotas::routes()),
        section(
            "Join tokens and keys",
            Port::Control,
            [nodes::joining::routes(), conduct_access::keys::routes()].concat(),
        ),
        section("Audit log", Port::Control, audit::routes::routes()),
        section("Secrets", Port::Control, conduct_access::secrets::routes()),
        section(
            "Volumes",
            Port::Control,
            [volumes::routes::routes(), volumes::folders::routes()].concat(),
        ),
        section("Snapshots", Port::Control, conduct_storage::snapshots::routes::routes()),
        section("Backups", Port::Control, backups::routes::routes()),
        section("Recovery", Port::Control, nodes::recovery::routes()),
        section("Routes for proxies", Port::Control, services::proxies::routes()),
        section("Log targets", Port::Control, conduct_observe::log_targets::routes::routes()),
        section(
            "Health",
            Port::Control,
            [
                conduct_observe::metrics::routes(),
                conduct_observe::alerts::routes(),
                nodes::losses::routes(),
                conduct_observe::support::routes(),
            ]
            .concat(),
        ),
        section(
            "Console",
            Port::Control,
            [console::page::routes(), projects::compose::routes(), console::overview::routes()]
                .concat(),
        ),
        section("Other", Port::Control, others),
        section("Status service", Port::Status, instances::start_signal::routes()),
        section("Service locator", Port::Locator, services::locator::routes()),
    ]
}

/// The routes of a port. Paths below `/v2` also work without this prefix, as in version 1.
pub(crate) fn router(port: Port, access: AccessRules) -> Router<App> {
    let access = Arc::new(access);
    let for_anyone = from_fn_with_state((Arc::clone(&access), ANYONE), admit);
    let mut router = match port {
        // Callers of the locator write its paths in many ways.
        Port::Locator => Router::new().fallback(services::locator::answer.layer(for_anyone)),
        Port::Status => Router::new().fallback(unknown_path.layer(for_anyone)),
        // The name of a repository has any number of parts, so no table can have those paths.
        Port::Control => {
            let for_deployers =
                from_fn_with_state((Arc::clone(&access), Some(Role::Deploy)), admit);
            let (registry, unknown) =
                (images::registry::answer.layer(for_deployers), unknown_path.layer(for_anyone));
            Router::new().fallback(async move |State(app): State<App>, request: Request| {
                match images::registry::is_its_path(request.uri().path()) {
                    true => images::registry::for_tools(request, |it| registry.call(it, app)).await,
                    false => unknown.call(request, app).await,
                }
            })
        }
    };
    for section in sections() {
        // Instances may send their start signal to either of their two ports.
        let is_start_signal = port == Port::Locator && section.port == Port::Status;
        if section.port != port && !is_start_signal {
            continue;
        }
        for route in section.routes {
            let handler =
                route.handler().layer(from_fn_with_state((Arc::clone(&access), route.role), admit));
            if let Some(short) = route.path.strip_prefix("/v2") {
                router = router.route(short, handler.clone());
            }
            router = router.route(route.path, handler);
        }
    }
    router.layer(from_fn_with_state(Arc::clone(&access), allow_consoles)).layer(Extension(access))
}

async fn unknown_path() -> ApiError {
    ApiError::not_found("there is nothing at this path")
}

const DESCRIPTION: &str = "The control API (port 9005), the status service (9007 and 9008) and the \
    service locator (9008) of every node. Errors are `text/plain` sentences for people; the header \
    `conduct-error` has a code for programs. The paths below `/v2` also work without this prefix. \
    A route with a role needs an access token with that role or a higher one (`view`, `logs`, \
    `deploy`, `admin`), sent as `Authorization: Bearer` or as the password of `Basic`. \
    With the role `deploy`, the control API also is a registry for images, by the OCI distribution \
    protocol.";

/// The table as an OpenAPI document.
fn document() -> Value {
    let mut paths = json!({});
    let mut schemas = SortedMap::new();
    for section in sections() {
        for route in section.routes {
            let mut operation = route.operation.json;
            operation["tags"] = json!([section.title]);
            let method = match route.method {
                // OpenAPI has no word for all methods.
                "ANY" => "get".to_owned(),
                method => method.to_ascii_lowercase(),
            };
            paths[route.path.replace("{*", "{")][method] = operation;
            schemas.extend(route.operation.schemas);
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Conduct",
            "version": "2",
            "description": DESCRIPTION,
            "license": {"name": "MIT OR Apache-2.0"},
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {
                "bearer": {"type": "http", "scheme": "bearer"},
                "basic": {"type": "http", "scheme": "basic"},
            },
        },
    })
}

fn document_text() -> String {
    let text = serde_json::to_string_pretty(&document());
    format!("{}\n", text.expect("the document has only texts"))
}

async fn openapi() -> Response {
    static DOCUMENT: OnceLock<Bytes> = OnceLock::new();
    let document = DOCUMENT.get_or_init(|| document_text().into());
    ([(header::CONTENT_TYPE, "application/json")], document.clone()).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page() -> String {
        let mut page = format!(
            "# The interfaces of a node\n\nMade from the table of routes in `conduct-daemon`. Every \
             node serves the same as an OpenAPI document at `/v2/openapi.json`; a copy is beside \
             this page.\n\n{DESCRIPTION}\n\n"
        );
        for Section { title, routes, .. } in sections() {
            page += &format!("## {title}\n\n");
            routes.iter().for_each(|route| page += &entry(route));
        }
        format!("{}\n", page.trim_end())
    }

    fn entry(route: &Route) -> String {
        let operation = &route.operation.json;
        let path = route.path.replace("{*", "{");
        let mut entry = format!("### `{} {path}`\n\n", route.method);
        entry += &format!("{}\n\n", text(&operation["description"]));
        if let Some(role) = route.role {
            entry += &format!("Role: `{role}`\n\n");
        }
        let parameters = operation["parameters"].as_array().expect("a list");
        if !parameters.is_empty() {
            entry += "| parameter | in | meaning |\n|---|---|---|\n";
            for parameter in parameters {
                let [name, place, meaning] =
                    ["name", "in", "description"].map(|key| text(&parameter[key]));
                entry += &format!("| `{name}` | {place} | {meaning} |\n");
            }
            entry.push('\n');
        }
        entry += "| status | answer |\n|---|---|\n";
        let mut responses: Vec<_> =
            operation["responses"].as_object().into_iter().flatten().collect();
        responses.sort_by_key(|(status, _)| status.as_str());
        for (status, response) in responses {
            let contents = response["content"].as_object().into_iter().flatten();
            let contents: Vec<String> = contents.map(|(kind, body)| content(kind, body)).collect();
            let answer = match contents.as_slice() {
                [] => text(&response["description"]),
                contents => contents.join(" or "),
            };
            entry += &format!("| {status} | {answer} |\n");
        }
        entry + "\n"
    }

    /// The type of a body and the name of its schema.
    fn content(kind: &str, body: &Value) -> String {
        let schema = &body["schema"];
        let name = |schema: &Value| {
            let name = schema["$ref"].as_str()?.rsplit('/').next()?;
            Some(name.to_owned())
        };
        let list = || name(&schema["items"]).map(|name| format!("list of {name}"));
        match name(schema).or_else(list) {
            Some(name) => format!("{name}, `{kind}`"),
            None => format!("`{kind}`"),
        }
    }

    fn text(value: &Value) -> String {
        let text = value.as_str().unwrap_or_default();
        let words: Vec<&str> = text.split_whitespace().collect();
        words.join(" ").replace('|', "\\|")
    }

    /// The schemas as types for TypeScript, with which the scripts of the console are checked.
    fn console_types() -> String {
        fn of(schema: &Value) -> String {
            if let Some(path) = schema["$ref"].as_str() {
                return path.rsplit('/').next().unwrap().to_owned();
            }
            if let Some(cases) = schema["oneOf"].as_array() {
                return cases.iter().map(of).collect::<Vec<_>>().join(" | ");
            }
            if let Some(words) = schema["enum"].as_array() {
                return words.iter().map(Value::to_string).collect::<Vec<_>>().join(" | ");
            }
            let kinds =
                schema["type"].as_array().cloned().unwrap_or_else(|| vec![schema["type"].clone()]);
            let kinds =
                kinds.iter().map(|kind| match (kind.as_str(), schema["properties"].as_object()) {
                    (Some("integer"), _) => "number".to_owned(),
                    (Some("array"), _) => format!("Array<{}>", of(&schema["items"])),
                    (Some("object"), Some(fields)) => {
                        let fields =
                            fields.iter().map(|(name, it)| format!("{name:?}: {}", of(it)));
                        format!("{{ {} }}", fields.collect::<Vec<_>>().join("; "))
                    }
                    (Some("object"), None) => {
                        format!("Record<string, {}>", of(&schema["additionalProperties"]))
                    }
                    (kind, _) => kind.unwrap_or("unknown").to_owned(),
                });
            kinds.collect::<Vec<_>>().join(" | ")
        }
        let document = document();
        let schemas = document["components"]["schemas"].as_object().unwrap();
        let types = schemas.iter().map(|(name, it)| format!("  type {name} = {};\n", of(it)));
        format!(
            "// Made from the table of routes.\ndeclare namespace Api {{\n{}}}\n",
            types.collect::<String>()
        )
    }

    #[test]
    fn the_reference_of_all_routes_is_current() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../..");
        for (name, expected) in [
            ("docs/reference/api.md", page()),
            ("docs/reference/openapi.json", document_text()),
            ("crates/server/observe/console/api-types.d.ts", console_types()),
        ] {
            let path = format!("{folder}/{name}");
            if std::env::var("CONDUCT_REFERENCE").is_ok_and(|mode| mode == "write") {
                std::fs::write(&path, &expected).unwrap();
            }
            let found = std::fs::read_to_string(&path).unwrap_or_default();
            assert!(
                found == expected,
                "{name} does not match the routes; write it again with: \
                 CONDUCT_REFERENCE=write cargo test -p conduct-daemon reference"
            );
        }
    }

    #[test]
    fn the_openapi_document_defines_every_path_parameter_and_reference() {
        let document = document();
        for (path, operations) in document["paths"].as_object().unwrap() {
            let mut expected: Vec<&str> = path.split(['{', '}']).skip(1).step_by(2).collect();
            expected.sort_unstable();
            for (method, operation) in operations.as_object().unwrap() {
                let parameters = operation["parameters"].as_array().unwrap().iter();
                let mut defined: Vec<&str> = parameters
                    .filter(|parameter| parameter["in"] == "path")
                    .map(|parameter| parameter["name"].as_str().unwrap())
                    .collect();
                defined.sort_unstable();
                assert_eq!(defined, expected, "{method} {path}");
            }
        }

        let text = document.to_string();
        let references: Vec<&str> = text.split("\"$ref\":\"#").skip(1).collect();
        assert!(!references.is_empty());
        for rest in references {
            let (pointer, _) = rest.split_once('"').unwrap();
            assert!(document.pointer(pointer).is_some(), "{pointer} is not defined");
        }
    }

    #[test]
    fn every_route_has_its_own_path_and_says_what_it_is_for() {
        let mut seen = conduct_model::SortedSet::new();
        for section in sections() {
            for route in section.routes {
                let purpose = text(&route.operation.json["description"]);
                assert!(!purpose.is_empty(), "{} {}", route.method, route.path);
                assert!(seen.insert((section.port as u8, route.method, route.path)));
                assert!(route.operation.json["responses"] != json!({}), "{}", route.path);
            }
        }
    }
}
