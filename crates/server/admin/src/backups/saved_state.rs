//! What backups and state snapshots have of the desired state. Objects are copied as bytes, so a new
//! kind of object is in them without code here.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_api::{SavedBundle, SavedObject, SavedState, SavedVolume, Timestamp};
use conduct_base::app::{loaded_at, name_of};
use conduct_base::clock::wall;
use conduct_model::runtime::Descriptor;
use conduct_model::{BundleId, Restart, VolumeId, VolumeUse};
use conduct_node::{Apply, BundleView, Claim, Object, Objects, Schedule, Secret, View};

/// Objects of these kinds are about the nodes of one cluster, or ask for something to be done once,
/// such as the deletion of snapshots.
const UNSAVED_KINDS: &[&str] = &[
    "drain",
    "revocation",
    "admission",
    "pending-claim",
    "subnet",
    "pending-subnet",
    "join-token",
    "join-token-use",
    "key-rotation",
    "recovery",
    "late-changes",
    "volume-request",
    "removed-volume",
    "snapshot-status",
    "rollout",
    "rollout-command",
    "rollout-result",
    "rebalancing",
    "trigger-call",
    "notifier-status",
    "alerts",
    "pushed-image",
    "certificate-order",
    "domain-agent",
    "floating-address",
];

/// The desired state. Secrets are among its objects, encrypted with the key of this cluster.
pub(crate) fn saved_state(view: &View) -> SavedState {
    let mut bundles: Vec<_> = view.bundles.iter().collect();
    bundles.sort_by_key(|(_, bundle)| loaded_at(bundle));
    let objects = view.objects.encoded().filter(|(kind, _, value)| {
        // The scales of the bundles say how far it has come.
        let is_open = *kind == Apply::KIND
            && Objects::decode::<Apply>(value).is_none_or(|it| it.ended.is_none());
        is_saved(kind) && !is_open
    });
    let objects = objects.map(|(kind, name, value)| SavedObject {
        kind: kind.to_owned(),
        name: name.to_owned(),
        value: BASE64_STANDARD.encode(saved_value(kind, value)),
    });
    let volumes = view.volumes.iter().filter_map(|(id, volume)| {
        let decided = volume.decided.as_ref().filter(|it| it.present.is_some())?;
        Some(SavedVolume { name: id.to_string(), size_bytes: decided.size_bytes })
    });
    SavedState {
        taken_at: Timestamp(wall()),
        bundles: bundles.into_iter().map(|(id, it)| saved_bundle(view, *id, it)).collect(),
        objects: objects.collect(),
        secrets: view.objects.iter::<Secret>().map(|(name, _)| name.to_owned()).collect(),
        volumes: volumes.collect(),
        removed_nodes: view.objects.revoked_nodes().iter().map(ToString::to_string).collect(),
    }
}

/// A restore must not repeat the last request for a run of a schedule.
pub(crate) fn saved_value(kind: &str, value: &[u8]) -> Vec<u8> {
    let schedule = Some(value).filter(|_| kind == Schedule::KIND).and_then(Objects::decode);
    let (triggered_at, cancelled_at) = Default::default();
    schedule.map_or_else(
        || value.to_vec(),
        |it| Objects::encode(&Schedule { triggered_at, cancelled_at, ..it }),
    )
}

/// A claim is saved with its bundle.
pub(crate) fn is_saved(kind: &str) -> bool {
    kind != Claim::KIND && !UNSAVED_KINDS.contains(&kind)
}

pub(crate) fn saved_bundle(view: &View, id: BundleId, bundle: &BundleView) -> SavedBundle {
    let descriptor = bundle.descriptor.as_deref();
    SavedBundle {
        id,
        name: name_of(bundle).to_owned(),
        scale: bundle.desired.map(|it| it.scale),
        affinity: bundle.desired.and_then(|it| it.affinity),
        claim: view.objects.get::<Claim>(&id.to_string()).map(|it| it.epoch),
        is_untrusted: descriptor.is_some_and(|it| !it.is_trusted),
        is_scoped: descriptor.is_some_and(|it| it.is_scoped),
        is_job: descriptor.is_some_and(|it| it.restart == Restart::Never),
        secrets: descriptor.iter().flat_map(|it| &it.secrets).map(|it| it.id.to_string()).collect(),
        volumes: descriptor.into_iter().flat_map(volumes).collect(),
        layers: descriptor.map(|it| it.layers.clone()).unwrap_or_default(),
    }
}

fn volumes(bundle: &Descriptor) -> impl Iterator<Item = String> {
    let system = &bundle.system.name;
    let id = |it: &VolumeUse| VolumeId { system: system.clone(), name: it.name.clone() };
    bundle.volumes.iter().map(move |it| id(it).to_string())
}
