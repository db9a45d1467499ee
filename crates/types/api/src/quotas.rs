//! Quotas: how much the projects that match a pattern may have together.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Cpus;

/// Limits, or what is in use. A missing limit means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct QuotaAmounts {
    pub instances: Option<u64>,
    /// What instances reserve.
    #[schema(value_type = Option<f64>)]
    pub cpus: Option<Cpus>,
    /// The limits of instances.
    pub memory_bytes: Option<u64>,
    /// The limits of instances and the sizes of volumes.
    pub disk_bytes: Option<u64>,
    pub volumes: Option<u64>,
    pub secrets: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Quota {
    /// The name of a project, or a pattern such as `shop-*`.
    pub id: String,
    pub limits: QuotaAmounts,
    /// `null` for memory or disk if an instance has no limit.
    pub used: QuotaAmounts,
}
