//! Names of previews. The preview `pr-42` of `shop` is the project `shop~pr-42`, a name that no
//! ordinary project can have.

pub const SEPARATOR: char = '~';
pub const NAME_BYTES_MAX: usize = 32;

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
