//! Builds the image of a service with an installed `docker` or `buildah`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use conduct_compose::{Build, Dockerfile};
use conduct_model::Digest;

use super::files::read_text;
use crate::{Exit, Failure, OrFail as _, plain};

/// Of the output of a build that failed.
const SHOWN_LINES: usize = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Builder {
    Docker,
    Buildah,
}

impl Builder {
    fn command(self) -> Command {
        let mut command = Command::new(match self {
            Builder::Docker => "docker",
            Builder::Buildah => "buildah",
        });
        command.stdin(Stdio::null());
        command
    }

    /// `docker version` fails if no daemon answers.
    fn detect() -> Result<Builder, Failure> {
        let works =
            |it: &Builder| it.command().arg("version").output().is_ok_and(|it| it.status.success());
        [Builder::Docker, Builder::Buildah].into_iter().find(works).ok_or_else(|| {
            Failure::new(Exit::Failed, "build needs a running docker, or buildah")
                .hint("Install one of them, or replace build by an image from a registry.")
        })
    }
}

/// The path of the Dockerfile, which is written to `folder` if it has to be.
fn dockerfile_for(wanted: &Build, builder: Builder, folder: &Path) -> io::Result<PathBuf> {
    let needs_labels = builder == Builder::Buildah
        && wanted.options.iter().any(|it| it.starts_with("--build-arg"));
    let copy = folder.join("Dockerfile");
    let text = match &wanted.dockerfile {
        Dockerfile::Inline(text) => text.clone(),
        Dockerfile::File(path) if !needs_labels => return Ok(path.clone()),
        Dockerfile::File(path) => {
            for ending in ["dockerignore", "containerignore"] {
                if path.with_added_extension(ending).is_file() {
                    fs::copy(path.with_added_extension(ending), copy.with_extension(ending))?;
                }
            }
            read_text(path)?
        }
    };
    fs::write(&copy, if needs_labels { label_arguments(wanted, &text) } else { text })?;
    Ok(copy)
}

/// buildah 1.28 takes `ENV A=$A` from its cache although the argument has changed. A label that
/// depends on the arguments, before each `ARG` of a stage, prevents that.
fn label_arguments(wanted: &Build, dockerfile: &str) -> String {
    let digest = Digest::of(wanted.options.join("\0").as_bytes());
    let (mut text, mut is_in_stage) = (String::new(), false);
    for line in dockerfile.lines() {
        let instruction = line.split_whitespace().next().unwrap_or_default();
        is_in_stage |= instruction.eq_ignore_ascii_case("FROM");
        if is_in_stage && instruction == "ARG" && !text.trim_end().ends_with('\\') {
            text += &format!("LABEL conduct.build-arguments={digest}\n");
        }
        text.extend([line, "\n"]);
    }
    text
}

/// Builds the image and saves it in `folder`. The cache of the builder makes sure that unchanged
/// sources give the same image.
pub(super) fn build_image(
    wanted: &Build,
    name: &str,
    builder: Option<Builder>,
    folder: &Path,
) -> Result<PathBuf, Failure> {
    let builder = builder.map_or_else(Builder::detect, Ok)?;
    let failed = format!("could not build {name}");
    let dockerfile = dockerfile_for(wanted, builder, folder).or_fail(Exit::Failed, &failed)?;
    let tag = format!("localhost/conduct/{}:latest", name.to_ascii_lowercase());
    let (archive, log) = (folder.join("image.tar"), folder.join("log"));
    let (mut build, mut save) = (builder.command(), builder.command());
    build.args(["build", "--tag", &tag]).args(&wanted.options).arg("--file").arg(dockerfile);
    match builder {
        Builder::Docker => save.args(["save", &tag, "--output"]).arg(&archive),
        Builder::Buildah => {
            // The format of OCI has no HEALTHCHECK.
            build.args(["--layers", "--format=docker"]);
            save.args(["push", &tag, &format!("docker-archive:{}:{tag}", archive.display())])
        }
    };
    build.arg(&wanted.context);
    for mut command in [build, save] {
        let program = command.get_program().display().to_string();
        let status = File::create(&log)
            .and_then(|log| command.stdout(log.try_clone()?).stderr(log).status());
        let status = status.or_fail(Exit::Failed, format_args!("{failed} with {program}"))?;
        if !status.success() {
            let output = fs::read(&log).or_fail(Exit::Failed, &failed)?;
            let lines: Vec<String> = String::from_utf8_lossy(&output)
                .lines()
                .rev()
                .take(SHOWN_LINES)
                .map(plain)
                .collect();
            let failure =
                Failure::new(Exit::Failed, format!("{failed}: {program} ended with {status}"));
            return Err(lines.iter().rev().fold(failure, Failure::detail));
        }
    }
    Ok(archive)
}
