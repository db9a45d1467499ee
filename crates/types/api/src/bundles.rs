//! Bundles: what was requested, what runs, and why something does not.

use conduct_model::SortedMap;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::{IntoParams, ToSchema};

use crate::members::UniqueAddress;
use crate::routing::Acl;
use crate::values::{Cpus, Timestamp, from_text};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Bundle {
    /// 32 hex digits of the archive's digest. With a configuration: 32 of each digest, joined by `-`.
    pub bundle_id: String,
    /// SHA-256 of the archive.
    pub bundle_digest: String,
    /// SHA-256 of the configuration's archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub configuration_digest: Option<String>,
    /// From `bundle.conf`, overridden by the configuration.
    pub attributes: Attributes,
    pub bundle_config: BundleConfig,
    /// The desired state. Missing until the bundle was run for the first time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bundle_scale: Option<Scale>,
    /// Instances that have processes.
    pub bundle_executions: Vec<Execution>,
    /// Nodes that have all archives of the bundle.
    pub bundle_installations: Vec<Installation>,
    pub has_error: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Number of instances that are being prepared and have no process yet.
    pub preparing: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loaded_at: Option<Timestamp>,
    /// Number of instances that have ended since the scale was last set, and are not replaced.
    pub completed: u32,
    /// The latest failure since the scale was last set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<InstanceFailure>,
    /// A rollout or an apply has replaced this release, or has not succeeded with it. Its name means another one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_spare: bool,
    /// While it runs, its scale is the number of nodes that can run it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_global: bool,
}

/// How an instance failed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct InstanceFailure {
    /// For people, such as `ran out of memory after 3 s`.
    pub reason: String,
    /// As a shell shows it: 128 plus the number of a signal. Missing if the program did not end by
    /// itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_status: Option<i32>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Attributes {
    pub bundle_name: String,
    /// Bundles with the same name and compatibility version can replace each other.
    pub compatibility_version: String,
    /// Instances of one system start one after the other.
    pub system: String,
    pub system_version: String,
    /// Processors per instance.
    #[schema(value_type = f64)]
    pub nr_of_cpus: Cpus,
    /// Bytes of memory per instance.
    pub memory: u64,
    /// Bytes of disk per instance.
    pub disk_space: u64,
    /// Roles that a node needs to run the bundle.
    pub roles: Vec<String>,
    pub tags: Vec<String>,
    /// The annotations that `conduct.annotations` selects.
    #[schema(value_type = Object)]
    pub annotations: Map<String, Value>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct BundleConfig {
    /// Endpoints by name.
    #[schema(value_type = BTreeMap<String, BundleEndpoint>)]
    pub endpoints: SortedMap<String, BundleEndpoint>,
    /// The published ports that the ingress does not serve.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<BundlePort>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct BundlePort {
    /// `tcp` or `udp`.
    pub protocol: String,
    pub published: u16,
    /// Where it is open. `cluster`: on all nodes. `node`: on those with an instance. `loopback`: on
    /// 127.0.0.1 of all nodes.
    pub scope: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct BundleEndpoint {
    /// `http`, `tcp` or `udp`.
    pub bind_protocol: String,
    /// The name in the service locator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_name: Option<String>,
    /// Requests that proxies forward to the endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acls: Option<Vec<Acl>>,
}

/// The desired state of a bundle.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Scale {
    /// Number of instances.
    pub scale: u32,
    /// Instances run only on nodes where the bundle with this id runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity: Option<String>,
    /// How often a failed instance was replaced.
    pub nr_of_reschedules: u64,
}

/// An instance that has processes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Execution {
    /// IP address of its node.
    pub host: String,
    /// Its own IP address. Missing if it uses the network of its node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_time: Option<Timestamp>,
    /// Ports by the name of the endpoint.
    #[schema(value_type = BTreeMap<String, ExecutionPorts>)]
    pub endpoints: SortedMap<String, ExecutionPorts>,
    /// The same as `isActive`. Old clients know only this one.
    pub is_started: bool,
    /// Whether the instance is ready and gets requests.
    pub is_active: bool,
    /// Id of the instance.
    pub instance: String,
    /// Key of its node.
    pub node: String,
    /// `starting`, `running`, `unhealthy` or `stopping`.
    pub state: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ExecutionPorts {
    /// The port that the program binds.
    pub bind_port: u16,
    /// The port that callers use.
    pub host_port: u16,
}

/// A node that has all archives of a bundle.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Installation {
    pub unique_address: UniqueAddress,
    /// `file:` URI of the archive on that node.
    pub bundle_file: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub configuration_file: Option<String>,
}

impl Bundle {
    pub fn scale(&self) -> u32 {
        self.bundle_scale.as_ref().map_or(0, |it| it.scale)
    }

    /// The number of instances that a request for so many leads to.
    pub fn scale_for(&self, requested: u32) -> u32 {
        if self.is_global && requested > 0 { self.scale().max(1) } else { requested }
    }

    pub fn name(&self) -> &str {
        &self.attributes.bundle_name
    }

    /// Its name in a Compose file, if it is named as the service of a project.
    pub fn service(&self) -> Option<&str> {
        let service = self.name().strip_prefix(&self.attributes.system)?.strip_prefix('-')?;
        Some(service).filter(|it| *it == self.attributes.system_version)
    }

    pub fn tag(&self) -> Option<&str> {
        self.attributes.tags.first().map(String::as_str)
    }

    /// The number of instances that are ready.
    pub fn started(&self) -> usize {
        let executions = self.bundle_executions.iter();
        executions.filter(|it| it.is_started).count()
    }
}

/// The answer to a change: it is on the disks of a quorum.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Accepted {
    /// The events that the request causes carry this id. Repeating the request with it as
    /// `Idempotency-Key` has no second effect.
    pub request_id: String,
    pub bundle_id: String,
    /// Number of disks that have the change.
    pub durability: u32,
}

/// How many instances a bundle should have. Exactly one of `scale` and `scaleOffset` is given.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub struct ScaleQuery {
    /// Number of instances; 0 stops all
    #[serde(deserialize_with = "from_text")]
    pub scale: Option<u32>,
    /// Change of the requested number, for example -1
    #[serde(deserialize_with = "from_text")]
    pub scale_offset: Option<i32>,
    /// Run only on nodes where this bundle runs
    pub affinity: Option<String>,
    /// Take the service names, paths and ports of the bundle from other systems. Needs the role admin
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub take_over: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub struct LoadQuery {
    /// Load the bundle although other systems own its service names, paths or ports. Needs the role
    /// admin
    pub take_over: bool,
    /// Give the bundle only the rights that the role deploy could give it
    pub untrusted: bool,
    /// Let the bundle listen only on the ports of its endpoints, as if a token with a scope loaded it
    pub scoped: bool,
}

/// Why a bundle has fewer instances than requested.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Why {
    pub bundle_id: String,
    /// Number of missing instances.
    pub missing: u32,
    /// A reason that concerns the bundle as a whole.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overall: Option<String>,
    /// What the missing instances wait for.
    pub waits: Vec<String>,
    /// Number of missing instances for which no node has room.
    pub unplaceable: u32,
    /// Why no node can fetch the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<String>,
    /// Per node, the first reason why it cannot run another instance.
    pub nodes: Vec<WhyNode>,
    /// Paths and ports that the bundle claims and that belong to other bundles.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clashes: Vec<String>,
    /// Why domains of the bundle have no certificate of their authority, or get no new one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// Why instances keep running on drained nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stays: Vec<WhyNode>,
    /// Health checks that fail, also those of a release that is replacing this one. Their last output
    /// needs the role logs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failing_checks: Vec<String>,
    /// Whether a check does more than to wait for an open port. Missing if no instance runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_check: Option<bool>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct WhyNode {
    /// Key of the node.
    pub node: String,
    /// IP address of the node.
    pub host: String,
    pub reason: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_that_another_version_does_not_send_are_empty() {
        let text = r#"{
            "bundleId": "0a1b", "attributes": {"bundleName": "orders", "nrOfCpus": 0.5},
            "bundleExecutions": [{"host": "10.0.0.7", "isStarted": true,
                "endpoints": {"web": {"bindPort": 1, "hostPort": 2}}}, {}],
            "fromTheFuture": {"x": 1}
        }"#;
        let bundle: Bundle = serde_json::from_str(text).unwrap();
        assert_eq!((bundle.name(), bundle.started()), ("orders", 1));
        assert_eq!(bundle.attributes.nr_of_cpus.millis, 500);
        assert!(bundle.tag().is_none() && bundle.bundle_scale.is_none());
    }
}
