//! `bndl validate`, and the validation before a bundle is packed.

use std::fs::File;

use conduct_bundle::archive::{Archive, ArchiveName, Mode, Packing, SCRIPT_NAME, Stamp};
use conduct_bundle::conf::{Conf, ConfKind, Rules};
use conduct_hocon::{Diagnostic, Object, Severity, Span, Value};
use conduct_model::SortedMap;
use serde_json::json;

use super::options::{ConfOptions, ValidationRule};
use super::source::{Content, Format, Source};
use crate::{Exit, Failure, Output, count};

/// Check a bundle or a configuration and print all problems at once
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: bndl validate shop.zip")]
pub(super) struct Args {
    /// A folder, zip, tar or bundle.conf; - is stdin
    file: String,
    /// Type of FILE [default: a bundle if it has a bundle.conf, else a configuration]
    #[arg(short, long)]
    format: Option<Format>,
    /// Fail on warnings, too
    #[arg(long)]
    strict: bool,
    /// Format of the output
    #[arg(long, value_name = "FORM", default_value = "table")]
    output: Form,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Form {
    /// For people
    Table,
    /// For programs
    Json,
}

/// What was found about a bundle or a configuration.
pub(super) struct Report {
    pub(super) kind: ConfKind,
    pub(super) conf: Option<Conf>,
    pub(super) problems: Vec<Diagnostic>,
}

pub(super) fn run(args: &Args, output: &mut Output) -> Result<Exit, Failure> {
    let source = Source::open(Some(&args.file), args.format, output)?;
    let mut report = Report::new(&source, args.format)?;
    if let Content::Zip(archive) = &source.content {
        report.problems.splice(0..0, archive_problems(archive, &source.name));
    }
    let number = |severity| report.problems.iter().filter(|it| it.severity() == severity).count();
    let (errors, warnings) = (number(Severity::Error), number(Severity::Warning));
    let is_valid = errors == 0 && !(args.strict && warnings > 0);
    let text = match args.output {
        Form::Json => {
            let document = json!({
                "file": source.name,
                "kind": kind_word(report.kind),
                "valid": is_valid,
                "errors": errors,
                "warnings": warnings,
                "problems": report.problems_json(),
            });
            format!("{document:#}\n")
        }
        Form::Table if report.problems.is_empty() => {
            format!("{} is a valid {}\n", args.file, kind_word(report.kind))
        }
        Form::Table => {
            let mut text = report.problems_text();
            if errors > 0 && args.format.is_none() && report.may_be_configuration() {
                text += "If it is a configuration, add: -f configuration\n";
            }
            let (errors, warnings) =
                (count(errors, "error", "errors"), count(warnings, "warning", "warnings"));
            format!("{text}{errors}, {warnings}\n")
        }
    };
    output.print(&text)?;
    Ok(if is_valid { Exit::Done } else { Exit::Failed })
}

pub(super) fn kind_word(kind: ConfKind) -> &'static str {
    match kind {
        ConfKind::Bundle => "bundle",
        ConfKind::Configuration => "configuration",
    }
}

/// A problem that is in no text.
pub(super) fn error(message: String) -> Diagnostic {
    Diagnostic::error(&Span::default(), message)
}

impl Report {
    pub(super) fn new(source: &Source, format: Option<Format>) -> Result<Report, Failure> {
        let name = &source.name;
        if let Content::Docker(_) | Content::Image(_) = source.content {
            let failure =
                Failure::new(Exit::Usage, format_args!("{name} is an image and no bundle"));
            return Err(
                failure.hint(format_args!("Make a bundle of it: bndl {name} -o bundle.zip"))
            );
        }
        let mut files = SortedMap::new();
        let mut problems = Vec::new();
        let mut packing = Packing::new("", Stamp::EARLIEST).expect("no folder is needed");
        if let Err(failure) = source.add_files(&mut packing) {
            problems.push(error(failure.message));
        }
        for (path, item) in packing.items().filter(|(_, item)| item.content.is_some()) {
            files.insert(path.as_str(), item.mode);
        }
        let bytes = source.conf_bytes()?;
        let kind = match (format, &bytes) {
            (Some(Format::Configuration), _) | (None, None) => ConfKind::Configuration,
            _ => ConfKind::Bundle,
        };
        let Some((conf_name, bytes)) = bytes else {
            let may_be_empty =
                files.contains_key(SCRIPT_NAME) || matches!(source.content, Content::Nothing);
            if kind == ConfKind::Bundle || !may_be_empty {
                problems.push(error(format!("{name} has no bundle.conf")));
            }
            return Ok(Report { kind, conf: None, problems });
        };
        let conf = conduct_hocon::Source::from_bytes(&conf_name, &bytes);
        let conf = match conf.and_then(|source| Conf::parse_named(&conf_name, source.text(), None))
        {
            Ok(conf) => conf,
            Err(error) => {
                problems.push(error.diagnostic().clone());
                return Ok(Report { kind, conf: None, problems });
            }
        };
        let mut found = conf.read(&Rules { kind, ..Rules::default() }).diagnostics;
        if kind == ConfKind::Bundle
            && !matches!(source.content, Content::Conf(_) | Content::Nothing)
        {
            found.extend(file_problems(conf.value(), &files));
            found.sort_by_key(|it| it.span().start());
        }
        problems.extend(found);
        Ok(Report { kind, conf: Some(conf), problems })
    }

    /// No component has a type, which is allowed in a configuration only.
    pub(super) fn may_be_configuration(&self) -> bool {
        let conf = self.conf.as_ref().map(Conf::value);
        let components = conf.and_then(|conf| conf.get("components")?.as_object().ok());
        let mut components = components.into_iter().flat_map(Object::entries);
        conf.is_some() && !components.any(|it| it.value.get("file-system-type").is_some())
    }

    pub(super) fn problems_text(&self) -> String {
        self.problems.iter().map(|it| format!("{}\n", it.render())).collect()
    }

    pub(super) fn problems_json(&self) -> serde_json::Value {
        let problem = |it: &Diagnostic| {
            let (source, start) = (it.span().source(), it.span().start());
            json!({
                "severity": match it.severity() {
                    Severity::Error => "error",
                    Severity::Warning => "warning",
                },
                "file": source.map(conduct_hocon::Source::name),
                "line": source.map(|_| start.line),
                "column": source.map(|_| start.column),
                "message": it.message(),
                "help": it.help_text(),
            })
        };
        self.problems.iter().map(problem).collect()
    }
}

/// Reads all of an archive, which checks its contents, and compares it with the digests that it claims.
fn archive_problems(archive: &Archive<File>, name: &str) -> Vec<Diagnostic> {
    let mut problems = Vec::new();
    for entry in archive.entries().iter().filter(|entry| !entry.is_folder) {
        let read = archive.open_entry(entry).map_err(anyhow::Error::from);
        let read =
            read.and_then(|mut reader| Ok(std::io::copy(&mut reader, &mut std::io::sink())?));
        problems.extend(read.err().map(|why| error(format!("{name}: {why:#}"))));
    }
    let digest = match archive.digest() {
        Ok(digest) => digest,
        Err(why) => {
            problems.push(error(format!("{name}: {:#}", anyhow::Error::from(why))));
            return problems;
        }
    };
    let file_name = std::path::Path::new(name).file_name().and_then(|name| name.to_str());
    let named = file_name.and_then(|name| name.parse::<ArchiveName>().ok()).map(|name| name.digest);
    for (place, claimed) in [("trailer", archive.trailer()), ("name", named)] {
        if let Some(claimed) = claimed.filter(|claimed| *claimed != digest) {
            problems.push(error(format!(
                "{name}: its {place} says {claimed}, its contents hash to {digest}"
            )));
        }
    }
    problems
}

/// Files that the `bundle.conf` names and that are missing. Values know their places in the text.
fn file_problems(conf: &Value, files: &SortedMap<&str, Mode>) -> Vec<Diagnostic> {
    let components = conf.get("components").and_then(|components| components.as_object().ok());
    let mut problems = Vec::new();
    for entry in components.into_iter().flat_map(Object::entries) {
        let kind = entry.value.get("file-system-type");
        let missing = |file: &str| {
            let path = format!("{}/{file}", entry.key);
            let place = kind.map_or(entry.key_span, Value::span);
            let is_missing = !files.contains_key(path.as_str());
            is_missing.then(|| Diagnostic::error(place, format!("the bundle has no file {path}")))
        };
        problems.extend(match kind.and_then(|kind| kind.as_str().ok()) {
            Some("oci-image") => {
                missing("oci-layout").or_else(|| tag_problem(conf, entry.key, files))
            }
            Some("oci-bundle") => missing("config.json"),
            Some("docker") => missing("Dockerfile"),
            _ => command_problem(entry.value, files),
        });
    }
    problems
}

/// The tag that an annotation names has to be in the layout. With an index only unpacking can tell.
fn tag_problem(conf: &Value, component: &str, files: &SortedMap<&str, Mode>) -> Option<Diagnostic> {
    let keys = ["annotations", "com", "lightbend", "conductr", "oci-image-tags", component];
    let value = keys.iter().try_fold(conf, |value, key| value.get(key))?;
    let tag = value.as_str().ok()?;
    let places = [format!("{component}/refs/{tag}"), format!("{component}/index.json")];
    let is_there = places.iter().any(|path| files.contains_key(path.as_str()));
    (!is_there).then(|| {
        Diagnostic::error(value.span(), format!("the image in {component} has no tag {tag}"))
    })
}

/// A program that is named by its path from the root should be there, and be executable.
fn command_problem(component: &Value, files: &SortedMap<&str, Mode>) -> Option<Diagnostic> {
    let word = component.get("start-command")?.as_list().ok()?.first().copied()?;
    let path = word.as_str().ok()?;
    let inside = path.strip_prefix("./").unwrap_or(path);
    if !path.contains('/') || path.starts_with('/') || path.contains(['$', '`', '~']) {
        return None;
    }
    let (problem, help) = match files.get(inside) {
        None => (
            format!("the bundle has no file {inside}"),
            "paths begin at the folder of bundle.conf".to_owned(),
        ),
        Some(mode) if mode.bits() & 0o111 == 0 => {
            (format!("{inside} is not executable"), format!("chmod +x {inside}"))
        }
        Some(_) => return None,
    };
    Some(Diagnostic::warning(word.span(), problem).help(help))
}

/// Refuses to pack what is wrong, with all problems. Unknown keys are errors here: other tools refuse
/// bundles that have them.
pub(super) fn refuse_invalid(
    conf: &Value,
    kind: ConfKind,
    options: &ConfOptions,
    output: &mut Output,
) -> Result<(), Failure> {
    let conf = Conf::from_value(conf.clone());
    let is_skipped = |rule| options.validation_exclude.contains(&rule);
    let read = |allow_unknown| {
        let rules = Rules {
            kind,
            allow_missing: is_skipped(ValidationRule::Required),
            allow_unknown,
            ..Rules::default()
        };
        conf.read(&rules).diagnostics
    };
    let allowed: Vec<String> = read(true).iter().map(Diagnostic::render).collect();
    let mut errors = Vec::new();
    let mut has_unknown_keys = false;
    for problem in read(is_skipped(ValidationRule::PropertyNames)) {
        let text = problem.render();
        if problem.severity() == Severity::Error {
            errors.push(text);
        } else if allowed.contains(&text) {
            output.note(text);
        } else {
            has_unknown_keys = true;
            errors.push(text.replacen("warning:", "error:", 1));
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    let failure = Failure::new(Exit::Failed, errors.join("\n"));
    Err(match has_unknown_keys {
        true => failure.hint("Allow unknown keys with: --validation-exclude property-names"),
        false => failure,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_and_images_that_a_conf_names_have_to_be_in_the_bundle() {
        let found = |conf: &str, files: &[&str]| {
            let conf = conduct_hocon::parse(conf).expect("sound");
            let file = |name: &'_ &'_ str| match name.strip_prefix('*') {
                Some(program) => (program.to_owned(), Mode::PROGRAM),
                None => ((*name).to_owned(), Mode::FILE),
            };
            let files: Vec<(String, Mode)> = files.iter().map(file).collect();
            let files = files.iter().map(|(name, mode)| (name.as_str(), *mode)).collect();
            let problems = file_problems(&conf, &files);
            problems.iter().map(|it| it.message().to_owned()).collect::<Vec<_>>().join("; ")
        };
        let image = "components.a.file-system-type = oci-image
                     annotations.com.lightbend.conductr.oci-image-tags.a = \"1\"";
        let command = |word: &str| format!("components.a.start-command = [{word:?}]");
        for (conf, files, problem) in [
            (command("./a/run"), &["*a/run"][..], ""),
            (command("java"), &[], ""),
            (command("$HOME/x"), &[], ""),
            (command("bin/run"), &["*a/run"], "the bundle has no file bin/run"),
            (command("a/data"), &["a/data"], "a/data is not executable"),
            (image.to_owned(), &[], "the bundle has no file a/oci-layout"),
            (image.to_owned(), &["a/oci-layout", "a/refs/2"], "the image in a has no tag 1"),
            (image.to_owned(), &["a/oci-layout", "a/refs/1"], ""),
            (image.to_owned(), &["a/oci-layout", "a/index.json"], ""),
        ] {
            assert_eq!(found(&conf, files), problem, "{conf}");
        }
    }
}
