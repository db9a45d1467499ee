//! Triggers, which deploy new images, and their webhooks. All objects of a trigger have the name of its
//! service.
//!
//! [`receive`] checks the signature of a webhook and stores a [`TriggerCall`]. The first voter sees that,
//! and looks for the image and deploys it: `triggers.rs`.

use std::cmp::Ordering;
use std::fmt::Write as _;

use axum::Json;
use axum::extract::{Path, RawQuery};
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use conduct_access::check::hashed;
use conduct_access::with_secret::{WithSecret, remove, store_secret};
use conduct_api as api;
use conduct_api::{
    DELIVERY_HEADER, Done, RegistryLogin, SIGNATURE_HEADER, TIMESTAMP_HEADER, Timestamp,
    TriggerRequest, Webhook, paths,
};
use conduct_base::app::{App, current_view, find_service, no_key};
use conduct_base::caller::{ANYONE, Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::{Digest, RequestId, Span, Wall, is_tag};
use conduct_node::{Command, Object, matches};
use ring::hmac;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A signed request may be so much older or newer than the clock of this node.
const SIGNATURE_AGE_SECONDS_MAX: u64 = 300;
const POLL_MIN: Span = Span::secs(1);
const TRIGGERS_MAX: usize = 256;
pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::View, paths::TRIGGERS, list_triggers, "Lists the triggers, and what each did last."),
        Route::put(Role::Admin, paths::TRIGGER, set_trigger, "Lets new images in a registry replace the running release of a service. The secret of the webhook stays the same.")
            .error(404, "No bundle has this name"),
        Route::delete(Role::Admin, paths::TRIGGER, remove_trigger, "Removes a trigger.").error(404, "The service has no trigger"),
        Route::post(
            ANYONE,
            paths::HOOK,
            receive,
            "The webhook of a trigger: the cluster looks for a new image now. The body may name its tag, as `{\"tag\": \"1.4\"}` or as \
             Docker Hub, GitHub, GitLab and other registries do. Repeating it deploys nothing twice.",
        )
        .header("X-Conduct-Signature", "`sha256=` and the HMAC-SHA256 of `TIMESTAMP.BODY`")
        .header("X-Conduct-Timestamp", "Seconds since 1970, at most 5 minutes ago")
        .header("X-Hub-Signature-256", "The signature of GitHub")
        .header("X-Gitlab-Token", "The secret. It may also be a Bearer token, or the parameter `token`")
        .error(202, "Stored, or not meant for this trigger; the text says which")
        .error(401, "The signature or the secret is wrong, or the service has no trigger"),
    ]
}

/// The value of [`SIGNATURE_HEADER`].
pub fn signature(secret: &str, timestamp: &str, body: &[u8]) -> String {
    sign(secret, &[timestamp.as_bytes(), b".", body].concat())
}

fn sign(secret: &str, message: &[u8]) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), message);
    tag.as_ref().iter().fold("sha256=".to_owned(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("a String accepts every text");
        text
    })
}

pub fn new_secret() -> String {
    format!("{:032x}{:032x}", random_id().as_u128(), random_id().as_u128())
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Trigger {
    /// Without a tag.
    pub(crate) repository: String,
    pub(crate) pattern: TagPattern,
    pub(crate) poll: Option<Span>,
    /// For `conduct deploy`.
    pub(crate) options: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub struct TriggerSecret {
    webhook: String,
    pub(crate) login: Option<RegistryLogin>,
}

/// The last call of the webhook.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TriggerCall {
    pub(crate) tag: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TriggerStatus {
    /// The version of the last [`TriggerCall`] that was handled.
    pub(crate) call: Option<RequestId>,
    /// The images that it has deployed, the latest last. None is deployed again, also after a rollback.
    pub(crate) deployed: Vec<(String, Digest)>,
    pub(crate) message: String,
    pub(crate) has_failed: bool,
    pub(crate) changed_at: Wall,
}

impl Object for Trigger {
    const KIND: &'static str = "trigger";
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

/// `*` stands for a version: digits and dots. So `1.*` does not match `1.5-rc1`. With `**`, stars stand
/// for any characters, and tags have no order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct TagPattern(String);

impl TagPattern {
    pub(crate) fn is_ordered(&self) -> bool {
        !self.0.contains("**")
    }

    /// The tag, if the pattern has no star.
    pub(crate) fn only_tag(&self) -> Option<&str> {
        Some(self.0.as_str()).filter(|it| !it.contains('*'))
    }

    pub(crate) fn matches(&self, tag: &str) -> bool {
        let others =
            |text: &str| text.replace(|c: char| c.is_ascii_digit() || ".*".contains(c), "");
        is_tag(tag)
            && matches(&self.0, tag)
            && (!self.is_ordered() || others(&self.0) == others(tag))
    }

    /// Compares the numbers in two tags: `1.10` comes after `1.9`.
    pub(crate) fn compare(one: &str, other: &str) -> Ordering {
        let numbers = |tag: &str| -> Vec<u128> {
            tag.split(|c: char| !c.is_ascii_digit()).filter_map(|it| it.parse().ok()).collect()
        };
        numbers(one).cmp(&numbers(other))
    }
}

async fn list_triggers(app: App, caller: Caller) -> Result<List<api::Trigger>, ApiError> {
    let view = app.view().await?;
    let describe = |(name, trigger): (&str, Trigger)| {
        let status = view.objects.get::<TriggerStatus>(name);
        api::Trigger {
            id: name.to_owned(),
            image: format!("{}:{}", trigger.repository, trigger.pattern.0),
            poll_ms: trigger.poll.map(Span::as_millis),
            options: trigger.options,
            has_failed: status.as_ref().is_some_and(|it| it.has_failed),
            changed_at: status.as_ref().map(|it| Timestamp(it.changed_at)),
            message: status.map_or_else(|| "has not looked yet".to_owned(), |it| it.message),
        }
    };
    Ok(List(view.objects.iter().filter(|(name, _)| caller.sees(name)).map(describe).collect()))
}

async fn set_trigger(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Json(TriggerRequest { image, poll_ms, options, login }): Json<TriggerRequest>,
) -> Result<Json<Webhook>, ApiError> {
    let view = current_view(&app).await?;
    find_service(&view, &caller, &name)?;
    let parts = image.rsplit_once(':').filter(|(repository, pattern)| {
        !repository.contains('@') && is_tag(&pattern.replace('*', "0"))
    });
    let (repository, pattern) = parts.ok_or_else(|| {
        ApiError::malformed(
            "write the image with a pattern for its tags, such as 'registry.example/shop:1.*'",
        )
    })?;
    let trigger = Trigger {
        repository: repository.to_owned(),
        pattern: TagPattern(pattern.to_owned()),
        poll: poll_ms.map(Span::millis),
        options,
    };
    match trigger.poll {
        Some(_) if !trigger.pattern.is_ordered() => {
            return Err(ApiError::malformed(
                "tags that match ** have no order, so only a webhook can name the new one\nleave --poll out",
            ));
        }
        Some(poll) if poll < POLL_MIN => {
            return Err(ApiError::malformed("a registry is asked at most once a second"));
        }
        _ => {}
    }
    let before = view.objects.get::<Trigger>(&name);
    if before.is_none() && view.objects.count::<Trigger>() >= TRIGGERS_MAX {
        return Err(ApiError::conflict(format_args!(
            "a cluster has at most {TRIGGERS_MAX} triggers"
        )));
    }
    let known = Trigger::secret(&view, app.secrets_key.as_ref().ok_or_else(no_key)?, &name);
    let webhook = known.map_or_else(new_secret, |it| it.webhook);
    store_secret::<Trigger>(
        &app,
        &caller,
        &name,
        &TriggerSecret { webhook: webhook.clone(), login },
    )
    .await?;
    if before
        .is_some_and(|it| (&it.repository, &it.pattern) != (&trigger.repository, &trigger.pattern))
    {
        forget_trigger(&app, &name).await?;
    }
    app.change(
        caller,
        "set the trigger",
        &format!("{name} to {image}"),
        Command::set(&name, &trigger),
    )
    .await?;
    let url = format!(
        "https://{}{}",
        app.settings.control_address(),
        paths::HOOK.replace("{service}", &name)
    );
    Ok(Json(Webhook { id: name, url, secret: webhook }))
}

async fn forget_trigger(app: &App, name: &str) -> Result<(), ApiError> {
    app.send(Command::delete::<TriggerCall>(name)).await?;
    app.send(Command::delete::<TriggerStatus>(name)).await.map(drop)
}

async fn remove_trigger(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let done = remove::<Trigger>(&app, caller, "remove the trigger of", &name).await?;
    forget_trigger(&app, &name).await?;
    Ok(done)
}

/// A webhook can only make the cluster look at the registry of the trigger. What is deployed comes from
/// there, never from the body.
async fn receive(
    app: App,
    mut caller: Caller,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, String), ApiError> {
    let view = app.view().await?;
    let secret = Trigger::secret(&view, app.secrets_key.as_ref().ok_or_else(no_key)?, &name);
    let is_proven =
        secret.is_some_and(|it| proves(&it.webhook, wall(), &headers, query.as_deref(), &body));
    let Some(trigger) = view.objects.get::<Trigger>(&name).filter(|_| is_proven) else {
        let text = "the signature or the secret is wrong or too old, or the service has no trigger";
        return Err(ApiError::new(StatusCode::UNAUTHORIZED, "signature", text));
    };
    let tag = match pushed_tags(&body, &trigger.repository) {
        None => None,
        Some(tags) => match tags
            .into_iter()
            .filter(|it| trigger.pattern.matches(it))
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
        return Ok((StatusCode::ACCEPTED, "ignored: the body names no tag\n".to_owned()));
    }
    if let Some(delivery) =
        [DELIVERY_HEADER, "x-github-delivery"].iter().find_map(|it| headers.get(*it)?.to_str().ok())
    {
        caller.author.request_id = hashed(&format!("{name} {delivery}"));
    }
    conduct_base::caller::Author::WEBHOOK.clone_into(&mut caller.author.by);
    let subject = format!("{name} {}", tag.as_deref().unwrap_or(&trigger.pattern.0));
    // There is room for one call. After two, the registry tells which version is the highest.
    let handled = view.objects.get::<TriggerStatus>(&name).and_then(|it| it.call);
    let is_second =
        view.objects.version::<TriggerCall>(&name).is_some_and(|it| Some(it) != handled);
    let tag = tag.filter(|_| !is_second || !trigger.pattern.is_ordered());
    app.change(
        caller,
        "look for a new image of",
        &subject,
        Command::set(&name, &TriggerCall { tag }),
    )
    .await?;
    Ok((StatusCode::ACCEPTED, format!("accepted: {subject}\n")))
}

/// Whether a request proves that its sender knows the secret.
fn proves(secret: &str, now: Wall, headers: &HeaderMap, query: Option<&str>, body: &[u8]) -> bool {
    let header = |name| headers.get(name).and_then(|it| it.to_str().ok());
    // With digests, the time does not tell how many bytes of a guess are right.
    let is_equal =
        |one: &str, other: &str| Digest::of(one.as_bytes()) == Digest::of(other.as_bytes());
    if let Some(signed) = header(SIGNATURE_HEADER) {
        let time = header(TIMESTAMP_HEADER).unwrap_or_default();
        let is_recent = time
            .parse::<u64>()
            .is_ok_and(|it| it.abs_diff(now.as_millis() / 1_000) <= SIGNATURE_AGE_SECONDS_MAX);
        return is_recent && is_equal(signed, &signature(secret, time, body));
    }
    if let Some(signed) = header("x-hub-signature-256") {
        // Otherwise an expired signature of ours would pass, with `TIMESTAMP.BODY` as the body.
        let begins_with_time = body.first().is_some_and(u8::is_ascii_digit);
        return !begins_with_time && is_equal(signed, &sign(secret, body));
    }
    let in_query = || query?.split('&').find_map(|it| it.strip_prefix("token="));
    let token = header("x-gitlab-token")
        .or_else(|| header("authorization")?.strip_prefix("Bearer "))
        .or_else(in_query);
    token.is_some_and(|it| is_equal(it, secret))
}

/// `None` if the body is none of the known messages about images.
fn pushed_tags(body: &[u8], repository: &str) -> Option<Vec<String>> {
    const PLACES: [&str; 4] = [
        "/tag",
        // Docker Hub
        "/push_data/tag",
        // GitHub
        "/package/package_version/container_metadata/tag/name",
        "/registry_package/package_version/container_metadata/tag/name",
    ];
    let body: Value = serde_json::from_slice(body).ok()?;
    // GitLab's registry and the reference registry report pulls too, and all their repositories.
    if let Some(events) = body["events"].as_array() {
        let is_own =
            |it: &Value| it.as_str().is_some_and(|it| repository.ends_with(&format!("/{it}")));
        let pushes = events
            .iter()
            .filter(|it| it["action"] == "push" && is_own(&it["target"]["repository"]));
        return Some(
            pushes.filter_map(|it| Some(it["target"]["tag"].as_str()?.to_owned())).collect(),
        );
    }
    PLACES.iter().find_map(|it| Some(vec![body.pointer(it)?.as_str()?.to_owned()]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_star_matches_only_versions() {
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
        let (secret, body) = ("It's a Secret to Everybody", b"Hello, World!");
        let check = |headers: &[(&'static str, &str)], query, seconds: u64| {
            let headers =
                headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            proves(secret, Wall::from_millis(seconds * 1_000), &headers.collect(), query, body)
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
        assert!(!proves(secret, Wall::default(), &as_github, None, b"1000.Hello, World!"));
        assert!(!check(&[], None, 0) && !check(&[], Some("token="), 0));
    }

    #[test]
    fn the_tag_is_found_in_the_messages_of_all_registries() {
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
