//! Common client actions: running commands, and creating tokens and secrets.

use serde_json::Value;

use crate::http::{self, Connection, Response};
use crate::{Bundle, Node, Ran, eventually, run};

pub const WITH_LOGIN: &[&str] = &["conduct.control.anonymous=off"];

/// Creates an access token. Returns the value of the header `Authorization` for it.
pub fn create_token(node: &Node, name: &str, role: &str, more: &str) -> String {
    let body = format!("{{\"name\": \"{name}\", \"role\": \"{role}\"{more}}}");
    let json = [("Content-Type", "application/json")];
    let response = eventually("the node accepts changes", || {
        let response = node.request("POST", "/v2/tokens", &json, body.as_bytes())?;
        if response.status == 503 { Err(response.text()) } else { Ok(response) }
    });
    assert_eq!(response.status, 200, "{}", response.text());
    let login = response.json()["login"].as_str().expect("a login").to_owned();
    format!("Bearer {}", login.split('@').next().expect("a token"))
}

/// Sends a request with this value of `Authorization`, and reads only the head of the response.
pub fn ask(node: &Node, method: &str, path: &str, authorization: Option<&str>) -> Response {
    let headers = authorization.map(|value| ("Authorization", value));
    let headers: Vec<(&str, &str)> = headers.into_iter().collect();
    let mut connection = Connection::open(node.control()).expect("a connection");
    connection.request(method, path, &headers, b"").expect("sent");
    connection.head().expect("a response")
}

pub fn conduct(node: &Node, line: &str) -> Ran {
    run(&mut node.conduct(&line.split(' ').collect::<Vec<_>>()))
}

pub fn json(node: &Node, line: &str) -> Value {
    serde_json::from_str(conduct(node, &format!("{line} --output json")).ok()).expect("JSON")
}

pub fn set_secret(node: &Node, name: &str, value: &str) {
    let set = node.request("PUT", &format!("/v2/secrets/{name}"), &[], value.as_bytes());
    let set = set.expect("a response");
    assert_eq!(set.status, 200, "{}", set.text());
}

/// Somebody with a login at a node.
pub struct Person<'a>(&'a Node, String);

impl<'a> Person<'a> {
    pub fn admin(node: &'a Node) -> Person<'a> {
        Person(node, node.login().expect("credentials").to_owned())
    }

    /// A team that can run process bundles, which use the host network.
    pub fn team(node: &'a Node, name: &str, scopes: &[&str]) -> Person<'a> {
        Person::scoped(node, name, &[scopes, &["network:host"]].concat())
    }

    pub fn scoped(node: &'a Node, name: &str, scopes: &[&str]) -> Person<'a> {
        let line =
            format!("token create {name} --role deploy --scope {}", scopes.join(" --scope "));
        Person(node, Person::admin(node).conduct(&line).ok().trim().to_owned())
    }

    pub fn conduct(&self, line: &str) -> Ran {
        let words: Vec<&str> = line.split(' ').collect();
        run(self.0.conduct(&words).env("CONDUCT_TOKEN", &self.1))
    }

    pub fn load(&self, bundle: &Bundle) -> Ran {
        self.conduct(&format!("load -q {}", bundle.archive().display()))
    }

    #[track_caller]
    pub fn start(&self, bundle: &Bundle) -> String {
        let id = self.load(bundle).ok().trim().to_owned();
        self.conduct(&format!("run {id} --no-wait")).ok();
        id
    }

    pub fn bearer(&self) -> String {
        format!("Bearer {}", self.1.split('@').next().expect("a token"))
    }

    pub fn ask(&self, node: &Node, method: &str, path: &str, body: &str) -> Response {
        let token = self.bearer();
        let headers = [
            ("Authorization", token.as_str()),
            ("Content-Type", "application/json"),
            ("Accept", "application/hocon, application/json"),
            ("Conduct-Console", "a key of sixteen bytes"),
        ];
        http::request(node.control(), method, path, &headers, body.as_bytes()).expect("a response")
    }
}
