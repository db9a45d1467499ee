//! The stored form of a [`ServiceSpec`]: JSON in a configuration archive, whose digest is the
//! spec's content address.

use conduct_model::{Component, ServiceSpec};
use serde_json::{Value, json};

use crate::rules;

pub const BYTES_MAX: usize = 128 * 1024;

/// Encodes a spec. Defaults are omitted, so a new option changes no existing digest.
pub fn encode(spec: &ServiceSpec) -> String {
    let mut value = json!(spec);
    let default = json!(Component::default());
    for name in spec.components.keys() {
        omit_defaults(&mut value["components"][name.as_str()], &default);
    }
    omit_defaults(&mut value, &json!(ServiceSpec::default()));
    value.sort_all_objects();
    value.to_string()
}

fn omit_defaults(value: &mut Value, defaults: &Value) {
    let Value::Object(fields) = value else { return };
    fields.retain(|key, field| defaults.get(key) != Some(field));
    for key in ["container", "networking", "spread"] {
        if let Some(field) = fields.get_mut(key) {
            omit_defaults(field, &defaults[key]);
        }
    }
}

/// Decodes and validates a spec from an untrusted source.
pub fn decode(text: &str) -> Result<ServiceSpec, String> {
    if text.len() > BYTES_MAX {
        return Err(format!(
            "the settings are larger than {} KiB; move large variables and configs into files",
            BYTES_MAX >> 10
        ));
    }
    let spec: ServiceSpec = serde_json::from_str(text).map_err(|error| error.to_string())?;

    // Ignoring an option of a newer client could run a service with less protection than it asks for.
    let input: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    if let Some(key) = find_unknown_key(&input, &json!(spec)) {
        return Err(format!(
            "this version of conduct does not support the setting {key:?}; upgrade it"
        ));
    }
    rules::check(&spec).into_iter().next().map_or(Ok(spec), |violation| Err(violation.message))
}

fn find_unknown_key<'v>(input: &'v Value, known: &Value) -> Option<&'v str> {
    match input {
        Value::Object(fields) => fields.iter().find_map(|(key, field)| {
            known.get(key).map_or(Some(key.as_str()), |known| find_unknown_key(field, known))
        }),
        Value::Array(items) => {
            items.iter().enumerate().find_map(|(index, item)| find_unknown_key(item, &known[index]))
        }
        _ => None,
    }
}
