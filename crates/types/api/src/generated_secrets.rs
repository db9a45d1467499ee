//! API types for secrets whose value the cluster generates.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A request to give a secret a random value, unless it already has a value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GenerateSecret {
    /// Secret name, such as `shop/db-password`.
    pub id: String,
    /// Number of hexadecimal digits, from 16 to 1024.
    pub length: u16,
}

impl GenerateSecret {
    pub const DEFAULT_LENGTH: u16 = 32;
    pub const LENGTHS: RangeInclusive<i64> = 16..=1024;
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct GeneratedSecret {
    pub id: String,
    /// False if the secret already had a value, which it keeps.
    pub is_new: bool,
}
