//! `conduct volume snapshot`, `snapshots`, `destination` and `password`

use std::io::{self, IsTerminal as _};

use conduct_api::{Snapshot, SnapshotDestination, SnapshotList, SnapshotPassword, SnapshotReason};
use conduct_model::AccessRole;
use conduct_model::VolumeId;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::session::{Session, variable};
use crate::{Exit, Failure, OrFail as _, Table, binary_size, plain, seconds, times};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Action {
    /// Take a snapshot of a volume
    ///
    /// Its instances are paused for a moment, so that the files fit together. The snapshot is kept on
    /// two other nodes, unless the cluster has a destination.
    Snapshot {
        #[arg(value_name = "PROJECT/NAME")]
        volume: VolumeId,
    },
    /// List the snapshots of a volume, also if the volume or its node is gone
    #[command(needs = AccessRole::View)]
    Snapshots {
        #[arg(value_name = "PROJECT/NAME")]
        volume: VolumeId,
    },
    /// Show or set where snapshots are kept
    ///
    /// For S3, the keys are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and stored like
    /// secrets.
    #[command(needs = AccessRole::Admin)]
    Destination(Destination),
    /// Print the password from which those of all snapshots are made
    #[command(needs = AccessRole::Admin)]
    Password {
        /// Read a password from standard input and use it from now on, such as that of a lost cluster
        #[arg(long)]
        set: bool,
        /// Replace a password that the cluster has already
        #[arg(long, requires = "set")]
        force: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Destination {
    /// `nodes`, a folder that all nodes have mounted, or s3://BUCKET/PREFIX
    place: Option<String>,
    /// The server, if it is not Amazon's
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL")]
    endpoint: Option<String>,
    /// The region of the bucket
    #[arg(long, env = "AWS_REGION")]
    region: Option<String>,
}

pub(crate) async fn run(action: &Action, session: &mut Session<'_>) -> Result<Exit, Error> {
    match action {
        Action::Snapshot { volume } => {
            let (snapshot, text) = take(session, volume, SnapshotReason::Manual).await?;
            let text = if session.output.quiet {
                snapshot["id"].as_str().unwrap_or_default()
            } else {
                &text
            };
            session.show(&format!("{text}\n"), &snapshot)?;
        }
        Action::Snapshots { volume } => show_list(session, volume).await?,
        Action::Destination(args) => destination(args, session).await?,
        Action::Password { set: true, force } => set_password(*force, session).await?,
        Action::Password { .. } => {
            let stored = session.client()?.snapshot_password().await?;
            session.show(&format!("{}\n", stored.password), &json!(stored))?;
        }
    }
    Ok(Exit::Done)
}

/// Takes a snapshot. Returns a document about it, and a sentence.
pub(crate) async fn take(
    session: &mut Session<'_>,
    volume: &VolumeId,
    reason: SnapshotReason,
) -> Result<(serde_json::Value, String), Error> {
    let (client, output) = (session.client()?, &mut *session.output);
    let name = volume.to_string();
    let taken = client.take_snapshot(&name, reason, |progress| {
        let sizes = [progress.done_bytes, progress.total_bytes].map(binary_size).join(" of ");
        let sizes = if progress.total_bytes > 0 { sizes.as_str() } else { "" };
        output.status(format_args!("{volume}: {}  {sizes}", plain(&progress.step)));
    });
    let report = taken.await?.map_err(|why| {
        Failure::new(
            Exit::Failed,
            format_args!("could not take a snapshot of {volume}: {}", plain(&why)),
        )
    })?;
    report.warnings.iter().for_each(|warning| session.output.warning(plain(warning)));
    let snapshot = &report.snapshot;
    let paused = report.paused_ms.map(|it| seconds(std::time::Duration::from_millis(it)));
    let text = format!(
        "Snapshot {} of {volume}: {}, {} new, kept on {}.{}",
        snapshot.short_id(),
        binary_size(snapshot.size_bytes),
        binary_size(report.added_bytes),
        snapshot.kept_on.join(" and "),
        paused.map(|it| format!(" Instances were paused for {it}.")).unwrap_or_default(),
    );
    let mut document = json!(snapshot);
    (document["addedBytes"], document["pausedMs"]) =
        (json!(report.added_bytes), json!(report.paused_ms));
    Ok((document, plain(&text)))
}

async fn read_list(session: &mut Session<'_>, volume: &VolumeId) -> Result<SnapshotList, Error> {
    let client = session.client()?;
    let list = session.answer(client.snapshots(&volume.to_string())).await?;
    // Each snapshot is on two nodes.
    if list.unreachable.len() > usize::from(!list.snapshots.is_empty()) {
        let nodes = plain(&list.unreachable.join(", "));
        session
            .output
            .warning(format_args!("nodes that do not answer may have more snapshots: {nodes}"));
    }
    Ok(list)
}

/// The snapshot that `latest` or the beginning of an id means.
pub(crate) async fn find(
    session: &mut Session<'_>,
    volume: &VolumeId,
    wanted: &str,
) -> Result<Snapshot, Error> {
    let list = read_list(session, volume).await?;
    let found = list.find(wanted).map_err(|why| {
        Failure::new(Exit::NotFound, format_args!("could not restore {volume}: {why}")).hint(
            format_args!("See all: {}", session.command(&format!("volume snapshots {volume}"))),
        )
    })?;
    Ok(found.clone())
}

async fn show_list(session: &mut Session<'_>, volume: &VolumeId) -> Result<(), Error> {
    let snapshots = read_list(session, volume).await?.snapshots;
    let mut table = Table::new(&["ID", "TAKEN", "AGE", ">SIZE", "REASON", "EXPIRES", "KEPT ON"]);
    for snapshot in &snapshots {
        let taken = snapshot.taken_at.to_string();
        table.row([
            if session.options.output.long_ids { &snapshot.id } else { snapshot.short_id() },
            &times::clock(&taken, false),
            &times::age(&taken),
            &binary_size(snapshot.size_bytes),
            snapshot.reason.as_str(),
            &snapshot.expires_at.map_or("-".to_owned(), |it| times::date(&it.to_string())),
            &snapshot.kept_on.join(","),
        ]);
    }
    Ok(session.show(&table.text(), &json!(snapshots))?)
}

async fn destination(args: &Destination, session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    let before = session.answer(client.snapshot_destination()).await?;
    let mut destination = before.clone();
    if let Some(place) = &args.place {
        session.answer(client.set_snapshot_destination(&parse_place(place, args)?)).await?;
        destination = session.answer(client.snapshot_destination()).await?;
    }
    let location = destination.location();
    let text = format!(
        "Snapshots are kept {}.\n",
        match &location {
            Some(location) => plain(&format!("in {location}/PROJECT/NAME")),
            None => "on the nodes of the cluster".to_owned(),
        }
    );
    session.show(&text, &json!(destination))?;
    if let Some(left) = before.location().filter(|it| Some(it) != location.as_ref()) {
        session.output.warning(format_args!(
            "the snapshots in {} stay there, and are not listed any more",
            plain(&left)
        ));
    }
    if args.place.is_some() && location.is_some() {
        let command = session.command("volume password");
        session.hint(format_args!("Keep their password outside of the cluster: {command}"));
    }
    Ok(())
}

fn parse_place(place: &str, args: &Destination) -> Result<SnapshotDestination, Failure> {
    let Some(path) = place.strip_prefix("s3://") else {
        return match place {
            "nodes" => Ok(SnapshotDestination::Nodes),
            path if path.starts_with('/') => {
                Ok(SnapshotDestination::Folder { path: path.to_owned() })
            }
            _ => Err(Failure::new(
                Exit::Usage,
                "a destination is nodes, /FOLDER or s3://BUCKET/PREFIX",
            )),
        };
    };
    let key = |name| {
        variable(name)
            .ok_or_else(|| Failure::new(Exit::Usage, format_args!("S3 needs the variable {name}")))
    };
    let endpoint = args.endpoint.as_deref().unwrap_or("https://s3.amazonaws.com");
    Ok(SnapshotDestination::S3 {
        url: format!("{}/{path}", endpoint.trim_end_matches('/')),
        region: args.region.clone(),
        access_key_id: key("AWS_ACCESS_KEY_ID")?,
        secret_access_key: key("AWS_SECRET_ACCESS_KEY")?,
    })
}

async fn set_password(force: bool, session: &mut Session<'_>) -> Result<(), Error> {
    let mut password = String::new();
    if io::stdin().is_terminal() {
        password = session.output.ask_secret("Password: ")?;
    } else {
        io::stdin()
            .read_line(&mut password)
            .or_fail(Exit::Failed, "could not read the password")?;
    }
    let password =
        SnapshotPassword { password: password.trim_end_matches(['\r', '\n']).to_owned(), force };
    let done = session.client()?.set_snapshot_password(&password).await?;
    Ok(session.show("Stored the password for snapshots.\n", &json!(done))?)
}
