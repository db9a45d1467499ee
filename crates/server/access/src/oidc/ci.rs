//! Login of CI jobs with the ID tokens of GitHub Actions and GitLab CI/CD.

use axum::{Extension, Json};
use conduct_api::{CiLogin, NewToken, OidcSubject, paths, quoted};
use conduct_base::app::App;
use conduct_base::client::{ANYONE, Client, Connection};
use conduct_base::error::ApiError;
use conduct_base::route::Route;
use conduct_model::TimeSpan;
use serde_json::Value;

use super::issuers::{IdToken, Issuers, rejected};
use super::rules::{Identity, active_rules, admit, audience, issue_token};
use crate::check::split_port;
use crate::keys::published_cas;

const TOKEN_LIFETIME: TimeSpan = TimeSpan::secs(60 * 60);

pub(super) fn routes() -> Vec<Route> {
    let purpose =
        "Exchanges the ID token of a CI job for an access token that is valid for an hour.";
    vec![
        Route::post(ANYONE, paths::CI_LOGIN, log_in, purpose)
            .error(403, "The ID token is invalid, or no rule matches it")
            .error(502, "The issuer is unavailable"),
    ]
}

async fn log_in(
    app: App,
    client: Client,
    Extension(connection): Extension<Connection>,
    Json(request): Json<CiLogin>,
) -> Result<Json<NewToken>, ApiError> {
    admit(&app, connection).await?;
    let token = IdToken::parse(request.id_token.trim())?;
    let issuer = token.issuer();
    let view = app.view().await?;
    if !active_rules(&view).iter().any(|named| named.rule.issuer == issuer) {
        return Err(rejected(format!(
            "no rule trusts the issuer {}\nan administrator can add one: conduct oidc trust",
            quoted(issuer)
        )));
    }
    if !is_this_cluster(&app, token.audience()) {
        return Err(rejected(format!(
            "the audience {} is not this cluster\nuse the value that conduct oidc trust printed",
            quoted(token.audience())
        )));
    }

    let claims = app.extension::<Issuers>().verify(issuer, &token, token.audience()).await?;
    issue_token(&app, &client, issuer, &identify_job(claims), TOKEN_LIFETIME).await
}

/// Returns whether an audience names what the client verified during the TLS handshake: the cluster
/// CA, or the host of a custom certificate. Other clusters therefore cannot replay tokens here.
pub(super) fn is_this_cluster(app: &App, cluster: &str) -> bool {
    if let Some((_, fingerprint)) = cluster.split_once('#') {
        return published_cas(app).iter().any(|(ca, _)| fingerprint.parse().ok() == Some(*ca));
    }
    let (host, _) = split_port(cluster);
    let is_own_name = app.settings.control_names.iter().any(|name| name.eq_ignore_ascii_case(host));
    app.settings.has_custom_certificate()
        && (is_own_name || host == split_port(&audience(app).cluster).0)
}

fn identify_job(claims: &Value) -> Identity {
    let claim = |name: &str| claims[name].as_str().unwrap_or_default();
    let reference = claim("ref");
    let (names, branch) = if claims["project_path"].is_string() {
        let branch = (claim("ref_type") == "branch").then_some(reference);
        (["project_path", "pipeline_source", "user_login"], branch)
    } else {
        (["repository", "event_name", "actor"], reference.strip_prefix("refs/heads/"))
    };
    let [repository, event, actor] = names.map(claim);
    let description = format!(
        "the {} job of {} at {}, started by {}",
        quoted(event),
        quoted(repository),
        quoted(reference),
        quoted(actor)
    );

    // The ref alone proves nothing. Events that outsiders can cause, such as `pull_request_target`,
    // carry the default branch, and a GitLab merge request carries the name of its source branch.
    let repository = repository.to_owned();
    let subject = match event {
        "push" | "schedule" | "workflow_dispatch" | "web" => {
            branch.map(|branch| OidcSubject::Branch { repository, branch: branch.to_owned() })
        }
        "pull_request" | "merge_request_event" => Some(OidcSubject::PullRequests { repository }),
        _ => None,
    };
    Identity {
        actor: actor.to_owned(),
        description,
        subjects: subject.into_iter().collect(),
        claims: claims.clone(),
    }
}
