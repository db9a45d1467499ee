//! What the key `build` of a service asks for.

use std::path::{Path, PathBuf};

use conduct_hocon::Value;
use conduct_model::SortedMap;

use crate::document::Reader;
use crate::syntax::Environment;
use crate::yaml::{Mistake, Parsed, derived, entries, field, flag, items, required, text};

#[derive(Debug, PartialEq, Eq)]
pub struct Build {
    pub context: PathBuf,
    pub dockerfile: Dockerfile,
    /// Options that both builders know.
    pub options: Vec<String>,
    /// The builder gets them in its environment, because they are secrets.
    pub variables: SortedMap<String, String>,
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
        let path = |it: &Value| Parsed::Ok(reader.folder.resolve(it)?.display().to_string());
        for (name, context) in entries(build.get("additional_contexts")) {
            let source = match context.as_str()? {
                image if image.starts_with("docker-image://") => image.to_owned(),
                _ => path(context)?,
            };
            options.push(format!("--build-context={}={source}", word(name, context)?));
        }
        for (id, key) in entries(build.get("ssh")) {
            options.push(match key.is_null() {
                true => format!("--ssh={}", word(id, key)?),
                false => format!("--ssh={}={}", word(id, key)?, word(&path(key)?, key)?),
            });
        }
        let mut variables = SortedMap::new();
        for usage in items(build.get("secrets")) {
            let name = usage.get("source").unwrap_or(usage).as_str()?;
            let Some(declared) = document.get("secrets").and_then(|it| it.get(name)) else {
                return Err(Mistake::at(
                    usage,
                    format_args!("{name} is not declared in the top-level secrets"),
                ));
            };
            let source = match field(declared, "environment") {
                None => format!("src={}", word(&path(required(declared, "file")?)?, usage)?),
                Some(named) => {
                    let own = format!("CONDUCT_BUILD_SECRET_{}", variables.len());
                    variables.insert(own.clone(), reader.variable(named)?);
                    format!("env={own}")
                }
            };
            let id = word(text(usage, "target")?.unwrap_or(name), usage)?;
            options.push(format!("--secret=id={id},{source}"));
        }
        Ok(Build { context, dockerfile, options, variables })
    }
}

/// A part of an option. A separator in it would begin another part, such as the name of any file.
fn word<'t>(text: &'t str, place: &Value) -> Parsed<&'t str> {
    match text.contains(['=', ',', '"']) {
        true => Err(Mistake::at(place, format_args!("{text} cannot hold =, a comma or a quote"))),
        false => Ok(text),
    }
}
