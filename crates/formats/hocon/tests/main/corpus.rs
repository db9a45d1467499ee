//! Real descriptors and settings. For each `.conf` file, a `.json` file has the expected value.
//! `CONDUCT_REFERENCE=write` writes these files.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value as Json;

#[test]
fn real_files_have_the_expected_values() {
    let write = std::env::var("CONDUCT_REFERENCE").is_ok_and(|it| it == "write");
    for (file, text) in corpus() {
        let value = conduct_hocon::parse_named(&file, &text);
        let value = value.unwrap_or_else(|error| panic!("{}", error.render())).to_json();
        let expected = folder().join(file).with_extension("json");
        if write {
            let text = serde_json::to_string_pretty(&value).expect("JSON can be written") + "\n";
            fs::write(&expected, text).expect("the folder can be written");
        }
        let text = fs::read_to_string(&expected).expect("a .json file for each .conf file");
        let known: Json = serde_json::from_str(&text).expect("it is JSON");
        assert_eq!(value, known, "{}", expected.display());
    }
}

#[test]
fn real_files_have_the_same_value_after_printing_and_parsing() {
    for (file, text) in corpus() {
        let value = conduct_hocon::parse_named(&file, &text).unwrap();
        let printed = value.to_hocon();
        let again = conduct_hocon::parse_named(&file, &printed).unwrap();
        assert_eq!(again.to_json(), value.to_json(), "{file}:\n{printed}");
    }
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/corpus")
}

/// Names and texts of the files.
pub(crate) fn corpus() -> Vec<(String, String)> {
    let entries = fs::read_dir(folder()).expect("the folder exists");
    let paths = entries.map(|entry| entry.expect("the folder can be read").path());
    let mut files: Vec<(String, String)> = paths
        .filter(|path| path.extension().is_some_and(|it| it == "conf"))
        .map(|path| {
            let name = path.file_name().expect("a file has a name").to_string_lossy().into_owned();
            (name, fs::read_to_string(path).expect("a descriptor is text"))
        })
        .collect();
    files.sort();
    assert!(files.len() >= 12, "the corpus is not complete");
    files
}
