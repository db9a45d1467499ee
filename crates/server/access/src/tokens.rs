//! Access tokens: who may use the control API, and for what. `check.rs` checks them.

use std::sync::Arc;

use axum::extract::Path;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use conduct_api::{
    Access, Done, Login, LoginState, NewToken, Timestamp, Token, TokenRequest, paths, quoted,
};
use conduct_base::app::App;
use conduct_base::audit::changes::change;
use conduct_base::caller::{
    ANYONE, Author, Caller, Connection, Person, Role, Transport, is_pattern,
};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::host_access;
use conduct_base::node::random_id;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_io::tasks::spawn_blocking;
use conduct_model::{Digest, Span, Wall};
use conduct_node::{AccessToken, Command};

use crate::check::AccessRules;
use crate::claims::Grant;
use crate::keys::published_authority;
use crate::sessions::{KEY_HEADER, SESSION_LIFE, Sessions, cookie_name};

/// Unless the request says something else.
pub(crate) const TOKEN_LIFE: Span = Span::secs(90 * 24 * 60 * 60);

const LIFE_SECONDS_MAX: u64 = 10 * 365 * 24 * 60 * 60;
const NAME_CHARS_MAX: usize = 64;
const SCOPES_MAX: usize = 32;

const LOGIN: &str = "/v2/login";
const KEY: &str = "A random key that the page keeps";

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::ACCESS,
            access,
            "Returns who the caller is, and what they may do.",
        ),
        Route::post(Role::View, LOGIN, log_in, "Begins a session of 12 hours for a browser, on this node. The cookie and the key together then stand for the access token.")
            .header("Conduct-Console", KEY),
        Route::get(ANYONE, LOGIN, login_state, "Says whether a browser has a session.").header("Conduct-Console", KEY),
        Route::delete(ANYONE, LOGIN, log_out, "Ends the session of a browser.").header("Conduct-Console", KEY),
        Route::get(
            ANYONE,
            paths::AUTHORITY,
            authority,
            "Returns the certificate of the cluster's authority, for clients that take a file with \
             it. Compare its SHA-256 fingerprint with the end of a login string before you use it.",
        )
        .text("application/x-pem-file")
        .error(404, "This node has a certificate of another authority"),
        Route::get(Role::Admin, paths::TOKENS, list, "Lists all access tokens, without secrets."),
        Route::post(
            Role::Admin,
            paths::TOKENS,
            create,
            "Creates an access token. All nodes accept it at once.",
        )
        .error(400, "The name, a scope or the time is not valid")
        .error(409, "There is a token with this name"),
        Route::delete(
            Role::Admin,
            paths::TOKEN,
            revoke,
            "Revokes an access token. All nodes refuse it, and end its event streams, as soon as they \
             know.",
        )
        .error(404, "There is no token with this name"),
    ]
}

async fn access(caller: Caller) -> Json<Access> {
    Json(describe(caller.person))
}

fn describe(person: Person) -> Access {
    Access { name: person.name, role: person.role, scopes: person.scopes }
}

async fn login_state(
    Extension(access): Extension<Arc<AccessRules>>,
    caller: Caller,
    headers: HeaderMap,
) -> Json<LoginState> {
    // Tokens are only tried where wrong ones are slowed down and recorded.
    let person = access
        .find_known(caller.connection, &headers)
        .filter(|_| !headers.contains_key(header::AUTHORIZATION));
    Json(LoginState { access: person.map(describe) })
}

async fn log_in(
    app: App,
    caller: Caller,
    Extension(connection): Extension<Connection>,
    headers: HeaderMap,
) -> Result<(Cookie, Json<LoginState>), ApiError> {
    const KEY_BYTES_MIN: usize = 16;
    let key = headers.get(KEY_HEADER).filter(|it| it.len() >= KEY_BYTES_MIN).cloned();
    let (Some(key), Some(token), None) = (key, caller.person.token, caller.person.session) else {
        return Err(ApiError::malformed(
            "a login needs an access token, and a random key of at least 16 bytes in the header Conduct-Console",
        ));
    };
    app.audit().record_use(caller.author, "log in to the console".to_owned()).await;
    let name = caller.person.name.clone();
    let begun =
        spawn_blocking(move || app.part::<Sessions>().begin(&name, token, key.as_bytes())).await;
    let cookie =
        set_cookie(connection, &headers, &begun.map_err(ApiError::internal)?, SESSION_LIFE);
    Ok((cookie, Json(LoginState { access: Some(describe(caller.person)) })))
}

async fn log_out(
    app: App,
    Extension(connection): Extension<Connection>,
    headers: HeaderMap,
) -> Result<(Cookie, Json<LoginState>), ApiError> {
    if let Some(id) = app.part::<Sessions>().find(&headers, connection.ends.destination.port()) {
        spawn_blocking(move || app.part::<Sessions>().end(id)).await.map_err(ApiError::internal)?;
    }
    Ok((set_cookie(connection, &headers, "", Span::secs(0)), Json(LoginState { access: None })))
}

type Cookie = [(HeaderName, String); 1];

fn set_cookie(connection: Connection, request: &HeaderMap, value: &str, life: Span) -> Cookie {
    let is_cross_site = request.get("sec-fetch-site").is_some_and(|it| it == "cross-site");
    let limits = match (is_cross_site, connection.transport) {
        // The page is from another node. The browser keeps the cookie for that page only.
        (true, _) => "SameSite=None; Secure; Partitioned",
        (false, Transport::Tls) => "SameSite=Strict; Secure",
        (false, _) => "SameSite=Strict",
    };
    let (name, seconds) =
        (cookie_name(connection.ends.destination.port()), life.as_millis() / 1000);
    [(
        header::SET_COOKIE,
        format!("{name}={value}; Path=/v2; Max-Age={seconds}; HttpOnly; {limits}"),
    )]
}

async fn authority(app: App) -> Result<Response, ApiError> {
    if app.settings.has_own_certificate() {
        let text = "the certificate of this node is not from the cluster's authority";
        return Err(ApiError::not_found(text));
    }
    let (_, certificate_pem) = published_authority(&app);
    let pem = [(header::CONTENT_TYPE, "application/x-pem-file")];
    Ok((pem, certificate_pem).into_response())
}

async fn list(app: App) -> Result<List<Token>, ApiError> {
    let view = app.view().await?;
    let tokens = view.objects.iter::<AccessToken>().map(|(name, token)| Token {
        name: name.to_owned(),
        role: token.role,
        scopes: token.scopes,
        created_at: Timestamp(token.created_at),
        created_by: token.created_by,
        expires_at: Timestamp(token.expires_at),
    });
    Ok(List(tokens.collect()))
}

/// Makes the secret text of a token, and what the cluster keeps of it.
pub fn new_token(
    name: &str,
    role: Role,
    scopes: Vec<String>,
    created_by: &str,
    life: Span,
) -> (String, AccessToken) {
    let secret = Login::token(name, random_id().as_u128());
    let created_at = wall();
    let token = AccessToken {
        digest: Digest::of(secret.as_bytes()),
        role,
        scopes,
        created_at,
        created_by: created_by.to_owned(),
        expires_at: Wall::from_millis(created_at.as_millis().saturating_add(life.as_millis())),
    };
    (secret, token)
}

async fn create(
    app: App,
    caller: Caller,
    Json(wanted): Json<TokenRequest>,
) -> Result<Json<NewToken>, ApiError> {
    check(&wanted)?;
    let TokenRequest { name, role, scopes, life_seconds } = wanted;
    let exists = || {
        let text =
            format!("there is a token called {name}: revoke it first, or choose another name");
        ApiError::conflict(text)
    };
    let view = app.view().await?;
    let known = view.objects.get::<AccessToken>(&name);
    if known.is_some_and(|known| wall() < known.expires_at) {
        return Err(exists());
    }
    let life = life_seconds.map_or(TOKEN_LIFE, Span::secs);
    let (secret, token) = new_token(&name, role, scopes, &caller.person.name, life);
    let bundles = if token.scopes.is_empty() { "all bundles" } else { &token.scopes.join(",") };
    let until = Timestamp(token.expires_at);
    let subject = format!("{name} with the role {role} for {bundles} until {until}");
    app.change(caller, "create token", &subject, Command::set(&name, &token)).await?;
    // A repeated request has no second effect, so its secret is not the one that counts.
    let stored = app.view().await?.objects.get::<AccessToken>(&name);
    if stored.is_none_or(|stored| stored.digest != token.digest) {
        return Err(exists());
    }
    let login = Login {
        token: secret,
        host: Some(app.settings.control_address().to_string()),
        authority: (!app.settings.has_own_certificate()).then(|| published_authority(&app).0),
    };
    Ok(Json(NewToken { login: login.to_string(), expires_at: Timestamp(token.expires_at) }))
}

fn check(wanted: &TokenRequest) -> Result<(), ApiError> {
    let TokenRequest { name, role, scopes, life_seconds } = wanted;
    let is_valid = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
    if !(1..=NAME_CHARS_MAX).contains(&name.len()) || !name.chars().all(is_valid) {
        let text = format!(
            "{} is no name for a token: use 1 to {NAME_CHARS_MAX} letters, digits, dots, dashes and \
             underscores",
            quoted(name)
        );
        return Err(ApiError::malformed(text));
    }
    if [Author::ROOT, Author::ANYONE, Author::WEBHOOK, Author::TRIGGER].contains(&name.as_str()) {
        let text = format!("{name} stands for callers without a token: choose another name");
        return Err(ApiError::malformed(text));
    }
    let is_scope = |scope: &String| {
        is_pattern(scope) || Grant::parse(scope).is_some() || host_access::is_grant(scope)
    };
    if scopes.len() > SCOPES_MAX || !scopes.iter().all(is_scope) {
        let text = format!(
            "a token has at most {SCOPES_MAX} scopes, each like shop, shop-*, service:pay, host:shop.example.com, path:/api/shop, port:8080, port:8000-8099, dir:/srv/shop or network:host"
        );
        return Err(ApiError::malformed(text));
    }
    if *role == Role::Admin && !scopes.is_empty() {
        let text = "the role admin is for the whole cluster and has no scope; use deploy";
        return Err(ApiError::malformed(text));
    }
    if life_seconds.is_some_and(|life| !(1..=LIFE_SECONDS_MAX).contains(&life)) {
        return Err(ApiError::malformed("a token is valid for one second to ten years"));
    }
    Ok(())
}

async fn revoke(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    if app.view().await?.objects.get::<AccessToken>(&name).is_none() {
        let text = format!("there is no token called {}", quoted(&name));
        return Err(ApiError::new(StatusCode::NOT_FOUND, "unknown-token", text));
    }
    change(&app, caller, "revoke token", &name, Command::delete::<AccessToken>(&name)).await
}
