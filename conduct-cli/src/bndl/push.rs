//! `bndl push`

use std::fs::File;
use std::path::Path;

use conduct_bundle::archive::{Archive, ArchiveName, Limits};
use conduct_client::registry::Push;
use conduct_client::{ByteCounter, ClientError};

use super::source::Content;
use super::{ConfOptions, Format, Source, Style, Target, pack};
use crate::errors::transfer_failure;
use crate::progress::with_progress;
use crate::session::GlobalOptions;
use crate::sources::registries::{self, Registries};
use crate::{Exit, Failure, OrFail as _, Output, decimal_size, plain};

/// Store a bundle or a configuration in an OCI registry
///
/// Prints a name with a digest, which always means exactly this bundle. A NAME without a registry is
/// a shorthand for the registry in CONDUCT_BUNDLE_REGISTRY; such a push also sets the tags latest and
/// TAG-DIGEST.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: bndl push registry.example/shop:1.4 shop.zip")]
pub(super) struct Args {
    /// Name in the registry, as REGISTRY/NAME:TAG
    name: String,
    /// A zip, which is pushed unchanged, or anything that bndl packs [default: stdin]
    source: Option<String>,
    /// Type of SOURCE [default: detected]
    #[arg(short, long)]
    format: Option<Format>,
}

pub(super) fn run(args: &Args, output: &mut Output) -> Result<Exit, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.or_fail(Exit::Failed, "could not set up the network")?;
    runtime.block_on(Box::pin(push(args, output)))
}

async fn push(args: &Args, output: &mut Output) -> Result<Exit, Failure> {
    let is_configuration = args.format == Some(Format::Configuration);
    let is_shorthand = !registries::has_registry(args.name.trim_start_matches("oci://"));
    let mut name = match is_shorthand {
        true => Registries::new(GlobalOptions::default().settings()?)?
            .shorthand(&args.name, is_configuration)
            .ok_or_else(|| registries::no_bundle_registry(&args.name))?,
        false => registries::parse_name(&args.name)?,
    };
    if name.digest.is_some() || registries::pinned_digest(&name).is_some() {
        let failure = Failure::new(Exit::Usage, "NAME has a digest, but the content decides that");
        return Err(failure.hint("Name only a tag, such as shop:1.4."));
    }

    let source = Source::open(args.source.as_deref(), args.format, output)?;
    let folder = tempfile::tempdir().or_fail(Exit::Failed, "could not make a temporary folder")?;
    let packed = folder.path().join("packed.zip");
    let path = if matches!(source.content, Content::Zip(_)) {
        source.spool.as_ref().map_or(Path::new(&source.name), |spool| spool.path())
    } else {
        let target = Target::File(packed.clone());
        pack(&source, args.format, &ConfOptions::default(), &target, Style::Zip, output)?;
        &packed
    };
    let push = read_archive(path, &source.name, name.short(), is_configuration)?;

    let more_tags = match is_shorthand {
        true => vec![format!("{}-{}", name.tag, push.digest), "latest".to_owned()],
        false => Vec::new(),
    };
    let login = registries::find_login(&name.registry, output).await;
    let counter = ByteCounter::default();
    let progress = output.progress(format!("pushing {name}"), Some(push.bytes));
    let pushed = with_progress(push.run(&name, &more_tags, login, &counter), &counter, progress);
    let manifest = pushed.await.map_err(|error| match error {
        ClientError::ImageHidden { user, .. } => {
            let user = user.as_deref().unwrap_or("an anonymous user");
            let message = format!("could not push {name}: the registry refuses {user}");
            Failure::new(Exit::Refused, plain(&message))
                .hint(registries::login_hint(&name.registry))
        }
        error => transfer_failure(format_args!("push {name}"), error),
    })?;
    output.note(format_args!("Pushed {name}, {} uploaded.", decimal_size(counter.bytes())));
    name.digest = Some(manifest);
    output.print(&format!("{name}\n"))?;
    Ok(Exit::Done)
}

fn read_archive<'p>(
    path: &'p Path,
    name: &str,
    label: &str,
    is_configuration: bool,
) -> Result<Push<'p>, Failure> {
    let file = File::open(path).or_fail(Exit::Failed, format_args!("could not read {name}"))?;
    let archive = Archive::open(file, Limits::default()).or_fail(Exit::Failed, name)?;
    let digest = archive.digest().or_fail(Exit::Failed, name)?;
    let in_name = || Some(path.file_name()?.to_str()?.parse::<ArchiveName>().ok()?.digest);
    if let Some(expected) = archive.trailer().or_else(in_name).filter(|it| *it != digest) {
        let message = format!("{name} is damaged: expected {expected}, contents hash to {digest}");
        return Err(Failure::new(Exit::Failed, message).hint("Pack it again."));
    }
    if !is_configuration && archive.conf().or_fail(Exit::Failed, name)?.is_none() {
        let failure = Failure::new(Exit::Failed, format_args!("{name} has no bundle.conf"));
        return Err(failure.hint("For a configuration, add --format configuration."));
    }
    let file_name = ArchiveName::new(label, digest).to_string();
    Ok(Push { path, bytes: archive.bytes(), digest, file_name })
}
