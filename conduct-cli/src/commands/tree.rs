//! How commands are put together: subcommands, and the roles that they need.

use clap::Command;
use conduct_model::AccessRole;

const ROLE_BEGINS: &str = "Needs the role ";

/// Makes the enum `Command` of these modules, and the function `run` for an `Args` that has it in the
/// field `command`. Behind `needs` is the role that a caller must have in the cluster.
macro_rules! subcommands {
    ($($(#[$attribute:meta])* $name:ident => $module:ident $(needs $role:ident)?,)*) => {
        #[derive(Debug, clap::Subcommand)]
        enum Command {
            $(
                $(#[$attribute])*
                $(#[command(needs = conduct_model::AccessRole::$role)])?
                $name(Box<$module::Args>),
            )*
        }

        pub(crate) async fn run(
            args: &Args,
            session: &mut $crate::session::Session<'_>,
        ) -> Result<$crate::Exit, $crate::errors::Error> {
            match &args.command {
                $(Command::$name(args) => Box::pin($module::run(args, session)).await,)*
            }
        }
    };
}

pub(super) use subcommands;

/// Adds `#[command(needs = ROLE)]` to the attributes of clap.
pub(super) trait Needs {
    /// Names the role at the end of the help. A noun passes it to the subcommands that have none.
    fn needs(self, role: AccessRole) -> Self;
}

impl Needs for Command {
    fn needs(self, role: AccessRole) -> Command {
        if self.is_subcommand_required_set() {
            return self.mut_subcommands(|it| it.needs(role));
        }
        if role_of(&self).is_some() {
            return self;
        }
        let example = self.get_after_help().map(|it| format!("{it}\n\n")).unwrap_or_default();
        self.after_help(format!("{example}{ROLE_BEGINS}{role} in the cluster."))
    }
}

pub(super) fn role_of(command: &Command) -> Option<String> {
    let help = command.get_after_help()?.to_string();
    Some(help.split_once(ROLE_BEGINS)?.1.split(' ').next()?.to_owned())
}

/// Accepts `ls` and `rm` under every noun.
pub(super) fn with_short_verbs(command: Command) -> Command {
    match command.get_name() {
        "list" => command.visible_alias("ls"),
        "remove" => command.visible_alias("rm"),
        _ => command.mut_subcommands(with_short_verbs),
    }
}
