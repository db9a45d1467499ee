//! Who may give a service access to its host, and who may influence such a service.
//!
//! Whoever controls the secrets or volumes of a service can often run code in it. So using them
//! requires the same rights as deploying the service.

use std::path::{Component, Path};

use axum::http::StatusCode;
use conduct_model::runtime::Descriptor;
use conduct_model::{SecretId, Volume, VolumeId, VolumeName};
use conduct_node::{AccessToken, View};

use crate::caller::{Author, Caller, Role};
use crate::error::ApiError;

const HOST_NETWORK_SCOPE: &str = "network:host";
const DIRECTORY_BYTES_MAX: usize = 255;

/// Whether a scope is `network:host` or a valid `dir:PATH`.
pub fn is_grant(scope: &str) -> bool {
    scope == HOST_NETWORK_SCOPE || granted_directory(scope).is_some()
}

fn granted_directory(scope: &str) -> Option<&Path> {
    let text = scope.strip_prefix("dir:")?;
    let path = Path::new(text);
    let is_valid = text.len() <= DIRECTORY_BYTES_MAX
        && !text.contains(|c: char| c == '*' || c.is_control())
        && is_normalized(path)
        && path.parent().is_some();
    is_valid.then_some(path)
}

fn is_normalized(path: &Path) -> bool {
    path.is_absolute() && path.components().all(|part| part != Component::ParentDir)
}

/// Whether the caller has a scope. The token of a trigger stands for the administrator who has set it.
pub fn is_team(view: &View, caller: &Caller) -> bool {
    !caller.sees_all() && !is_trigger(view, caller)
}

fn is_trigger(view: &View, caller: &Caller) -> bool {
    let token = view.objects.get::<AccessToken>(&caller.person.name);
    token.is_some_and(|token| token.created_by == Author::TRIGGER)
}

/// Compares only names. The node that mounts the path rejects symlinks in it.
pub fn may_mount(caller: &Caller, path: &str) -> bool {
    let path = Path::new(path);
    let mut granted = caller.person.scopes.iter().filter_map(|scope| granted_directory(scope));
    caller.person.role == Role::Admin
        || is_normalized(path) && granted.any(|directory| path.starts_with(directory))
}

/// Rejects a service with more host access than the caller's role and scopes allow.
fn check_host_access(view: &View, caller: &Caller, service: &Descriptor) -> Result<(), ApiError> {
    let name = &caller.person.name;
    let role = caller.person.role;
    if let Some(privilege) = service.privilege.as_ref().filter(|_| role < Role::Admin) {
        let text = format!("{privilege} needs the admin role, and {name} has the {role} role");
        return Err(ApiError::new(StatusCode::FORBIDDEN, "role", text));
    }

    if let Some(path) = service.bind_mounts.iter().find(|path| !may_mount(caller, path)) {
        let text = format!(
            "the bind mount {path} is outside the scope of {name}\n\
             use the admin role, or a token that also has: --scope 'dir:{path}'"
        );
        return Err(ApiError::new(StatusCode::FORBIDDEN, "scope", text));
    }

    let uses_host_network =
        !service.has_own_network || !service.networking.host_gateways.is_empty();
    let is_granted = caller.person.scopes.iter().any(|scope| scope == HOST_NETWORK_SCOPE);
    if uses_host_network && !is_granted && is_team(view, caller) {
        let text = format!(
            "{} uses the host network, which is outside the scope of {name}\n\
             remove network_mode: host and host-gateway (in bundle.conf, set network = own), or use \
             a token that also has: --scope {HOST_NETWORK_SCOPE}",
            service.name
        );
        return Err(ApiError::new(StatusCode::FORBIDDEN, "scope", text));
    }
    Ok(())
}

/// Rejects changes to the inputs of a service whose bind mounts nodes do not restrict. Code in it could
/// create setuid files on the host, which a `dir:` scope does not allow.
fn check_control(view: &View, caller: &Caller, service: &Descriptor) -> Result<(), ApiError> {
    if service.is_trusted && !service.bind_mounts.is_empty() && caller.person.role < Role::Admin {
        let text = "an administrator deployed it with bind mounts, so this needs the admin role\n\
                    to manage it with a dir: scope, remove the service and deploy it with that token";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "role", text));
    }
    check_host_access(view, caller, service)
}

/// What the caller must pass for each service that uses a secret or a volume.
type Check = fn(&View, &Caller, &Descriptor) -> Result<(), ApiError>;

/// Checks that the caller may run code as this service, by deploying it or by opening a session.
pub fn check_service(view: &View, caller: &Caller, service: &Descriptor) -> Result<(), ApiError> {
    check_host_access(view, caller, service)?;
    // A trigger replaces only the image of a service that already reads these secrets.
    if !is_trigger(view, caller) {
        for secret in &service.secrets {
            check_secret_users(view, caller, &secret.id, check_host_access)?;
        }
    }
    for name in volume_names(service) {
        let id = VolumeId { system: service.system.name.clone(), name: name.clone() };
        check_volume(view, caller, &id)?;
    }
    Ok(())
}

/// Checks that the caller may change a secret.
pub fn check_secret(view: &View, caller: &Caller, id: &SecretId) -> Result<(), ApiError> {
    check_secret_users(view, caller, id, check_control)
}

fn check_secret_users(
    view: &View,
    caller: &Caller,
    id: &SecretId,
    check: Check,
) -> Result<(), ApiError> {
    check_users(view, caller, &format!("the secret {id}"), check, |service| {
        service.secrets.iter().any(|secret| secret.id == *id)
    })
}

pub fn check_volume(view: &View, caller: &Caller, id: &VolumeId) -> Result<(), ApiError> {
    // Such a volume has no files. It only tracks the users of a bind mount.
    let is_host_directory = id.name.as_str().starts_with(Volume::HOST_PREFIX);
    let check: Check = if is_host_directory { check_host_access } else { check_control };
    check_users(view, caller, &format!("the volume {id}"), check, |service| {
        service.system.name == id.system && volume_names(service).any(|name| *name == id.name)
    })
}

/// Stopped releases count too, because a start or a rollback brings them back.
fn check_users(
    view: &View,
    caller: &Caller,
    resource: &str,
    check: Check,
    is_user: impl Fn(&Descriptor) -> bool,
) -> Result<(), ApiError> {
    for (id, bundle) in &view.bundles {
        if let Some(service) = bundle.descriptor.as_deref().filter(|service| is_user(service))
            && let Err(cause) = check(view, caller, service)
        {
            let text = format!(
                "{resource} requires the same rights as deploying {} ({}), which uses it\n{}",
                service.name,
                id.short(),
                cause.text
            );
            return Err(ApiError::new(cause.status, cause.code, text));
        }
    }
    Ok(())
}

fn volume_names(service: &Descriptor) -> impl Iterator<Item = &VolumeName> {
    service.volumes.iter().map(|volume| &volume.name).chain(&service.per_node_volumes)
}
