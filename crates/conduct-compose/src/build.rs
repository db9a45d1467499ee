//! What the key `build` of a service asks for.

use std::path::{Path, PathBuf};

use conduct_hocon::Value;

use crate::document::Reader;
use crate::syntax::Environment;
use crate::yaml::{Mistake, Parsed, derived, entries, field, flag, items, required, text};

#[derive(Debug, PartialEq, Eq)]
pub struct Build {
    pub context: PathBuf,
    pub dockerfile: Dockerfile,
    /// Options that both builders know.
    pub options: Vec<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Dockerfile {
    File(PathBuf),
    Inline(String),
}

impl Build {
    pub(crate) fn read(build: &Value, document: &Value, reader: &mut Reader) -> Parsed<Build> {
        reader.problems.check_keys(
            build,
            &[
                "additional_contexts",
                "args",
                "extra_hosts",
                "network",
                "secrets",
                "shm_size",
                "ssh",
                "context",
                "dockerfile",
                "dockerfile_inline",
                "labels",
                "no_cache",
                "pull",
                "target",
            ],
            &[
                "cache_from",
                "cache_to",
                "isolation",
                "platforms",
                "provenance",
                "sbom",
                "tags",
                "ulimits",
            ],
        );
        let folder = text(build, "context")?.unwrap_or(".");
        if folder.contains("://") || folder.starts_with("git@") {
            let mistake = Mistake::at(build, "a URL as context is not supported");
            return Err(mistake.help("clone the repository into the folder of the project"));
        }
        let context = reader.folder.resolve(&derived(build, folder))?;
        let dockerfile = match text(build, "dockerfile_inline")? {
            Some(inline) => Dockerfile::Inline(inline.to_owned()),
            None => {
                let path =
                    Path::new(folder).join(text(build, "dockerfile")?.unwrap_or("Dockerfile"));
                Dockerfile::File(
                    reader.folder.resolve(&derived(build, path.display().to_string()))?,
                )
            }
        };
        let mut options = Vec::new();
        for (key, option) in [("args", "--build-arg"), ("labels", "--label")] {
            let mut pairs = Environment::new();
            reader.assign(field(build, key), &mut pairs)?;
            options.extend(pairs.iter().map(|(name, value)| format!("{option}={name}={value}")));
        }
        for (key, option) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
            options.extend((flag(build, key)? == Some(true)).then(|| option.to_owned()));
        }
        for key in ["network", "shm_size", "target"] {
            let value = text(build, key)?.filter(|it| !it.is_empty());
            options.extend(value.map(|it| format!("--{}={it}", key.replace('_', "-"))));
        }
        for (host, address) in entries(build.get("extra_hosts")) {
            options.push(format!("--add-host={host}:{}", address.as_str()?));
        }
        for (name, context) in entries(build.get("additional_contexts")) {
            options.push(match context.as_str()? {
                image if image.starts_with("docker-image://") => {
                    format!("--build-context={name}={image}")
                }
                _ => {
                    format!("--build-context={name}={}", reader.folder.resolve(context)?.display())
                }
            });
        }
        for (id, key) in entries(build.get("ssh")) {
            options.push(match key.is_null() {
                true => format!("--ssh={id}"),
                false => format!("--ssh={id}={}", reader.folder.resolve(key)?.display()),
            });
        }
        for usage in items(build.get("secrets")) {
            options.push(secret_option(usage, document, reader)?);
        }
        Ok(Build { context, dockerfile, options })
    }
}

fn secret_option(usage: &Value, document: &Value, reader: &Reader) -> Parsed<String> {
    let name = usage.get("source").unwrap_or(usage).as_str()?;
    let declared = document.get("secrets").and_then(|it| it.get(name));
    let declared = declared.ok_or_else(|| {
        Mistake::at(usage, format_args!("{name} is not declared in the top-level secrets"))
    })?;
    let (key, source) = match text(declared, "environment")? {
        Some(variable) if reader.variables.values.contains_key(variable) => {
            ("env", variable.to_owned())
        }
        Some(variable) => {
            return Err(Mistake::at(declared, format_args!("the variable {variable} is not set")));
        }
        None => ("src", reader.folder.resolve(required(declared, "file")?)?.display().to_string()),
    };
    // A comma would begin another field, such as the name of any file.
    match (text(usage, "target")?.unwrap_or(name), source) {
        (id, source) if id.contains(',') || source.contains(',') => {
            Err(Mistake::at(usage, "a secret of a build cannot have a comma in its name or path"))
        }
        (id, source) => Ok(format!("--secret=id={id},{key}={source}")),
    }
}
