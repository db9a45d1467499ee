//! Makes HAProxy do what the routing table says.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use conduct_haproxy::changes::{Change, ServerCommand, ServerName};
use conduct_haproxy::config;
use conduct_haproxy::template::{self, Template};
use conduct_routing::{ExposedEndpoint, RoutingTable};
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::cluster::Exposed;
use crate::process::{AdminSocket, Master, ProcessError, run_reload_script, write_config};
use crate::settings::{Runs, Settings};

/// Between two loads of the file, however often the routes change.
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);
/// Pause before a refused configuration is tried again. It doubles each time.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);
const LOAD_TIME_MAX: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Between two tries to delete removed servers, which may still have connections.
const DELETE_INTERVAL: Duration = Duration::from_secs(1);
/// How long removed instances may take for their last requests.
const DRAIN_TIME_MAX: Duration = Duration::from_millis(1500);

/// What the status page shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Status {
    pub(crate) configured: bool,
    /// How often the file was loaded.
    pub(crate) reloads: u64,
    /// Changes that the running process applied without a reload.
    pub(crate) server_changes: u64,
    /// Why the newest configuration is not applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) refused: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) clashes: Vec<String>,
}

pub(crate) struct Applier {
    settings: Settings,
    template: Option<Template>,
    exposed: watch::Receiver<Option<Exposed>>,
    status: watch::Sender<Status>,
    /// The name of the routes that are applied.
    applied: watch::Sender<Option<String>>,
    socket: AdminSocket,
    master: Option<Master>,
    /// The configuration that is applied.
    text: Option<String>,
    loaded_at: Option<Instant>,
    retry_at: Option<Instant>,
    retry_pause: Duration,
    /// Servers that get no requests, and are deleted once they have no connections.
    removed: Vec<ServerName>,
    drain: Option<Drain>,
}

/// The last requests of removed instances. The routes are reported as applied once they are answered.
#[derive(Debug)]
struct Drain {
    routing: String,
    servers: Vec<ServerName>,
    /// The worker with the previous file. It ends with its last request.
    worker: Option<u32>,
    until: Instant,
}

impl Applier {
    pub(crate) fn new(
        settings: Settings,
        exposed: watch::Receiver<Option<Exposed>>,
        status: watch::Sender<Status>,
        applied: watch::Sender<Option<String>>,
    ) -> anyhow::Result<Applier> {
        let read_template = |path: &PathBuf| {
            let text = std::fs::read_to_string(path)
                .with_context(|| format!("could not read {}", path.display()))?;
            text.parse().with_context(|| format!("the template {} is wrong", path.display()))
        };
        Ok(Applier {
            template: settings.template.as_ref().map(read_template).transpose()?,
            socket: AdminSocket(settings.admin_socket()),
            settings,
            exposed,
            status,
            applied,
            master: None,
            text: None,
            loaded_at: None,
            retry_at: None,
            retry_pause: RETRY_PAUSE,
            removed: Vec::new(),
            drain: None,
        })
    }

    /// Applies every change until the shutdown begins, then stops HAProxy.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) -> anyhow::Result<()> {
        loop {
            let retry_at = self.retry_at.unwrap_or_else(Instant::now);
            tokio::select! {
                biased;
                changed = self.exposed.changed() => changed.context("nobody follows the routes")?,
                () = sleep_until(retry_at), if self.retry_at.is_some() => self.retry_at = None,
                ended = ended(&mut self.master) => {
                    tracing::error!(ended, "HAProxy ended by itself, starting it again");
                    self.forget_process();
                    self.retry_later();
                    continue;
                }
                () = shutdown.cancelled() => break,
                () = sleep(CHECK_INTERVAL), if self.drain.is_some() => {
                    self.report_drained().await;
                    continue;
                }
                () = sleep(DELETE_INTERVAL), if !self.removed.is_empty() => {
                    self.delete_removed().await;
                    continue;
                }
            }
            self.update().await;
        }
        if let Some(master) = self.master {
            master.stop().await.context("could not stop HAProxy")?;
        }
        Ok(())
    }

    async fn update(&mut self) {
        let Some(exposed) = self.exposed.borrow_and_update().clone() else {
            return;
        };
        if let Err(error) = self.apply(&exposed).await {
            let reason = format!("{error:#}");
            let consequence = match self.text {
                Some(_) => "the old configuration stays",
                None => "trying again",
            };
            tracing::error!(event = "configuration-refused", "{reason}; {consequence}");
            self.status.send_modify(|status| status.refused = Some(reason));
            self.retry_later();
            return;
        }
        let configured = self.text.is_some();
        self.status.send_modify(|status| {
            status.refused = None;
            status.configured = configured;
        });
        if self.retry_at.is_none() {
            self.retry_pause = RETRY_PAUSE;
        }
    }

    fn forget_process(&mut self) {
        self.master = None;
        self.text = None;
    }

    fn retry_later(&mut self) {
        self.retry_at = Some(Instant::now() + self.retry_pause);
        self.retry_pause = (self.retry_pause * 2).min(RETRY_PAUSE_MAX);
    }

    async fn apply(&mut self, exposed: &Exposed) -> anyhow::Result<()> {
        let text = self.render(&exposed.endpoints)?;
        let change = match &self.text {
            Some(old) => Change::between(old, &text),
            None => Change::Reload,
        };
        let next_load = self.loaded_at.map(|loaded_at| loaded_at + RELOAD_INTERVAL);
        if change == Change::Reload && next_load.is_some_and(|next| next > Instant::now()) {
            self.retry_at = next_load;
            return Ok(());
        }
        let (mut servers, mut worker) = (Vec::new(), None);
        if change != Change::None {
            let config = &self.settings.config_file;
            write_config(self.settings.runs.program(), &text, config).await?;
            match change {
                Change::Servers(commands) if self.change_servers(&commands).await => {
                    servers.extend(commands.into_iter().filter_map(|command| match command {
                        ServerCommand::Remove { server } => Some(server),
                        ServerCommand::Add { .. } => None,
                    }));
                }
                _ => worker = self.load(&text).await?,
            }
            self.text = Some(text);
        }
        // Instances that were removed before are still waited for.
        if let Some(before) = self.drain.take() {
            servers.extend(before.servers);
            worker = worker.or(before.worker);
        }
        let until = Instant::now() + DRAIN_TIME_MAX;
        self.drain = Some(Drain { routing: exposed.routing.clone(), servers, worker, until });
        Ok(())
    }

    fn render(&self, endpoints: &[ExposedEndpoint]) -> anyhow::Result<String> {
        let settings = &self.settings.haproxy;
        let table =
            RoutingTable::new(endpoints, &settings.reserved_ports()).without_protected_instances();
        let clashes: Vec<String> = table.clashes.iter().map(ToString::to_string).collect();
        self.status.send_if_modified(|status| {
            let is_changed = status.clashes != clashes;
            if is_changed {
                for clash in &clashes {
                    tracing::warn!(event = "clash", "{clash}");
                }
                status.clashes = clashes;
            }
            is_changed
        });
        let Some(template) = &self.template else {
            return Ok(config::render(&table, settings));
        };
        let override_config_dir = &self.settings.override_config_dir.display().to_string();
        let context = template::Context { endpoints, settings, override_config_dir };
        template.fill(context).context("could not fill the template")
    }

    /// Whether the running process applied all commands.
    async fn change_servers(&mut self, commands: &[ServerCommand]) -> bool {
        for command in commands {
            if let Err(error) = self.socket.apply(command).await {
                tracing::warn!("loading the file instead: {error}");
                return false;
            }
            match command {
                ServerCommand::Remove { server } => self.removed.push(server.clone()),
                ServerCommand::Add { server, .. } => self.removed.retain(|known| known != server),
            }
        }
        self.status.send_modify(|status| status.server_changes += 1);
        true
    }

    async fn delete_removed(&mut self) {
        let mut remaining = Vec::new();
        for server in std::mem::take(&mut self.removed) {
            if !self.socket.delete(&server).await {
                remaining.push(server);
            }
        }
        self.removed = remaining;
    }

    /// Loads the file. Returns the worker that had the previous one.
    async fn load(&mut self, text: &str) -> anyhow::Result<Option<u32>> {
        self.loaded_at = Some(Instant::now());
        self.removed.clear();
        let config = &self.settings.config_file;
        let mut previous = None;
        match (&self.settings.runs, &self.master) {
            (Runs::Elsewhere { script, with_sudo, .. }, _) => {
                run_reload_script(script, *with_sudo, config).await?;
            }
            (Runs::Here { .. }, Some(master)) => {
                previous = self.socket.pid().await.ok();
                master.reload().context("could not signal HAProxy")?;
                self.wait_until_loaded(text, previous).await?;
            }
            (Runs::Here { program }, None) => {
                self.master = Some(Master::start(program, config)?);
                self.wait_until_loaded(text, previous).await?;
            }
        }
        self.status.send_modify(|status| status.reloads += 1);
        Ok(previous)
    }

    async fn wait_until_loaded(
        &mut self,
        text: &str,
        previous: Option<u32>,
    ) -> Result<(), ProcessError> {
        let has_socket = text.contains(self.settings.haproxy.admin_socket.as_str());
        let socket = self.socket.clone();
        let new_worker = async {
            while !socket.pid().await.is_ok_and(|pid| Some(pid) != previous) {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            ended = ended(&mut self.master) => {
                self.forget_process();
                Err(ProcessError::EndedInLoad(ended))
            }
            () = new_worker, if has_socket => Ok(()),
            () = sleep(LOAD_TIME_MAX), if has_socket => Err(ProcessError::LoadTimeout(LOAD_TIME_MAX)),
            // A template may have no socket. Then it is enough that HAProxy goes on.
            () = sleep(RELOAD_INTERVAL), if !has_socket => Ok(()),
        }
    }

    async fn report_drained(&mut self) {
        if let Some(mut drain) = self.drain.take() {
            if drain.is_complete(&self.socket).await {
                self.applied.send_replace(Some(drain.routing));
            } else {
                self.drain = Some(drain);
            }
        }
    }
}

impl Drain {
    async fn is_complete(&mut self, socket: &AdminSocket) -> bool {
        if Instant::now() >= self.until {
            return true;
        }
        let is_running = |pid: u32| Path::new("/proc").join(pid.to_string()).exists();
        if self.worker.is_some_and(is_running) {
            return false;
        }
        if !self.servers.is_empty() {
            let Ok(busy) = socket.servers_with_requests().await else {
                return false;
            };
            self.servers.retain(|server| busy.contains(server));
        }
        self.servers.is_empty()
    }
}

/// Waits for the end of HAProxy if it is a child of this program, and describes it.
async fn ended(master: &mut Option<Master>) -> String {
    match master {
        Some(master) => match master.ended().await {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        },
        None => std::future::pending().await,
    }
}
