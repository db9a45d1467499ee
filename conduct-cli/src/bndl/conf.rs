//! What a `bundle.conf` says after all options, and the text that is written. Keys have their spelling
//! of today until [`text`] writes them.

use conduct_bundle::conf::{ConfKind, IMAGE_VOLUME_PREFIX};
use conduct_hocon::{Object, Value};
use conduct_image::Image;
use conduct_model::{BindProtocol, EnvName};

use super::container;
use super::options::{
    Change, CheckOptions, ComponentOptions, ConfOptions, Defaults, Edit, EndpointOptions,
};
use crate::{Exit, Failure};

/// The component that reports the start on behalf of others.
pub(crate) const CHECK_COMPONENT: &str = conduct_model::Check::COMPONENT;

/// Readers find the tag of a component's image here.
const IMAGE_TAG_KEYS: [&str; 4] = ["com", "lightbend", "conductr", "oci-image-tags"];

/// Time for an image to become ready after the start period of its `HEALTHCHECK`.
const AFTER_START_PERIOD_SECS: u64 = 60;

const DEFAULT_MEMORY_BYTES: u64 = 384 << 20;

/// Keys of the top level that old readers know in another spelling only.
const OLD_SPELLINGS: [(&str, &str); 4] = [
    ("compatibility-version", "compatibilityVersion"),
    ("disk-space", "diskSpace"),
    ("nr-of-cpus", "nrOfCpus"),
    ("system-version", "systemVersion"),
];

fn components(conf: &Value) -> Option<&Object> {
    conf.get("components")?.as_object().ok()
}

/// The names of the components, without the check.
pub(crate) fn component_names(conf: &Value) -> impl Iterator<Item = &str> {
    let names = components(conf).into_iter().flat_map(Object::keys);
    names.filter(|name| *name != CHECK_COMPONENT)
}

pub(super) fn has_check(conf: &Value) -> bool {
    components(conf).is_some_and(|all| all.get(CHECK_COMPONENT).is_some())
}

/// Applies the options for keys, components and the check.
pub(super) fn apply(conf: &mut Value, options: &ConfOptions) -> Result<(), Failure> {
    for (key, value) in options.keys.values() {
        conf.set(&[key], value);
    }
    for annotation in &options.keys.annotations {
        let keys = annotation.keys.iter().map(String::as_str);
        let keys: Vec<&str> = std::iter::once("annotations").chain(keys).collect();
        conf.set(&keys, annotation.value.as_str());
    }
    for (name, settings) in &options.keys.secrets {
        conf.set(&["secrets", name.as_str()], settings.clone());
    }
    for (name, value) in &options.env {
        conf.set(&["environment", name], value.as_str());
    }
    let mut replaced = Vec::new();
    for edit in &options.components.edits {
        let component = component_of(conf, edit, &options.components)?;
        if matches!(edit.change, Change::Endpoint(_)) && !replaced.contains(&component) {
            conf.set(&["components", &component, "endpoints"], Value::object());
            replaced.push(component.clone());
        }
        let existing = components(conf).and_then(|all| all.get(&component));
        let mut changed = existing.cloned().unwrap_or_else(Value::object);
        change(&mut changed, &edit.change)?;
        conf.set(&["components", &component], changed);
    }
    if !options.check.addresses.is_empty() {
        set_check(conf, &options.check);
    }
    Ok(())
}

/// Makes `--endpoint` in a configuration replace the endpoints of this bundle too.
pub(crate) fn replace_endpoints_of(bundle: &Value, options: &mut ComponentOptions) {
    for component in components(bundle).into_iter().flat_map(Object::entries) {
        let name = Some(component.key.to_owned());
        let replaces = |it: &Edit| it.component == name && matches!(it.change, Change::Endpoint(_));
        if !options.edits.iter().any(replaces) {
            continue;
        }
        let endpoints = component.value.get("endpoints").and_then(|it| it.as_object().ok());
        for endpoint in endpoints.into_iter().flat_map(Object::entries) {
            let keys = endpoint.value.as_object().into_iter().flat_map(Object::keys);
            let (endpoint, keys) = (endpoint.key.to_owned(), keys.map(str::to_owned).collect());
            let change = Change::RemoveInherited { endpoint, keys };
            options.edits.push(Edit { component: name.clone(), change });
        }
    }
}

/// The component that an option names, or the only one there is or will be, or a new one that is called
/// like the bundle.
fn component_of(conf: &Value, edit: &Edit, all: &ComponentOptions) -> Result<String, Failure> {
    if let Some(name) = &edit.component {
        return Ok(name.clone());
    }
    let named = all.edits.iter().filter_map(|edit| edit.component.as_deref());
    let named = named.filter(|name| *name != CHECK_COMPONENT);
    let mut names: Vec<&str> = component_names(conf).chain(named).collect();
    names.sort_unstable();
    names.dedup();
    let bundle = conf.get("name").and_then(|name| name.as_str().ok());
    let problem = match (names.as_slice(), bundle) {
        ([only], _) => return Ok((*only).to_owned()),
        ([], Some(name)) if !name.is_empty() => return Ok(name.to_owned()),
        ([], _) => "there is no component, and no name for a new one".to_owned(),
        (several, _) => format!("there are several components, {}", several.join(", ")),
    };
    let option = match &edit.change {
        Change::Description(_) => "--description".to_owned(),
        Change::StartCommand(_) => "--start-command".to_owned(),
        Change::Volume { name, .. } => format!("--volume {name}"),
        Change::Endpoint(endpoint) => format!("--endpoint {}", endpoint.name),
        Change::RemoveInherited { .. } => "--endpoint".to_owned(),
        Change::Setting { option, .. } => format!("--{option}"),
    };
    let failure = Failure::new(Exit::Usage, format_args!("{option}: {problem}"));
    Err(failure.hint(format_args!("Name the component: {option} … --component NAME")))
}

fn change(component: &mut Value, change: &Change) -> Result<(), Failure> {
    match change {
        Change::Description(text) => component.set(&["description"], text.as_str()),
        Change::StartCommand(words) => {
            let words = words.iter().map(|word| word.as_str().into());
            component.set(&["start-command"], Value::list(words));
        }
        Change::Volume { name, keys } => component.set(&["volumes", name], volume_value(keys)),
        Change::Endpoint(it) => component.set(&["endpoints", &it.name], endpoint_value(it)),
        Change::RemoveInherited { endpoint, keys } => {
            match component.get("endpoints").and_then(|all| all.get(endpoint)).cloned() {
                None => component.set(&["endpoints", endpoint], Value::null()),
                Some(own) => {
                    for key in keys.iter().filter(|key| own.get(key).is_none()) {
                        component.set(&["endpoints", endpoint, key], Value::null());
                    }
                }
            }
        }
        Change::Setting { option, value } => container::apply(component, option, value)
            .map_err(|why| Failure::new(Exit::Usage, format_args!("--{option} {value}: {why}")))?,
    }
    Ok(())
}

/// Old readers know only the short form.
fn volume_value(keys: &[(String, String)]) -> Value {
    let mut volume = Value::object();
    match keys {
        [(key, path)] if key == "path" => volume = path.as_str().into(),
        _ => keys.iter().for_each(|(key, value)| volume.set(&[key], value.as_str())),
    }
    volume
}

fn endpoint_value(options: &EndpointOptions) -> Value {
    let mut endpoint = Value::object();
    let protocol = options.bind_protocol.unwrap_or(BindProtocol::Tcp);
    endpoint.set(&["bind-protocol"], protocol.as_str());
    endpoint.set(&["bind-port"], u32::from(options.bind_port));
    if let Some(name) = &options.service_name {
        endpoint.set(&["service-name"], name.as_str());
    }
    // One ACL for each family, in the order in which the families came.
    let mut families: Vec<(BindProtocol, Vec<Value>)> = Vec::new();
    for acl in &options.acls {
        let Ok(family) = acl.family() else { continue };
        match families.iter_mut().find(|(known, _)| *known == family) {
            Some((_, requests)) => requests.extend(acl.requests()),
            None => families.push((family, acl.requests())),
        }
    }
    let acls = families.into_iter().map(|(family, requests)| {
        let mut acl = Value::object();
        acl.set(&[family.as_str(), "requests"], Value::list(requests));
        acl
    });
    if acls.len() > 0 {
        endpoint.set(&["acls"], Value::list(acls));
    }
    endpoint
}

/// Writes the check component, or gives the one that is there another command.
fn set_check(conf: &mut Value, options: &CheckOptions) {
    let mut words = vec![Value::from("check")];
    words.extend(options.statuses.iter().map(|status| format!("--status={status}").into()));
    for (option, seconds) in [
        ("--initial-delay", &options.initial_delay),
        ("--connection-timeout", &options.connection_timeout),
    ] {
        if let Some(seconds) = seconds {
            words.extend([option.into(), seconds.as_str().into()]);
        }
    }
    words.extend(options.addresses.iter().map(|address| Value::from(address.as_str())));
    let at = |key| ["components", CHECK_COMPONENT, key];
    let is_new = !has_check(conf);
    if is_new {
        conf.set(&at("description"), "Signals the start when the bundle's addresses answer");
        conf.set(&at("file-system-type"), "universal");
    }
    conf.set(&at("start-command"), Value::list(words));
    if is_new {
        conf.set(&at("endpoints"), Value::object());
    }
}

/// The conf of a bundle whose only component is this image: ports become endpoints, volumes volumes.
pub(super) fn of_image(image: &Image, name: &str, component: &str, options: &ConfOptions) -> Value {
    let mut conf = Value::object();
    conf.set(&["name"], name);
    if image.tag != "latest" {
        conf.set(&["tags"], Value::list([image.tag.as_str().into()]));
    }
    conf.set(&["annotations"], image_annotations(image, component));
    conf.set(&["on-quarantine"], "auto");
    let at = |key| ["components", component, key];
    conf.set(&at("description"), "");
    conf.set(&at("file-system-type"), "oci-image");
    conf.set(&at("start-command"), Value::list([]));
    conf.set(&at("endpoints"), Value::object());
    // Images do not signal their start.
    if !options.image.no_default_check && options.check.addresses.is_empty() {
        conf.set(&at("health"), Value::object());
        let secs = image.config.config.healthcheck.start_period_nanos / 1_000_000_000;
        if secs > 0 {
            conf.set(&["start-timeout"], format!("{}s", secs + AFTER_START_PERIOD_SECS));
        }
    }
    if !options.image.no_default_endpoints {
        for (port, protocol) in
            image.config.config.exposed_ports.keys().flat_map(|text| ports(text))
        {
            let name = format!("{component}-{protocol}-{port}");
            let mut endpoint = Value::object();
            endpoint.set(&["bind-protocol"], protocol);
            endpoint.set(&["bind-port"], u32::from(port));
            endpoint.set(&["service-name"], name.as_str());
            conf.set(&["components", component, "endpoints", &name], endpoint);
        }
    }
    if !options.image.no_default_volumes {
        for path in image.config.config.volumes.keys() {
            let keys = ["components", component, "volumes", &volume_name(path)];
            conf.set(&keys, path.as_str());
        }
    }
    conf
}

/// Whether this is the bundle of an image that has its own name as its system.
pub(crate) fn is_image_with_own_system(conf: &Value) -> bool {
    let mut keys = std::iter::once("annotations").chain(IMAGE_TAG_KEYS);
    let text = |key| conf.get(key)?.as_str().ok();
    keys.try_fold(conf, Value::get).is_some() && text("name") == text("system")
}

/// Labels nest by their dots. One that would be a text and an object at once keeps them.
fn image_annotations(image: &Image, component: &str) -> Value {
    let mut all = Value::object();
    for (label, text) in &image.annotations {
        let keys: Vec<&str> = label.split('.').collect();
        if keys.contains(&"") || is_taken(&all, &keys) {
            all.set(&[label], text.as_str());
        } else {
            all.set(&keys, text.as_str());
        }
    }
    let keys: Vec<&str> = IMAGE_TAG_KEYS.into_iter().chain([component]).collect();
    all.set(&keys, image.tag.as_str());
    all
}

fn is_taken(all: &Value, keys: &[&str]) -> bool {
    let mut at = all;
    for key in keys {
        match at.get(key) {
            None => return at.as_object().is_err(),
            Some(inner) => at = inner,
        }
    }
    true
}

/// `80`, `80/udp`, and the ranges that old images have: `8000-8002/tcp`.
fn ports(text: &str) -> Vec<(u16, &str)> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, ""));
    let protocol = if protocol.is_empty() { "tcp" } else { protocol };
    let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) => (first..=last).map(|port| (port, protocol)).collect(),
        _ => Vec::new(),
    }
}

/// `/var/lib/x` becomes `volume-var-lib-x`.
fn volume_name(path: &str) -> String {
    let parts = path.split(|c: char| !c.is_ascii_alphanumeric()).filter(|part| !part.is_empty());
    format!("{IMAGE_VOLUME_PREFIX}{}", parts.collect::<Vec<_>>().join("-"))
}

/// Adds the keys that are missing, as this kind of application usually has them.
pub(super) fn fill(conf: &mut Value, kind: Defaults) {
    let (disk_bytes, tags) = match kind {
        Defaults::Akka | Defaults::Generic => (1024_u64 << 20, Value::list(["0.0.1".into()])),
        Defaults::Lagom | Defaults::Play => (1600 << 20, Value::list([])),
    };
    add(conf, "annotations", Value::object());
    // A version that is only filled in is not that of the system.
    let version = conf.get("version").cloned().unwrap_or_else(|| "0".into());
    add(conf, "version", "1");
    add(conf, "name", "bundle");
    add(conf, "compatibility-version", "0");
    let name = conf.get("name").cloned().unwrap_or_else(|| "bundle".into());
    add(conf, "system", name);
    add(conf, "system-version", version);
    add(conf, "nr-of-cpus", Value::number("0.1").expect("this is a number"));
    add(conf, "memory", DEFAULT_MEMORY_BYTES);
    add(conf, "disk-space", disk_bytes);
    add(conf, "roles", Value::list(["web".into()]));
    add(conf, "tags", tags);
    for_each_component(conf, |component| {
        add(component, "description", "");
        add(component, "file-system-type", "universal");
    });
}

fn for_each_component(conf: &mut Value, mut change: impl FnMut(&mut Value)) {
    let Some(components) = conf.get_mut("components").and_then(Value::object_mut) else {
        return;
    };
    let names: Vec<String> = components.keys().map(str::to_owned).collect();
    for name in names {
        change(components.get_mut(&name).expect("the object has this key"));
    }
}

fn add(conf: &mut Value, key: &str, value: impl Into<Value>) {
    if conf.get(key).is_none() {
        conf.set(&[key], value);
    }
}

/// The text of a `bundle.conf` that every reader there ever was understands: keys in the old spelling,
/// sizes in plain bytes.
pub(super) fn text(conf: &Value, kind: ConfKind) -> String {
    let mut conf = conf.clone();
    for key in ["memory", "disk-space"] {
        let size = conf.get(key).filter(|size| !size.is_null());
        if let Some(Ok(bytes)) = size.map(Value::as_bytes) {
            conf.set(&[key], bytes);
        }
    }
    if let Some(object) = conf.object_mut() {
        for (key, old) in OLD_SPELLINGS {
            object.rename(key, old);
        }
    }
    if kind == ConfKind::Bundle {
        for_each_component(&mut conf, |component| {
            add(component, "endpoints", Value::object());
        });
    }
    conf.to_hocon()
}

/// `runtime-config.sh` with a line for each variable. `$` is not escaped: a value may refer to others.
pub(super) fn script_with_exports(mut script: Vec<u8>, exports: &[(EnvName, String)]) -> Vec<u8> {
    for (name, value) in exports {
        if !script.is_empty() && !script.ends_with(b"\n") {
            script.push(b'\n');
        }
        let escaped = ['\\', '`', '"']
            .iter()
            .fold(value.clone(), |text, c| text.replace(*c, &format!("\\{c}")));
        let line = format!("export {name}=\"{escaped}\" CONTAINER_ENV=\"$CONTAINER_ENV:{name}\"\n");
        script.extend(line.into_bytes());
    }
    script
}

#[cfg(test)]
mod tests {
    use super::*;
    use conduct_image::ImageConfig;
    use serde_json::json;

    fn image(config: &serde_json::Value, labels: &[(&str, &str)]) -> Image {
        let config: ImageConfig =
            serde_json::from_value(json!({ "config": config })).expect("sound");
        Image {
            name: Some("feed".to_owned()),
            tag: "4.2".to_owned(),
            config,
            annotations: labels
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
            others: Vec::new(),
            platforms: Vec::new(),
        }
    }

    #[test]
    fn labels_that_are_text_and_object_at_once_keep_their_dots() {
        let labels = [("a", "1"), ("a.b", "2"), ("c.d", "3"), ("c.d.e", "4"), ("f.", "5")];
        let annotations = image_annotations(&image(&json!({}), &labels), "feed").to_line();
        let expected = r#"{"a":"1","a.b":"2","c":{"d":"3"},"c.d.e":"4","f.":"5","com""#;
        assert!(annotations.starts_with(expected), "{annotations}");
    }

    #[test]
    fn ports_and_volumes_of_images_become_names() {
        assert_eq!(ports("8000-8002/udp"), [(8000, "udp"), (8001, "udp"), (8002, "udp")]);
        assert_eq!(ports("80"), [(80, "tcp")]);
        assert!(ports("http").is_empty());
        assert_eq!(volume_name("/a//b c/"), "volume-a-b-c");
    }

    #[test]
    fn an_option_without_a_component_is_for_the_only_one() {
        let describe = |conf: &str, named: Option<&str>| {
            let edit = |component: Option<&str>| Edit {
                component: component.map(str::to_owned),
                change: Change::Description("d".to_owned()),
            };
            let mut options = ConfOptions::default();
            options.components.edits =
                std::iter::once(edit(None)).chain(named.map(|it| edit(Some(it)))).collect();
            let mut conf = conduct_hocon::parse(conf).expect("sound");
            apply(&mut conf, &options).map(|()| conf.to_line())
        };
        for (conf, named, component) in [
            ("components { a {}, bundle-status {} }", None, "a"),
            ("name = shop", None, "shop"),
            ("name = shop", Some("web"), "web"),
        ] {
            let line = describe(conf, named).expect(conf);
            assert!(line.contains(&format!(r#""{component}":{{"description":"d"}}"#)), "{line}");
        }
        for (conf, named) in
            [("", None), ("components { a {}, b {} }", None), ("components { a {} }", Some("b"))]
        {
            assert_eq!(describe(conf, named).expect_err(conf).exit, Exit::Usage);
        }
    }
}
