//! Requests to servers outside the cluster: file servers, object storage and registries.
//!
//! Redirects are followed here and not by the HTTP library, so that one rule covers every kind of
//! credential: no header but `Accept` and `Range`, and no body, reaches another origin than the first.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{ACCEPT, CONTENT_LENGTH, LOCATION, RANGE};
use reqwest::{Method, Request, RequestBuilder, Response, Url, redirect};

use crate::client::{Answer, Limits, http_builder};
use crate::error::{Attempt, ClientError, no_answer_within, reason};
use crate::transfer::{
    ByteCounter, FILE_ANSWER_MAX, FILE_BYTES_MAX, file_body, is_plain_loopback, save,
};

const REDIRECTS_MAX: usize = 10;

/// Keeps its connections open.
#[derive(Debug, Default)]
pub struct Web {
    /// Without proxy and certificate authorities. Reading those takes longer than a whole request.
    loopback: OnceLock<reqwest::Client>,
    remote: OnceLock<reqwest::Client>,
    filter: Option<AddressFilter>,
}

/// Restricts the IP addresses that a client connects to. It acts as the client's resolver, so a name
/// cannot resolve differently between the check and the connection.
#[derive(Clone)]
pub struct AddressFilter(Arc<dyn Fn(IpAddr) -> bool + Send + Sync>);

impl AddressFilter {
    pub fn new(is_allowed: impl Fn(IpAddr) -> bool + Send + Sync + 'static) -> AddressFilter {
        AddressFilter(Arc::new(is_allowed))
    }

    fn check(&self, ip: IpAddr) -> Result<(), String> {
        if self.0(ip.to_canonical()) {
            return Ok(());
        }
        Err(format!("the address {ip} is not allowed for this token"))
    }

    /// An IP address in a URL never reaches the resolver.
    fn check_url(&self, url: &Url) -> Result<(), ClientError> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let Ok(ip) = host.parse() else { return Ok(()) };
        self.check(ip).map_err(|reason| ClientError::Unreachable {
            tried: vec![Attempt { url: public_url(url.as_str()), reason }],
        })
    }
}

impl Resolve for AddressFilter {
    fn resolve(&self, name: Name) -> Resolving {
        let filter = self.clone();
        Box::pin(async move {
            let found: Vec<SocketAddr> =
                tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            found.iter().try_for_each(|address| filter.check(address.ip()))?;
            let addresses: Addrs = Box::new(found.into_iter());
            Ok(addresses)
        })
    }
}

impl fmt::Debug for AddressFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AddressFilter").finish_non_exhaustive()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum PostError {
    #[error("{origin}: {reason}")]
    Failed { origin: String, reason: String },
    #[error("{origin} answered {status}")]
    Status { origin: String, status: reqwest::StatusCode },
}

impl Web {
    /// A client that trusts only the authorities in this PEM text.
    pub fn trusting(pem: &str) -> Result<Web, ClientError> {
        let failed = |error| ClientError::Setup(reason(&error));
        let authorities = reqwest::Certificate::from_pem_bundle(pem.as_bytes()).map_err(failed)?;
        let builder = http_builder(false, Limits::default().connect).tls_certs_only(authorities);
        let remote = builder.redirect(redirect::Policy::none()).build().map_err(failed)?;
        Ok(Web { remote: remote.into(), ..Web::default() })
    }

    pub(crate) fn with_filter(filter: Option<AddressFilter>) -> Web {
        Web { filter, ..Web::default() }
    }

    fn http(&self, url: &Url) -> Result<&reqwest::Client, ClientError> {
        if let Some(filter) = &self.filter {
            filter.check_url(url)?;
        }
        let is_loopback = is_plain_loopback(&url.origin().ascii_serialization());
        let known = if is_loopback { &self.loopback } else { &self.remote };
        if let Some(http) = known.get() {
            return Ok(http);
        }
        let mut builder = http_builder(is_loopback, Limits::default().connect);
        if let Some(filter) = &self.filter {
            builder = builder.dns_resolver(Arc::new(filter.clone()));
        }
        let builder = if is_loopback { builder.tls_certs_only([]) } else { builder };
        let http = builder.redirect(redirect::Policy::none()).build();
        let http = http.map_err(|error| ClientError::Setup(reason(&error)))?;
        Ok(known.get_or_init(|| http))
    }

    pub(crate) fn request(&self, method: Method, url: &Url) -> Result<RequestBuilder, ClientError> {
        Ok(self.http(url)?.request(method, url.clone()))
    }

    pub(crate) async fn send(&self, request: RequestBuilder) -> Result<Response, ClientError> {
        self.upload(request, &ByteCounter::default()).await
    }

    /// Returns the body of a successful response. Errors name only the host, because the path of a
    /// webhook is a password.
    pub async fn post(
        &self,
        url: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
        time_max: Duration,
    ) -> Result<Bytes, PostError> {
        let url = Url::parse(url).map_err(|error| PostError::Failed {
            origin: "the URL".to_owned(),
            reason: error.to_string(),
        })?;
        let origin = url.origin().ascii_serialization();
        let failed = |reason| PostError::Failed { origin: origin.clone(), reason };
        let request = self.request(Method::POST, &url).map_err(|it| failed(it.to_string()))?;
        let request =
            headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let response = request.body(body.into()).timeout(time_max).send().await;
        let response = response.map_err(|it| failed(reason(&it.without_url())))?;
        if !response.status().is_success() {
            return Err(PostError::Status { origin, status: response.status() });
        }
        let answer = Answer { url: origin.clone(), response, limits: Limits::default() };
        answer.bytes().await.map_err(|it| failed(it.to_string()))
    }

    pub async fn post_form(
        &self,
        url: &str,
        fields: &[(&str, &str)],
        time_max: Duration,
    ) -> Result<Bytes, PostError> {
        let form = serde_urlencoded::to_string(fields).expect("pairs of texts");
        self.post(url, &[("content-type", "application/x-www-form-urlencoded")], form, time_max)
            .await
    }

    /// Sends a file as the body.
    pub(crate) async fn send_file(
        &self,
        request: RequestBuilder,
        path: &Path,
        sent: &ByteCounter,
    ) -> Result<Response, ClientError> {
        let failed = |source| ClientError::File { path: path.to_owned(), action: "read", source };
        let bytes = tokio::fs::metadata(path).await.map_err(failed)?.len();
        let body = file_body(path, 0..bytes, sent).await?;
        self.upload(request.header(CONTENT_LENGTH, bytes).body(body), sent).await
    }

    /// Like [`Web::send`], but the time limit starts again whenever `sent` grows.
    pub(crate) async fn upload(
        &self,
        request: RequestBuilder,
        sent: &ByteCounter,
    ) -> Result<Response, ClientError> {
        let request = request.build().map_err(reqwest::Error::without_url);
        let mut request = request.map_err(|error| ClientError::Setup(reason(&error)))?;
        let url = public_url(request.url().as_str());
        let failed =
            |reason| ClientError::Unreachable { tried: vec![Attempt { url: url.clone(), reason }] };
        let is_read = request.method().is_safe();
        let time_max = if is_read { FILE_ANSWER_MAX } else { Limits::default().upload };
        for _ in 0..=REDIRECTS_MAX {
            let copy = request.try_clone().filter(|_| is_read);
            let http = self.http(request.url())?;
            let response = tokio::select! {
                response = http.execute(request) => response.map_err(|it| reason(&it.without_url())),
                () = sent.stalled(time_max) => Err(no_answer_within(time_max)),
            };
            let response = response.map_err(failed)?;
            match copy.zip(location(&response)).filter(|_| response.status().is_redirection()) {
                Some((copy, to)) => request = redirected(copy, to).map_err(failed)?,
                None => return Ok(response),
            }
        }
        Err(failed(format!("more than {REDIRECTS_MAX} redirects")))
    }
}

fn redirected(mut request: Request, to: Url) -> Result<Request, String> {
    if request.url().scheme() == "https" && to.scheme() != "https" {
        return Err(format!("redirected to {}, which is not encrypted", public_url(to.as_str())));
    }
    if request.url().origin() != to.origin() {
        let kept =
            [ACCEPT, RANGE].map(|name| Some((name.clone(), request.headers_mut().remove(name)?)));
        *request.headers_mut() = kept.into_iter().flatten().collect();
    }
    *request.url_mut() = to;
    Ok(request)
}

pub(crate) fn location(response: &Response) -> Option<Url> {
    response.url().join(response.headers().get(LOCATION)?.to_str().ok()?).ok()
}

pub(crate) fn parse_url(url: &str) -> Result<Url, ClientError> {
    Url::parse(url)
        .map_err(|error| ClientError::Url { url: public_url(url), reason: error.to_string() })
}

/// A URL for messages: without user, password and query, which may all be secret.
pub fn public_url(url: &str) -> String {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |at| at + "://".len()));
    // In an invalid URL, the password may contain any character.
    let authority_end = rest.find(['/', '?', '#']).filter(|_| Url::parse(url).is_ok());
    let host_start = rest[..authority_end.unwrap_or(rest.len())].rfind('@').map_or(0, |at| at + 1);
    format!("{scheme}{}", rest[host_start..].split(['?', '#']).next().unwrap_or_default())
}

/// Any status but success is an error. Servers repeat credentials in their error pages, so only the
/// error code of a registry or of S3 is kept.
pub(crate) async fn successful(response: Response) -> Result<Answer, ClientError> {
    let url = public_url(response.url().as_str());
    let mut answer = Answer::new(url, response, Limits::default()).await;
    if let Err(ClientError::Status { body, code, .. }) = &mut answer {
        let json: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
        let in_xml = || body.split_once("<Code>")?.1.split('<').next();
        *body = json["errors"][0]["code"].as_str().or_else(in_xml).unwrap_or_default().to_owned();
        code.clear();
    }
    answer
}

/// Fetches `url` into a new file that nobody else can read. Returns its size.
pub async fn download(url: &str, path: &Path, counter: &ByteCounter) -> Result<u64, ClientError> {
    let web = Web::default();
    let response = web.send(web.request(Method::GET, &parse_url(url)?)?).await?;
    save(successful(response).await?, path, FILE_BYTES_MAX, counter, &mut |_| {}).await
}

/// Sends a file to `url` with `PUT`.
pub async fn upload(url: &str, path: &Path, counter: &ByteCounter) -> Result<(), ClientError> {
    let web = Web::default();
    let response =
        web.send_file(web.request(Method::PUT, &parse_url(url)?)?, path, counter).await?;
    successful(response).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_show_no_secret_part_of_a_url() {
        for (url, public) in [
            ("https://me:p@ss@host:1/a@b.zip?signature=x#y", "https://host:1/a@b.zip"),
            ("https://me:p/s?s@host/a", "https://host/a"),
            ("vault://token@store?key=x", "vault://store"),
        ] {
            assert_eq!(public_url(url), public);
        }
    }

    #[test]
    fn a_redirect_cannot_switch_off_encryption() {
        let url = |text| parse_url(text).expect("a URL");
        let request = Request::new(Method::GET, url("https://host/a"));
        assert!(redirected(request, url("http://host/a")).is_err());
    }
}
