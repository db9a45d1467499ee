//! [`Setup`]: where the `start` of each feature names its state, its tasks and its requests.

use std::path::PathBuf;
use std::sync::Arc;

use conduct_io::tasks::{spawn_once, supervised};
use futures_util::FutureExt as _;

use crate::app::{App, Shared};
use crate::peer_server::{Handlers, PeerServer};

type Task = Box<dyn FnOnce(App) + Send>;

pub struct Setup {
    pub app: Shared,
    /// What this node answers to its peers.
    pub peers: Handlers,
    /// The path of `conductd` when it was started.
    pub program: PathBuf,
    pub isolates_instances: bool,
    pub tasks: Vec<Task>,
}

impl Setup {
    /// Handlers and tasks find it by its type, with [`Shared::part`].
    pub fn keep<T: Send + Sync + 'static>(&mut self, part: Arc<T>) {
        let is_new = self.app.parts.insert(part).is_none();
        assert!(is_new, "{} is kept twice", std::any::type_name::<T>());
    }

    /// A task that runs as long as the daemon, and again after a panic. `run` is first called after
    /// all features have started, and before the loop of the node runs.
    pub fn task<F>(&mut self, name: &'static str, run: impl Fn(App) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.tasks.push(Box::new(move |app| {
            let mut first = Some(run(app.clone()));
            let next = move || first.take().unwrap_or_else(|| run(app.clone()));
            spawn_once(name, supervised(name, next));
        }));
    }

    /// The same for a task that ends when the servers stop.
    pub fn server_task<F>(&mut self, name: &'static str, run: impl Fn(App) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.task(name, move |app| {
            app.stopping.clone().run_until_cancelled_owned(run(app)).map(drop)
        });
    }

    /// Starts the tasks, and answers peers from now on.
    pub fn finish(self, peer_server: &PeerServer) -> App {
        let app = App(Arc::new(self.app));
        peer_server.start(app.clone(), self.peers);
        self.tasks.into_iter().for_each(|start| start(app.clone()));
        app
    }
}
