//! Logins to registries. They are stored where Docker stores them, so one login serves all tools.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::error::ClientError;
use crate::plugins;
use crate::registry::{HUB, IDENTITY_TOKEN_USER, registry_name};
use crate::settings::{read_if_exists, variable};
use crate::target::Credentials;

/// Docker's `config.json`, and the credential helpers that it names.
pub struct RegistryLogins {
    path: PathBuf,
    /// The whole file, so that writing keeps the settings of other programs.
    config: Value,
}

impl std::fmt::Debug for RegistryLogins {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RegistryLogins").field("path", &self.path).finish_non_exhaustive()
    }
}

impl RegistryLogins {
    pub fn read() -> Result<RegistryLogins, ClientError> {
        let usual = || std::env::home_dir().unwrap_or_default().join(".docker");
        let path = variable("DOCKER_CONFIG").map_or_else(usual, PathBuf::from).join("config.json");
        let text = read_if_exists(&path)?.filter(|text| !text.trim().is_empty());
        let config = serde_json::from_str::<Value>(text.as_deref().unwrap_or("{}"));
        let config = config.map_err(|error| invalid(&path, error.to_string()))?;
        if !config.is_object() || !matches!(config["auths"], Value::Null | Value::Object(_)) {
            return Err(invalid(&path, "the file and its key auths must be JSON objects".into()));
        }
        Ok(RegistryLogins { path, config })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The program that keeps the login to this registry. Without one, the file keeps it.
    pub fn helper(&self, registry: &str) -> Option<String> {
        let name = self.entry("credHelpers", registry).unwrap_or(&self.config["credsStore"]);
        text(name).map(|name| format!("docker-credential-{name}"))
    }

    pub async fn get(&self, registry: &str) -> Result<Option<Credentials>, ClientError> {
        if let Some(helper) = self.helper(registry)
            && let Some(output) = call_helper(&helper, "get", docker_key(registry)).await?
        {
            let login: Value = serde_json::from_slice(&output).unwrap_or_default();
            match login["Username"].as_str().zip(login["Secret"].as_str()) {
                Some((_, "")) => {}
                Some(login) => return Ok(Some(credentials(login))),
                None => {
                    let source = io::Error::other("its output has no Username and Secret");
                    return Err(ClientError::Program { program: helper, source });
                }
            }
        }
        let entry = self.entry("auths", registry).unwrap_or(&Value::Null);
        if let Some(token) = text(&entry["identitytoken"]) {
            return Ok(Some(credentials((IDENTITY_TOKEN_USER, token))));
        }
        if let Some(encoded) = text(&entry["auth"]) {
            let pair =
                BASE64_STANDARD.decode(encoded).ok().and_then(|it| String::from_utf8(it).ok());
            let login = pair.and_then(|pair| pair.split_once(':').map(credentials));
            let why = || format!("the login to {registry} is not USER:PASSWORD in Base64");
            return login.map(Some).ok_or_else(|| invalid(&self.path, why()));
        }
        match text(&entry["username"]).zip(text(&entry["password"])) {
            Some(login) => Ok(Some(credentials(login))),
            None => read_conductr_login(registry),
        }
    }

    pub async fn store(&mut self, registry: &str, login: &Credentials) -> Result<(), ClientError> {
        let (key, Credentials { username, password }) = (docker_key(registry), login);
        let entry = match self.helper(registry) {
            Some(helper) => {
                let login = json!({"ServerURL": key, "Username": username, "Secret": password});
                call_helper(&helper, "store", &login.to_string()).await?;
                json!({})
            }
            None => json!({"auth": BASE64_STANDARD.encode(format!("{username}:{password}"))}),
        };
        self.remove_entries(registry);
        self.config["auths"][key] = entry;
        self.write()
    }

    /// Returns whether there was a login.
    pub async fn remove(&mut self, registry: &str) -> Result<bool, ClientError> {
        let was_in_helper = match self.helper(registry) {
            Some(helper) => call_helper(&helper, "erase", docker_key(registry)).await?.is_some(),
            None => false,
        };
        let was_in_file = self.entry("auths", registry).is_some();
        if was_in_file {
            self.remove_entries(registry);
            self.write()?;
        }
        Ok(was_in_helper || was_in_file)
    }

    fn entry(&self, section: &str, registry: &str) -> Option<&Value> {
        let entries = self.config[section].as_object()?;
        let as_url = || entries.iter().find(|(key, _)| is_key_of(key, registry));
        entries.get(docker_key(registry)).or_else(|| Some(as_url()?.1))
    }

    fn remove_entries(&mut self, registry: &str) {
        if let Some(entries) = self.config["auths"].as_object_mut() {
            entries.retain(|key, _| !is_key_of(key, registry));
        }
    }

    fn write(&self) -> Result<(), ClientError> {
        // If the file is a link, the link stays.
        let path = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        let folder = path.parent().expect("a file is in a folder");
        let written = fs::create_dir_all(folder).and_then(|()| {
            // Only its owner can read a temporary file, also after it is renamed.
            let mut file = tempfile::NamedTempFile::new_in(folder)?;
            file.write_all(format!("{:#}\n", self.config).as_bytes())?;
            file.persist(&path)?.sync_all()
        });
        written.map_err(|source| ClientError::File { path, action: "write", source })
    }
}

fn docker_key(registry: &str) -> &str {
    if registry == HUB { "https://index.docker.io/v1/" } else { registry }
}

fn is_key_of(key: &str, registry: &str) -> bool {
    registry_name(key) == Some(registry)
}

fn text(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

fn credentials((username, password): (&str, &str)) -> Credentials {
    Credentials { username: username.to_owned(), password: password.to_owned() }
}

fn invalid(path: &Path, why: String) -> ClientError {
    ClientError::File { path: path.to_owned(), action: "read", source: io::Error::other(why) }
}

/// `None` if the helper has no login to the registry.
async fn call_helper(
    helper: &str,
    action: &str,
    input: &str,
) -> Result<Option<Vec<u8>>, ClientError> {
    let (status, output) = plugins::call(helper, &[action], input.as_bytes()).await?;
    if status.success() {
        return Ok(Some(output));
    }
    if action != "store" && String::from_utf8_lossy(&output).contains("credentials not found") {
        return Ok(None);
    }
    let source = io::Error::other(status.to_string());
    Err(ClientError::Program { program: format!("{helper} {action}"), source })
}

/// The files of ConductR's client: `user = …` and `password = …`, a line each.
fn read_conductr_login(registry: &str) -> Result<Option<Credentials>, ClientError> {
    let folder = std::env::home_dir().unwrap_or_default().join(".lightbend");
    let mut files = vec![format!("docker.credentials-{registry}")];
    // ConductR sent the file without a registry in its name to every registry. Then a Compose file
    // could get the password by naming an image on its author's server.
    if registry == HUB {
        files.push("docker.credentials-registry.hub.docker.com".to_owned());
        files.push("docker.credentials".to_owned());
    }
    for path in files.iter().map(|file| folder.join(file)) {
        let Some(text) = read_if_exists(&path)? else {
            continue;
        };
        let value = |keys: &[&str]| {
            let mut pairs = text.lines().filter_map(|line| line.split_once('='));
            pairs.find(|(key, _)| keys.contains(&key.trim())).map(|(_, value)| value.trim())
        };
        let login = value(&["user", "username"]).zip(value(&["password"])).map(credentials);
        return login.map(Some).ok_or_else(|| invalid(&path, "it needs user and password".into()));
    }
    Ok(None)
}
