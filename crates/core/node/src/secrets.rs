//! Selects the version of a secret that an instance gets.
//!
//! A deployment stages its secret versions, and only the instances that it starts get them. They
//! become the current versions when the deployment finishes, unless it was rolled back.

use conduct_model::{RequestId, SecretId, SecretName, SortedMap, SortedSet, SystemName};
use conduct_scheduler::{Apply, ApplyId, ApplyResult};

use crate::cluster::{Objects, Secret};

impl Objects {
    /// Returns the version of a secret for an instance that the deployment
    /// `release` started, or the current version for any other instance. Returns `None` if the
    /// secret is not set, or if this node has not received the deployment yet.
    pub fn secret_version(&self, id: &SecretId, release: Option<ApplyId>) -> Option<RequestId> {
        let current = self.version::<Secret>(&id.to_string());
        let Some(release) = release else { return current };

        let applies = self.applies(&id.system).0;
        if applies.values().any(|apply| apply.number >= release.number && is_concluded(apply)) {
            return current;
        }
        applies.get(&release)?.secrets.get(&id.name).copied().or(current)
    }

    /// Returns the current or a retained version of a secret.
    pub fn secret_value(&self, id: &SecretId, version: RequestId) -> Option<Secret> {
        if self.secret_version(id, None) == Some(version) {
            self.get(&id.to_string())
        } else {
            self.get(&Secret::versioned_name(id, version))
        }
    }

    /// Returns the secrets that a deployment in progress changes, with their new versions. Includes
    /// those of the deployments that it superseded, whose instances may still run.
    pub fn staged_secrets(
        &self,
        project: &SystemName,
    ) -> SortedMap<SecretName, SortedSet<RequestId>> {
        let applies = self.applies(project).0.into_values().rev();
        let open = applies
            .take_while(|apply| !is_concluded(apply))
            .skip_while(|apply| apply.finished.is_some());
        let mut staged: SortedMap<_, SortedSet<_>> = SortedMap::new();
        for (name, version) in open.flat_map(|apply| apply.secrets) {
            let id = SecretId { system: project.clone(), name };
            if self.secret_version(&id, None) != Some(version) {
                staged.entry(id.name).or_default().insert(version);
            }
        }
        staged
    }

    /// Returns the secrets that a deployment is about to set: the staged ones, and those with a stored
    /// version whose deployment record has not been written yet.
    pub fn reserved_secrets(&self, project: &SystemName) -> SortedSet<SecretName> {
        let applies = self.applies(project).0.into_values();
        let recorded: SortedSet<RequestId> =
            applies.flat_map(|apply| apply.secrets.into_values()).collect();
        let mut versions = self.secret_versions(project);
        versions.retain(|(_, version, is_retained)| *is_retained && !recorded.contains(version));

        let unrecorded = versions.into_iter().map(|(name, ..)| name);
        unrecorded.chain(self.staged_secrets(project).into_keys()).collect()
    }
}

/// Returns whether a deployment has finished without leaving its work to a later one.
fn is_concluded(apply: &Apply) -> bool {
    apply.finished.as_ref().is_some_and(|(_, result)| *result != ApplyResult::Superseded)
}
