//! Programs of the system that tests need.

/// Whether `CONDUCT_WITHOUT_TOOLS` names this tool: then tests that need it are skipped.
pub fn without(tool: &str) -> bool {
    let without = std::env::var("CONDUCT_WITHOUT_TOOLS").unwrap_or_default();
    without.split([',', ' ']).any(|name| name == tool)
}

/// Whether a test can use a tool.
#[track_caller]
pub fn have(tool: &str, package: &str) -> bool {
    if without(tool) {
        return false;
    }
    let found = std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|folder| folder.join(tool).is_file()));
    assert!(
        found,
        "this test needs {tool}: apt-get install {package}, or set CONDUCT_WITHOUT_TOOLS={tool}"
    );
    true
}
