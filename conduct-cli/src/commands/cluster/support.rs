//! `conduct cluster support`

use std::path::PathBuf;

use conduct_api::SupportFile;
use flate2::write::GzEncoder;
use serde_json::json;

use crate::commands::monitor::prometheus::write_private;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, OrFail as _, plain};

/// Write state, logs, metrics and versions of all nodes into one file, without secrets
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct cluster support support.tar.gz")]
pub(crate) struct Args {
    /// File to create [default: conduct-support-DATE.tar.gz]
    file: Option<PathBuf>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (client, now) = (session.client()?, jiff::Timestamp::now());
    let path = args.file.clone().unwrap_or_else(|| {
        format!(
            "conduct-support-{}.tar.gz",
            now.to_string().replace(':', "").split('.').next().unwrap_or_default()
        )
        .into()
    });
    let files = session.checked(client.support_bundle()).await?;
    let archive = pack(&files, now.as_second().unsigned_abs())
        .or_fail(Exit::Failed, "could not pack the files")?;
    write_private(&path, &archive)?;
    session.show(&format!("{}\n", path.display()), &json!({"file": path}))?;
    for line in files.iter().filter(|it| it.path == "missing.txt").flat_map(|it| it.text.lines()) {
        session.output.warning(format_args!("missing: {}", plain(line)));
    }
    session.hint("The secrets of the cluster are removed. Logs can have other private data, so read them before you share the file.");
    Ok(Exit::Done)
}

fn pack(files: &[SupportFile], seconds: u64) -> std::io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), flate2::Compression::default()));
    for file in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(file.text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(seconds);
        archive.append_data(
            &mut header,
            format!("conduct-support/{}", file.path),
            file.text.as_bytes(),
        )?;
    }
    archive.into_inner()?.finish()
}
