//! Runs a real Gitea server on loopback, as a Git host and OIDC provider.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{eventually, free_port, holds, http, run_process};

/// [`Gitea::USER`] and [`Gitea::PASSWORD`] as an `Authorization` header.
const AUTHORIZATION: &str = "Basic YWRhOmNvcnJlY3QtaG9yc2UtMQ==";

/// A Gitea server with one administrator. It is killed on drop.
pub struct Gitea {
    child: Child,
    address: SocketAddr,
    _dir: TempDir,
}

impl Gitea {
    pub const USER: &str = "ada";
    pub const PASSWORD: &str = "correct-horse-1";
    pub const EMAIL: &str = "ada@example.com";

    pub fn start() -> Gitea {
        let dir = tempfile::tempdir().expect("a directory");
        let address = free_port();
        let settings = format!(
            "I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true\n\
             [server]\nHTTP_ADDR = {}\nHTTP_PORT = {}\nROOT_URL = http://{address}/\n\
             DISABLE_SSH = true\nOFFLINE_MODE = true\n\
             [database]\nDB_TYPE = sqlite3\nSQLITE_JOURNAL_MODE = WAL\nSQLITE_TIMEOUT = 20000\n\
             [security]\nINSTALL_LOCK = true\nPASSWORD_HASH_ALGO = pbkdf2_v1\n\
             [cron.update_checker]\nENABLED = false\n\
             [log]\nLEVEL = Warn\n",
            address.ip(),
            address.port()
        );
        fs::write(dir.path().join("app.ini"), settings).expect("a file");

        run_process(command(dir.path()).arg("migrate")).ok();
        run_process(
            command(dir.path())
                .args(["admin", "user", "create", "--admin", "--must-change-password=false"])
                .args(["--username", Gitea::USER, "--password", Gitea::PASSWORD])
                .args(["--email", Gitea::EMAIL]),
        )
        .ok();

        let child = command(dir.path()).arg("web").stdin(Stdio::null()).spawn();
        let gitea = Gitea { child: child.expect("gitea is installed"), address, _dir: dir };
        eventually("Gitea responds", || {
            let response = http::request(address, "GET", "/api/healthz", &[], b"")?;
            holds(response.status == 200, response.text())
        });
        gitea
    }

    /// Returns the base URL, without a trailing slash.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Calls a path below `/api/v1` as the administrator, and panics unless it succeeds. `Null`
    /// stands for an empty body.
    #[track_caller]
    pub fn api(&self, method: &str, path: &str, body: &Value) -> Value {
        let headers = [
            ("Authorization", AUTHORIZATION),
            ("Content-Type", "application/json"),
            ("Connection", "close"),
        ];
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let path = format!("/api/v1{path}");
        let response = http::request(self.address, method, &path, &headers, body.as_bytes());
        let response = response.expect("Gitea responds");
        assert_eq!(response.status / 100, 2, "{method} {path}: {}", response.text());
        if response.body.is_empty() { Value::Null } else { response.json() }
    }

    /// Registers an OAuth application, and returns its client ID and secret.
    pub fn oauth_app(&self, redirect_uris: &[&str]) -> (String, String) {
        let app =
            json!({"name": "conduct", "redirect_uris": redirect_uris, "confidential_client": true});
        let app = self.api("POST", "/user/applications/oauth2", &app);
        let field = |name: &str| app[name].as_str().expect("a string").to_owned();
        (field("client_id"), field("client_secret"))
    }
}

fn command(dir: &Path) -> Command {
    let mut command = Command::new("gitea");
    command.arg("--work-path").arg(dir).arg("--config").arg(dir.join("app.ini"));
    command.current_dir(dir).env("HOME", dir);
    command
}

impl Drop for Gitea {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
