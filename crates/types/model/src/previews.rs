//! Names of previews. The preview `pr-42` of `shop` is the project `shop~pr-42`, a name that no
//! ordinary project can have.

pub const SEPARATOR: char = '~';
pub const NAME_BYTES_MAX: usize = 32;
const TEST_PREFIX: &str = "cluster-test-";

/// Why a preview gets no more of a node's disk space or ports.
pub const RESERVED: &str = "reserved for production; remove unused previews";

/// The limits of an instance in a preview, unless its Compose file sets others.
pub const INSTANCE_DEFAULT: crate::Resources =
    crate::Resources { cpu_millis: 0, memory_bytes: 1 << 30, disk_bytes: 10 << 30 };

/// Returns whether `name` is valid for a preview. It becomes a DNS label, in which `--` is reserved
/// for appending the parent project.
pub fn is_name(name: &str) -> bool {
    let is_word = |word: &str| {
        !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit())
    };
    name.len() <= NAME_BYTES_MAX && name.split('-').all(is_word)
}

pub fn project_name(parent: &str, name: &str) -> String {
    format!("{parent}{SEPARATOR}{name}")
}

/// Returns the parent project and the preview's own name, or `None` for an ordinary project.
pub fn split(project: &str) -> Option<(&str, &str)> {
    project.split_once(SEPARATOR).filter(|(_, name)| is_name(name))
}

pub fn is_preview(project: &str) -> bool {
    split(project).is_some()
}

/// Returns the preview that a name of the form `PROJECT` or `PROJECT/…` belongs to, if any.
pub fn owner_of(name: &str) -> Option<&str> {
    name.split('/').next().filter(|project| is_preview(project))
}

/// Returns whether `host` is `domain` or one of its subdomains.
pub fn is_in_domain(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain).is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
}

/// Returns the name of the project that a run of `conduct cluster test` deploys.
pub fn test_project_name(run: u64) -> String {
    format!("{TEST_PREFIX}{run:016x}")
}

/// Returns whether `conduct cluster test` deployed `project`. It is removed like a preview.
pub fn is_test_project(project: &str) -> bool {
    let run = project.strip_prefix(TEST_PREFIX).and_then(|run| u64::from_str_radix(run, 16).ok());
    run.is_some_and(|run| test_project_name(run) == project)
}

/// Returns whether the cluster deletes `project` with all its data when it expires.
pub fn is_temporary(project: &str) -> bool {
    is_preview(project) || is_test_project(project)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_only_resembles_a_test_project_is_not_temporary() {
        assert!(is_temporary(&test_project_name(7)));
        for name in ["cluster-test", "cluster-test-20270109", "cluster-test-+00000000000000f"] {
            assert!(!is_temporary(name), "{name}");
        }
    }
}
