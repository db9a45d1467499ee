//! Selects an instance and relays data to and from it. Shared by `conduct exec`, `cp` and
//! `port-forward`.

use std::io;

use conduct_api::{Bundle, Execution, SessionAction, SessionFrame};
use conduct_client::{SessionReceiver, SessionSender};
use conduct_compose::sidecar_component;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, sanitize};

impl Session<'_> {
    /// Resolves `reference` to an instance. For a service or bundle, picks the oldest ready
    /// instance, or any instance if none is ready.
    pub(crate) async fn instance(&mut self, reference: &str) -> Result<(Bundle, Execution), Error> {
        let host = self.sidecar_host(reference).await?;
        // If several releases share the name, prefer one that is running.
        let name = self.qualify(host.as_deref().unwrap_or(reference)).await?;
        let all = self.client()?.bundles().await?;
        let bundle =
            match all.iter().find(|bundle| bundle.name() == name && bundle.ready_count() > 0) {
                Some(bundle) => bundle.clone(),
                None => self.find_unique(&all, &name)?,
            };

        let rank = |execution: &&Execution| {
            (!execution.instance.starts_with(reference), !execution.is_started)
        };
        match bundle.bundle_executions.iter().min_by_key(rank).cloned() {
            Some(instance) => Ok((bundle, instance)),
            None => {
                let name = self.reference(&bundle).await?;
                let failure =
                    Failure::new(Exit::NotFound, format_args!("no instance of {name} is running"));
                Err(failure
                    .hint(format_args!("See why: {}", self.command(&format!("why {name}"))))
                    .into())
            }
        }
    }

    pub(crate) async fn open_instance_session(
        &mut self,
        reference: &str,
        component: Option<&str>,
        action: &SessionAction,
    ) -> Result<(SessionSender, SessionReceiver), Error> {
        let reference = self.enter_project(reference)?;
        let (bundle, instance) = self.instance(reference).await?;
        let sidecar = bundle
            .service
            .as_ref()
            .and_then(|service| service.sidecars.get(reference))
            .map(|_| sidecar_component(reference));
        let client = self.client()?;
        let component = component.or(sidecar.as_deref());
        Ok(client.open_session(&bundle.bundle_id, &instance.instance, component, action).await?)
    }
}

/// Copies the output of a remote session, such as `conduct exec`, to `output`. Meanwhile, `sending`
/// forwards the local input. Returns the remote exit status.
pub(crate) async fn relay_session(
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
                SessionFrame::Failed(reason) => {
                    return Err(Failure::new(Exit::Failed, sanitize(&reason)).into());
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
