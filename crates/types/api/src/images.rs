//! Images in a cluster: how their layers get there, and what they take of the disks.

use conduct_model::{Blob, Digest};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::webhooks::RegistryLogin;

/// The code of the error for a bundle whose layers the node lacks.
pub const LAYERS_MISSING: &str = "layers-missing";

/// How much of a blob has arrived. The header `Range` is the same for no byte and for one.
pub const UPLOADED_HEADER: &str = "conduct-uploaded-bytes";

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ClusterImages {
    /// Of the nodes that run instances, such as `linux/amd64`.
    pub platforms: Vec<String>,
    /// The names of the images that were pushed to a node.
    pub pushed: Vec<String>,
}

/// An image in a registry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ImageSource {
    pub image: String,
    /// It serves only this request, and is not stored.
    pub login: Option<RegistryLogin>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ImagePartRequest {
    pub source: ImageSource,
    pub part: ImagePart,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum ImagePart {
    /// The manifest, or the list of manifests, that the name means.
    Named,
    #[schema(value_type = String)]
    Manifest(Digest),
    #[schema(value_type = String)]
    Blob(Digest),
}

impl ImagePart {
    pub fn digest(self) -> Option<Digest> {
        match self {
            ImagePart::Named => None,
            ImagePart::Manifest(digest) | ImagePart::Blob(digest) => Some(digest),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LayersRequest {
    /// Each with `digest` and `bytes`.
    #[schema(value_type = Vec<Object>)]
    pub layers: Vec<Blob>,
    /// Where the node pulls those that the cluster lacks.
    pub source: Option<ImageSource>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct LayersProgress {
    /// What the node has to fetch, from a registry or from other nodes.
    pub total_bytes: u64,
    pub done_bytes: u64,
    /// Only in the last line: the digests of the layers that the client has to push.
    #[schema(value_type = Option<Vec<String>>)]
    pub missing: Option<Vec<Digest>>,
    /// Why the node has not pulled them.
    pub problem: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query, rename_all = "camelCase")]
pub struct UnpackQuery {
    /// Old instances will stop before new ones are placed, so other nodes unpack the images too.
    pub stops_first: bool,
}

/// The nodes that run a service, and how far they are with the images of its next release.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Unpacking {
    /// The hosts that still fetch or unpack.
    pub busy: Vec<String>,
    /// For each host that could not do it, a sentence.
    pub failures: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DiskReport {
    pub nodes: Vec<NodeDisk>,
    /// The largest first.
    pub services: Vec<ServiceImages>,
}

/// What takes the space in the state folder of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeDisk {
    pub host: String,
    pub size_bytes: u64,
    pub free_bytes: u64,
    /// Compressed layers and the archives of releases.
    pub archive_bytes: u64,
    pub unpacked_bytes: u64,
    /// Layers and archives that only state snapshots keep, or that wait for their release.
    pub spare_bytes: u64,
    pub volume_bytes: u64,
    pub snapshot_bytes: u64,
    /// What instances have written, and their logs.
    pub instance_bytes: u64,
}

/// The compressed layers of all kept releases of a service.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ServiceImages {
    pub name: String,
    pub releases: u32,
    pub bytes: u64,
    /// Of those that no other service uses.
    pub own_bytes: u64,
}
