//! A real Prometheus.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use crate::{Addresses, eventually, holds, http};

/// It ends when it is dropped.
#[derive(Debug)]
pub struct Prometheus {
    server: Child,
    addresses: Addresses,
    _folder: TempDir,
}

impl Prometheus {
    pub fn start(configuration: &str) -> Prometheus {
        let (addresses, folder) = (Addresses::reserve(), tempfile::tempdir().expect("a folder"));
        std::fs::write(folder.path().join("prometheus.yml"), configuration).expect("a file");
        let mut server = Command::new("prometheus");
        server.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        server
            .arg(format!("--web.listen-address={}:9090", addresses.ip(1)))
            .current_dir(folder.path());
        let server =
            server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("prometheus starts");
        let prometheus = Prometheus { server, addresses, _folder: folder };
        eventually("Prometheus is ready", || {
            let status = http::request(prometheus.address(), "GET", "/-/ready", &[], b"")?.status;
            holds(status == 200, status)
        });
        prometheus
    }

    pub fn address(&self) -> SocketAddr {
        (self.addresses.ip(1), 9090).into()
    }

    /// The results of an instant query.
    pub fn query(&self, query: &str) -> Result<Vec<Value>, String> {
        let form: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let response =
            http::request(self.address(), "GET", &format!("/api/v1/query?query={form}"), &[], b"")?;
        response.json()["data"]["result"].as_array().cloned().ok_or_else(|| response.text())
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // Errors mean that it has ended already.
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}
