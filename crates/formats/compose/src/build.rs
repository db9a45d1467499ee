//! Parses the `build` section of a Compose service.

use std::path::{Path, PathBuf};

use conduct_hocon::Value;
use conduct_model::SortedMap;

use crate::document::{Reader, is_remote};
use crate::syntax::Environment;
use crate::yaml::{
    ComposeError, ComposeResult, entries, field, flag, items, required, spanned, text,
};

/// Maximum number of other services' images that one build can require.
const BASE_BUILDS_MAX: usize = 32;

#[derive(Debug, PartialEq, Eq)]
pub enum BuildContext {
    Dir(PathBuf),
    /// A directory of a Git repository, at a branch, tag or commit.
    Git {
        url: String,
        reference: String,
        dir: String,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub struct Build {
    pub context: BuildContext,
    pub additional_contexts: SortedMap<String, BuildContext>,
    /// The builds of other services whose images are additional contexts, keyed by context name.
    pub bases: SortedMap<String, Build>,
    pub dockerfile: Dockerfile,
    /// Command-line options for the image build. Only contains options that both supported build
    /// tools accept.
    pub options: Vec<String>,
    /// Build secrets, passed to the builder as environment variables to keep them off the command
    /// line.
    pub variables: SortedMap<String, String>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Dockerfile {
    /// An absolute path, or a path relative to a Git context.
    File(PathBuf),
    Inline(String),
}

impl BuildContext {
    fn read(context: &Value, reader: &Reader) -> ComposeResult<BuildContext> {
        let text = context.as_str()?;
        if !is_remote(text) {
            return reader.dir.resolve(context).map(BuildContext::Dir);
        }
        // A build runs on this machine, with the user's Git credentials and SSH agent.
        if reader.dir.base.is_none() {
            return Err(ComposeError::at(context, "a downloaded Compose file cannot build images")
                .help("if you trust the file, add --project-directory"));
        }

        let (url, fragment) = text.split_once('#').unwrap_or((text, ""));
        let (reference, dir) = fragment.split_once(':').unwrap_or((fragment, ""));
        let url =
            if url.starts_with("github.com/") { format!("https://{url}") } else { url.to_owned() };
        let is_git = ["https://", "http://", "ssh://", "git://", "git@"]
            .iter()
            .any(|prefix| url.starts_with(prefix));
        if !is_git || url.contains(".tar") && !url.ends_with(".git") {
            return Err(ComposeError::at(
                context,
                "a build context must be a directory or a Git repository",
            )
            .help("use a URL such as https://example.com/app.git#BRANCH:DIRECTORY"));
        }
        let reference = if reference.is_empty() { "HEAD" } else { reference };
        Ok(BuildContext::Git {
            url,
            reference: reference.to_owned(),
            dir: dir.trim_start_matches('/').to_owned(),
        })
    }
}

impl Build {
    pub(crate) fn read(
        build: &Value,
        document: &Value,
        reader: &mut Reader,
    ) -> ComposeResult<Build> {
        Build::read_nested(build, document, &mut 0, reader)
    }

    fn read_nested(
        build: &Value,
        document: &Value,
        base_count: &mut usize,
        reader: &mut Reader,
    ) -> ComposeResult<Build> {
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
                "entitlements",
                "isolation",
                "platforms",
                "privileged",
                "provenance",
                "sbom",
                "tags",
                "ulimits",
            ],
        );

        let dir = text(build, "context")?.unwrap_or(".");
        let context = BuildContext::read(&spanned(build, dir), reader)?;
        let name =
            text(build, "dockerfile")?.filter(|name| !name.is_empty()).unwrap_or("Dockerfile");
        let dockerfile = match text(build, "dockerfile_inline")?.filter(|text| !text.is_empty()) {
            Some(inline) => Dockerfile::Inline(inline.to_owned()),
            None if is_remote(dir) && Path::new(name).is_relative() => {
                Dockerfile::File(name.into())
            }
            None => {
                let path = Path::new(dir).join(name);
                Dockerfile::File(reader.dir.resolve(&spanned(build, path.display().to_string()))?)
            }
        };

        let mut options = Vec::new();
        for (key, option) in [("args", "--build-arg"), ("labels", "--label")] {
            let mut pairs = Environment::new();
            reader.assign_variables(field(build, key), &mut pairs)?;
            options.extend(pairs.iter().map(|(name, value)| format!("{option}={name}={value}")));
        }
        for (key, option) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
            options.extend((flag(build, key)? == Some(true)).then(|| option.to_owned()));
        }
        for key in ["network", "shm_size", "target"] {
            let value = text(build, key)?.filter(|value| !value.is_empty());
            options.extend(value.map(|value| format!("--{}={value}", key.replace('_', "-"))));
        }
        for (host, address) in entries(build.get("extra_hosts")) {
            options.push(format!("--add-host={host}:{}", address.as_str()?));
        }

        let mut additional_contexts = SortedMap::new();
        let mut bases = SortedMap::new();
        for (name, context) in entries(build.get("additional_contexts")) {
            let name = check_option_field(name, context)?.to_owned();
            let source = context.as_str()?;
            if source.starts_with("docker-image://") {
                options.push(format!("--build-context={name}={source}"));
            } else if let Some(service) = source.strip_prefix("service:") {
                let base =
                    document.get("services").and_then(|all| field(all.get(service)?, "build"));
                let base = base.ok_or_else(|| {
                    ComposeError::at(
                        context,
                        format_args!("there is no service {service} with a build"),
                    )
                })?;
                *base_count += 1;
                if *base_count > BASE_BUILDS_MAX {
                    let message =
                        format!("service contexts are circular, or more than {BASE_BUILDS_MAX}");
                    return Err(ComposeError::at(context, message));
                }
                bases.insert(name, Build::read_nested(base, document, base_count, reader)?);
            } else {
                additional_contexts.insert(name, BuildContext::read(context, reader)?);
            }
        }

        let path =
            |value: &Value| ComposeResult::Ok(reader.dir.resolve(value)?.display().to_string());
        for (id, key) in entries(build.get("ssh")) {
            options.push(if key.is_null() {
                format!("--ssh={}", check_option_field(id, key)?)
            } else {
                format!(
                    "--ssh={}={}",
                    check_option_field(id, key)?,
                    check_option_field(&path(key)?, key)?
                )
            });
        }

        let mut variables = SortedMap::new();
        for usage in items(build.get("secrets")) {
            let name = usage.get("source").unwrap_or(usage).as_str()?;
            let Some(declared) = document.get("secrets").and_then(|secrets| secrets.get(name))
            else {
                return Err(ComposeError::at(
                    usage,
                    format_args!("{name} is not declared in the top-level secrets"),
                ));
            };
            let source = match field(declared, "environment") {
                None => format!(
                    "src={}",
                    check_option_field(&path(required(declared, "file")?)?, usage)?
                ),
                Some(variable) => {
                    let env_name = format!("CONDUCT_BUILD_SECRET_{}", variables.len());
                    variables.insert(env_name.clone(), reader.variable(variable)?);
                    format!("env={env_name}")
                }
            };
            let id = check_option_field(text(usage, "target")?.unwrap_or(name), usage)?;
            options.push(format!("--secret=id={id},{source}"));
        }

        Ok(Build { context, additional_contexts, bases, dockerfile, options, variables })
    }
}

/// Checks that `text` is safe to embed in a command-line option of the image builder. A separator
/// character could inject another field, such as the path of an arbitrary file.
fn check_option_field<'t>(text: &'t str, location: &Value) -> ComposeResult<&'t str> {
    if text.contains(['=', ',', '"']) {
        Err(ComposeError::at(location, format_args!("{text} cannot contain =, a comma or a quote")))
    } else {
        Ok(text)
    }
}
