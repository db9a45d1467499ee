//! `shazar`: packs a folder as it is, and names the archive by its digest.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use clap::{ArgAction, CommandFactory as _, Parser};
use conduct_bundle::archive::{ArchiveName, FileContent, Mode, Packing, Stamp};
use conduct_image::TarIndex;

use crate::bndl::{Style, Target, add_tar, write, write_new};
use crate::{Exit, Failure, OrFail as _, Output};

/// Pack a folder as it is into a bundle that is named by its digest
///
/// A folder or file becomes NAME-DIGEST.zip, whose path is printed. A tar becomes a zip on stdout.
#[derive(Debug, Parser)]
#[command(
    name = "shazar",
    version,
    disable_version_flag = true,
    after_help = "Example: shazar shop",
    max_term_width = 100
)]
struct Cli {
    /// A folder or file; without it a tar is read from stdin
    source: Option<PathBuf>,
    /// File to write instead of one that is named by the digest; - is stdout
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Folder for a file that is named by the digest
    #[arg(long, value_name = "DIR", default_value = ".")]
    output_dir: PathBuf,
    /// SOURCE is a tar file
    #[arg(long)]
    tar: bool,
    /// Print the version
    #[arg(short = 'V', action = ArgAction::Version)]
    _version: Option<bool>,
}

pub fn main(output: &mut Output) -> Result<Exit, Failure> {
    let cli = Cli::parse();
    let source = cli.source.as_deref().filter(|source| *source != Path::new("-"));
    match source {
        Some(source) if !cli.tar => pack(&cli, source, output),
        None if io::stdin().is_terminal() => {
            output.note(Cli::command().render_help());
            Ok(Exit::Usage)
        }
        source => repack(&cli, source, output),
    }
}

/// A folder with all that is below it, or one file.
fn pack(cli: &Cli, source: &Path, output: &mut Output) -> Result<Exit, Failure> {
    let failed = format!("could not read {}", source.display());
    let path = source.canonicalize().or_fail(Exit::Failed, &failed)?;
    let label = path.file_name().map_or("bundle".into(), |name| name.to_string_lossy());
    let folder = if path.is_dir() { &*label } else { "" };
    let mut packing = Packing::new(folder, Stamp::EARLIEST).or_fail(Exit::Failed, &failed)?;
    let added = match path.is_dir() {
        true => packing.tree(&path),
        false => packing.file(&label, Mode::FILE, Box::new(FileContent(path.clone()))),
    };
    added.or_fail(Exit::Failed, &failed)?;
    if cli.output.is_some() {
        let target = Target::new(cli.output.as_deref(), "shazar")?;
        write(&packing, &target, Style::Zip, output)?;
        return Ok(Exit::Done);
    }
    let progress = output.progress("packing", None);
    let path = write_new(&cli.output_dir, &packing, Style::Zip, progress, |written| {
        let digest = written.expect("a zip has a digest").digest;
        cli.output_dir.join(ArchiveName::new(&*label, digest).to_string())
    })?;
    output.print(&format!("{}\n", path.display()))?;
    Ok(Exit::Done)
}

/// A tar, from a file or a stream, as a zip.
fn repack(cli: &Cli, file: Option<&Path>, output: &mut Output) -> Result<Exit, Failure> {
    let target = Target::new(cli.output.as_deref(), "shazar")?;
    let name = file.map_or("stdin".to_owned(), |path| path.display().to_string());
    let mut spool =
        tempfile::NamedTempFile::new().or_fail(Exit::Failed, "could not make a temporary file")?;
    if file.is_none() {
        io::copy(&mut io::stdin().lock(), spool.as_file_mut())
            .or_fail(Exit::Failed, "could not read stdin")?;
    }
    let path = file.unwrap_or(spool.path());
    std::fs::metadata(path).or_fail(Exit::Usage, format_args!("could not read {name}"))?;
    let index = TarIndex::read(path)
        .or_fail(Exit::Usage, format_args!("could not read {name} as a tar"))?;
    if index.entries().is_empty() {
        return Err(Failure::new(
            Exit::Usage,
            format_args!("{name} is not a tar, or an empty one"),
        ));
    }
    let mut packing = Packing::new("", Stamp::EARLIEST).or_fail(Exit::Failed, &name)?;
    add_tar(&mut packing, &index, "", &name)?;
    write(&packing, &target, Style::Zip, output)?;
    Ok(Exit::Done)
}
