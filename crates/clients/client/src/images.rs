//! The calls that bring the layers of images into a cluster.

use std::path::Path;

use bytes::BytesMut;
use conduct_api::{
    ClusterImages, DiskReport, ImagePart, ImagePartRequest, ImageSource, LayersProgress,
    LayersRequest, NodePaths, SILENT_HEADER, UPLOADED_HEADER, UnpackQuery, Unpacking, paths,
};
use conduct_model::{Blob, Digest};
use reqwest::Method;
use reqwest::header::{CONTENT_LENGTH, CONTENT_RANGE};

use crate::client::{Answer, Client, Failed, Request};
use crate::error::{ClientError, no_answer_within, reason};
use crate::transfer::{ByteCounter, FILE_BYTES_MAX, file_body, save};

/// A node stores blobs by their digests alone, so any repository does.
const BLOBS: &str = "/v2/conduct/blobs";

impl Client {
    /// `None` if the cluster takes images only within bundles, as ConductR does.
    pub async fn images(&self) -> Result<Option<ClusterImages>, ClientError> {
        match self.call(Request::get(paths::IMAGES), "a description of images").await {
            Err(error) if error.status() == Some(404) => Ok(None),
            images => images.map(Some),
        }
    }

    pub(crate) async fn image_part(
        &self,
        source: &ImageSource,
        part: ImagePart,
    ) -> Result<Answer, ClientError> {
        let body = ImagePartRequest { source: source.clone(), part };
        let request = Request::new(Method::POST, paths::IMAGE_PART).json(&body);
        self.send_within(&request, self.limits.upload).await
    }

    /// Lets a node get layers by itself. Returns its last report, which says what is missing.
    pub async fn gather_layers(
        &self,
        request: &LayersRequest,
        mut show: impl FnMut(&LayersProgress),
    ) -> Result<LayersProgress, ClientError> {
        let mut answer =
            self.send(&Request::new(Method::POST, paths::LAYERS).json(request)).await?;
        let mut unread = BytesMut::new();
        loop {
            let line = answer.next_line(&mut unread, self.limits.stream, "progress").await?;
            match line {
                Some(last @ LayersProgress { missing: Some(_), .. }) => return Ok(last),
                Some(progress) => show(&progress),
                None => {
                    let reason = "the node has not got all layers yet".to_owned();
                    return Err(ClientError::Broken { url: answer.url, reason });
                }
            }
        }
    }

    /// Sends the part of a layer that the node lacks. The upload is named by the digest, so that a later
    /// command finds it.
    pub async fn push_layer(
        &self,
        layer: Blob,
        file: &Path,
        counter: &ByteCounter,
    ) -> Result<(), ClientError> {
        let (upload, time_max) = (format!("{BLOBS}/uploads/{}", layer.digest), self.limits.upload);
        let status = self.send_within(&Request::get(&upload), time_max).await?;
        let arrived = status.response.headers().get(UPLOADED_HEADER);
        let arrived = arrived.and_then(|it| it.to_str().ok()?.parse().ok());
        let offset = layer.bytes.min(arrived.unwrap_or(0));
        let path = format!("{upload}?digest=sha256:{}", layer.digest);
        let sent = self.send_with(&Method::PUT, &path, |builder| async move {
            let body = file_body(file, offset..layer.bytes, counter).await.map_err(Failed::Request)?;
            let range = format!("{offset}-{}", layer.bytes.saturating_sub(1));
            let builder = builder.header(CONTENT_RANGE, range).header(CONTENT_LENGTH, layer.bytes - offset);
            tokio::select! {
                sent = builder.body(body).send() => sent.map_err(|error| Failed::Node(reason(&error))),
                () = counter.stalled(time_max) => Err(Failed::Node(no_answer_within(time_max))),
            }
        });
        sent.await.map(drop)
    }

    /// Saves a layer of a release that the caller can see.
    pub async fn save_layer(
        &self,
        digest: Digest,
        to: &Path,
        counter: &ByteCounter,
    ) -> Result<(), ClientError> {
        let request = Request::get(format!("{BLOBS}/sha256:{digest}"));
        let answer = self.send_within(&request, self.limits.upload).await?;
        save(answer, to, FILE_BYTES_MAX, counter, &mut |_| ()).await.map(drop)
    }

    /// Repeat it while nodes are busy.
    pub async fn unpack(&self, bundle: &str, query: UnpackQuery) -> Result<Unpacking, ClientError> {
        let request = Request::new(Method::POST, self.path(paths::BUNDLE_UNPACK, bundle)?);
        self.call(request.query(&query), "the state of unpacking").await
    }

    /// The node need not keep a blob that was pushed to it.
    pub async fn drop_layer(&self, digest: Digest) -> Result<(), ClientError> {
        self.send(&Request::new(Method::DELETE, format!("{BLOBS}/sha256:{digest}"))).await.map(drop)
    }

    /// For each node that runs instances, which of these paths and devices it has.
    pub async fn find_on_nodes(
        &self,
        wanted: &[&str],
    ) -> Result<(Vec<NodePaths>, Option<String>), ClientError> {
        self.ask_all(
            &Request::new(Method::POST, paths::NODE_PATHS).json(&wanted),
            "a list of paths",
        )
        .await
    }

    pub async fn disks(&self) -> Result<(DiskReport, Option<String>), ClientError> {
        self.ask_all(&Request::get(paths::DISKS), "a report of disks").await
    }

    /// With the hosts that have not answered.
    async fn ask_all<T: serde::de::DeserializeOwned>(
        &self,
        request: &Request,
        what: &'static str,
    ) -> Result<(T, Option<String>), ClientError> {
        let answer = self.send_within(request, self.limits.change).await?;
        let silent = answer.response.headers().get(SILENT_HEADER);
        let silent = silent.and_then(|it| Some(it.to_str().ok()?.to_owned()));
        Ok((answer.json(what).await?, silent))
    }
}
