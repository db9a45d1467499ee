//! Reads the audit log of a node.
#![allow(clippy::unwrap_used, reason = "test helpers")]

use std::fs;

use serde_json::Value;

use crate::client::conduct;
use crate::{Node, eventually};

pub fn entries(node: &Node, options: &str) -> Vec<Value> {
    let ran = conduct(node, format!("cluster audit -o json {options}").trim_end());
    ran.ok().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Waits for an entry whose fields begin with these texts.
#[track_caller]
pub fn wait_entry(node: &Node, fields: &[(&str, &str)]) -> Value {
    let is_wanted = |entry: &&Value| {
        fields
            .iter()
            .all(|(name, text)| entry[name].as_str().is_some_and(|it| it.starts_with(text)))
    };
    eventually(&format!("the audit log has {fields:?}"), || {
        let all = entries(node, "");
        all.iter().find(is_wanted).cloned().ok_or_else(|| Value::from(all.clone()).to_string())
    })
}

/// The file of a node's audit log that contains a text.
pub fn file_with(node: &Node, text: &str) -> Option<std::path::PathBuf> {
    let mut files = fs::read_dir(node.folder().join("audit")).ok()?.map(|it| it.unwrap().path());
    files.find(|file| fs::read_to_string(file).unwrap().contains(text))
}
