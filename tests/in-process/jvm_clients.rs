//! What ConductR's JVM libraries assume about responses, beyond HTTP and the API's documentation.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use conduct_tests::{Bundle, Node, eventually, holds};
use serde_json::Value;

use crate::harness::Cluster;

/// Returns a response as it was sent. The harness's client would convert header names to lowercase.
fn get_raw(to: SocketAddr, path: &str) -> String {
    let mut socket = TcpStream::connect(to).unwrap();
    write!(socket, "GET {path} HTTP/1.1\r\nHost: {to}\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    response
}

fn run_hello(cluster: &Cluster) {
    let id = cluster.load(0, &Bundle::web(cluster.dir(), "hello"));
    cluster.run(0, &id, 1);
}

#[test]
fn header_names_are_canonical_because_the_client_compares_them_case_sensitively() {
    let cluster = Cluster::start(1);
    run_hello(&cluster);

    let lookup = eventually("the service is found", || {
        let response = get_raw(cluster[0].locator(), "/services/hello");
        holds(response.starts_with("HTTP/1.1 307"), &response).map(|()| response)
    });
    assert!(lookup.contains("\r\nLocation: http://"), "{lookup}");
    let cache_control = lookup.lines().find(|line| line.starts_with("Cache-Control: "));
    assert!(cache_control.is_some_and(|line| line.contains("max-age=")), "{lookup}");

    let bundles = get_raw(cluster[0].control(), "/v2/bundles");
    assert!(bundles.contains("\r\nContent-Type: application/json\r\n"), "{bundles}");
}

#[derive(Clone, Copy, Debug)]
enum Type {
    String,
    Boolean,
    Int,
    Long,
    Double,
    List,
    Hex,
    /// The client parses only UTC with milliseconds.
    Date,
}

#[track_caller]
fn check_fields(node: &Node, path: &str, fields: &[(&str, Type)]) {
    let json = node.json(path).unwrap();
    for (pointer, expected) in fields {
        let value = json.pointer(pointer).unwrap_or(&Value::Null);
        let text = value.as_str().unwrap_or_default();
        let is_valid = match expected {
            Type::String => value.is_string(),
            Type::Boolean => value.is_boolean(),
            Type::Int => value.as_i64().is_some_and(|number| i32::try_from(number).is_ok()),
            Type::Long => value.is_i64(),
            Type::Double => value.is_number(),
            Type::List => value.is_array(),
            Type::Hex => text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()),
            Type::Date => text.len() == 24 && &text[19..20] == "." && text.ends_with('Z'),
        };
        assert!(is_valid, "{path}: {pointer} is not {expected:?} in {json}");
    }
}

#[test]
fn responses_have_the_fields_and_types_that_the_control_client_requires() {
    let cluster = Cluster::start(1);
    run_hello(&cluster);
    let node = &cluster[0];

    let bundle = [
        ("/0/bundleId", Type::String),
        ("/0/bundleDigest", Type::Hex),
        ("/0/hasError", Type::Boolean),
        ("/0/attributes/system", Type::String),
        ("/0/attributes/systemVersion", Type::String),
        ("/0/attributes/compatibilityVersion", Type::String),
        ("/0/attributes/bundleName", Type::String),
        ("/0/attributes/nrOfCpus", Type::Double),
        ("/0/attributes/memory", Type::Long),
        ("/0/attributes/diskSpace", Type::Long),
        ("/0/attributes/roles", Type::List),
        ("/0/bundleConfig/endpoints/web/bindProtocol", Type::String),
        ("/0/bundleScale/scale", Type::Int),
        ("/0/bundleExecutions/0/host", Type::String),
        ("/0/bundleExecutions/0/isStarted", Type::Boolean),
        ("/0/bundleExecutions/0/endpoints/web/bindPort", Type::Int),
        ("/0/bundleExecutions/0/endpoints/web/hostPort", Type::Int),
        ("/0/bundleInstallations/0/bundleFile", Type::String),
        ("/0/bundleInstallations/0/uniqueAddress/uid", Type::Int),
    ];
    check_fields(node, "/v2/bundles", &bundle);

    let event = [
        ("/0/timestamp", Type::Date),
        ("/0/event", Type::String),
        ("/0/description", Type::String),
    ];
    check_fields(node, "/v2/bundles/hello/events?count=10", &event);

    let members = [
        ("/selfNode/uid", Type::Int),
        ("/members/0/node/uid", Type::Int),
        ("/members/0/status", Type::String),
        ("/members/0/roles", Type::List),
        ("/unreachable", Type::List),
    ];
    check_fields(node, "/v2/members", &members);

    let member = [
        ("/node/address", Type::String),
        ("/isUnreachableFrom", Type::List),
        ("/detectedUnreachable", Type::List),
    ];
    let path = format!("/v2/members/akka.tcp%3A%2F%2Fconductr%40{}%3A9004", node.ip());
    check_fields(node, &path, &member);
}
