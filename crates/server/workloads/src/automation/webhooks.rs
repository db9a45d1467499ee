//! The API and webhooks for triggers. A trigger deploys new images of one service automatically,
//! and all of its state is keyed by that service's name.
//!
//! [`receive`] authenticates a webhook and stores a [`TriggerCall`]. The first reachable voter
//! picks up that record, finds the image and deploys it; see `triggers.rs`.

use std::cmp::Ordering;
use std::fmt::Write as _;

use axum::Json;
use axum::extract::{Path, RawQuery};
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use conduct_access::check::hash_request_id;
use conduct_access::with_secret::{WithSecret, remove, store_secret};
use conduct_api as api;
use conduct_api::{
    DELIVERY_HEADER, Done, RegistryCredentials, RolloutState, SIGNATURE_HEADER, TIMESTAMP_HEADER,
    Timestamp, TriggerRequest, Webhook, paths,
};
use conduct_base::app::{App, current_view, find_service, no_secrets_key_error};
use conduct_base::client::{ANYONE, Author, Client, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_compose::check_single_image;
use conduct_model::{
    Digest, ProjectName, RequestId, TimeSpan, WallTime, is_tag, object_kinds, split_display_name,
};
use conduct_node::{Command, Object, Release, ServiceChange, View, matches};
use ring::hmac;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::bundles::routes::read_spec;
use crate::projects::describe::describe_release;

/// Maximum difference between a signed request's timestamp and the local clock.
const SIGNATURE_AGE_SECONDS_MAX: u64 = 300;
const POLL_INTERVAL_MIN: TimeSpan = TimeSpan::secs(1);
const TRIGGERS_MAX: usize = 256;
pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::TRIGGERS,
            list_triggers,
            "Lists the triggers with their latest status.",
        ),
        Route::put(
            Role::Admin,
            paths::TRIGGER,
            set_trigger,
            "Creates or replaces a trigger, which updates a running service whenever a new image \
             appears in a registry. Replacing a trigger does not change its webhook secret.",
        )
        .error(404, "No service has this name"),
        Route::delete(Role::Admin, paths::TRIGGER, remove_trigger, "Removes a trigger.")
            .error(404, "The service has no trigger"),
        Route::post(
            ANYONE,
            paths::HOOK,
            receive,
            "Receives a webhook call that makes the service's trigger check for a new image \
             immediately. The body may specify the image tag, as in `{\"tag\": \"1.4\"}`. Webhook \
             payloads from registries such as Docker Hub, GitHub and GitLab are also accepted. \
             Repeated calls never deploy an image twice.",
        )
        .header("X-Conduct-Signature", "`sha256=` followed by the HMAC-SHA256 of `TIMESTAMP.BODY`")
        .header("X-Conduct-Timestamp", "Unix timestamp in seconds, at most 5 minutes old")
        .header("X-Hub-Signature-256", "GitHub's webhook signature")
        .header(
            "X-Gitlab-Token",
            "The webhook secret, which can also be sent as a Bearer token or in the `token` \
             query parameter",
        )
        .error(
            202,
            "The call was accepted, or ignored as not matching this trigger; the body says which",
        )
        .error(401, "The signature or secret is invalid, or the service has no trigger"),
    ]
}

/// Computes the value of [`SIGNATURE_HEADER`]: the HMAC-SHA256 of `TIMESTAMP.BODY`.
pub fn signature(secret: &str, timestamp: &str, body: &[u8]) -> String {
    sign(secret, &[timestamp.as_bytes(), b".", body].concat())
}

fn sign(secret: &str, message: &[u8]) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), message);
    tag.as_ref().iter().fold("sha256=".to_owned(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("writing to a String cannot fail");
        text
    })
}

pub fn new_secret() -> String {
    format!("{:032x}{:032x}", random_id().as_u128(), random_id().as_u128())
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Trigger {
    /// Image repository to watch, without a tag.
    pub(crate) repository: String,
    pub(crate) pattern: TagPattern,
    pub(crate) poll: Option<TimeSpan>,
    /// Rollout options for a bundle. A project's service uses those of its release.
    pub(crate) rollout: Option<api::RolloutStart>,
}

#[derive(Serialize, Deserialize)]
pub struct TriggerSecret {
    webhook: String,
    pub(crate) credentials: Option<RegistryCredentials>,
}

/// The most recent webhook call received for a trigger.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TriggerCall {
    pub(crate) tag: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TriggerStatus {
    /// Version of the last stored webhook call ([`TriggerCall`]) that the trigger has handled.
    pub(crate) call: Option<RequestId>,
    /// Tag and digest of the recently deployed images, oldest first. The trigger skips these
    /// images, so that it does not redeploy one that was rolled back.
    pub(crate) deployed: Vec<(String, Digest)>,
    pub(crate) message: String,
    pub(crate) has_failed: bool,
    pub(crate) changed_at: WallTime,
}

impl Object for Trigger {
    const KIND: &'static str = object_kinds::TRIGGER;
}

impl WithSecret for Trigger {
    type Secret = TriggerSecret;
}

impl Object for TriggerCall {
    const KIND: &'static str = "trigger-call";
}

impl Object for TriggerStatus {
    const KIND: &'static str = "trigger-status";
}

/// A wildcard pattern for image tags.
///
/// `*` matches only digits and dots, so `1.*` does not match `1.5-rc1`. If the pattern contains
/// `**`, wildcards match any characters, and the matching tags cannot be ordered by version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct TagPattern(String);

impl TagPattern {
    pub(crate) fn is_ordered(&self) -> bool {
        !self.0.contains("**")
    }

    /// Returns the pattern as a literal tag if it contains no wildcard.
    pub(crate) fn literal_tag(&self) -> Option<&str> {
        Some(self.0.as_str()).filter(|pattern| !pattern.contains('*'))
    }

    pub(crate) fn matches(&self, tag: &str) -> bool {
        let strip_version =
            |text: &str| text.replace(|c: char| c.is_ascii_digit() || ".*".contains(c), "");
        is_tag(tag)
            && matches(&self.0, tag)
            && (!self.is_ordered() || strip_version(&self.0) == strip_version(tag))
    }

    /// Orders two tags by their numeric components, so that `1.10` sorts after `1.9`.
    pub(crate) fn compare(one: &str, other: &str) -> Ordering {
        let numbers = |tag: &str| -> Vec<u128> {
            tag.split(|c: char| !c.is_ascii_digit())
                .filter_map(|digits| digits.parse().ok())
                .collect()
        };
        numbers(one).cmp(&numbers(other))
    }
}

async fn list_triggers(app: App, client: Client) -> Result<List<api::Trigger>, ApiError> {
    let view = app.view().await?;
    let describe = |(name, trigger): (&str, Trigger)| {
        let mut status = view.objects.get::<TriggerStatus>(name);
        if let Some(status) = &mut status
            && !status.has_failed
            && let Some(failure) = deployment_failure(&view, name, status)
        {
            status.message = failure;
            status.has_failed = true;
        }
        api::Trigger {
            id: name.to_owned(),
            image: format!("{}:{}", trigger.repository, trigger.pattern.0),
            poll_ms: trigger.poll.map(TimeSpan::as_millis),
            rollout: trigger.rollout,
            has_failed: status.as_ref().is_some_and(|status| status.has_failed),
            changed_at: status.as_ref().map(|status| Timestamp(status.changed_at)),
            message: status.map_or_else(|| "not checked yet".to_owned(), |status| status.message),
        }
    };
    Ok(List(view.objects.iter().filter(|(name, _)| client.can_see(name)).map(describe).collect()))
}

/// Describes how the deployment of a trigger's latest image has failed, if it has. The stored status
/// only says that the cluster accepted the deployment.
fn deployment_failure(view: &View, name: &str, status: &TriggerStatus) -> Option<String> {
    let (tag, digest) = status.deployed.last()?;
    let outcome = match split_display_name(name) {
        Some((project, service)) => release_failure(view, &project.parse().ok()?, service, *digest),
        None => rollout_failure(view, name),
    };
    Some(format!("deployment of {tag} {}", outcome?))
}

/// Returns the outcome of the release in which a trigger deployed `digest`, if it has failed.
fn release_failure(
    view: &View,
    project: &ProjectName,
    service: &str,
    digest: Digest,
) -> Option<String> {
    let pin = format!("@sha256:{digest}");
    let deploys_image = |release: &Release| {
        release.services.get(service).is_some_and(|entry| {
            matches!(entry.change, ServiceChange::Create | ServiceChange::Replace)
                && entry.image.as_ref().is_some_and(|image| image.ends_with(&pin))
        })
    };

    let releases = view.objects.releases(project);
    let (id, release) = releases
        .0
        .iter()
        .rfind(|(_, release)| release.by == Author::TRIGGER && deploys_image(release))?;
    let described = describe_release(view, project, id.record, release);
    described.failure.is_some().then_some(described.message)
}

/// Returns the outcome of a bundle's latest rollout, if a trigger started it and it has failed.
fn rollout_failure(view: &View, bundle: &str) -> Option<String> {
    let rollouts = view.objects.rollouts();
    let latest = rollouts.iter().rfind(|rollout| rollout.request.service == bundle)?;
    let described = crate::rollouts::describe(view, latest);
    let outcome = match described.state {
        RolloutState::RolledBack => format!("rolled back: {}", described.message),
        RolloutState::RollingBack | RolloutState::Rejected => described.message,
        _ => return None,
    };
    (described.by == Author::TRIGGER).then_some(outcome)
}

async fn set_trigger(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(TriggerRequest { image, poll_ms, rollout, credentials: login }): Json<TriggerRequest>,
) -> Result<Json<Webhook>, ApiError> {
    let view = current_view(&app).await?;
    let descriptor = find_service(&view, &client, &name)?;
    let name = descriptor.display_name();
    if let Some(options) = &rollout {
        if descriptor.service().is_some() {
            return Err(ApiError::malformed(
                "a trigger deploys a project's service with the strategy of its release\n\
                 remove the rollout options, and set them in the Compose file",
            ));
        }
        crate::rollouts::plan(options, descriptor.lifecycle.can_overlap)
            .map_err(ApiError::malformed)?;
    }

    let services = view.services(&descriptor.project.name);
    if let Some(&spec) = descriptor.service().and_then(|service| services.get(service)) {
        check_single_image(&read_spec(&app, &view, spec).await?).map_err(|reason| {
            ApiError::conflict(format!(
                "a trigger cannot update {name}: {reason}\ndeploy it with conduct up"
            ))
        })?;
    }

    let parts = image.rsplit_once(':').filter(|(repository, pattern)| {
        !repository.contains('@') && is_tag(&pattern.replace('*', "0"))
    });
    let (repository, pattern) = parts.ok_or_else(|| {
        ApiError::malformed(
            "specify the image with a tag pattern, such as 'registry.example/shop:1.*'",
        )
    })?;
    let trigger = Trigger {
        repository: repository.to_owned(),
        pattern: TagPattern(pattern.to_owned()),
        poll: poll_ms.map(TimeSpan::millis),
        rollout,
    };

    match trigger.poll {
        Some(_) if !trigger.pattern.is_ordered() => {
            return Err(ApiError::malformed(
                "tags that match ** have no order, so only a webhook can identify the new \
                 one\nremove --poll",
            ));
        }
        Some(poll) if poll < POLL_INTERVAL_MIN => {
            return Err(ApiError::malformed("the poll interval must be at least one second"));
        }
        _ => {}
    }

    let before = view.objects.get::<Trigger>(&name);
    if before.is_none() && view.objects.count::<Trigger>() >= TRIGGERS_MAX {
        return Err(ApiError::conflict(format_args!(
            "a cluster can have at most {TRIGGERS_MAX} triggers"
        )));
    }

    let known =
        Trigger::secret(&view, app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?, &name);
    let webhook = known.map_or_else(new_secret, |secret| secret.webhook);
    store_secret::<Trigger>(
        &app,
        &client,
        &name,
        &TriggerSecret { webhook: webhook.clone(), credentials: login },
    )
    .await?;

    if before.is_some_and(|previous| {
        (&previous.repository, &previous.pattern) != (&trigger.repository, &trigger.pattern)
    }) {
        reset_trigger_state(&app, &name).await?;
    }
    app.change(
        client,
        "set the trigger",
        &format!("{name} to {image}"),
        Command::set(&name, &trigger),
    )
    .await?;

    let url = format!(
        "https://{}{}",
        app.settings.control_address(),
        paths::HOOK.replace("{*service}", &name)
    );
    Ok(Json(Webhook { id: name, url, secret: webhook }))
}

async fn reset_trigger_state(app: &App, name: &str) -> Result<(), ApiError> {
    app.send(Command::delete::<TriggerCall>(name)).await?;
    app.send(Command::delete::<TriggerStatus>(name)).await.map(drop)
}

async fn remove_trigger(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let name = app.view().await?.display_name(&name);
    let done = remove::<Trigger>(&app, client, "remove the trigger of", &name).await?;
    reset_trigger_state(&app, &name).await?;
    Ok(done)
}

/// Handles a webhook call by checking the trigger's configured repository for a new image. The
/// deployed image always comes from that repository, never from the request body.
async fn receive(
    app: App,
    mut client: Client,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, String), ApiError> {
    let view = app.view().await?;
    let secret =
        Trigger::secret(&view, app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?, &name);
    let is_authenticated = secret.is_some_and(|secret| {
        verify_request(&secret.webhook, wall(), &headers, query.as_deref(), &body)
    });
    let trigger = if is_authenticated { view.objects.get::<Trigger>(&name) } else { None };
    let Some(trigger) = trigger else {
        let text = "the signature or secret is invalid or expired, or the service has no trigger";
        return Err(ApiError::new(StatusCode::UNAUTHORIZED, "signature", text));
    };

    let tag = match pushed_tags(&body, &trigger.repository) {
        None => None,
        Some(tags) => match tags
            .into_iter()
            .filter(|pushed| trigger.pattern.matches(pushed))
            .max_by(|a, b| TagPattern::compare(a, b))
        {
            None => {
                return Ok((
                    StatusCode::ACCEPTED,
                    format!("ignored: no pushed tag matches {}\n", trigger.pattern.0),
                ));
            }
            tag => tag,
        },
    };
    if tag.is_none() && !trigger.pattern.is_ordered() {
        return Ok((StatusCode::ACCEPTED, "ignored: the body contains no tag\n".to_owned()));
    }

    if let Some(delivery) = [DELIVERY_HEADER, "x-github-delivery"]
        .iter()
        .find_map(|header| headers.get(*header)?.to_str().ok())
    {
        client.author.request_id = hash_request_id(&format!("{name} {delivery}"));
    }
    Author::WEBHOOK.clone_into(&mut client.author.by);
    let subject = format!("{name} {}", tag.as_deref().unwrap_or(&trigger.pattern.0));

    // Only one call is stored. If another is still pending, drop the tag and query the registry for
    // the highest version.
    let handled = view.objects.get::<TriggerStatus>(&name).and_then(|status| status.call);
    let has_pending_call =
        view.objects.version::<TriggerCall>(&name).is_some_and(|version| Some(version) != handled);
    let tag = if has_pending_call && trigger.pattern.is_ordered() { None } else { tag };
    app.change(
        client,
        "look for a new image of",
        &subject,
        Command::set(&name, &TriggerCall { tag }),
    )
    .await?;
    Ok((StatusCode::ACCEPTED, format!("accepted: {subject}\n")))
}

/// Returns whether a webhook request carries a valid signature or the secret itself.
fn verify_request(
    secret: &str,
    now: WallTime,
    headers: &HeaderMap,
    query: Option<&str>,
    body: &[u8],
) -> bool {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    // Compare digests to avoid leaking the secret through timing.
    let is_equal =
        |one: &str, other: &str| Digest::of(one.as_bytes()) == Digest::of(other.as_bytes());

    if let Some(signed) = header(SIGNATURE_HEADER) {
        let time = header(TIMESTAMP_HEADER).unwrap_or_default();
        let is_recent = time.parse::<u64>().is_ok_and(|seconds| {
            seconds.abs_diff(now.as_millis() / 1_000) <= SIGNATURE_AGE_SECONDS_MAX
        });
        return is_recent && is_equal(signed, &signature(secret, time, body));
    }

    if let Some(signed) = header("x-hub-signature-256") {
        // Otherwise an expired conduct signature could be replayed with `TIMESTAMP.BODY` as the
        // body.
        let begins_with_time = body.first().is_some_and(u8::is_ascii_digit);
        return !begins_with_time && is_equal(signed, &sign(secret, body));
    }

    let in_query = || query?.split('&').find_map(|pair| pair.strip_prefix("token="));
    let token = header("x-gitlab-token")
        .or_else(|| header("authorization")?.strip_prefix("Bearer "))
        .or_else(in_query);
    token.is_some_and(|presented| is_equal(presented, secret))
}

/// Extracts the pushed tags from a webhook payload. Returns `None` if the format is not recognized.
fn pushed_tags(body: &[u8], repository: &str) -> Option<Vec<String>> {
    const TAG_POINTERS: [&str; 4] = [
        "/tag",
        // Docker Hub
        "/push_data/tag",
        // GitHub
        "/package/package_version/container_metadata/tag/name",
        "/registry_package/package_version/container_metadata/tag/name",
    ];

    let body: Value = serde_json::from_slice(body).ok()?;
    // GitLab's registry and Docker Distribution also report pulls and other repositories' events.
    if let Some(events) = body["events"].as_array() {
        let is_watched = |value: &Value| {
            value.as_str().is_some_and(|name| repository.ends_with(&format!("/{name}")))
        };
        let pushes = events.iter().filter(|event| {
            event["action"] == "push" && is_watched(&event["target"]["repository"])
        });
        return Some(
            pushes.filter_map(|event| Some(event["target"]["tag"].as_str()?.to_owned())).collect(),
        );
    }

    TAG_POINTERS.iter().find_map(|pointer| Some(vec![body.pointer(pointer)?.as_str()?.to_owned()]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_single_wildcard_matches_only_versions() {
        for (pattern, tag, expected) in [
            ("1.*", "1.10.2", true),
            ("1.*", "1.5-rc1", false),
            ("1.*", "11.0", false),
            ("v*-alpine", "v2.1-alpine", true),
            ("*", "latest", false),
            ("latest", "latest", true),
            ("main-**", "main-3fa9c1e", true),
            ("**", "--env=A", false),
        ] {
            assert_eq!(TagPattern(pattern.to_owned()).matches(tag), expected, "{pattern} {tag}");
        }
        assert_eq!(TagPattern::compare("1.10", "1.9.7"), Ordering::Greater);
    }

    #[test]
    fn a_request_needs_the_secret_and_a_signature_covers_body_and_time() {
        let secret = "It's a Secret to Everybody";
        let body = b"Hello, World!";
        let check = |headers: &[(&'static str, &str)], query, seconds: u64| {
            let headers =
                headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            verify_request(
                secret,
                WallTime::from_millis(seconds * 1_000),
                &headers.collect(),
                query,
                body,
            )
        };

        // The example in GitHub's documentation.
        assert!(check(
            &[(
                "x-hub-signature-256",
                "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17"
            )],
            None,
            0
        ));

        let signed = signature(secret, "1000", body);
        let at = |time| [(SIGNATURE_HEADER, signed.as_str()), (TIMESTAMP_HEADER, time)];
        assert!(
            check(&at("1000"), None, 1_300)
                && !check(&at("1000"), None, 1_301)
                && !check(&at("1300"), None, 1_300)
        );
        assert!(
            check(&[("x-gitlab-token", secret)], None, 0)
                && !check(&[("x-gitlab-token", "")], None, 0)
        );

        let as_github = HeaderMap::from_iter([(
            "x-hub-signature-256".parse().unwrap(),
            signed.parse().unwrap(),
        )]);
        assert!(!verify_request(
            secret,
            WallTime::default(),
            &as_github,
            None,
            b"1000.Hello, World!"
        ));
        assert!(!check(&[], None, 0) && !check(&[], Some("token="), 0));
    }

    #[test]
    fn the_tag_is_extracted_from_each_registry_payload_format() {
        let event = |action, repository| json!({"events": [{"action": action, "target": {"repository": repository, "tag": "1.4"}}]});
        for (body, expected) in [
            (json!({"tag": "1.4"}), Some(1)),
            (json!({"push_data": {"tag": "1.4"}}), Some(1)),
            (
                json!({"package": {"package_version": {"container_metadata": {"tag": {"name": "1.4"}}}}}),
                Some(1),
            ),
            (event("push", "team/shop"), Some(1)),
            (event("pull", "team/shop"), Some(0)),
            (event("push", "team/blog"), Some(0)),
            (json!({"object_kind": "pipeline"}), None),
        ] {
            let tags = pushed_tags(body.to_string().as_bytes(), "registry.example/team/shop");
            assert_eq!(tags, expected.map(|count| vec!["1.4".to_owned(); count]), "{body}");
        }
    }
}
