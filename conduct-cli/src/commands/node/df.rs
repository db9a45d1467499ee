//! `conduct node df`

use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, decimal_size};

/// Show what takes the space on the disks of the nodes
///
/// STORED are releases with their compressed layers, UNPACKED the layers that containers run from. Both go
/// when no kept release uses them. SPARE waits for a release for up to a day, or is kept for conduct
/// restore --undo.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct node df")]
pub(crate) struct Args {}

pub(crate) async fn run(_: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (report, silent) = session.client()?.disks().await?;
    let mut nodes = Table::new(&[
        "NODE",
        ">STORED",
        ">UNPACKED",
        ">SPARE",
        ">VOLUMES",
        ">SNAPSHOTS",
        ">INSTANCES",
        ">FREE",
    ]);
    for it in &report.nodes {
        let sizes = [
            it.archive_bytes,
            it.unpacked_bytes,
            it.spare_bytes,
            it.volume_bytes,
            it.snapshot_bytes,
            it.instance_bytes,
            it.free_bytes,
        ];
        nodes.row([it.host.clone()].into_iter().chain(sizes.map(decimal_size)));
    }
    let mut text = nodes.text();
    if !report.services.is_empty() {
        let mut services = Table::new(&["SERVICE", ">RELEASES", ">LAYERS", ">NOT SHARED"]);
        for it in &report.services {
            let (bytes, own) = (decimal_size(it.bytes), decimal_size(it.own_bytes));
            services.row([&it.name, &it.releases.to_string(), &bytes, &own]);
        }
        text += &format!("\n{}", services.text());
    }
    session.show(&text, &json!(report))?;
    if let Some(hosts) = silent {
        session.output.warning(crate::plain(&format!("no answer from {hosts}")));
    }
    Ok(Exit::Done)
}
