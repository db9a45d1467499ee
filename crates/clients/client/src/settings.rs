//! Parses the `conduct` settings file, which specifies the cluster and its credentials.
//!
//! ```text
//! conductr {
//!   hosts = ["10.0.0.1", "10.0.0.2"]
//!   auth."10.0.0.1:9005" {
//!     enabled = true
//!     username = "me"
//!     password = "secret"
//!     server_ssl_verification_file = "/etc/ca.pem"
//!   }
//! }
//! ```

use std::io;
use std::path::{Path, PathBuf};

use conduct_hocon::{HoconError, Kind, Source, Value, nearest_name};

use crate::error::ClientError;
use crate::target::{Credentials, Scheme, Target};

const FILE_BYTES_MAX: u64 = 1024 * 1024;

const ENTRY_KEYS: [&str; 4] = ["enabled", "username", "password", "server_ssl_verification_file"];

#[derive(Debug, Clone, Default)]
pub struct Settings {
    pub hosts: Vec<String>,
    pub port: Option<u16>,
    pub scheme: Option<Scheme>,
    /// Registry mirror to use instead of Docker Hub.
    pub registry_mirror: Option<String>,
    /// Default registry for bundle names that don't specify one.
    pub bundle_registry: Option<String>,
    /// Warnings about settings that have no effect.
    pub warnings: Vec<String>,
    auth: Option<Value>,
    dir: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    #[error("could not read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{}", .0.render())]
    Syntax(HoconError),
    #[error("{file}: conductr.auth.{entry:?} is enabled but has no {missing}")]
    Incomplete { file: String, entry: String, missing: &'static str },
}

impl From<HoconError> for SettingsError {
    fn from(error: HoconError) -> SettingsError {
        SettingsError::Syntax(error)
    }
}

impl Settings {
    /// Reads a settings file. A missing file is treated as empty.
    pub fn read(path: &Path) -> Result<Settings, SettingsError> {
        let to_error = |source| SettingsError::Read { path: path.to_owned(), source };
        let bytes = match std::fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Settings::default()),
            Err(error) => return Err(to_error(error)),
            Ok(metadata) if metadata.len() > FILE_BYTES_MAX => {
                let message = format!("it has more than {FILE_BYTES_MAX} bytes");
                return Err(to_error(io::Error::other(message)));
            }
            Ok(_) => std::fs::read(path).map_err(to_error)?,
        };

        let name = path.display().to_string();
        let source = Source::from_bytes(&name, &bytes)?;
        let dir = path.parent().unwrap_or(Path::new(""));
        Settings::parse(&name, source.text(), dir)
    }

    /// Parses settings from HOCON text, resolving relative paths against `directory`.
    pub fn parse(name: &str, text: &str, dir: &Path) -> Result<Settings, SettingsError> {
        let value = conduct_hocon::parse_named(name, text)?;
        let at = |path| value.at(path).filter(|value| !value.is_null());
        let hosts = match at("conductr.hosts") {
            None => Vec::new(),
            Some(hosts) if matches!(hosts.kind(), Kind::String(_)) => {
                vec![hosts.as_str()?.to_owned()]
            }
            Some(hosts) => hosts.as_strings()?.into_iter().map(str::to_owned).collect(),
        };

        let port = at("conductr.port").map(|port| port.as_i64_in(1..=65_535));
        let port = port.transpose()?.and_then(|port| u16::try_from(port).ok());
        let scheme = match at("conductr.scheme") {
            None => None,
            Some(scheme) => {
                let parsed = scheme.as_str()?.parse::<Scheme>();
                Some(parsed.map_err(|_| scheme.type_error("http or https"))?)
            }
        };

        let auth = at("conductr.auth").cloned();
        let warnings = match &auth {
            Some(auth) => auth_warnings(name, auth)?,
            None => Vec::new(),
        };

        let text = |path| at(path).map(|value| value.as_str().map(str::to_owned)).transpose();
        Ok(Settings {
            hosts,
            port,
            scheme,
            registry_mirror: text("conductr.registry-mirror")?,
            bundle_registry: text("conductr.bundle-registry")?,
            warnings,
            auth,
            dir: dir.to_owned(),
        })
    }

    /// Looks up a node's credentials and CA file in the settings file, and adds them to `target`.
    /// Settings for `HOST:PORT` take precedence over settings for `HOST`.
    pub fn add_credentials(&self, target: &mut Target) -> Result<(), SettingsError> {
        let with_port = format!("{}:{}", target.host, target.port);
        let Some(auth) = &self.auth else {
            return Ok(());
        };
        // HOCON parses an unquoted address with dots as a nested path.
        let found = [with_port.as_str(), target.host.as_str()]
            .into_iter()
            .find_map(|key| Some((key, auth.get(key).or_else(|| auth.at(key))?)));
        let Some((key, entry)) = found else {
            return Ok(());
        };

        let text = |name| entry.get(name).map(Value::as_str).transpose();
        let enabled = entry.get("enabled").map(Value::as_bool).transpose()?;
        if enabled == Some(true) {
            let required = |name| {
                text(name)?.map(str::to_owned).ok_or_else(|| {
                    let file = entry.span().source().map(|source| source.name().to_owned());
                    SettingsError::Incomplete {
                        file: file.unwrap_or_default(),
                        entry: key.to_owned(),
                        missing: name,
                    }
                })
            };
            let username = required("username")?;
            let password = required("password")?;
            target.credentials = Some(Credentials { username, password });
            // A password is never sent in the clear.
            target.scheme = Scheme::Https;
        }

        let ca_file = text("server_ssl_verification_file")?;
        target.ca_file = ca_file.map(|file| self.dir.join(file));
        Ok(())
    }
}

/// Returns the value of an environment variable, treating an empty value as unset.
pub fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Reads another tool's configuration file. Returns `None` if it does not exist.
pub(crate) fn read_if_exists(path: &Path) -> Result<Option<String>, ClientError> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(ClientError::File { path: path.to_owned(), action: "read", source }),
    }
}

/// Returns warnings for misspelled or misplaced keys in the `auth` section of the settings file.
/// Older documentation shows credentials directly under `auth`, where they never had any effect.
fn auth_warnings(name: &str, auth: &Value) -> Result<Vec<String>, SettingsError> {
    let mut warnings = Vec::new();
    for entry in auth.as_object()?.entries() {
        let key = entry.key;
        if !matches!(entry.value.kind(), Kind::Object(_)) {
            warnings.push(format!(
                "{name}: conductr.auth.{key} is ignored; nest it under a host: \
                 conductr.auth.\"HOST:PORT\".{key}"
            ));
            continue;
        }

        for inner in entry.value.as_object()?.keys() {
            if let Some(suggestion) = nearest_name(inner, ENTRY_KEYS).filter(|near| *near != inner)
            {
                warnings.push(format!(
                    "{name}: unknown key {inner} of conductr.auth.{key:?}, did you mean {suggestion}?"
                ));
            }
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Settings, SettingsError> {
        Settings::parse("settings.conf", text, Path::new("/etc"))
    }

    fn target(text: &str, host: &str) -> Result<Target, SettingsError> {
        let mut target = Target::new(host).expect("a host");
        parse(text)?.add_credentials(&mut target)?;
        Ok(target)
    }

    #[test]
    fn the_entry_with_the_port_wins() {
        let text = r#"conductr.auth {
            "10.0.0.1:9005" { enabled = true, username = a, password = b }
            "10.0.0.1" { enabled = true, username = c, password = d }
            "[::1]" { server_ssl_verification_file = ca.pem }
            10.0.0.9 { enabled = true, username = e, password = f }
        }"#;
        let name = |host| {
            let target = target(text, host).expect("valid settings");
            assert_eq!(target.credentials.is_some(), target.scheme == Scheme::Https);
            target.credentials.map(|credentials| credentials.username)
        };

        assert_eq!(name("10.0.0.1").as_deref(), Some("a"));
        assert_eq!(name("10.0.0.1:80").as_deref(), Some("c"));
        assert_eq!(name("10.0.0.9").as_deref(), Some("e"));
        assert_eq!(name("10.0.0.2"), None);
        let ipv6 = target(text, "[::1]").expect("valid settings");
        assert_eq!(ipv6.ca_file, Some(PathBuf::from("/etc/ca.pem")));
    }

    #[test]
    fn only_enabled_entries_require_a_password() {
        let off = r#"conductr.auth."a" { enabled = false, username = x }"#;
        assert_eq!(target(off, "a").expect("valid settings"), Target::new("a").expect("a host"));
        let on = r#"conductr.auth."a" { enabled = true, username = x }"#;
        let error = target(on, "a").expect_err("no password").to_string();
        assert_eq!(error, "settings.conf: conductr.auth.\"a\" is enabled but has no password");
        let wrong = r#"conductr.auth."a" { enabled = perhaps }"#;
        assert!(matches!(target(wrong, "a"), Err(SettingsError::Syntax(_))));
    }

    #[test]
    fn keys_without_effect_cause_a_warning() {
        let text = r#"conductr.auth { enabled = true, "a" { usrname = x, password = y } }"#;
        let warnings = parse(text).expect("valid settings").warnings;
        assert_eq!(warnings.len(), 2);
        assert!(warnings[0].contains("nest it under a host"), "{warnings:?}");
        assert!(warnings[1].contains("did you mean username?"), "{warnings:?}");
    }

    #[test]
    fn hosts_can_be_a_string_or_a_list() {
        let hosts = |text| parse(text).map(|settings| settings.hosts).expect("valid settings");
        assert_eq!(hosts("conductr.hosts = a"), ["a"]);
        assert_eq!(hosts("conductr.hosts = [a, \"b:1\"]"), ["a", "b:1"]);
        assert!(hosts("").is_empty());
        let settings = parse("conductr { port = 80, scheme = https }").expect("valid settings");
        assert_eq!((settings.port, settings.scheme), (Some(80), Some(Scheme::Https)));
        assert!(parse("conductr.port = 0").is_err());
        assert!(parse("conductr.scheme = ftp").is_err());
        assert!(parse("conductr { ").is_err());
    }

    #[test]
    fn a_password_is_never_printed() {
        let text = r#"conductr.auth."a" { enabled = true, username = me, password = canary }"#;
        let target = target(text, "a").expect("valid settings");
        assert!(!format!("{target:?}").contains("canary"));
    }

    #[test]
    fn a_missing_file_yields_default_settings() {
        let settings =
            Settings::read(Path::new("/nowhere/settings.conf")).expect("default settings");
        assert!(settings.hosts.is_empty() && settings.auth.is_none());
    }
}
