//! API types for bundles: desired state, running instances and diagnostics.

use conduct_model::{ServiceInfo, SortedMap};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::{IntoParams, ToSchema};

use crate::members::UniqueAddress;
use crate::routing::Acl;
use crate::values::{Cpus, Timestamp, from_text};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Bundle {
    /// Bundle ID: 32 hex digits of the archive digest. If the bundle has a configuration archive,
    /// they are followed by `-` and 32 hex digits of that archive's digest.
    pub bundle_id: String,
    /// SHA-256 digest of the bundle archive.
    pub bundle_digest: String,
    /// SHA-256 digest of the configuration archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub configuration_digest: Option<String>,
    /// Attributes from `bundle.conf`, merged with the overrides from the configuration archive.
    pub attributes: Attributes,
    pub bundle_config: BundleConfig,
    /// The bundle's desired instance count and affinity. Omitted until the bundle is first run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bundle_scale: Option<Scale>,
    /// The instances whose processes have been started.
    pub bundle_executions: Vec<Execution>,
    /// Nodes that store all of the bundle's archives.
    pub bundle_installations: Vec<Installation>,
    pub has_error: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Number of instances that are being prepared and have no process yet.
    pub preparing: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loaded_at: Option<Timestamp>,
    /// Number of instances that have exited since the scale was last set and will not be replaced.
    pub completed: u32,
    /// The most recent instance failure since the scale was last set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<InstanceFailure>,
    /// Whether this spec was superseded or failed to deploy. If so, the bundle name resolves to
    /// another release.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_spare: bool,
    /// Whether the bundle runs on every eligible node. While it runs, its scale equals the number
    /// of such nodes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_global: bool,
    /// The service of a project that this bundle is a version of: its `name`, `image`, `sidecars`
    /// and numbered `replica`. Omitted for plain bundles.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub service: Option<ServiceInfo>,
}

/// Details of an instance failure.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct InstanceFailure {
    /// Human-readable reason, such as `ran out of memory after 3 s`.
    pub reason: String,
    /// Exit status in shell convention, where death by a signal is 128 plus the signal number.
    /// Omitted if the process did not exit on its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_status: Option<i32>,
    /// Whether the kernel killed the instance because it ran out of memory.
    #[serde(default)]
    pub is_out_of_memory: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Attributes {
    pub bundle_name: String,
    /// Bundles with the same name and compatibility version can replace each other.
    pub compatibility_version: String,
    /// Name of the system (project) that the bundle belongs to. Instances of a system start one at
    /// a time.
    pub system: String,
    pub system_version: String,
    /// CPUs per instance.
    #[schema(value_type = f64)]
    pub nr_of_cpus: Cpus,
    /// Memory per instance, in bytes.
    pub memory: u64,
    /// Disk space per instance, in bytes.
    pub disk_space: u64,
    /// Roles that a node needs to run the bundle.
    pub roles: Vec<String>,
    pub tags: Vec<String>,
    /// The annotations selected by the `conduct.annotations` setting.
    #[schema(value_type = Object)]
    pub annotations: Map<String, Value>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct BundleConfig {
    /// The bundle's network endpoints, keyed by name.
    #[schema(value_type = BTreeMap<String, BundleEndpoint>)]
    pub endpoints: SortedMap<String, BundleEndpoint>,
    /// The bundle's published ports, excluding those that go through the ingress.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<BundlePort>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct BundlePort {
    /// Transport protocol: `tcp` or `udp`.
    pub protocol: String,
    pub published: u16,
    /// The container port.
    pub target: u16,
    /// Where the port is published: `cluster` (all nodes), `node` (nodes that run an instance),
    /// `loopback` (127.0.0.1 on all nodes) or `loopback6` (::1 on all nodes).
    pub scope: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct BundleEndpoint {
    /// Protocol of the endpoint: `http`, `tcp` or `udp`.
    pub bind_protocol: String,
    /// Name under which the endpoint is registered in the service locator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_name: Option<String>,
    /// ACLs that define which requests the proxies forward to the endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acls: Option<Vec<Acl>>,
}

/// The desired state of a bundle.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Scale {
    /// Desired number of instances.
    pub scale: u32,
    /// Restricts instances to nodes that run the bundle with this ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity: Option<String>,
    /// Number of times a failed instance was replaced.
    pub nr_of_reschedules: u64,
}

/// An instance whose processes have been started.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Execution {
    /// IP address of the instance's node.
    pub host: String,
    /// IP address of the instance. Omitted if it uses the host network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_time: Option<Timestamp>,
    /// Ports, keyed by endpoint name.
    #[schema(value_type = BTreeMap<String, ExecutionPorts>)]
    pub endpoints: SortedMap<String, ExecutionPorts>,
    /// Whether the instance is ready. This is an alias of `isActive` for older clients.
    pub is_started: bool,
    /// Whether the instance is ready and receives traffic.
    pub is_active: bool,
    /// Instance ID.
    pub instance: String,
    /// Replica number within a project's service, starting at 1. A replacement inherits it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replica: Option<u32>,
    /// Node key that identifies the node on which the instance runs.
    pub node: String,
    /// Instance state: `starting`, `running`, `unhealthy` or `stopping`.
    pub state: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ExecutionPorts {
    /// The port that the application binds to.
    pub bind_port: u16,
    /// The port that clients connect to.
    pub host_port: u16,
}

/// A node that stores all of a bundle's archives.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Installation {
    pub unique_address: UniqueAddress,
    /// `file:` URI of the bundle archive on the node.
    pub bundle_file: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub configuration_file: Option<String>,
}

impl Bundle {
    pub fn scale(&self) -> u32 {
        self.bundle_scale.as_ref().map_or(0, |desired| desired.scale)
    }

    /// Returns how many instances the bundle runs if it is scaled to `requested`. For a global
    /// bundle, any nonzero scale means one instance per eligible node.
    pub fn scale_for(&self, requested: u32) -> u32 {
        if self.is_global && requested > 0 { self.scale().max(1) } else { requested }
    }

    pub fn name(&self) -> &str {
        &self.attributes.bundle_name
    }

    pub fn service(&self) -> Option<&str> {
        self.service.as_ref().map(|service| service.name.as_str())
    }

    /// Returns the name to show to users: `shop/web`, or the name of a plain bundle.
    pub fn display_name(&self) -> String {
        match self.service() {
            Some(service) => conduct_model::display_name(&self.attributes.system, service),
            None => self.name().to_owned(),
        }
    }

    pub fn tag(&self) -> Option<&str> {
        self.attributes.tags.first().map(String::as_str)
    }

    /// Returns the number of ready instances.
    pub fn ready_count(&self) -> usize {
        let executions = self.bundle_executions.iter();
        executions.filter(|execution| execution.is_started).count()
    }
}

/// Response to a change that a quorum has persisted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Accepted {
    /// Request ID, which appears in the resulting events. Send it as `Idempotency-Key` to retry the
    /// request safely.
    pub request_id: String,
    pub bundle_id: String,
    /// Number of nodes that have persisted the change.
    pub durability: u32,
}

/// Query parameters for scaling a bundle. Exactly one of `scale` and `scaleOffset` is required.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub struct ScaleQuery {
    /// Desired number of instances; 0 stops the bundle
    #[serde(deserialize_with = "from_text")]
    pub scale: Option<u32>,
    /// Relative change to the desired number of instances, for example -1
    #[serde(deserialize_with = "from_text")]
    pub scale_offset: Option<i32>,
    /// Run instances only on nodes that also run the given bundle
    pub affinity: Option<String>,
    /// Take ownership of the bundle's service names, paths and ports if other projects own them.
    /// Requires the `admin` role
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub take_over: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub struct LoadQuery {
    /// Load the bundle even if other projects own its service names, paths or ports. Requires the
    /// `admin` role
    pub take_over: bool,
    /// Limit the bundle to the privileges that the `deploy` role can grant
    pub untrusted: bool,
    /// Only allow the bundle to listen on its endpoint ports, as if it were loaded with a scoped
    /// token
    pub scoped: bool,
}

/// Explains why a spec has fewer instances than requested.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Diagnosis {
    pub spec_id: String,
    /// Number of missing instances.
    pub missing: u32,
    /// A reason for the missing instances that applies to the whole spec rather than to a single
    /// node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overall: Option<String>,
    /// Conditions that the missing instances are waiting for.
    pub waits: Vec<String>,
    /// Number of missing instances that no node has capacity for.
    pub unplaceable: u32,
    /// The reason why no node can fetch the spec archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<String>,
    /// For each node, the first reason found why it cannot run another instance.
    pub nodes: Vec<NodeDiagnosis>,
    /// Paths and ports that the spec claims but other specs own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<String>,
    /// Whether one of the `conflicts` keeps a published port from reaching the spec.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_closed_port: bool,
    /// Warnings about networks that have the same name as another project's, but are not shared.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
    /// Reasons why certificates for the spec's domains cannot be issued or renewed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// Reasons why instances are still running on drained nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stays: Vec<NodeDiagnosis>,
    /// Failing health checks, including those of a release that is replacing this one. A check's
    /// last output is only shown to clients with the `logs` role.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failing_checks: Vec<String>,
    /// Names that the service has failed to resolve in the last 10 minutes. Needs the `logs` role.
    #[serde(skip_serializing_if = "conduct_model::SortedSet::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub unresolved: conduct_model::SortedSet<String>,
    /// Whether the spec has a health check beyond waiting for an open port. Omitted if no
    /// instance is running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_check: Option<bool>,
    /// `completed`, `failed` or `restarting` for each sidecar that is not running, keyed by
    /// `INSTANCE/COMPONENT`.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub exited_sidecars: SortedMap<String, String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct NodeDiagnosis {
    /// Node key, which uniquely identifies the node.
    pub node: String,
    /// IP address of the node.
    pub host: String,
    pub reason: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_fields_default_and_unknown_fields_are_ignored() {
        let text = r#"{
            "bundleId": "0a1b", "attributes": {"bundleName": "orders", "nrOfCpus": 0.5},
            "bundleExecutions": [{"host": "10.0.0.7", "isStarted": true,
                "endpoints": {"web": {"bindPort": 1, "hostPort": 2}}}, {}],
            "fromTheFuture": {"x": 1}
        }"#;
        let bundle: Bundle = serde_json::from_str(text).unwrap();
        assert_eq!((bundle.name(), bundle.ready_count()), ("orders", 1));
        assert_eq!(bundle.attributes.nr_of_cpus.millis, 500);
        assert!(bundle.tag().is_none() && bundle.bundle_scale.is_none());
    }
}
