//! Merges a bundle's `bundle.conf` with its configuration overlay and normalizes legacy key names.

use std::io::{Read, Seek};
use std::sync::Arc;

use conduct_hocon::{Diagnostic, Document, HoconError, Limits, Object, Source, Span, Value};
use conduct_model::Digest;

use crate::archive::{Archive, ArchiveError, Defect};
use crate::conf::descriptor;
use crate::conf::values::{
    Alias, CLIENT_COMPONENT_KEYS, ENDPOINT_ALIASES, ReadOptions, ReadOutcome, TOP_ALIASES,
    is_overlay_source,
};

/// Default file name that error messages show for a bundle's `bundle.conf`.
pub const CONF_SOURCE: &str = "bundle.conf";
/// Default file name that error messages show for the `bundle.conf` in a configuration archive.
pub const CONFIGURATION_SOURCE: &str = "configuration/bundle.conf";

/// The files that a spec is read from. This type is used both to
/// validate a new bundle and to start it, so that the two steps see the same input.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConfTexts {
    pub bundle: String,
    /// The `bundle.conf` from the configuration archive, if there is one.
    pub overlay: Option<String>,
    /// The encoded spec from the configuration archive of a service. It replaces `bundle`.
    pub spec: Option<String>,
}

impl ConfTexts {
    pub fn from_archives<R: Read + Seek>(
        bundle: &Archive<R>,
        configuration: Option<&Archive<R>>,
    ) -> Result<ConfTexts, ArchiveError> {
        Ok(ConfTexts {
            bundle: bundle.conf()?.ok_or(ArchiveError::Archive(Defect::NoConf))?,
            overlay: configuration.map(Archive::conf).transpose()?.flatten(),
            spec: configuration.map(Archive::spec).transpose()?.flatten(),
        })
    }

    pub fn digest(&self) -> Digest {
        let texts = std::iter::once(&self.bundle).chain(&self.overlay).chain(&self.spec);
        let digests = texts.flat_map(|text| *Digest::of(text.as_bytes()).as_bytes());
        Digest::of(&digests.collect::<Vec<u8>>())
    }

    pub fn read(&self) -> ReadOutcome {
        let decoded = match (&self.spec, &self.overlay) {
            (None, overlay) => return read(&self.bundle, overlay.as_deref()),
            (Some(text), None) => crate::spec::decode(text),
            (Some(_), Some(_)) => {
                Err("a bundle.conf cannot override a service; change its Compose file".to_owned())
            }
        };
        match decoded {
            Ok(spec) => ReadOutcome { descriptor: Some(spec), diagnostics: Vec::new() },
            Err(message) => ReadOutcome::from_error(Diagnostic::error(&Span::default(), message)),
        }
    }
}

/// A parsed `bundle.conf` merged with its configuration overlay. Objects are merged field by field,
/// and all other values are replaced.
#[derive(Clone, Debug)]
pub struct Conf {
    value: Value,
    /// Source text of the configuration overlay, if there is one.
    overlay: Option<Arc<Source>>,
}

impl Conf {
    /// Parses a `bundle.conf` and applies the configuration `overlay` on top of it. The overlay may
    /// reference values from the bundle.
    pub fn parse(conf: &str, overlay: Option<&str>) -> Result<Conf, HoconError> {
        Conf::parse_named(CONF_SOURCE, conf, overlay.map(|text| (CONFIGURATION_SOURCE, text)))
    }

    /// Parses a `bundle.conf` and its configuration overlay like [`Conf::parse`], but shows the
    /// given file names in error messages.
    pub fn parse_named(
        name: &str,
        conf: &str,
        overlay: Option<(&str, &str)>,
    ) -> Result<Conf, HoconError> {
        let limits = Limits::default();
        let mut document = Document::parse(&Source::new(name, conf), &limits)?;
        let overlay = overlay.map(|(name, text)| Source::new(name, text));
        if let Some(source) = &overlay {
            document = document.overlay(Document::parse(source, &limits)?);
        }
        Ok(Conf::new(document.resolve(&limits)?, overlay))
    }

    /// Creates a `Conf` from an existing HOCON value.
    pub fn from_value(value: Value) -> Conf {
        Conf::new(value, None)
    }

    fn new(mut value: Value, overlay: Option<Arc<Source>>) -> Conf {
        if let Some(object) = value.object_mut() {
            rename_legacy_keys(object, TOP_ALIASES, overlay.as_deref());
        }
        for_each_child_object(value.get_mut("components"), &mut |component| {
            for_each_child_object(component.get_mut("endpoints"), &mut |endpoint| {
                rename_legacy_keys(endpoint, ENDPOINT_ALIASES, overlay.as_deref());
            });
        });
        Conf { value, overlay }
    }

    /// Returns the `bundle.conf` merged with its configuration overlay. Legacy keys are renamed to
    /// their current names.
    pub fn value(&self) -> &Value {
        &self.value
    }

    /// Validates the merged `bundle.conf` and converts it to a bundle descriptor.
    pub fn read(&self, options: &ReadOptions) -> ReadOutcome {
        descriptor::read(&self.value, *options, self.overlay.as_deref())
    }

    /// Renders the merged `bundle.conf` as HOCON. Missing component keys that clients require are
    /// filled in with defaults, and sizes are in bytes, because the JVM client accepts no units.
    pub fn render(&self) -> String {
        let mut value = self.value.clone();
        for key in ["memory", "disk-space"] {
            if let Some(Ok(bytes)) = value.get(key).map(Value::as_bytes) {
                value.set(&[key], bytes);
            }
        }
        for_each_child_object(value.get_mut("components"), &mut |component| {
            for key in CLIENT_COMPONENT_KEYS {
                if component.get(key).is_none_or(Value::is_null) {
                    component.insert(key, client_default(key));
                }
            }
        });
        value.to_hocon()
    }
}

fn client_default(key: &str) -> Value {
    match key {
        "description" => Value::string(""),
        "file-system-type" => Value::string("universal"),
        "start-command" => Value::list([]),
        _ => Value::object(),
    }
}

/// Applies `change` to every field of `parent` that is an object.
fn for_each_child_object(parent: Option<&mut Value>, change: &mut dyn FnMut(&mut Object)) {
    let Some(parent) = parent.and_then(Value::object_mut) else {
        return;
    };
    let keys: Vec<String> = parent.keys().map(str::to_owned).collect();
    for key in keys {
        if let Some(object) = parent.get_mut(&key).and_then(Value::object_mut) {
            change(object);
        }
    }
}

/// Renames legacy `bundle.conf` keys to their current names. If a key is set under both names, the
/// value from the configuration overlay wins. If one file sets both, the current name wins.
fn rename_legacy_keys(object: &mut Object, aliases: &[Alias], overlay: Option<&Source>) {
    for Alias { key, old } in aliases {
        if object.rename(old, key) || object.get(old).is_none() {
            continue;
        }
        let level = |key: &str| object.key_span(key).map_or(0, |span| precedence(span, overlay));
        if level(old) > level(key) {
            object.remove(key);
            object.rename(old, key);
        } else {
            object.remove(old);
        }
    }
}

/// Returns the precedence of a setting, based on where it was defined: 0 for the bundle, 1 for the
/// configuration overlay, and 2 for code.
fn precedence(span: &Span, overlay: Option<&Source>) -> u8 {
    match span.source() {
        Some(source) if is_overlay_source(source, overlay) => 1,
        Some(_) => 0,
        None => 2,
    }
}

/// Parses and validates a `bundle.conf` with an optional configuration overlay.
pub fn read(conf: &str, overlay: Option<&str>) -> ReadOutcome {
    match Conf::parse(conf, overlay) {
        Ok(conf) => conf.read(&ReadOptions::default()),
        Err(error) => ReadOutcome::from_error(error.into()),
    }
}
