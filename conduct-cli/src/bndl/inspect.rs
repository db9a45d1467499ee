//! `bndl inspect`: what an archive is and what is in it.

use conduct_bundle::archive::{Archive, Entry};
use conduct_bundle::conf::{Conf, ConfKind, Rules};
use conduct_hocon::{Diagnostic, Span};
use conduct_model::{BundleId, Descriptor, Digest, VolumeAccess, Word};
use serde_json::json;

use super::source::{Content, Format, Source};
use super::validate::{Form, Report, kind_word};
use crate::{Exit, Failure, OrFail as _, Output, binary_size, decimal_size};

/// Programs are shown all files.
const SHOWN_FILES_MAX: usize = 20;

/// Show what a bundle or configuration is, and what is in it
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: bndl inspect shop.zip")]
pub(super) struct Args {
    /// A zip; - is stdin
    file: String,
    /// Format of the output
    #[arg(long, value_name = "FORM", default_value = "table")]
    output: Form,
}

pub(super) fn run(args: &Args, output: &mut Output) -> Result<Exit, Failure> {
    let source = Source::open(Some(&args.file), None, output)?;
    let name = &source.name;
    let Content::Zip(archive) = &source.content else {
        return Err(Failure::new(Exit::Usage, format_args!("{name} is no zip archive"))
            .hint(format_args!("Check it: bndl validate {name}"))
            .hint(format_args!("Make an archive of it: bndl {name} -o bundle.zip")));
    };
    let digest = archive.digest().or_fail(Exit::Failed, name)?;
    let mut report = Report::new(&source, None)?;
    if report.may_be_configuration() {
        report = Report::new(&source, Some(Format::Configuration))?;
    }
    if let Some(claimed) = archive.trailer().filter(|claimed| *claimed != digest) {
        let message = format!("its trailer says {claimed}, which is another archive");
        report.problems.push(Diagnostic::warning(&Span::default(), message));
    }
    let text = match args.output {
        Form::Table => text(archive, digest, &report),
        Form::Json => format!("{:#}\n", document(name, archive, digest, &report)),
    };
    output.print(&text)?;
    Ok(Exit::Done)
}

fn files<R>(archive: &Archive<R>) -> impl Iterator<Item = &Entry>
where
    R: std::io::Read + std::io::Seek,
{
    archive.entries().iter().filter(|entry| !entry.is_folder)
}

fn name(report: &Report) -> Option<&str> {
    report.conf.as_ref()?.value().get("name")?.as_str().ok()
}

fn document(
    file: &str,
    archive: &Archive<std::fs::File>,
    digest: Digest,
    report: &Report,
) -> serde_json::Value {
    let entry = |entry: &Entry| {
        json!({
            "path": entry.path.as_str(),
            "bytes": entry.bytes,
            "packedBytes": entry.packed_bytes,
            "mode": format!("{:04o}", entry.mode.bits()),
        })
    };
    // A configuration is never loaded by itself, so it has no id.
    let is_bundle = report.kind == ConfKind::Bundle;
    json!({
        "file": file,
        "kind": kind_word(report.kind),
        "id": is_bundle.then(|| BundleId::plain(digest).to_string()),
        "name": name(report),
        "digest": digest.to_string(),
        "trailerDigest": archive.trailer().map(|digest| digest.to_string()),
        "bytes": archive.bytes(),
        "unpackedBytes": files(archive).map(|entry| entry.bytes).sum::<u64>(),
        "root": archive.root(),
        "conf": report.conf.as_ref().map(|conf| conf.value().to_json()),
        "files": files(archive).map(entry).collect::<Vec<_>>(),
        "problems": report.problems_json(),
    })
}

fn text(archive: &Archive<std::fs::File>, digest: Digest, report: &Report) -> String {
    let (name, kind) = (name(report).unwrap_or("(no name)"), kind_word(report.kind));
    let mut lines =
        vec![format!("{name}  {kind}  {}  {}", digest.short(), decimal_size(archive.bytes()))];
    let mut add = |label: &str, value: &str| {
        if !value.is_empty() {
            lines.push(format!("{label:<12}{value}"));
        }
    };
    add("digest", &digest.to_string());
    if let Some(conf) = &report.conf {
        let rules = Rules { kind: report.kind, ..Rules::default() };
        match conf.read(&rules).descriptor {
            Some(descriptor) => describe(&descriptor, &mut add),
            None => add("sets", &keys(conf)),
        }
    }
    let count = files(archive).count();
    let unpacked = files(archive).map(|entry| entry.bytes).sum();
    add("files", &format!("{count}, {} unpacked", decimal_size(unpacked)));
    for entry in files(archive).take(SHOWN_FILES_MAX) {
        let (mode, bytes) = (entry.mode.bits(), decimal_size(entry.bytes));
        lines.push(format!("  {mode:04o}  {bytes:>8}  {}", entry.path));
    }
    if count > SHOWN_FILES_MAX {
        let more = count - SHOWN_FILES_MAX;
        lines.push(format!("  … and {more} more (--output json lists all)"));
    }
    format!("{}\n{}", lines.join("\n"), report.problems_text())
}

fn describe(descriptor: &Descriptor, add: &mut impl FnMut(&str, &str)) {
    add("system", &format!("{} {}", descriptor.system.name, descriptor.system.version));
    add("compatible", descriptor.compatibility_version.as_str());
    add("tags", &joined(&descriptor.tags));
    let needs = &descriptor.resources;
    let cpus = needs.cpu_millis as f64 / 1000.0;
    let [memory, disk] =
        [needs.memory_bytes, needs.disk_bytes].map(|it| binary_size(it).replace(".0 ", " "));
    add("needs", &format!("{cpus} CPUs, {memory} memory, {disk} disk"));
    add("roles", &joined(&descriptor.roles));
    for (name, component) in &descriptor.components {
        let command: Vec<&str> = component.start_command.iter().map(Word::as_str).collect();
        let command =
            if command.is_empty() { "as its image says".to_owned() } else { command.join(" ") };
        add("component", &format!("{name}  {}  {command}", component.file_system_type));
        for (name, endpoint) in &component.endpoints {
            let port = match endpoint.bind_port {
                0 => "any port".to_owned(),
                port => format!("port {port}"),
            };
            let service = endpoint.service_name.as_ref().map(|name| format!("  service {name}"));
            let service = service.unwrap_or_default();
            add("  endpoint", &format!("{name}  {}  {port}{service}", endpoint.bind_protocol));
        }
        for (name, volume) in &component.volumes {
            let access = match &volume.access {
                VolumeAccess::Exclusive => None,
                VolumeAccess::Shared => Some("shared".to_owned()),
                VolumeAccess::ReadOnly => Some("read-only".to_owned()),
                VolumeAccess::SharedWith(names) => {
                    Some(format!("shared-with=[{}]", names.join(" ")))
                }
                VolumeAccess::PerNode => Some("per-node".to_owned()),
            };
            let path = volume.path.as_ref().map(ToString::to_string);
            let parts = [Some(name.to_string()), path, volume.size_bytes.map(binary_size), access];
            add("  volume", &parts.into_iter().flatten().collect::<Vec<_>>().join("  "));
        }
    }
}

fn joined<T: ToString>(words: impl IntoIterator<Item = T>) -> String {
    words.into_iter().map(|word| word.to_string()).collect::<Vec<_>>().join(", ")
}

/// What a configuration changes.
fn keys(conf: &Conf) -> String {
    conf.value().as_object().map(|object| joined(object.keys())).unwrap_or_default()
}
