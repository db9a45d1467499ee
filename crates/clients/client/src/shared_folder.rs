//! The folder in which `conduct` and `sandbox` keep what both of them read.

use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// `~/.conductr`, unless a variable names another folder.
pub fn settings_folder() -> PathBuf {
    let home = || std::env::home_dir().unwrap_or_default().join(".conductr");
    folder_from("CONDUCTR_CLI_SETTINGS_DIR").unwrap_or_else(home)
}

fn folder_from(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// The sandbox that was started last. `sandbox` writes this file, and `conduct` uses the nodes in it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RunningSandbox {
    pub name: String,
    pub folder: PathBuf,
    /// The control APIs of its nodes, as `HOST:PORT`.
    pub hosts: Vec<String>,
    /// Where requests from outside reach bundles.
    pub ingress: Option<String>,
}

impl RunningSandbox {
    pub fn path() -> PathBuf {
        let folder = folder_from("CONDUCTR_CLI_TMP_DIR");
        folder.unwrap_or_else(|| settings_folder().join("tmp")).join("sandbox.json")
    }

    /// Nothing when no sandbox runs.
    pub fn read() -> io::Result<Option<RunningSandbox>> {
        match std::fs::read(RunningSandbox::path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => Ok(Some(serde_json::from_slice(&text?)?)),
        }
    }
}
