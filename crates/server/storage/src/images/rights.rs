//! Which layers a caller may use. Knowing a digest is not enough: a team must not run, read or detect
//! the private image of another. It needs a release or a pushed image of its own with that layer, or has
//! to bring the bytes.

use conduct_base::caller::Caller;
use conduct_base::clock::wall;
use conduct_model::{Blob, Digest, ImageName, NodeKey, SortedMap, SortedSet, Span, Wall};
use conduct_node::{Object, View};
use serde::{Deserialize, Serialize};

/// How long a node keeps what was pushed or pulled, unless a release uses it.
pub(super) const UNUSED_SPAN_MAX: Span = Span::secs(24 * 60 * 60);

/// An image that a client has pushed to a node. Its name is the one that the client has used.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PushedImage {
    pub(super) node: NodeKey,
    pub(super) at: Wall,
    /// A manifest, or a list of them.
    pub(super) top: Blob,
    /// The manifests and configurations below it.
    pub(super) texts: Vec<Blob>,
    pub(super) layers: Vec<Blob>,
}

impl Object for PushedImage {
    const KIND: &'static str = "pushed-image";
}

impl PushedImage {
    pub(super) fn digests(&self) -> impl Iterator<Item = Digest> {
        self.texts.iter().chain(&self.layers).chain([&self.top]).map(|it| it.digest)
    }
}

/// The first part of a repository is a project.
pub(super) fn project_of(image: &ImageName) -> &str {
    image.repository.split('/').next().unwrap_or_default()
}

pub(super) fn visible_images<'v>(
    view: &'v View,
    caller: &Caller,
) -> impl Iterator<Item = (&'v str, PushedImage)> {
    let is_visible = |name: &ImageName| caller.check_system(project_of(name)).is_ok();
    view.objects.iter().filter(move |(name, _)| name.parse().is_ok_and(|it| is_visible(&it)))
}

/// The old pushed images that no release uses. One node decides.
pub(super) fn expired_images(view: &View) -> Vec<String> {
    let is_used = |image: &PushedImage| {
        let mut releases = view.bundles.values().filter_map(|it| it.descriptor.as_ref());
        // A list has more layers than its release, and a release with sidecars more than each image.
        let within = |one: &[Blob], other: &[Blob]| {
            !one.is_empty() && one.iter().all(|it| other.contains(it))
        };
        releases.any(|it| within(&it.layers, &image.layers) || within(&image.layers, &it.layers))
    };
    let is_old = |image: &PushedImage| {
        wall().as_millis() > image.at.as_millis() + UNUSED_SPAN_MAX.as_millis()
    };
    let images = view.objects.iter::<PushedImage>().filter(|_| view.is_first_voter());
    images.filter(|(_, it)| is_old(it) && !is_used(it)).map(|(name, _)| name.to_owned()).collect()
}

pub struct Rights {
    /// Names what the caller has brought. `None`: the caller sees everything.
    pub owner: Option<String>,
    /// The blobs of the releases and pushed images that the caller sees, with the nodes that have them.
    pub visible: SortedMap<Digest, SortedSet<NodeKey>>,
}

impl Rights {
    pub fn of(view: &View, caller: &Caller) -> Rights {
        let mut visible: SortedMap<Digest, SortedSet<NodeKey>> = SortedMap::new();
        for bundle in view.bundles.values().filter(|it| caller.sees_bundle(it)) {
            for layer in bundle.descriptor.iter().flat_map(|it| &it.layers) {
                let cores = bundle.installations.iter().filter(|it| !view.is_agent(**it));
                visible.entry(layer.digest).or_default().extend(cores);
            }
        }
        for (_, image) in visible_images(view, caller) {
            image.digests().for_each(|it| _ = visible.entry(it).or_default().insert(image.node));
        }
        // A later token may have the same name.
        let owner = format!("{} {:?}", caller.person.name, caller.person.token);
        let owner = (!caller.sees_all()).then(|| Digest::of(owner.as_bytes()).to_string());
        Rights { owner, visible }
    }
}
