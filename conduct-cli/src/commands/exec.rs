//! `conduct exec`

use conduct_api::{ExecOptions, SessionAction, TerminalSize};

use crate::Exit;
use crate::errors::Error;
use crate::instance::exchange;
use crate::session::Session;

/// Run a command inside a running instance
///
/// The command has the user, variables, files and network of the instance. It gets a terminal if you
/// are at one. conduct exits with the status of the command.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct exec db -- psql -U postgres")]
pub(crate) struct Args {
    /// Service, or the id of one of its instances
    #[arg(value_name = "SERVICE")]
    bundle: String,
    /// Program and its arguments [default: sh]
    #[arg(trailing_var_arg = true)]
    command: Vec<String>,
    /// Component to enter [default: the first]
    #[arg(long, value_name = "NAME")]
    component: Option<String>,
    /// Give the command no terminal
    #[arg(short = 'T', long)]
    no_tty: bool,
    /// Run it as this user of the image
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Folder in which it starts
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Set a variable
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = crate::bndl::variable)]
    env: Vec<(String, String)>,
}

impl Args {
    fn action(&self, terminal: Option<TerminalSize>) -> SessionAction {
        let command =
            if self.command.is_empty() { vec!["sh".to_owned()] } else { self.command.clone() };
        let (user, workdir, env) = (self.user.clone(), self.workdir.clone(), self.env.clone());
        SessionAction::Exec { command, terminal, options: ExecOptions { user, workdir, env } }
    }
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    #[cfg(unix)]
    if !args.no_tty && terminal::is_present() {
        return terminal::run(args, session).await;
    }
    let action = args.action(None);
    let (mut sender, receiver) =
        session.enter(&args.bundle, args.component.as_deref(), &action).await?;
    let sending = sender.send_all(tokio::io::stdin());
    exchange(sending, receiver, tokio::io::stdout()).await.map(Exit::Remote)
}

/// On Windows, a command gets no terminal.
#[cfg(unix)]
mod terminal {
    use std::io::{self, IsTerminal as _};

    use conduct_api::{SessionFrame, TerminalSize};
    use conduct_client::SessionSender;
    use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
    use tokio::io::AsyncReadExt as _;
    use tokio::signal::unix::{SignalKind, signal};

    use super::{Args, Error, Exit, Session, exchange};
    use crate::OrFail as _;

    pub(super) fn is_present() -> bool {
        io::stdin().is_terminal() && io::stdout().is_terminal()
    }

    pub(super) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
        let action = args.action(Some(terminal_size()));
        let (mut sender, receiver) =
            session.enter(&args.bundle, args.component.as_deref(), &action).await?;
        let _raw = RawMode::enter().or_fail(Exit::Failed, "could not set up the terminal")?;
        exchange(send_keys(&mut sender), receiver, tokio::io::stdout()).await.map(Exit::Remote)
    }

    async fn send_keys(sender: &mut SessionSender) -> io::Result<()> {
        let mut resized = signal(SignalKind::window_change())?;
        let (mut stdin, mut keys) = (tokio::io::stdin(), [0; 1024]);
        loop {
            let frame = tokio::select! {
                count = stdin.read(&mut keys) => SessionFrame::Data(keys[..count?].to_vec()),
                _ = resized.recv() => SessionFrame::Resize(terminal_size()),
            };
            if frame == SessionFrame::Data(Vec::new()) {
                return Err(io::Error::other("the terminal was closed"));
            }
            if !sender.send(&frame).await {
                return Ok(());
            }
        }
    }

    fn terminal_size() -> TerminalSize {
        let (rows, columns) = console::Term::stdout().size();
        TerminalSize { rows, columns }
    }

    /// While it exists, every key goes to the command, also Ctrl-C.
    struct RawMode(Termios);

    impl RawMode {
        fn enter() -> nix::Result<RawMode> {
            let before = tcgetattr(io::stdin())?;
            let mut raw = before.clone();
            cfmakeraw(&mut raw);
            tcsetattr(io::stdin(), SetArg::TCSANOW, &raw)?;
            Ok(RawMode(before))
        }
    }

    impl Drop for RawMode {
        fn drop(&mut self) {
            // Fails only if the terminal is gone.
            let _ = tcsetattr(io::stdin(), SetArg::TCSANOW, &self.0);
        }
    }
}
