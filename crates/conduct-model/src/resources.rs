//! What a bundle needs and a node has.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::names::Role;

/// The roles of a node, or those that a bundle asks for.
pub type Roles = BTreeSet<Role>;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Resources {
    /// Thousandths of a processor, so that sums are exact.
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    /// For unpacked bundles.
    pub disk_bytes: u64,
}

impl Resources {
    pub fn covers(&self, wanted: &Resources) -> bool {
        self.cpu_millis >= wanted.cpu_millis
            && self.memory_bytes >= wanted.memory_bytes
            && self.disk_bytes >= wanted.disk_bytes
    }

    #[must_use]
    pub fn plus(&self, other: &Resources) -> Resources {
        Resources {
            cpu_millis: self.cpu_millis.saturating_add(other.cpu_millis),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_add(other.disk_bytes),
        }
    }

    /// Never less than nothing.
    #[must_use]
    pub fn minus(&self, other: &Resources) -> Resources {
        Resources {
            cpu_millis: self.cpu_millis.saturating_sub(other.cpu_millis),
            memory_bytes: self.memory_bytes.saturating_sub(other.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_sub(other.disk_bytes),
        }
    }
}
