//! Builds the image of a service with an installed `docker` or `buildah`, and takes from there only the
//! layers that the cluster lacks.
//!
//! A builder names layers by their content, a cluster by their compressed form. A file for each layer
//! remembers the second name, so that no layer is read twice.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;
use conduct_compose::{Build, Dockerfile};
use conduct_image::{
    DockerArchive, Files, ImageTexts, Layout, Platform, TarIndex, is_compressed, portable_config,
};
use conduct_model::{Blob, Digest, SortedMap};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::files::read_text;
use crate::errors::Error;
use crate::layers::{Origin, ThinImage, gather};
use crate::session::Session;
use crate::sources::{Fetched, Sources, Temporary};
use crate::{Exit, Failure, OrFail as _, plain};

/// Several times as fast as the usual level, for a tenth more bytes.
const COMPRESSION: Compression = Compression::new(2);

const BUFFER_BYTES: usize = 256 << 10;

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

    /// The configuration of an image that it has.
    fn inspect(self, image: &str) -> anyhow::Result<Value> {
        let words = if self == Builder::Docker {
            &["image", "inspect"][..]
        } else {
            &["inspect", "--type=image"]
        };
        let output = self.command().args(words).arg(image).output()?;
        anyhow::ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        let found: Value = serde_json::from_slice(&output.stdout)?;
        let whole = match (self, &found[0]) {
            (Builder::Buildah, _) => {
                serde_json::from_str(found["Config"].as_str().unwrap_or_default())?
            }
            (Builder::Docker, it) => json!({
                "architecture": it["Architecture"], "os": it["Os"], "variant": it["Variant"],
                "created": it["Created"], "config": it["Config"],
                "rootfs": { "type": "layers", "diff_ids": it["RootFS"]["Layers"] },
            }),
        };
        Ok(portable_config(&whole))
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

/// Takes images from the builder of this machine.
pub(super) struct Workshop<'a> {
    /// Of the service.
    label: &'a str,
    sources: &'a Sources,
    builder: Builder,
    folder: tempfile::TempDir,
}

impl<'a> Workshop<'a> {
    pub(super) fn new(
        label: &'a str,
        sources: &'a Sources,
        builder: Option<Builder>,
    ) -> Result<Workshop<'a>, Failure> {
        let folder =
            tempfile::tempdir().or_fail(Exit::Failed, "could not make a temporary folder")?;
        Ok(Workshop { label, sources, builder: builder.map_or_else(Builder::detect, Ok)?, folder })
    }

    /// Builds for each platform of the nodes, unless the service has `chosen` one. The cache of the builder
    /// makes sure that unchanged sources give the same image.
    pub(super) async fn build(
        self,
        (name, wanted): (&str, &Build),
        chosen: Option<&Platform>,
        session: &mut Session<'_>,
    ) -> Result<Fetched, Error> {
        let failed = format!("could not build {name}");
        let dockerfile = dockerfile_for(wanted, self.builder, self.folder.path())
            .or_fail(Exit::Failed, &failed)?;
        let of_nodes = self.sources.platforms(session).await?.filter(|_| chosen.is_none());
        let mut tags = Vec::new();
        for platform in
            of_nodes.unwrap_or_else(|| vec![chosen.cloned().unwrap_or_else(Platform::here)])
        {
            let is_usual = platform == Platform::here();
            let tag = if is_usual { "latest" } else { &platform.architecture };
            let tag = format!("localhost/conduct/{}:{tag}", name.to_ascii_lowercase());
            let mut build = self.builder.command();
            build
                .args(["build", "--tag", &tag])
                .args(&wanted.options)
                .envs(&wanted.variables)
                .arg("--file")
                .arg(&dockerfile);
            build.args((!is_usual).then(|| format!("--platform={platform}")));
            if self.builder == Builder::Buildah {
                // The format of OCI has no HEALTHCHECK.
                build.args(["--layers", "--format=docker"]);
            }
            self.run(build.arg(&wanted.context), &failed)?;
            tags.push(tag);
        }
        self.take(name, &tags, session).await
    }

    pub(super) fn has(&self, image: &str) -> bool {
        self.builder.inspect(image).is_ok()
    }

    /// One image for each platform.
    pub(super) async fn take(
        self,
        name: &str,
        images: &[String],
        session: &mut Session<'_>,
    ) -> Result<Fetched, Error> {
        let failed = format!("could not take the image {name} from its builder");
        if self.sources.platforms(session).await?.is_none() {
            let fetched = Fetched::file(self.save(&images[0], &failed)?, name);
            return Ok(Fetched { temporary: vec![Temporary::Folder(self.folder)], ..fetched });
        }
        let (memory, mut files, mut variants) =
            (self.sources.built_layers()?, SortedMap::new(), Vec::new());
        for image in images {
            let config = self.builder.inspect(image).or_fail(Exit::Failed, &failed)?;
            let contents = config["rootfs"]["diff_ids"].as_array().into_iter().flatten();
            let contents = contents.map(|it| it.as_str()?.strip_prefix("sha256:")?.parse().ok());
            let contents: Vec<Digest> = contents
                .collect::<Option<_>>()
                .context("a layer has no SHA-256")
                .or_fail(Exit::Failed, &failed)?;
            let note = |content: &Digest| memory.join(content.to_string());
            let recall = |content| serde_json::from_slice(&fs::read(note(content)).ok()?).ok();
            let mut layers: Vec<Option<Blob>> = contents.iter().map(recall).collect();
            let known: Vec<Blob> = layers.iter().flatten().copied().collect();
            let (missing, _) = gather(&known, None, self.label, session).await?;
            layers.iter_mut().for_each(|layer| _ = layer.take_if(|it| missing.contains(it)));
            if layers.contains(&None) {
                session.output.status(format_args!("{}: compressing", self.label));
                for (at, (blob, file)) in self.export(image, (&contents, &layers), &failed)? {
                    fs::write(note(&contents[at]), json!(blob).to_string())
                        .or_fail(Exit::Failed, &failed)?;
                    files.insert(blob.digest, file);
                    layers[at] = Some(blob);
                }
            }
            let layers: Vec<Blob> = layers
                .into_iter()
                .collect::<Option<_>>()
                .context("it lacks a layer")
                .or_fail(Exit::Failed, &failed)?;
            variants.push(ImageTexts::new(&config, &layers));
        }
        let thin = ThinImage {
            tag: "latest".to_owned(),
            variants,
            origin: Some(Origin::Files(files, self.folder)),
        };
        Ok(Fetched { thin: Some(thin), ..Fetched::file("", name) })
    }

    /// The compressed files of the layers that are not `known`, by their positions.
    fn export(
        &self,
        image: &str,
        (contents, known): (&[Digest], &[Option<Blob>]),
        failed: &str,
    ) -> Result<SortedMap<usize, (Blob, PathBuf)>, Failure> {
        let is_wanted = |at: &usize| known.get(*at).is_some_and(Option::is_none);
        let folder = tempfile::tempdir_in(self.folder.path()).or_fail(Exit::Failed, failed)?.keep();
        if self.builder == Builder::Docker {
            let archive = self.save(image, failed)?;
            let compress_all = || {
                let files = Files::tar(TarIndex::read(&archive)?.into(), "");
                let layers = DockerArchive::open(files)?.layer_files()?.into_iter().enumerate();
                let compressed = layers.filter(|(at, _)| is_wanted(at)).map(|(at, layer)| {
                    let path = folder.join(at.to_string());
                    Ok((at, (compress(layer, &path)?, path)))
                });
                let compressed = compressed.collect::<anyhow::Result<_>>()?;
                fs::remove_file(&archive)?;
                anyhow::Ok(compressed)
            };
            return compress_all().or_fail(Exit::Failed, failed);
        }
        // buildah leaves out a layer for which the target has a file.
        let blobs = folder.join("blobs").join("sha256");
        let mut present = contents.iter().enumerate().filter(|(at, _)| !is_wanted(at));
        fs::create_dir_all(&blobs)
            .and_then(|()| {
                present.try_for_each(|(_, it)| fs::write(blobs.join(it.to_string()), "-"))
            })
            .or_fail(Exit::Failed, failed)?;
        self.run(
            self.builder.command().args(["push", image, &format!("oci:{}:new", folder.display())]),
            failed,
        )?;
        let read = || {
            let image = Layout::open(Files::folder(&folder))?.resolve(None, None)?;
            let layers = image.manifest.layers.iter().enumerate().filter(|(at, _)| is_wanted(at));
            layers
                .map(|(at, it)| Ok((at, (it.to_blob()?, folder.join(it.blob()?)))))
                .collect::<anyhow::Result<_>>()
        };
        read().or_fail(Exit::Failed, failed)
    }

    /// Writes an image as `docker save` does.
    fn save(&self, image: &str, failed: &str) -> Result<PathBuf, Failure> {
        let (archive, mut save) = (self.folder.path().join("image.tar"), self.builder.command());
        match self.builder {
            Builder::Docker => save.args(["save", image, "--output"]).arg(&archive),
            Builder::Buildah => {
                save.args(["push", image, &format!("docker-archive:{}:{image}", archive.display())])
            }
        };
        self.run(&mut save, failed).map(|()| archive)
    }

    /// Shows the output only if it fails.
    fn run(&self, command: &mut Command, failed: &str) -> Result<(), Failure> {
        let (program, log) =
            (command.get_program().display().to_string(), self.folder.path().join("log"));
        let status = File::create(&log)
            .and_then(|log| command.stdout(log.try_clone()?).stderr(log).status());
        let status = status.or_fail(Exit::Failed, format_args!("{failed} with {program}"))?;
        if status.success() {
            return Ok(());
        }
        let output = fs::read(&log).or_fail(Exit::Failed, failed)?;
        let output = String::from_utf8_lossy(&output);
        let lines: Vec<String> = output.lines().rev().take(SHOWN_LINES).map(plain).collect();
        let failure =
            Failure::new(Exit::Failed, format!("{failed}: {program} ended with {status}"));
        Err(lines.iter().rev().fold(failure, Failure::detail))
    }
}

/// Writes a layer to a file, with gzip unless it is compressed already.
fn compress(layer: impl io::Read, path: &Path) -> io::Result<Blob> {
    let mut layer = BufReader::with_capacity(BUFFER_BYTES, layer);
    let is_done = is_compressed(layer.fill_buf()?);
    write_blob(path, is_done, |out| io::copy(&mut layer, out).map(drop))
}

/// Writes a file, with gzip unless `is_compressed`.
pub(super) fn write_blob(
    path: &Path,
    is_compressed: bool,
    write: impl FnOnce(&mut dyn io::Write) -> io::Result<()>,
) -> io::Result<Blob> {
    let mut file = BufWriter::with_capacity(BUFFER_BYTES, File::create(path)?);
    if is_compressed {
        write(&mut file)?;
    } else {
        let mut gzip = GzEncoder::new(&mut file, COMPRESSION);
        write(&mut gzip)?;
        gzip.finish()?;
    }
    file.flush()?;
    let (mut file, mut hasher, mut bytes) =
        (BufReader::with_capacity(BUFFER_BYTES, File::open(path)?), Sha256::new(), 0);
    while let count @ 1.. = file.fill_buf().inspect(|piece| hasher.update(piece))?.len() {
        file.consume(count);
        bytes += count as u64;
    }
    Ok(Blob { digest: Digest::from_bytes(hasher.finalize().into()), bytes })
}
