//! The client side of CI login and single sign-on. The cluster verifies all ID tokens.

use std::io;
use std::time::Duration;

use conduct_api::{
    CiLogin, Done, NewToken, OidcAudience, SsoAttempt, SsoLogin, SsoSettings, SsoStart, paths,
};
use reqwest::Method;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::client::{Client, Request, encode};
use crate::error::ClientError;
use crate::web::{PostError, WebClient};

const ID_TOKEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for one connection to the redirect listener. Browsers open some that they never use.
const REDIRECT_TIMEOUT: Duration = Duration::from_secs(2);
const REDIRECT_BYTES_MAX: u64 = 64 * 1024;

impl Client {
    pub async fn enable_sso(&self, settings: &SsoSettings) -> Result<OidcAudience, ClientError> {
        self.call(Request::new(Method::PUT, paths::SSO).json(settings)).await
    }

    pub async fn disable_sso(&self) -> Result<Done, ClientError> {
        self.call(Request::new(Method::DELETE, paths::SSO)).await
    }

    pub async fn start_sso(&self, start: &SsoStart) -> Result<SsoAttempt, ClientError> {
        self.call(Request::new(Method::POST, paths::SSO_START).json(start)).await
    }

    pub async fn log_in_user(&self, login: &SsoLogin) -> Result<NewToken, ClientError> {
        self.call(Request::new(Method::POST, paths::SSO_LOGIN).json(login)).await
    }

    pub async fn log_in_job(&self, login: &CiLogin) -> Result<NewToken, ClientError> {
        self.call(Request::new(Method::POST, paths::CI_LOGIN).json(login)).await
    }
}

/// Requests an ID token from GitHub Actions, which gives each job a `url` and a `token` for this.
pub async fn request_id_token(url: &str, token: &str, audience: &str) -> Result<String, PostError> {
    let separator = if url.contains('?') { '&' } else { '?' };
    let url = format!("{url}{separator}audience={}", encode(audience));
    let bearer = format!("Bearer {token}");
    let response =
        WebClient::default().fetch_json(&url, Some(&bearer), None, ID_TOKEN_TIMEOUT).await?;
    response["value"].as_str().map(str::to_owned).ok_or_else(|| PostError::Failed {
        origin: "the CI system".to_owned(),
        reason: "the response has no ID token".to_owned(),
    })
}

/// The query of a provider's redirect.
#[derive(Deserialize)]
struct Redirect {
    state: String,
    code: Option<String>,
    #[serde(default)]
    error: String,
}

/// Waits until the provider redirects the browser to `listener`, and returns the authorization code.
/// Requests without the right `state` are ignored, because any web page can send them. So are those
/// for another `path`, whose code belongs to another cluster.
pub async fn receive_code(listener: &TcpListener, path: &str, state: &str) -> io::Result<String> {
    loop {
        let (stream, _) = listener.accept().await?;
        let served =
            tokio::time::timeout(REDIRECT_TIMEOUT, serve_redirect(stream, path, state)).await;
        if let Ok(Some(Redirect { code, error, .. })) = served {
            return code
                .ok_or_else(|| io::Error::other(format!("the provider returned {error:?}")));
        }
    }
}

async fn serve_redirect(mut stream: TcpStream, path: &str, state: &str) -> Option<Redirect> {
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader.take(REDIRECT_BYTES_MAX)).lines();
    let request = lines.next_line().await.ok()??;
    // Closing the connection with unread headers would reset it.
    while !lines.next_line().await.ok()??.is_empty() {}

    let query = request.split(' ').nth(1)?.strip_prefix(&format!("/{path}?")).unwrap_or_default();
    let redirect = serde_urlencoded::from_str::<Redirect>(query).ok();
    let redirect = redirect.filter(|redirect| redirect.state == state);
    let (status, text) = if redirect.is_some() {
        ("200 OK", "You can close this page and return to the terminal.")
    } else {
        ("400 Bad Request", "This request does not belong to the login in progress.")
    };
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n{text}",
        text.len()
    );
    // The code is valid even if the browser has disconnected.
    drop(writer.write_all(response.as_bytes()).await);
    redirect
}
