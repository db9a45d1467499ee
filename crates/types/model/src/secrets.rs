//! Secrets as bundles and people name them. Values are not here.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::choices::{OnChange, ReloadSignal};
use crate::names::{EnvName, SecretName, SystemName, WordError};

pub const SECRET_BYTES_MAX: usize = 64 * 1024;

/// `shop/db-password`. Only bundles of the system can get the secret.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SecretId {
    pub system: SystemName,
    pub name: SecretName,
}

/// A secret that a bundle needs, and how its instances get it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SecretUse {
    pub id: SecretId,
    /// The name of its file in the folder `$CONDUCT_SECRETS`.
    pub file: SecretName,
    /// A variable that also has the value.
    pub env: Option<EnvName>,
    pub on_change: OnChange,
    /// For [`OnChange::Signal`].
    pub signal: ReloadSignal,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretIdError {
    #[error("write PROJECT/NAME, such as shop/db-password")]
    NoSystem,
    #[error(transparent)]
    Name(#[from] WordError),
}

/// The system of the secrets that the cluster keeps for itself.
const CLUSTER_SYSTEM: &str = "_cluster";

impl SecretId {
    /// Has the password of all repositories of snapshots.
    pub fn snapshot_password() -> SecretId {
        SecretId::of_cluster("snapshot-password")
    }

    /// Has the JSON of the place where snapshots are kept, with its keys.
    pub fn snapshot_destination() -> SecretId {
        SecretId::of_cluster("snapshot-destination")
    }

    /// `name` must be valid.
    pub fn of_cluster(name: &str) -> SecretId {
        format!("{CLUSTER_SYSTEM}/{name}").parse().expect("both names are valid")
    }

    /// No bundle gets such a secret, and the routes for secrets do not know it.
    pub fn is_of_cluster(&self) -> bool {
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
