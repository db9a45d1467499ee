//! The route table of all features, from which the HTTP routers, `/v2/openapi.json` and
//! `docs/reference/api.md` are generated.
//!
//! To add a route, write a handler in the feature's module and register it, with the required role,
//! in that module's `routes()`. Then regenerate the reference: `CONDUCT_REFERENCE=write cargo test
//! -p conduct-cli -p conduct-daemon reference`.

use std::sync::{Arc, OnceLock};

use axum::extract::{Request, State};
use axum::handler::Handler as _;
use axum::http::header;
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use bytes::Bytes;
use conduct_access::check::{AccessRules, allow_consoles, authorize};
use conduct_admin::{backups, nodes, upgrades};
use conduct_base::app::App;
use conduct_base::audit;
use conduct_base::client::{ANYONE, Role};
use conduct_base::error::ApiError;
use conduct_base::route::Route;
use conduct_model::SortedMap;
use conduct_observe::console;
use conduct_storage::{images, volumes};
use conduct_traffic::{domains, floating_ips, services};
use conduct_workloads::{automation, bundles, instances, projects, rollouts};
use serde_json::{Value, json};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Port {
    /// The control API, used by operators and their tools.
    Control,
    /// The status service, to which instances report that they have started.
    Status,
    /// The service locator, used by instances and their clients.
    Locator,
}

/// A group of routes that share a port and a heading in the API reference.
struct Section {
    title: &'static str,
    port: Port,
    routes: Vec<Route>,
}

fn sections() -> Vec<Section> {
    let section = |title, port, routes| Section { title, port, routes };
    let bundles =
        [bundles::routes::routes(), bundles::uploads::routes(), instances::logs::routes()].concat();
    let purpose = "Returns this API reference as an OpenAPI document.";
    let description = Route::get(ANYONE, "/v2/openapi.json", openapi, purpose);
    let mut others = services::locator::license_routes();
    others.push(description.text("application/json"));

    vec![
        section("Projects", Port::Control, projects::routes::routes()),
        section("Previews", Port::Control, conduct_workloads::previews::routes::routes()),
        section("Specs and bundles", Port::Control, bundles),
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
        section("Autoscaling", Port::Control, automation::autoscaling::routes()),
        section(
            "Domains and floating IPs",
            Port::Control,
            [domains::routes::routes(), domains::failover::routes(), floating_ips::routes()]
                .concat(),
        ),
        section("Networks", Port::Control, services::network_routes::routes()),
        section("Schedules", Port::Control, automation::schedules::routes()),
        section(
            "Instances",
            Port::Control,
            [instances::usage::routes(), instances::sessions::routes()].concat(),
        ),
        section("Members and agents", Port::Control, nodes::members::routes()),
        section("Reboots", Port::Control, nodes::reboots::routes()),
        section("Failover drills", Port::Control, nodes::faults::routes()),
        section("Versions and upgrades", Port::Control, upgrades::routes::routes()),
        section("Events", Port::Control, conduct_observe::events::routes()),
        section("Access", Port::Control, conduct_access::tokens::routes()),
        section("CI login and single sign-on", Port::Control, conduct_access::oidc::routes()),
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
            [volumes::routes::routes(), volumes::bind_mounts::routes(), volumes::tar::routes()]
                .concat(),
        ),
        section("Snapshots", Port::Control, conduct_storage::snapshots::routes::routes()),
        section("Backups", Port::Control, backups::routes::routes()),
        section("Off-site backup", Port::Control, backups::offsite_routes::routes()),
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
            [console::page::routes(), console::overview::routes()].concat(),
        ),
        section("Other", Port::Control, others),
        section("Status service", Port::Status, instances::start_signal::routes()),
        section("Service locator", Port::Locator, services::locator::routes()),
    ]
}

/// Builds the HTTP router for a port. For compatibility with API version 1, paths under `/v2` also
/// work without that prefix.
pub(crate) fn router(port: Port, access: AccessRules) -> Router<App> {
    let access = Arc::new(access);
    let allow_anyone = from_fn_with_state((Arc::clone(&access), ANYONE), authorize);
    let mut router = match port {
        // Clients spell locator paths in many ways, so the handler parses them itself.
        Port::Locator => {
            Router::new().fallback(services::locator::handle_lookup.layer(allow_anyone))
        }
        Port::Status => Router::new().fallback(unknown_path.layer(allow_anyone)),
        // Repository names can have any number of path segments, which route patterns cannot
        // express.
        Port::Control => {
            let require_deploy_role =
                from_fn_with_state((Arc::clone(&access), Some(Role::Deploy)), authorize);
            let registry = images::registry::handle_request.layer(require_deploy_role);
            let unknown = unknown_path.layer(allow_anyone);
            Router::new().fallback(async move |State(app): State<App>, request: Request| {
                if images::registry::is_registry_path(request.uri().path()) {
                    images::registry::with_oci_errors(request, |request| {
                        registry.call(request, app)
                    })
                    .await
                } else {
                    unknown.call(request, app).await
                }
            })
        }
    };

    for section in sections() {
        // Instances may send their start signal to the status port or the locator port.
        let is_start_signal = port == Port::Locator && section.port == Port::Status;
        if section.port != port && !is_start_signal {
            continue;
        }
        for route in section.routes {
            let handler = route
                .handler()
                .layer(from_fn_with_state((Arc::clone(&access), route.role), authorize));
            if let Some(short) = route.path.strip_prefix("/v2") {
                router = router.route(short, handler.clone());
            }
            router = router.route(route.path, handler);
        }
    }

    router.layer(from_fn_with_state(Arc::clone(&access), allow_consoles)).layer(Extension(access))
}

async fn unknown_path() -> ApiError {
    ApiError::not_found("no such API endpoint")
}

const DESCRIPTION: &str = "Every node serves the control API (port 9005), the status service \
     (9007 and 9008) and the service locator (9008). Paths under `/v2` also work without that \
     prefix. The control API includes an OCI image registry, which requires the `deploy` role.\n\n\
     If a route lists a role, you need an access token with at least that role. From lowest to \
     highest, the roles are `view`, `logs`, `deploy` and `admin`. Send the token in an \
     `Authorization: Bearer` header, or as the password in HTTP Basic authentication.\n\n\
     Errors are human-readable `text/plain` messages, with a machine-readable code in the \
     `conduct-error` header.";

/// Generates the OpenAPI document from the route table.
fn document() -> Value {
    let mut paths = json!({});
    let mut schemas = SortedMap::new();
    for section in sections() {
        for route in section.routes {
            let mut operation = route.operation.json;
            operation["tags"] = json!([section.title]);
            let method = match route.method {
                // OpenAPI has no wildcard method.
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
    format!("{}\n", text.expect("a JSON value always serializes"))
}

async fn openapi() -> Response {
    static DOCUMENT: OnceLock<Bytes> = OnceLock::new();
    let document = DOCUMENT.get_or_init(|| document_text().into());
    ([(header::CONTENT_TYPE, "application/json")], document.clone()).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_page() -> String {
        let mut page = format!(
            "# HTTP API\n\n\
             This page is generated from the route table in `conduct-daemon`. Every node \
             serves the same reference as an OpenAPI document at `/v2/openapi.json`, and a \
             copy is stored next to this page.\n\n{DESCRIPTION}\n\n"
        );
        for Section { title, routes, .. } in sections() {
            page += &format!("## {title}\n\n");
            routes.iter().for_each(|route| page += &render_route(route));
        }
        format!("{}\n", page.trim_end())
    }

    fn render_route(route: &Route) -> String {
        let operation = &route.operation.json;
        let path = route.path.replace("{*", "{");
        let mut entry = format!("### `{} {path}`\n\n", route.method);
        entry += &format!("{}\n\n", text(&operation["description"]));
        if let Some(role) = route.role {
            entry += &format!("Role: `{role}`\n\n");
        }

        let parameters = operation["parameters"].as_array().expect("a list");
        if !parameters.is_empty() {
            entry += "| parameter | in | description |\n|---|---|---|\n";
            for parameter in parameters {
                let [name, location, description] =
                    ["name", "in", "description"].map(|key| text(&parameter[key]));
                entry += &format!("| `{name}` | {location} | {description} |\n");
            }
            entry.push('\n');
        }

        entry += "| status | response |\n|---|---|\n";
        let mut responses: Vec<_> =
            operation["responses"].as_object().into_iter().flatten().collect();
        responses.sort_by_key(|(status, _)| status.as_str());
        for (status, response) in responses {
            let contents = response["content"].as_object().into_iter().flatten();
            let contents: Vec<String> =
                contents.map(|(kind, body)| render_content(kind, body)).collect();
            let description = match contents.as_slice() {
                [] => text(&response["description"]),
                contents => contents.join(" or "),
            };
            entry += &format!("| {status} | {description} |\n");
        }
        entry + "\n"
    }

    /// Formats a body's schema name and media type for the API reference.
    fn render_content(kind: &str, body: &Value) -> String {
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

    /// Generates TypeScript declarations from the API schemas, used to type-check the console's
    /// scripts.
    fn console_types() -> String {
        fn typescript_type(schema: &Value) -> String {
            if let Some(path) = schema["$ref"].as_str() {
                return path.rsplit('/').next().unwrap().to_owned();
            }
            if let Some(cases) = schema["oneOf"].as_array() {
                return cases.iter().map(typescript_type).collect::<Vec<_>>().join(" | ");
            }
            if let Some(values) = schema["enum"].as_array() {
                return values.iter().map(Value::to_string).collect::<Vec<_>>().join(" | ");
            }

            let kinds =
                schema["type"].as_array().cloned().unwrap_or_else(|| vec![schema["type"].clone()]);
            let kinds =
                kinds.iter().map(|kind| match (kind.as_str(), schema["properties"].as_object()) {
                    (Some("integer"), _) => "number".to_owned(),
                    (Some("array"), _) => format!("Array<{}>", typescript_type(&schema["items"])),
                    (Some("object"), Some(fields)) => {
                        let fields = fields
                            .iter()
                            .map(|(name, field)| format!("{name:?}: {}", typescript_type(field)));
                        format!("{{ {} }}", fields.collect::<Vec<_>>().join("; "))
                    }
                    (Some("object"), None) => {
                        format!(
                            "Record<string, {}>",
                            typescript_type(&schema["additionalProperties"])
                        )
                    }
                    (kind, _) => kind.unwrap_or("unknown").to_owned(),
                });
            kinds.collect::<Vec<_>>().join(" | ")
        }

        let document = document();
        let schemas = document["components"]["schemas"].as_object().unwrap();
        let types = schemas
            .iter()
            .map(|(name, schema)| format!("  type {name} = {};\n", typescript_type(schema)));
        format!(
            "// Generated from the route table.\ndeclare namespace Api {{\n{}}}\n",
            types.collect::<String>()
        )
    }

    #[test]
    fn the_api_reference_is_up_to_date() {
        let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../../..");
        for (name, expected) in [
            ("docs/reference/api.md", render_page()),
            ("docs/reference/openapi.json", document_text()),
            ("crates/server/observe/console/api-types.d.ts", console_types()),
        ] {
            let path = format!("{dir}/{name}");
            if std::env::var("CONDUCT_REFERENCE").is_ok_and(|mode| mode == "write") {
                std::fs::write(&path, &expected).unwrap();
            }

            let found = std::fs::read_to_string(&path).unwrap_or_default();
            assert!(
                found == expected,
                "{name} is out of date; regenerate it with: \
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
    fn every_route_is_unique_and_documented() {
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
