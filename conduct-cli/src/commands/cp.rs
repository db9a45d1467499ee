//! `conduct cp`

use std::fs::File;
use std::io::{BufReader, BufWriter, Seek as _};
use std::path::Path;

use conduct_api::SessionAction;
use conduct_image::copy::{pack, unpack};

use crate::errors::Error;
use crate::instance::exchange;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _};

/// Copy a file or folder into a running instance, or out of it
///
/// One side is SERVICE:PATH, or the id of an instance in place of SERVICE. The image needs no programs
/// for it. Files outside of volumes end with the instance.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct cp shop-web:/etc/nginx/nginx.conf .")]
pub(crate) struct Args {
    /// File or folder to copy; FOLDER/. means its content
    source: String,
    /// Name of the copy, or a folder that gets it
    target: String,
    /// Component whose files are meant [default: the first]
    #[arg(long, value_name = "NAME")]
    component: Option<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let Args { source, target, component } = args;
    let mut archive =
        tempfile::tempfile().or_fail(Exit::Failed, "could not make a temporary file")?;
    session.output.status(format_args!("copying {source}"));
    let status = match (remote(source), remote(target)) {
        (None, Some((bundle, path))) => {
            pack(Path::new(source), BufWriter::new(&archive))
                .and_then(|()| archive.rewind())
                .or_fail(Exit::Failed, format_args!("could not read {source}"))?;
            let action =
                SessionAction::Upload { path: path.to_owned(), name: last_name(source).to_owned() };
            let (mut sender, receiver) =
                session.enter(bundle, component.as_deref(), &action).await?;
            exchange(sender.send_all(share(&archive)?), receiver, tokio::io::sink()).await?
        }
        (Some((bundle, path)), None) => {
            let action = SessionAction::Download { path: path.to_owned() };
            let (mut sender, receiver) =
                session.enter(bundle, component.as_deref(), &action).await?;
            let status =
                exchange(sender.send_all(tokio::io::empty()), receiver, share(&archive)?).await?;
            if status == 0 {
                archive
                    .rewind()
                    .and_then(|()| {
                        unpack(BufReader::new(archive), Path::new(target), last_name(path))
                    })
                    .or_fail(Exit::Failed, format_args!("could not write {target}"))?;
            }
            status
        }
        _ => {
            let failure =
                Failure::new(Exit::Usage, "exactly one side of a copy must be SERVICE:PATH");
            return Err(failure.hint("Write ./ before a local name that contains a colon.").into());
        }
    };
    match status {
        0 => Ok(Exit::Done),
        // The other side has printed the reason.
        1 => Ok(Exit::Failed),
        _ => Err(Failure::new(Exit::Failed, "the copy was interrupted inside the instance").into()),
    }
}

fn share(file: &File) -> Result<tokio::fs::File, Failure> {
    file.try_clone().map(Into::into).or_fail(Exit::Failed, "could not open a temporary file")
}

/// Splits `SERVICE:PATH`. The bundle can be `NAME:TAG`.
fn remote(argument: &str) -> Option<(&str, &str)> {
    let colon = argument.split('/').next()?.rfind(':')?;
    let path = &argument[colon + 1..];
    Some((&argument[..colon], if path.is_empty() { "." } else { path }))
}

/// Empty if the content of a folder is meant.
fn last_name(path: &str) -> &str {
    let name = path.trim_end_matches('/').rsplit('/').next();
    name.filter(|name| !matches!(*name, "." | "..")).unwrap_or_default()
}
