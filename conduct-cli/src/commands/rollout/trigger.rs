//! `conduct rollout trigger`

use clap::Parser as _;
use conduct_api::{RegistryLogin, Trigger, TriggerRequest, Webhook, paths};
use conduct_model::AccessRole;
use conduct_model::Span;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::rollouts::{RolloutOptions, millis};
use crate::session::Session;
use crate::sources::registries::{find_login, login_hint, parse_name, pull_failure};
use crate::{Exit, Failure, Table, plain};

/// Deploy new images by themselves, after a webhook or by asking the registry
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct rollout trigger set shop 'registry.example/shop:1.*' --poll 5m -- --strategy canary"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Let a service follow the tags of an image, and print its webhook
    Set(Set),
    /// List the triggers, and what each did last
    #[command(needs = AccessRole::View)]
    List,
    /// Remove the trigger of a service
    Remove {
        /// Name of the service
        service: String,
    },
}

#[derive(Debug, clap::Args)]
struct Set {
    /// Name of the service
    service: String,
    /// REGISTRY/NAME:PATTERN, where * stands for a version and ** for any characters
    image: String,
    /// Also ask the registry so often, such as 5m [default: only after a webhook]
    #[arg(long, value_name = "TIME", value_parser = millis)]
    poll: Option<u64>,
    /// Give the cluster your login to the registry, from conduct registry login
    #[arg(long)]
    with_login: bool,
    /// Options of the rollouts, as for conduct deploy
    #[arg(last = true)]
    options: Vec<String>,
}

/// The options that a trigger passes on.
#[derive(clap::Parser)]
#[command(name = "conduct rollout trigger set SERVICE IMAGE --", no_binary_name = true)]
struct Passed {
    #[command(flatten)]
    rollout: RolloutOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        Action::Set(wanted) => set(wanted, session).await?,
        Action::List => {
            let all: Vec<Trigger> = session.answer(client.list(paths::TRIGGERS)).await?;
            let mut table = Table::new(&["SERVICE", "IMAGE", "POLL", "LAST"]);
            for it in &all {
                let poll =
                    it.poll_ms.map_or_else(|| "-".to_owned(), |it| Span::millis(it).to_string());
                table.row([&it.id, &it.image, &poll, &it.message]);
            }
            session.show(&table.text(), &json!(all))?;
        }
        Action::Remove { service } => {
            let service = &session.service(service).await?;
            session.answer(client.delete(paths::TRIGGER, service)).await?;
            session.done(service, format_args!("Removed the trigger of {service}."))?;
        }
    }
    Ok(Exit::Done)
}

async fn set(wanted: &Set, session: &mut Session<'_>) -> Result<(), Error> {
    // The trigger adds these two itself.
    let options: Vec<String> = wanted
        .options
        .iter()
        .filter(|it| !["--queue", "--no-wait"].contains(&it.as_str()))
        .cloned()
        .collect();
    Passed::try_parse_from(&options).unwrap_or_else(|error| error.exit());
    let image = parse_name(&wanted.image.replace('*', "0"))?;
    let Some((_, pattern)) = wanted
        .image
        .rsplit_once(':')
        .filter(|(_, it)| it.replace('*', "0") == image.tag && image.digest.is_none())
    else {
        return Err(Failure::new(Exit::Usage, "the image needs a pattern for its tags")
            .hint("Write it like 'registry.example/shop:1.*'.")
            .into());
    };
    let login = match wanted.with_login {
        false => None,
        true => Some(find_login(&image.registry, session.output).await.ok_or_else(|| {
            Failure::new(Exit::Usage, format_args!("you have no login to {}", image.registry))
                .hint(login_hint(&image.registry))
        })?),
    };
    // Only the nodes have to reach the registry.
    if let Err(error) = conduct_client::registry::tags(&image, login.clone()).await {
        let advice = if wanted.with_login { "" } else { "; if it needs a login, add --with-login" };
        session.output.warning(format_args!("{}{advice}", pull_failure(&image, error).message));
    }
    let request = TriggerRequest {
        image: format!("{}/{}:{pattern}", image.registry, image.repository),
        poll_ms: wanted.poll,
        options,
        login: login.map(|it| RegistryLogin { username: it.username, password: it.password }),
    };
    let (client, service) = (session.client()?, session.service(&wanted.service).await?);
    let hook: Webhook = session.checked(client.put(paths::TRIGGER, &service, &request)).await?;
    let text = format!(
        "{} follows {}.\nWebhook  {}\nSecret   {}\n",
        plain(&hook.id),
        plain(&request.image),
        plain(&hook.url),
        plain(&hook.secret)
    );
    Ok(session.show(
        &if session.output.quiet { format!("{}\n", plain(&hook.secret)) } else { text },
        &json!(hook),
    )?)
}
