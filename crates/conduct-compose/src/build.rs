//! What the key `build` of a service asks for.

use std::path::{Path, PathBuf};

use conduct_hocon::Value;

use crate::document::Reader;
use crate::syntax::Environment;
use crate::yaml::{Mistake, Parsed, derived, field, flag, text};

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
    pub(crate) fn read(
        build: &Value,
        platform: Option<&str>,
        reader: &mut Reader,
    ) -> Parsed<Build> {
        reader.problems.check_keys(
            build,
            &[
                "args",
                "context",
                "dockerfile",
                "dockerfile_inline",
                "labels",
                "no_cache",
                "pull",
                "target",
            ],
            &["cache_from", "cache_to", "tags"],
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
        options.extend(text(build, "target")?.map(|it| format!("--target={it}")));
        options.extend(platform.map(|it| format!("--platform={it}")));
        Ok(Build { context, dockerfile, options })
    }
}
