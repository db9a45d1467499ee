//! Selects the version of a secret that an instance gets.
//!
//! A deployment stages its secret versions, and only the instances that it starts get them. They
//! become the current versions when the deployment finishes, unless it was rolled back.

use conduct_model::{ProjectName, RequestId, SecretId, SecretName, SortedMap, SortedSet};
use conduct_scheduler::{DeploymentResult, Release, ReleaseId};

use crate::cluster::{Objects, Secret};

impl Objects {
    /// Returns the version of a secret for an instance that the release `release_id` started, or
    /// the current version for any other instance. Returns `None` if the secret is not set, or if
    /// this node has not received the deployment yet.
    pub fn secret_version(
        &self,
        id: &SecretId,
        release_id: Option<ReleaseId>,
    ) -> Option<RequestId> {
        let current = self.version::<Secret>(&id.to_string());
        let Some(release_id) = release_id else { return current };

        let releases = self.releases(&id.project).0;
        if releases
            .values()
            .any(|release| release.number >= release_id.number && is_concluded(release))
        {
            return current;
        }
        releases.get(&release_id)?.staged_secrets().get(&id.name).copied().or(current)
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
        project: &ProjectName,
    ) -> SortedMap<SecretName, SortedSet<RequestId>> {
        let releases = self.releases(project).0.into_values().rev();
        let open = releases
            .take_while(|release| !is_concluded(release))
            .skip_while(|release| release.finished.is_some());
        let mut staged: SortedMap<_, SortedSet<_>> = SortedMap::new();
        for (name, version) in open.flat_map(|release| release.staged_secrets()) {
            let id = SecretId { project: project.clone(), name };
            if self.secret_version(&id, None) != Some(version) {
                staged.entry(id.name).or_default().insert(version);
            }
        }
        staged
    }

    /// Returns the secrets that a deployment is about to set: the staged ones, and those with a stored
    /// version whose deployment record has not been written yet.
    pub fn reserved_secrets(&self, project: &ProjectName) -> SortedSet<SecretName> {
        let releases = self.releases(project).0.into_values();
        let recorded: SortedSet<RequestId> =
            releases.flat_map(|release| release.secrets.into_values()).collect();
        let mut versions = self.secret_versions(project);
        versions.retain(|(_, version, is_retained)| *is_retained && !recorded.contains(version));

        let unrecorded = versions.into_iter().map(|(name, ..)| name);
        unrecorded.chain(self.staged_secrets(project).into_keys()).collect()
    }
}

/// Returns whether a deployment has finished without leaving its work to a later one.
fn is_concluded(release: &Release) -> bool {
    release.finished.as_ref().is_some_and(|(_, result)| *result != DeploymentResult::Superseded)
}
