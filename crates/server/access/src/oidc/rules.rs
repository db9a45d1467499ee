//! Trust rules, and the access tokens that are issued under them.
//!
//! A login writes its token and then rereads the rule from a quorum. A removal writes the rule and
//! then reads the tokens from a quorum. One of the two sees the other, so no usable token outlives
//! its rule.

use std::cmp::Reverse;
use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use conduct_api::{
    Access, Done, NamedOidcRule, NewToken, OidcAudience, OidcRule, OidcSubject, paths, quoted,
};
use conduct_base::app::{App, current_view};
use conduct_base::audit::changes::change;
use conduct_base::client::{Author, Client, Connection, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::{Digest, SortedSet, TimeSpan, WallTime, object_kinds};
use conduct_node::{AccessToken, Command, Object, Objects, View};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::issuers::{parse_issuer, rejected};
use crate::check::{AuthThrottle, check_encrypted};
use crate::tokens::{check_permissions, credentials, describe_new_token, new_token};
use crate::with_secret::check_name;

const RULES_MAX: usize = 512;
const CLAIMS_MAX: usize = 16;
const SUBJECT_BYTES_MAX: usize = 255;
/// Maximum length of the part of a token name that identifies the user.
const ACTOR_CHARS_MAX: usize = 48;
const TOKENS_PER_ACTOR_MAX: usize = 100;
const TOKENS_PER_RULE_MAX: usize = 1000;
const CONCURRENT_DELETIONS_MAX: usize = 16;
const CLEANUP_INTERVAL: Duration = Duration::from_secs(30);

/// A stored trust rule, keyed by its name.
#[derive(Serialize, Deserialize)]
pub struct TrustRule {
    rule: OidcRule,
}

impl Object for TrustRule {
    const KIND: &'static str = object_kinds::OIDC_RULE;
}

/// The single sign-on provider. The client credentials are stored separately, as a secret.
#[derive(Serialize, Deserialize)]
pub struct SsoProvider {
    pub issuer: String,
}

impl Object for SsoProvider {
    const KIND: &'static str = object_kinds::SSO_PROVIDER;
}

/// Object name of the only [`SsoProvider`].
pub(super) const PROVIDER: &str = "default";

pub(super) fn sso_issuer(view: &View) -> Option<String> {
    view.objects.get::<SsoProvider>(PROVIDER).map(|provider| provider.issuer)
}

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::Admin, paths::OIDC_RULES, list, "Lists the OIDC trust rules."),
        Route::put(
            Role::Admin,
            paths::OIDC_RULE,
            trust,
            "Creates or replaces an OIDC trust rule. Changing a rule revokes its tokens.",
        )
        .error(400, "The rule is invalid"),
        Route::delete(
            Role::Admin,
            paths::OIDC_RULE,
            remove,
            "Removes an OIDC trust rule and revokes its tokens.",
        )
        .error(404, "There is no rule with this name"),
    ]
}

fn all_rules(view: &View) -> Vec<NamedOidcRule> {
    let stored = view.objects.iter::<TrustRule>();
    stored.map(|(name, TrustRule { rule })| NamedOidcRule { name: name.to_owned(), rule }).collect()
}

/// Returns all rules except those for the users of a previous single sign-on provider.
pub(super) fn active_rules(view: &View) -> Vec<NamedOidcRule> {
    let provider = sso_issuer(view);
    let mut rules = all_rules(view);
    rules.retain(|named| {
        !named.rule.subject.is_user() || provider.as_ref() == Some(&named.rule.issuer)
    });
    rules
}

/// Returns the permissions of all tokens and rules. A rule counts even while it has no tokens.
pub fn granted_access(view: &View) -> Vec<Access> {
    let tokens = view.objects.iter::<AccessToken>().map(|(name, token)| Access {
        name: name.to_owned(),
        role: token.role,
        scopes: token.scopes,
    });
    let rules = active_rules(view).into_iter().map(|NamedOidcRule { name, rule }| Access {
        name,
        role: rule.role,
        scopes: rule.scopes,
    });
    tokens.chain(rules).collect()
}

/// Returns the `created_by` value of a rule's tokens. It changes whenever the rule does.
fn creator(named: &NamedOidcRule) -> String {
    let digest = Digest::of(&Objects::encode(&TrustRule { rule: named.rule.clone() })).to_string();
    format!("{}{}:{}", Author::OIDC_PREFIX, named.name, &digest[..12])
}

async fn list(app: App) -> Result<List<NamedOidcRule>, ApiError> {
    let view = app.view().await?;
    Ok(List(all_rules(&view)))
}

async fn trust(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(rule): Json<OidcRule>,
) -> Result<Json<OidcAudience>, ApiError> {
    check_name(&name)?;
    let view = current_view(&app).await?;
    let rule = validate(rule, sso_issuer(&view))?;
    if view.objects.count::<TrustRule>() >= RULES_MAX
        && view.objects.version::<TrustRule>(&name).is_none()
    {
        let text = format!("a cluster can have at most {RULES_MAX} OIDC rules: remove one first");
        return Err(ApiError::conflict(text));
    }

    let OidcRule { issuer, role, scopes, .. } = &rule;
    let subject = rule.conditions();
    let scopes = if scopes.is_empty() { "all projects".to_owned() } else { scopes.join(",") };
    let subject = format!("{name}: {subject} at {issuer} with the role {role} for {scopes}");
    app.change(client, "set OIDC rule", &subject, Command::set(&name, &TrustRule { rule })).await?;
    delete_stale_tokens(&app).await?;
    Ok(Json(audience(&app)))
}

pub(super) fn audience(app: &App) -> OidcAudience {
    let without_token = credentials(app, String::new()).to_string();
    OidcAudience { cluster: without_token.trim_start_matches('@').to_owned() }
}

/// Checks a rule, and returns it with its issuer normalized.
fn validate(mut rule: OidcRule, provider: Option<String>) -> Result<OidcRule, ApiError> {
    rule.issuer = if rule.subject.is_user() {
        let requested = rule.issuer.trim_end_matches('/');
        provider.filter(|issuer| requested.is_empty() || issuer == requested).ok_or_else(|| {
            ApiError::malformed(
                "a rule for users needs their single sign-on provider\n\
                 set it up first: conduct oidc enable-sso",
            )
        })?
    } else {
        parse_issuer(&rule.issuer)?
    };

    let is_name = |text: &str| {
        (1..=SUBJECT_BYTES_MAX).contains(&text.len())
            && !text.contains(|c: char| c == '*' || c.is_control())
    };
    let is_repository = |text: &str| is_name(text) && text.contains('/') && !text.contains(':');
    let is_valid = match &rule.subject {
        OidcSubject::Branch { repository, branch } => {
            is_repository(repository) && is_name(branch) && !branch.starts_with("refs/")
        }
        OidcSubject::PullRequests { repository } => is_repository(repository),
        OidcSubject::Email(email) => is_name(email) && email.find('@').is_some_and(|at| at > 0),
        OidcSubject::Group(group) => is_name(group),
    };
    let are_claims_valid = rule.claims.len() <= CLAIMS_MAX
        && rule.claims.iter().all(|(name, value)| is_name(name) && is_name(value));
    if !is_valid || !are_claims_valid {
        return Err(ApiError::malformed(format_args!(
            "{} is not valid: use exact names without wildcards, such as the repository acme/shop, \
             the branch main or the user anna@example.com",
            quoted(&rule.conditions())
        )));
    }

    if matches!(rule.subject, OidcSubject::PullRequests { .. }) && !is_preview_only(&rule.scopes) {
        return Err(ApiError::malformed(
            "pull requests run unreviewed code, so their rule must be confined to previews\n\
             use --scope preview:PROJECT, and otherwise only data:, secrets: and host: scopes",
        ));
    }
    check_permissions(rule.role, &rule.scopes)?;
    Ok(rule)
}

fn is_preview_only(scopes: &[String]) -> bool {
    scopes.iter().any(|scope| scope.starts_with(conduct_base::client::PREVIEW_SCOPE))
        && scopes
            .iter()
            .all(|scope| conduct_base::previews::is_grant(scope) || scope.starts_with("host:"))
}

async fn remove(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    if current_view(&app).await?.objects.version::<TrustRule>(&name).is_none() {
        let text = format!("there is no OIDC rule named {}", quoted(&name));
        return Err(ApiError::not_found(text));
    }
    let command = Command::delete::<TrustRule>(&name);
    let done = change(&app, client, "remove OIDC rule", &name, command).await?;
    delete_stale_tokens(&app).await?;
    Ok(done)
}

/// A CI job or user, as described by a verified ID token.
pub(super) struct Identity {
    /// The user who logs in, or who triggered the job.
    pub actor: String,
    /// Describes the login in the audit log and in errors.
    pub description: String,
    pub subjects: Vec<OidcSubject>,
    pub claims: serde_json::Value,
}

impl Identity {
    /// Issuers disagree on whether IDs and flags are strings, so those are compared as text.
    fn has_claim(&self, name: &str, value: &str) -> bool {
        let claim = self.claims.get(name).filter(|claim| !claim.is_null());
        claim.is_some_and(|claim| {
            claim.as_str().map_or_else(|| claim.to_string(), str::to_owned) == value
        })
    }
}

/// Picks the matching rule with the highest role. Ties go to an unscoped rule, then to the first name.
fn choose_rule(
    rules: Vec<NamedOidcRule>,
    issuer: &str,
    identity: &Identity,
) -> Option<NamedOidcRule> {
    let subjects: Vec<OidcSubject> = identity.subjects.iter().map(fold_case).collect();
    let matching = rules.into_iter().filter(|named| {
        named.rule.issuer == issuer
            && subjects.contains(&fold_case(&named.rule.subject))
            && named.rule.claims.iter().all(|(name, value)| identity.has_claim(name, value))
    });
    matching.min_by_key(|named| Reverse((named.rule.role, named.rule.scopes.is_empty())))
}

/// Lowercases repositories and email addresses. Branches and groups are case-sensitive.
fn fold_case(subject: &OidcSubject) -> OidcSubject {
    let mut subject = subject.clone();
    match &mut subject {
        OidcSubject::Branch { repository: name, .. }
        | OidcSubject::PullRequests { repository: name }
        | OidcSubject::Email(name) => name.make_ascii_lowercase(),
        OidcSubject::Group(_) => {}
    }
    subject
}

#[derive(Default)]
pub(super) struct Logins {
    throttle: AuthThrottle,
    /// Held while a token is counted and written, so that concurrent logins respect the limits.
    issuing: Mutex<()>,
}

/// Requires encryption for an unauthenticated login request, and limits the rate per address.
pub(super) async fn admit(app: &App, connection: Connection) -> Result<(), ApiError> {
    check_encrypted(connection)?;
    let throttle = &app.extension::<Logins>().throttle;
    let due = throttle.schedule_response(connection.ends.source.ip(), Instant::now())?;
    sleep_until(due).await;
    Ok(())
}

/// Issues an access token named `ACTOR.RULE.RANDOM`, if a rule matches the identity.
pub(super) async fn issue_token(
    app: &App,
    client: &Client,
    issuer: &str,
    identity: &Identity,
    lifetime: TimeSpan,
) -> Result<Json<NewToken>, ApiError> {
    let no_rule = || {
        rejected(format!(
            "no rule matches {}\nan administrator can add one: conduct oidc trust",
            identity.description
        ))
    };
    let issuing = app.extension::<Logins>().issuing.lock().await;
    let view = app.view().await?;
    let named = choose_rule(active_rules(&view), issuer, identity).ok_or_else(no_rule)?;

    let actor: String = identity.actor.chars().take(ACTOR_CHARS_MAX).collect();
    let actor = actor.replace(|c: char| !c.is_ascii_alphanumeric() && !".-".contains(c), "_");
    let prefix = format!("{actor}.{}.", named.name);
    let created_by = creator(&named);
    check_token_limits(&view, &created_by, &prefix, wall())?;

    // The client's idempotency key is ignored, because each attempt stores another secret.
    let request = random_id();
    let name = format!("{prefix}{:08x}", request.as_u128() as u32);
    let mut client = client.with_request_id(request);
    client.author.by.clone_from(&name);
    let (secret, token) =
        new_token(&name, named.rule.role, named.rule.scopes.clone(), &created_by, lifetime);
    let subject = format!("{} under the rule {}", identity.description, named.name);
    app.change(client, "log in", &subject, Command::set(&name, &token)).await?;
    drop(issuing);

    let view = current_view(app).await?;
    if !active_rules(&view).contains(&named) {
        return Err(no_rule());
    }
    Ok(Json(describe_new_token(app, secret, &token)))
}

fn check_token_limits(
    view: &View,
    created_by: &str,
    actor_prefix: &str,
    now: WallTime,
) -> Result<(), ApiError> {
    let tokens = view.objects.iter::<AccessToken>();
    let valid =
        tokens.filter(|(_, token)| token.created_by == created_by && now < token.expires_at);
    let names: Vec<&str> = valid.map(|(name, _)| name).collect();
    let own = names.iter().filter(|name| name.starts_with(actor_prefix)).count();
    if own >= TOKENS_PER_ACTOR_MAX || names.len() >= TOKENS_PER_RULE_MAX {
        let text = format!(
            "too many logins: a rule can have {TOKENS_PER_ACTOR_MAX} valid tokens per user and \
             {TOKENS_PER_RULE_MAX} in total\nwait until one expires, or revoke one: conduct token remove"
        );
        return Err(ApiError::too_many("oidc", text));
    }
    Ok(())
}

/// Returns the names of the issued tokens that have expired, or whose rule has changed or is gone.
fn stale_tokens(view: &View, now: WallTime) -> Vec<String> {
    let creators: SortedSet<String> = active_rules(view).iter().map(creator).collect();
    let stale = view.objects.iter::<AccessToken>().filter(|(_, token)| {
        token.created_by.starts_with(Author::OIDC_PREFIX)
            && (token.expires_at <= now || !creators.contains(&token.created_by))
    });
    stale.map(|(name, _)| name.to_owned()).collect()
}

pub(super) async fn delete_stale_tokens(app: &App) -> Result<(), ApiError> {
    let view = current_view(app).await?;
    for names in stale_tokens(&view, wall()).chunks(CONCURRENT_DELETIONS_MAX) {
        let deletions: Vec<_> =
            names.iter().map(|name| app.send(Command::delete::<AccessToken>(name))).collect();
        try_join_all(deletions).await?;
    }
    // This publishes the view that requests are authenticated against.
    app.view().await?;
    Ok(())
}

/// Deletes expired tokens, and finishes revocations that were interrupted.
pub(super) async fn clean_up(app: App) {
    loop {
        sleep(CLEANUP_INTERVAL).await;
        let view = app.node.latest_view();
        if view.is_first_voter()
            && !stale_tokens(&view, wall()).is_empty()
            && let Err(error) = delete_stale_tokens(&app).await
        {
            tracing::warn!(error = %error.text, "could not delete stale OIDC tokens");
        }
    }
}
