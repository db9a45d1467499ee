//! Secret identifiers and references. These types never contain secret values.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::choices::{OnChange, ReloadSignal};
use crate::names::{EnvName, SecretName, SystemName, WordError};

pub const SECRET_BYTES_MAX: usize = 64 * 1024;

/// Identifies a secret, such as `shop/db-password`. Only bundles in the same project can access it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SecretId {
    pub system: SystemName,
    pub name: SecretName,
}

/// A secret that a bundle uses, and how it is delivered to instances.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SecretUse {
    pub id: SecretId,
    /// File name of the secret in the `$CONDUCT_SECRETS` directory.
    pub file: SecretName,
    /// An environment variable that also receives the secret's value.
    pub env: Option<EnvName>,
    pub on_change: OnChange,
    /// The signal to send if `on_change` is [`OnChange::Signal`].
    pub signal: ReloadSignal,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretIdError {
    #[error("expected PROJECT/NAME, such as shop/db-password")]
    NoSystem,
    #[error(transparent)]
    Name(#[from] WordError),
}

/// Reserved project name under which the cluster's internal secrets are stored.
const CLUSTER_SYSTEM: &str = "_cluster";

impl SecretId {
    /// Returns the ID of the secret that holds the recovery key.
    pub fn snapshot_password() -> SecretId {
        SecretId::internal("snapshot-password")
    }

    /// Returns the ID of the secret that holds the backup destination and its credentials, as
    /// JSON.
    pub fn snapshot_destination() -> SecretId {
        SecretId::internal("snapshot-destination")
    }

    /// Returns the ID of a cluster-internal secret. Panics if `name` is not a valid secret name.
    pub fn internal(name: &str) -> SecretId {
        format!("{CLUSTER_SYSTEM}/{name}").parse().expect("both names are valid")
    }

    /// Returns whether this is a cluster-internal secret, which is hidden from bundles and from the
    /// secrets API.
    pub fn is_internal(&self) -> bool {
        self.system.as_str() == CLUSTER_SYSTEM
    }
}

impl FromStr for SecretId {
    type Err = SecretIdError;

    fn from_str(text: &str) -> Result<SecretId, SecretIdError> {
        let (system, name) = text.split_once('/').ok_or(SecretIdError::NoSystem)?;
        Ok(SecretId { system: system.parse()?, name: name.parse()? })
    }
}

impl fmt::Display for SecretId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.system, self.name)
    }
}
