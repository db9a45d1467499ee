//! The control API, call by call.

use conduct_api::{
    Accepted, Access, Agent, Bundle, Done, DrainQuery, EventLine, EventQuery, LogLine, LogQuery,
    Members, Move, NetworkCheck, NewToken, NodeUsage, Project, ProjectRelease, RemovalQuery,
    Rollout, RolloutAction, RolloutChange, RolloutStart, Routes, ScaleQuery, SecretInfo, Token,
    TokenRequest, TrafficReport, Volume, VolumeChange, Why, paths,
};
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::{Client, Request, encode};
use crate::error::ClientError;
use crate::streams::EventStream;

type Answer<T> = Result<T, ClientError>;

#[derive(Debug, Serialize)]
pub struct Logs {
    pub lines: Vec<LogLine>,
    /// The hosts whose lines are missing, separated by commas.
    pub silent: Option<String>,
    /// A node has left out older lines, because they are so long.
    pub is_cut: bool,
}

impl Client {
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        request: Request,
        expected: &'static str,
    ) -> Answer<T> {
        self.send(&request).await?.json(expected).await
    }

    pub async fn bundles(&self) -> Answer<Vec<Bundle>> {
        self.call(Request::get(paths::BUNDLES).query(&[("current", true)]), "a list of bundles")
            .await
    }

    /// The list may lack what other nodes have just acknowledged.
    pub(crate) async fn known_bundles(&self) -> Answer<Vec<Bundle>> {
        self.call(Request::get(paths::BUNDLES), "a list of bundles").await
    }

    /// A list that has the bundle with this name or id, if exactly one has it. Servers of others
    /// list all bundles.
    pub async fn bundles_with(&self, bundle: &str) -> Answer<Vec<Bundle>> {
        self.call(Request::get(paths::BUNDLES).query(&[("bundle", bundle)]), "a list of bundles")
            .await
    }

    /// The `bundle.conf` of a bundle, overridden by that of its configuration.
    pub async fn bundle_conf(&self, bundle: &str) -> Answer<String> {
        let request = Request::get(self.path(paths::BUNDLE, bundle)?);
        let request = request.header("Accept", "application/hocon");
        // The node may have to fetch the archives first.
        let bytes = self.send_within(&request, self.limits.upload).await?.bytes().await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Requests so many instances of a bundle.
    pub async fn scale(
        &self,
        bundle: &str,
        scale: u32,
        affinity: Option<&str>,
        take_over: bool,
    ) -> Answer<Accepted> {
        let query = ScaleQuery {
            scale: Some(scale),
            affinity: affinity.map(str::to_owned),
            take_over,
            ..ScaleQuery::default()
        };
        let request = Request::new(Method::PUT, self.path(paths::BUNDLE, bundle)?).query(&query);
        self.call(request, "an acceptance").await
    }

    /// Removes a bundle that has no instances.
    pub async fn unload(&self, bundle: &str) -> Answer<Accepted> {
        let request = Request::new(Method::DELETE, self.path(paths::BUNDLE, bundle)?);
        self.call(request, "an acceptance").await
    }

    /// Why a bundle has fewer instances than requested.
    pub async fn why(&self, bundle: &str) -> Answer<Why> {
        let request = Request::get(self.path(paths::BUNDLE_WHY, bundle)?);
        self.call(request, "an explanation").await
    }

    /// Log lines of a bundle, oldest first.
    pub async fn logs(&self, bundle: &str, query: &LogQuery) -> Answer<Vec<LogLine>> {
        Ok(self.logs_with_gaps(bundle, query).await?.lines)
    }

    pub async fn logs_with_gaps(&self, bundle: &str, query: &LogQuery) -> Answer<Logs> {
        let request = Request::get(self.path(paths::BUNDLE_LOGS, bundle)?).query(query);
        let answer = self.send(&request).await?;
        let silent = answer.response.headers().get(conduct_api::SILENT_HEADER);
        let silent = silent.and_then(|it| Some(it.to_str().ok()?.to_owned()));
        let is_cut = answer.response.headers().contains_key(conduct_api::CUT_HEADER);
        Ok(Logs { lines: answer.json("a list of log lines").await?, silent, is_cut })
    }

    /// The certificate of the cluster's authority, as PEM.
    pub async fn authority(&self) -> Answer<String> {
        let bytes = self.send(&Request::get(paths::AUTHORITY)).await?.bytes().await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    pub async fn support_bundle(&self) -> Answer<Vec<conduct_api::SupportFile>> {
        let request = Request::get(paths::SUPPORT_BUNDLE);
        self.send_within(&request, self.limits.upload).await?.json("a list of files").await
    }

    /// Log lines of a bundle, and then new ones as they are written.
    pub async fn follow_logs(
        &self,
        bundle: &str,
        query: &LogQuery,
    ) -> Result<EventStream, ClientError> {
        let query = LogQuery { follow: true, ..query.clone() };
        let request = Request::get(self.path(paths::BUNDLE_LOGS, bundle)?).query(&query);
        self.stream(request, None).await
    }

    /// The newest events of a bundle, oldest first.
    pub async fn bundle_events(&self, bundle: &str, count: u32) -> Answer<Vec<EventLine>> {
        self.list_events(self.path(paths::BUNDLE_EVENTS, bundle)?, count).await
    }

    /// The newest events of the cluster, oldest first.
    pub async fn events(&self, count: u32) -> Answer<Vec<EventLine>> {
        self.list_events(paths::EVENTS.to_owned(), count).await
    }

    async fn list_events(&self, path: String, count: u32) -> Answer<Vec<EventLine>> {
        let query = EventQuery { count: Some(count), ..EventQuery::default() };
        self.call(Request::get(path).query(&query), "a list of events").await
    }

    /// All events from now on, or after the one with the id `last`.
    pub async fn follow_events(&self, last: Option<&str>) -> Result<EventStream, ClientError> {
        self.stream(Request::get(paths::EVENT_STREAM), last).await
    }

    /// An event whenever a bundle changes.
    pub async fn bundle_changes(&self) -> Result<EventStream, ClientError> {
        self.stream(Request::get(paths::BUNDLE_CHANGES), None).await
    }

    /// What a proxy needs to know.
    pub async fn routes(&self) -> Answer<Routes> {
        self.call(Request::get(paths::ROUTES), "a list of routes").await
    }

    /// An event whenever the routes change.
    pub async fn route_changes(&self) -> Result<EventStream, ClientError> {
        self.stream(Request::get(paths::ROUTE_CHANGES), None).await
    }

    /// Reports that a proxy has applied a version of the routes.
    pub async fn routes_applied(&self, proxy: &str, routing: &str) -> Result<(), ClientError> {
        let request = Request::new(Method::PUT, self.path(paths::PROXY, proxy)?);
        self.send(&request.query(&[("routing", routing)])).await.map(|_| ())
    }

    /// The nodes that keep the cluster's state.
    pub async fn members(&self) -> Answer<Members> {
        self.call(Request::get(paths::MEMBERS), "a list of members").await
    }

    /// What nodes and their instances use at this moment.
    pub async fn usage(&self) -> Answer<Vec<NodeUsage>> {
        self.call(Request::get(paths::USAGE), "a list of nodes").await
    }

    /// The nodes that run instances.
    pub async fn agents(&self) -> Answer<Vec<Agent>> {
        self.call(Request::get(paths::AGENTS), "a list of agents").await
    }

    /// Moves the instances of a node to others and keeps new ones away from it. With `force`, those
    /// that can run nowhere else stop.
    pub async fn drain(&self, node: &str, force: bool) -> Answer<Done> {
        let request = Request::new(Method::PUT, self.path(paths::DRAIN, node)?);
        self.call(request.query(&DrainQuery { force }), "an acceptance").await
    }

    pub async fn undrain(&self, node: &str) -> Answer<Done> {
        self.call(Request::new(Method::DELETE, self.path(paths::DRAIN, node)?), "an acceptance")
            .await
    }

    pub async fn volumes(&self) -> Answer<Vec<Volume>> {
        self.call(Request::get(paths::VOLUMES), "a list of volumes").await
    }

    pub async fn volume(&self, id: &str) -> Answer<Volume> {
        self.call(Request::get(self.path(paths::VOLUME, id)?), "a description of a volume").await
    }

    /// Returns when the work has begun.
    pub async fn change_volume(&self, id: &str, change: &VolumeChange) -> Answer<Volume> {
        let request = Request::new(Method::POST, self.path(paths::VOLUME, id)?).json(change);
        self.call(request, "a description of a volume").await
    }

    /// The rollouts that are kept, oldest first.
    pub async fn rollouts(&self) -> Answer<Vec<Rollout>> {
        self.call(Request::get(paths::ROLLOUTS), "a list of rollouts").await
    }

    pub async fn rollout(&self, id: &str) -> Answer<Rollout> {
        self.call(Request::get(self.path(paths::ROLLOUT, id)?), "a description of a rollout").await
    }

    pub async fn projects(&self) -> Answer<Vec<Project>> {
        self.call(Request::get(paths::PROJECTS), "a list of projects").await
    }

    pub async fn project(&self, name: &str) -> Answer<Option<Project>> {
        let request = Request::get(self.path(paths::PROJECT, name)?);
        match self.call(request, "a description of a project").await {
            Err(error) if error.status() == Some(404) => Ok(None),
            answer => answer.map(Some),
        }
    }

    pub async fn remove_project(&self, name: &str) -> Answer<ProjectRelease> {
        let request = Request::new(Method::DELETE, self.path(paths::PROJECT, name)?);
        self.call(request, "a description of a release").await
    }

    pub async fn start_rollout(&self, start: &RolloutStart) -> Answer<Rollout> {
        let request = Request::new(Method::POST, paths::ROLLOUTS).json(start);
        self.call(request, "a description of a rollout").await
    }

    pub async fn change_rollout(&self, id: &str, action: RolloutAction) -> Answer<Rollout> {
        let request = Request::new(Method::POST, self.path(paths::ROLLOUT, id)?);
        self.call(request.json(&RolloutChange { action }), "a description of a rollout").await
    }

    pub async fn report_traffic(&self, report: &TrafficReport) -> Answer<()> {
        self.send(&Request::new(Method::POST, paths::TRAFFIC).json(report)).await.map(drop)
    }

    /// Reads what exists once. The next call replaces it.
    pub async fn get<T: DeserializeOwned>(&self, path: &'static str) -> Answer<T> {
        self.call(Request::get(path), "an object").await
    }

    pub async fn replace(&self, path: &'static str, body: &impl Serialize) -> Answer<Done> {
        self.call(Request::new(Method::PUT, path).json(body), "an acceptance").await
    }

    /// Lists things that have names, such as schedules. The next three calls change one of them.
    pub async fn list<T: DeserializeOwned>(&self, path: &'static str) -> Answer<Vec<T>> {
        self.call(Request::get(path), "a list").await
    }

    pub async fn put<T: DeserializeOwned>(
        &self,
        path: &str,
        name: &str,
        body: &impl Serialize,
    ) -> Answer<T> {
        self.call(Request::new(Method::PUT, self.path(path, name)?).json(body), "an acceptance")
            .await
    }

    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        name: &str,
        body: &impl Serialize,
    ) -> Answer<T> {
        self.call(Request::new(Method::POST, self.path(path, name)?).json(body), "an acceptance")
            .await
    }

    pub async fn delete(&self, path: &str, name: &str) -> Answer<Done> {
        self.call(Request::new(Method::DELETE, self.path(path, name)?), "an acceptance").await
    }

    /// The nodes test their paths to each other, which takes some seconds.
    pub async fn check_network(&self) -> Answer<NetworkCheck> {
        let request = Request::get(paths::NETWORK_CHECK);
        self.send_within(&request, self.limits.change).await?.json("a list of links").await
    }

    pub async fn rebalance(&self, is_dry_run: bool) -> Answer<Vec<Move>> {
        let method = if is_dry_run { Method::GET } else { Method::POST };
        self.call(Request::new(method, paths::REBALANCING), "a list of moves").await
    }

    pub async fn cancel_rebalancing(&self) -> Answer<Done> {
        self.call(Request::new(Method::DELETE, paths::REBALANCING), "an acceptance").await
    }

    /// Revokes the key of a node. Only with `force` if the node is not down.
    pub async fn remove_node(&self, node: &str, force: bool) -> Answer<Done> {
        let request = Request::new(Method::PUT, self.path(paths::REVOCATION, node)?);
        self.call(request.query(&RemovalQuery { force }), "an acceptance").await
    }

    /// Who the owner of the token is, and what they may do.
    pub async fn access(&self) -> Answer<Access> {
        self.call(Request::get(paths::ACCESS), "a description of an access token").await
    }

    pub async fn tokens(&self) -> Answer<Vec<Token>> {
        self.call(Request::get(paths::TOKENS), "a list of access tokens").await
    }

    pub async fn create_token(&self, wanted: &TokenRequest) -> Answer<NewToken> {
        let request = Request::new(Method::POST, paths::TOKENS).json(wanted);
        self.call(request, "an access token").await
    }

    pub async fn revoke_token(&self, name: &str) -> Answer<Done> {
        let request = Request::new(Method::DELETE, self.path(paths::TOKEN, name)?);
        self.call(request, "an acceptance").await
    }

    pub async fn secrets(&self) -> Answer<Vec<SecretInfo>> {
        self.call(Request::get(paths::SECRETS), "a list of secrets").await
    }

    pub async fn set_secret(&self, id: &str, value: Vec<u8>) -> Answer<SecretInfo> {
        let request = Request::new(Method::PUT, self.path(paths::SECRET, id)?);
        self.call(request.body("application/octet-stream", value), "a description of a secret")
            .await
    }

    /// Whether a secret exists and has this value.
    pub async fn secret_equals(&self, id: &str, value: Vec<u8>) -> Answer<bool> {
        let request = Request::new(Method::POST, self.path(paths::SECRET, id)?);
        match self.send(&request.body("application/octet-stream", value)).await {
            Err(error) if error.code() == Some("other-value") => Ok(false),
            answer => answer.map(|_| true),
        }
    }

    pub async fn remove_secret(&self, id: &str) -> Answer<Done> {
        let request = Request::new(Method::DELETE, self.path(paths::SECRET, id)?);
        self.call(request, "an acceptance").await
    }

    /// Whether the node accepts changes. If not, the error says why.
    pub async fn ready(&self) -> Result<(), ClientError> {
        self.send(&Request::get(paths::READY)).await.map(drop)
    }

    /// Puts what a person named where a path has its braces.
    pub(crate) fn path(&self, path: &str, name: &str) -> Result<String, ClientError> {
        let parts = path.split_once('{').zip(path.split_once('}'));
        let ((before, _), (_, after)) = parts.expect("the path has a place for a name");
        // URLs resolve these segments even when they are encoded.
        if matches!(name, "" | "." | "..") {
            return Err(ClientError::Url {
                url: self.target().url(&format!("{before}{name}{after}")),
                reason: format!("{name:?} is not a name"),
            });
        }
        Ok(format!("{before}{}{after}", encode(name)))
    }
}
