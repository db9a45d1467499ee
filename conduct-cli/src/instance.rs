//! What `exec`, `cp` and `port-forward` share: choosing an instance, and the output of a session.

use std::io;

use conduct_api::{Bundle, Execution, SessionAction, SessionFrame};
use conduct_client::{SessionReceiver, SessionSender};
use conduct_compose::{SIDECARS_ANNOTATION, sidecar_component};
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, plain};

impl Session<'_> {
    /// The instance that an id names. For a bundle, its oldest instance that is ready, or else any.
    pub(crate) async fn instance(&mut self, reference: &str) -> Result<(Bundle, Execution), Error> {
        let host = self.host_of(reference).await?;
        // Of several releases with one name, one that runs is meant.
        let (name, all) = (
            self.qualify(host.as_deref().unwrap_or(reference)).await?,
            self.client()?.bundles().await?,
        );
        let bundle = match all.iter().find(|it| it.name() == name && it.started() > 0) {
            Some(bundle) => bundle.clone(),
            None => self.one_of(&all, &name)?,
        };
        let rank = |it: &&Execution| (!it.instance.starts_with(reference), !it.is_started);
        match bundle.bundle_executions.iter().min_by_key(rank).cloned() {
            Some(instance) => Ok((bundle, instance)),
            None => {
                let name = self.reference(&bundle).await?;
                let failure =
                    Failure::new(Exit::NotFound, format_args!("no instance of {name} runs"));
                Err(failure
                    .hint(format_args!("See why: {}", self.command(&format!("why {name}"))))
                    .into())
            }
        }
    }

    pub(crate) async fn enter(
        &mut self,
        reference: &str,
        component: Option<&str>,
        action: &SessionAction,
    ) -> Result<(SessionSender, SessionReceiver), Error> {
        let (bundle, instance) = self.instance(reference).await?;
        let sidecars = bundle.attributes.annotations.get(SIDECARS_ANNOTATION);
        let sidecar =
            sidecars.and_then(|it| it.get(reference)).map(|_| sidecar_component(reference));
        let (client, component) = (self.client()?, component.or(sidecar.as_deref()));
        Ok(client.open_session(&bundle.bundle_id, &instance.instance, component, action).await?)
    }
}

/// Writes the output of a session while `sending` sends its input. Returns the exit status.
pub(crate) async fn exchange(
    sending: impl Future<Output = io::Result<()>>,
    mut receiver: SessionReceiver,
    mut output: impl AsyncWrite + Unpin,
) -> Result<u8, Error> {
    let receiving = async {
        loop {
            let written = match receiver.next().await? {
                SessionFrame::Data(bytes) if bytes.is_empty() => output.shutdown().await,
                SessionFrame::Data(bytes) => write(&mut output, &bytes).await,
                SessionFrame::Stderr(bytes) => write(tokio::io::stderr(), &bytes).await,
                SessionFrame::Exit(status) => return Ok(status),
                SessionFrame::Failed(why) => {
                    return Err(Failure::new(Exit::Failed, plain(&why)).into());
                }
                SessionFrame::Heartbeat | SessionFrame::Resize(_) => Ok(()),
            };
            if written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
                return Err(Failure::closed_pipe().into());
            }
            written.or_fail(Exit::Failed, "could not write the output")?;
        }
    };
    tokio::select! {
        status = receiving => status,
        Err(error) = sending => Ok(Err(error).or_fail(Exit::Failed, "could not read the input")?),
    }
}

async fn write(mut output: impl AsyncWrite + Unpin, bytes: &[u8]) -> io::Result<()> {
    output.write_all(bytes).await?;
    output.flush().await
}
