//! Discovery of OIDC issuers, a cache of their keys, and verification of their ID tokens.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use axum::http::StatusCode;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use conduct_api::quoted;
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_client::WebClient;
use conduct_io::tasks::{lock, spawn_once};
use conduct_model::{SortedMap, WallTime};
use openidconnect::core::{
    CoreIdToken, CoreIdTokenVerifier, CoreJsonWebKeySet, CoreJwsSigningAlgorithm as Algorithm,
};
use openidconnect::url::Url;
use openidconnect::{
    ClaimsVerificationError, ClientId, IssuerUrl, Nonce, SignatureVerificationError,
};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Minimum interval between fetches from one issuer, whatever tokens clients send.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(10);
const REFRESH_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// How long cached keys are trusted while their issuer is unreachable.
const KEY_AGE_MAX: Duration = Duration::from_secs(60 * 60);
const CACHED_ISSUERS_MAX: usize = 1024;
/// How far an issuer's clock may be ahead of this node's.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);
const URL_BYTES_MAX: usize = 255;

/// Accepted signature algorithms. With a symmetric one, whoever can verify a token can forge one.
const ALGORITHMS: [Algorithm; 9] = [
    Algorithm::RsaSsaPkcs1V15Sha256,
    Algorithm::RsaSsaPkcs1V15Sha384,
    Algorithm::RsaSsaPkcs1V15Sha512,
    Algorithm::RsaSsaPssSha256,
    Algorithm::RsaSsaPssSha384,
    Algorithm::RsaSsaPssSha512,
    Algorithm::EcdsaP256Sha256,
    Algorithm::EcdsaP384Sha384,
    Algorithm::EdDsa,
];

pub(super) fn rejected(text: impl Display) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, "oidc", text)
}

pub(super) fn unavailable(issuer: &str, reason: impl Display) -> ApiError {
    let text = format!("could not use the OIDC issuer {issuer}: {reason}");
    ApiError::new(StatusCode::BAD_GATEWAY, "oidc-issuer", text)
}

/// Validates an issuer URL and returns it without a trailing slash.
pub(super) fn parse_issuer(text: &str) -> Result<String, ApiError> {
    let is_plain = text.len() <= URL_BYTES_MAX
        && text.chars().all(|c| c.is_ascii_graphic() && !"?#@".contains(c));
    if !is_plain || !Url::parse(text).is_ok_and(|url| is_secure(&url)) {
        return Err(ApiError::malformed(format_args!(
            "{} is not a valid issuer: use an https URL, such as https://gitlab.com",
            quoted(text)
        )));
    }
    Ok(text.trim_end_matches('/').to_owned())
}

pub(super) fn is_secure(url: &Url) -> bool {
    url.scheme() == "https" || (url.scheme() == "http" && is_loopback(url))
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// An issuer's discovery document. The library's type requires an authorization endpoint, which
/// GitHub Actions does not have.
#[derive(Deserialize)]
pub(super) struct Discovery {
    issuer: IssuerUrl,
    jwks_uri: Url,
    pub authorization_endpoint: Option<Url>,
    pub token_endpoint: Option<Url>,
    #[serde(default)]
    pub scopes_supported: Vec<String>,
}

pub(super) struct Issuer {
    pub discovery: Discovery,
    keys: CoreJsonWebKeySet,
    fetched_at: Instant,
}

impl Issuer {
    async fn fetch(web: &WebClient, url: &str) -> anyhow::Result<Issuer> {
        let location = format!("{url}/.well-known/openid-configuration");
        let document = web.fetch_json(&location, None, None, REQUEST_TIMEOUT).await?;
        let discovery: Discovery =
            serde_json::from_value(document).context("invalid discovery document")?;
        let name = discovery.issuer.as_str();
        ensure!(name.trim_end_matches('/') == url, "it identifies itself as {}", quoted(name));

        let is_local = is_loopback(discovery.issuer.url());
        let endpoints = [
            Some(&discovery.jwks_uri),
            discovery.authorization_endpoint.as_ref(),
            discovery.token_endpoint.as_ref(),
        ];
        for endpoint in endpoints.into_iter().flatten() {
            let is_allowed = is_secure(endpoint) && (is_local || !is_loopback(endpoint));
            ensure!(is_allowed, "{} is not a remote https URL", quoted(endpoint.as_str()));
        }

        let keys = web.fetch_json(discovery.jwks_uri.as_str(), None, None, REQUEST_TIMEOUT).await?;
        let keys = serde_json::from_value(keys).context("invalid key set")?;
        Ok(Issuer { discovery, keys, fetched_at: Instant::now() })
    }

    fn verify(
        &self,
        token: &IdToken,
        audience: &str,
        now: WallTime,
    ) -> Result<(), ClaimsVerificationError> {
        let now = Duration::from_millis(now.as_millis());
        let verifier = CoreIdTokenVerifier::new_public_client(
            ClientId::new(audience.to_owned()),
            self.discovery.issuer.clone(),
            self.keys.clone(),
        )
        .set_allowed_algs(ALGORITHMS)
        .set_time_fn(move || (UNIX_EPOCH + now).into());
        token.signed.claims(&verifier, |_: Option<&Nonce>| Ok::<(), String>(()))?;

        let not_before = token.claims["nbf"].as_f64().unwrap_or_default();
        if not_before > (now + CLOCK_SKEW_MAX).as_secs_f64() {
            return Err(ClaimsVerificationError::Expired("not valid yet".to_owned()));
        }
        Ok(())
    }
}

/// An ID token that has not been verified.
pub(super) struct IdToken {
    signed: Box<CoreIdToken>,
    claims: Value,
}

impl IdToken {
    pub(super) fn parse(text: &str) -> Result<IdToken, ApiError> {
        let parse = || {
            let payload = BASE64_URL_SAFE_NO_PAD.decode(text.split('.').nth(1)?).ok()?;
            let claims = serde_json::from_slice(&payload).ok()?;
            Some(IdToken { signed: Box::new(text.parse::<CoreIdToken>().ok()?), claims })
        };
        parse().ok_or_else(|| rejected("the ID token is malformed"))
    }

    pub(super) fn issuer(&self) -> &str {
        self.claims["iss"].as_str().unwrap_or_default().trim_end_matches('/')
    }

    /// Returns the first audience. Verification rejects tokens that have several.
    pub(super) fn audience(&self) -> &str {
        let audience = &self.claims["aud"];
        audience.as_str().or(audience[0].as_str()).unwrap_or_default()
    }
}

#[derive(Default)]
struct CacheEntry {
    issuer: Option<Arc<Issuer>>,
    attempted_at: Option<Instant>,
    /// Why the last fetch failed.
    error: String,
}

impl CacheEntry {
    fn younger_than(&self, age: Duration) -> Option<Arc<Issuer>> {
        self.issuer.clone().filter(|issuer| issuer.fetched_at.elapsed() < age)
    }

    async fn refresh(&mut self, web: &WebClient, url: &str) {
        if self.attempted_at.is_some_and(|at| at.elapsed() < FETCH_INTERVAL_MIN) {
            return;
        }
        match Issuer::fetch(web, url).await {
            Ok(issuer) => self.issuer = Some(Arc::new(issuer)),
            Err(error) => {
                self.error = format!("{error:#}");
                tracing::warn!(issuer = url, error = %self.error, "could not fetch OIDC keys");
            }
        }
        self.attempted_at = Some(Instant::now());
    }
}

/// This node's cache of issuers. Callers must pass only URLs that an administrator has configured.
#[derive(Default)]
pub(super) struct Issuers {
    pub web: Arc<WebClient>,
    cache: Mutex<SortedMap<String, Arc<tokio::sync::Mutex<CacheEntry>>>>,
}

impl Issuers {
    pub(super) async fn get(&self, url: &str) -> Result<Arc<Issuer>, ApiError> {
        self.load(url, REFRESH_INTERVAL).await
    }

    /// Returns an issuer, after trying to fetch it again if it has been cached for `age` or longer.
    async fn load(&self, url: &str, age: Duration) -> Result<Arc<Issuer>, ApiError> {
        let entry = {
            let mut cache = lock(&self.cache);
            if cache.len() > CACHED_ISSUERS_MAX {
                *cache = SortedMap::new();
            }
            Arc::clone(cache.entry(url.to_owned()).or_default())
        };
        let mut entry = entry.lock_owned().await;
        if let Some(issuer) = entry.younger_than(age) {
            return Ok(issuer);
        }

        // The fetch outlives the request, so that disconnecting does not bypass the rate limit.
        let web = Arc::clone(&self.web);
        let url = url.to_owned();
        let fetch = spawn_once("oidc-discovery", async move {
            entry.refresh(&web, &url).await;
            entry.younger_than(KEY_AGE_MAX).ok_or_else(|| unavailable(&url, &entry.error))
        });
        fetch.await.map_err(ApiError::internal)?
    }

    /// Checks a token's issuer, audience, signature and lifetime, and returns its claims. The caller
    /// checks the nonce, if there is one.
    pub(super) async fn verify<'t>(
        &self,
        url: &str,
        token: &'t IdToken,
        audience: &str,
    ) -> Result<&'t Value, ApiError> {
        use ClaimsVerificationError as Claims;
        use SignatureVerificationError as Signature;

        let mut result = self.get(url).await?.verify(token, audience, wall());
        if matches!(result, Err(Claims::SignatureVerification(Signature::NoMatchingKey))) {
            // The issuer may have rotated its keys.
            result = self.load(url, Duration::ZERO).await?.verify(token, audience, wall());
        }

        // The library's messages quote the token at any length, and would end up in the audit log.
        let problem = match result {
            Ok(()) => return Ok(&token.claims),
            Err(Claims::Expired(_)) => "has expired or is not valid yet",
            Err(Claims::InvalidAudience(_)) => "has another audience",
            Err(Claims::InvalidIssuer(_)) => "has another issuer",
            Err(Claims::SignatureVerification(
                Signature::DisallowedAlg(_) | Signature::NoSignature,
            )) => "must be signed with an asymmetric algorithm, such as RS256",
            Err(Claims::SignatureVerification(_)) => "has an invalid signature",
            Err(_) => "has an unsupported format",
        };
        Err(rejected(format_args!("the ID token {problem}")))
    }
}
