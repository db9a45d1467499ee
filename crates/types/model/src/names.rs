//! Names of things in a cluster.
//!
//! They end up in paths, in the environment, in the configuration of a proxy and on command lines, so
//! no name contains what would be syntax there.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WordError {
    #[error("{what} cannot be empty")]
    Empty { what: &'static str },
    #[error("{what} has at most {max} bytes, this has {count}")]
    Long { what: &'static str, max: usize, count: usize },
    #[error("{what} cannot hold {found:?}")]
    Character { what: &'static str, found: char },
    /// A dash would make it an option, a dot a hidden file.
    #[error("{what} cannot begin with {found:?}")]
    Start { what: &'static str, found: char },
    #[error("{what} cannot be {found:?}, which has another meaning there")]
    Reserved { what: &'static str, found: String },
}

/// Defines a text that is checked once.
macro_rules! text_type {
    ($(#[$attribute:meta])* $name:ident, $error:ty, $check:expr) => {
        $(#[$attribute])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[derive(serde::Serialize, serde::Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(String);

        impl TryFrom<String> for $name {
            type Error = $error;

            fn try_from(text: String) -> Result<$name, $error> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.0
            }
        }

        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = $error;

            fn from_str(text: &str) -> Result<$name, $error> {
                let check: fn(&str) -> Result<(), $error> = $check;
                check(text).map(|()| $name(text.to_owned()))
            }
        }

        /// Lets a map of names be searched by text.
        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}
pub(crate) use text_type;

/// Defines a name: its kind for messages, its length, its characters, the first of them, and words
/// that it cannot be.
macro_rules! name_type {
    ($(#[$attribute:meta])* $name:ident, $what:literal, $bytes_max:literal, $may_hold:expr, $may_begin:expr, $reserved:expr) => {
        text_type!($(#[$attribute])* $name, WordError, |text| {
            let may_hold: fn(char) -> bool = $may_hold;
            let may_begin: fn(char) -> bool = $may_begin;
            let reserved: &[&str] = &$reserved;
            let (what, count) = ($what, text.len());
            let Some(first) = text.chars().next() else {
                return Err(WordError::Empty { what });
            };
            if count > $bytes_max {
                return Err(WordError::Long { what, max: $bytes_max, count });
            }
            if let Some(found) = text.chars().find(|c| !may_hold(*c)) {
                return Err(WordError::Character { what, found });
            }
            if !may_begin(first) {
                return Err(WordError::Start { what, found: first });
            }
            if reserved.contains(&text) {
                return Err(WordError::Reserved { what, found: text.to_owned() });
            }
            Ok(())
        });
    };
}

fn in_label(c: char) -> bool {
    c.is_alphanumeric() || "-_.+~@".contains(c)
}

fn in_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_.".contains(c)
}

fn in_variable(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

fn begins_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

name_type!(
    /// Shared by all releases of a bundle.
    BundleName, "a bundle's name", 128, in_label, begins_word, []
);
name_type!(
    /// The version of the descriptor's format.
    FormatVersion, "a version", 64, in_label, begins_word, []
);
name_type!(
    /// Bundles with equal ones may replace each other.
    CompatibilityVersion, "a compatibility version", 128, in_label, begins_word, []
);
name_type!(
    /// Tells releases apart, as in `name:tag`.
    Tag, "a tag", 128, in_label, begins_word, []
);
name_type!(
    /// Also the folder with the component's files.
    ComponentName, "a component's name", 128, in_label, begins_word, []
);
name_type!(EndpointName, "an endpoint's name", 64, in_word, begins_word, []);
name_type!(
    /// The service locator finds an endpoint by it. There it is a segment of a path, beside segments
    /// of the locator's own.
    ServiceName, "a service name", 64, |c| in_word(c) || c == '~', begins_word,
    ["services", "service-hosts", "v1", "v2"]
);
name_type!(Hostname, "a host name", 63, in_word, begins_word, ["localhost"]);
name_type!(VolumeName, "a volume's name", 128, in_word, begins_word, []);
name_type!(
    /// The name of a secret within its system, or of its file.
    SecretName, "a secret's name", 64, in_word, begins_word, []
);
name_type!(
    /// The name of an environment variable.
    EnvName, "the name of a variable", 128, in_variable,
    |c| c.is_ascii_alphabetic() || c == '_', []
);
name_type!(SystemName, "a name", 128, |c| in_label(c) || c == ':', |_| true, []);
name_type!(
    /// A kind of node that a bundle asks for, such as `web`.
    Role, "a role", 64, in_word, |_| true, []
);

impl EndpointName {
    /// The beginning of the endpoint's variables: `akka-remote` has `AKKA_REMOTE_HOST` and others.
    /// Different names may share it.
    pub fn env_prefix(&self) -> String {
        as_variable(self.as_str())
    }
}

impl VolumeName {
    /// The variable with the path of the volume: `CONDUCT_VOLUME_DB_DATA` for `db-data`.
    pub fn variable(&self) -> String {
        format!("CONDUCT_VOLUME_{}", as_variable(self.as_str()))
    }
}

fn as_variable(name: &str) -> String {
    name.chars().map(|c| if in_variable(c) { c.to_ascii_uppercase() } else { '_' }).collect()
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MountPointError {
    #[error("a mount point is an absolute path such as /var/lib/data")]
    Relative,
    #[error("a mount point cannot have empty parts, . or ..")]
    Part,
    #[error("a mount point cannot hold {0:?}")]
    Character(char),
    #[error("a mount point has at most 1024 characters, this has {0}")]
    Long(usize),
}

text_type!(
    /// Where a volume appears in an instance.
    MountPoint, MountPointError, |text| {
        let Some(path) = text.strip_prefix('/').filter(|path| !path.is_empty()) else {
            return Err(MountPointError::Relative);
        };
        if text.len() > 1024 {
            return Err(MountPointError::Long(text.len()));
        }
        // Without the separators of mount options.
        let may_hold = |c: char| c.is_alphanumeric() || "/-_.+~@ =()[]".contains(c);
        if let Some(found) = text.chars().find(|c| !may_hold(*c)) {
            return Err(MountPointError::Character(found));
        }
        let path = path.strip_suffix('/').unwrap_or(path);
        if path.split('/').any(|part| ["", ".", ".."].contains(&part)) {
            return Err(MountPointError::Part);
        }
        Ok(())
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_is_syntax_elsewhere_is_a_name() {
        for text in ["a b", "a/b", "a\nb", "a{b", "a\"b", "a'b", "$a", "a;b", "a\\b", "a`b", "a#b"]
        {
            assert!(text.parse::<BundleName>().is_err(), "{text:?}");
            assert!(text.parse::<EndpointName>().is_err(), "{text:?}");
            assert!(text.parse::<ServiceName>().is_err(), "{text:?}");
            assert!(text.parse::<EnvName>().is_err(), "{text:?}");
        }
        for text in ["", "-rf", ".hidden", ".."] {
            assert!(text.parse::<ComponentName>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_refusal_says_what_and_why() {
        let refused = |text: &str| text.parse::<EndpointName>().unwrap_err().to_string();
        assert_eq!(refused("we b"), "an endpoint's name cannot hold ' '");
        assert_eq!(refused("-web"), "an endpoint's name cannot begin with '-'");
        assert_eq!(refused(""), "an endpoint's name cannot be empty");
        assert_eq!(
            refused(&"x".repeat(65)),
            "an endpoint's name has at most 64 bytes, this has 65"
        );
        assert_eq!(
            "v2".parse::<ServiceName>().unwrap_err().to_string(),
            "a service name cannot be \"v2\", which has another meaning there"
        );
    }

    #[test]
    fn an_endpoint_names_its_variables() {
        let prefix = |text: &str| text.parse::<EndpointName>().unwrap().env_prefix();
        assert_eq!(prefix("akka-remote"), "AKKA_REMOTE");
        assert_eq!(prefix("cp-kafka-tcp-9092"), "CP_KAFKA_TCP_9092");
        assert_eq!(prefix("a.b"), "A_B");
    }

    #[test]
    fn a_mount_point_is_an_absolute_path_and_nothing_more() {
        assert!("/var/lib/x".parse::<MountPoint>().is_ok());
        for text in ["", "/", "var", "/a/../b", "/a//b", "/a:ro", "/a,b", "/a\n"] {
            assert!(text.parse::<MountPoint>().is_err(), "{text:?}");
        }
    }
}
