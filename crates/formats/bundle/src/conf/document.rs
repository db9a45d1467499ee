//! Merges the texts of a bundle and its configuration, and replaces old spellings of keys.

use std::io::{Read, Seek};
use std::sync::Arc;

use conduct_hocon::{Document, HoconError, Limits, Object, Source, Span, Value};
use conduct_model::Digest;

use crate::archive::{Archive, ArchiveError, Defect};
use crate::conf::descriptor;
use crate::conf::values::{
    Alias, COMPONENT_SERVED, ENDPOINT_ALIASES, Reading, Rules, TOP_ALIASES, is_same,
};

/// The default name of a bundle's text in messages.
pub const CONF_SOURCE: &str = "bundle.conf";
/// The default name of a configuration's text in messages.
pub const CONFIGURATION_SOURCE: &str = "configuration/bundle.conf";

/// The texts from which the descriptor of a bundle is read. The node that admits a bundle and the
/// node that starts it both take them from here.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfTexts {
    pub bundle: String,
    /// The `bundle.conf` of the configuration.
    pub overlay: Option<String>,
}

impl ConfTexts {
    pub fn of_archives<R: Read + Seek>(
        bundle: &Archive<R>,
        configuration: Option<&Archive<R>>,
    ) -> Result<ConfTexts, ArchiveError> {
        Ok(ConfTexts {
            bundle: bundle.conf()?.ok_or(ArchiveError::Archive(Defect::NoConf))?,
            overlay: configuration.map(Archive::conf).transpose()?.flatten(),
        })
    }

    pub fn digest(&self) -> Digest {
        let texts = std::iter::once(&self.bundle).chain(&self.overlay);
        let digests = texts.flat_map(|text| *Digest::of(text.as_bytes()).as_bytes());
        Digest::of(&digests.collect::<Vec<u8>>())
    }

    pub fn read(&self) -> Reading {
        read(&self.bundle, self.overlay.as_deref())
    }
}

/// A `bundle.conf` with the text of a configuration laid over it: objects are merged field by
/// field, anything else is replaced.
#[derive(Clone, Debug)]
pub struct Conf {
    value: Value,
    /// The text of the configuration.
    overlay: Option<Arc<Source>>,
}

impl Conf {
    /// Parses the text of a bundle and lays `overlay`, the text of a configuration, over it. The
    /// overlay can refer to values of the bundle.
    pub fn parse(conf: &str, overlay: Option<&str>) -> Result<Conf, HoconError> {
        Conf::parse_named(CONF_SOURCE, conf, overlay.map(|text| (CONFIGURATION_SOURCE, text)))
    }

    /// Like [`Conf::parse`], with names of the texts for messages.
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

    /// Uses a value that was parsed or built elsewhere.
    pub fn from_value(value: Value) -> Conf {
        Conf::new(value, None)
    }

    fn new(mut value: Value, overlay: Option<Arc<Source>>) -> Conf {
        if let Some(object) = value.object_mut() {
            rename_old_keys(object, TOP_ALIASES, overlay.as_deref());
        }
        each_object_in(value.get_mut("components"), &mut |component| {
            each_object_in(component.get_mut("endpoints"), &mut |endpoint| {
                rename_old_keys(endpoint, ENDPOINT_ALIASES, overlay.as_deref());
            });
        });
        Conf { value, overlay }
    }

    /// The merged value with current spellings of all keys.
    pub fn value(&self) -> &Value {
        &self.value
    }

    /// Reads the descriptor.
    pub fn read(&self, rules: &Rules) -> Reading {
        descriptor::read(&self.value, *rules, self.overlay.as_deref())
    }

    /// Writes it as one text. Every component gets the keys that clients need.
    pub fn render(&self) -> String {
        let mut value = self.value.clone();
        each_object_in(value.get_mut("components"), &mut |component| {
            for key in COMPONENT_SERVED {
                if component.get(key).is_none_or(Value::is_null) {
                    component.insert(key, served_default(key));
                }
            }
        });
        value.to_hocon()
    }
}

fn served_default(key: &str) -> Value {
    match key {
        "description" => Value::string(""),
        "file-system-type" => Value::string("universal"),
        "start-command" => Value::list([]),
        _ => Value::object(),
    }
}

/// Changes every object that is a field of `parent`.
fn each_object_in(parent: Option<&mut Value>, change: &mut dyn FnMut(&mut Object)) {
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

/// Renames old keys. If both spellings exist, the overlay wins, and within one text the current
/// spelling.
fn rename_old_keys(object: &mut Object, aliases: &[Alias], overlay: Option<&Source>) {
    for Alias { key, old } in aliases {
        if object.rename(old, key) || object.get(old).is_none() {
            continue;
        }
        let level = |key: &str| object.key_span(key).map_or(0, |span| level(span, overlay));
        if level(old) > level(key) {
            object.remove(key);
            object.rename(old, key);
        } else {
            object.remove(old);
        }
    }
}

/// The layer that has set a key: 0 the bundle, 1 the configuration, 2 the program.
fn level(span: &Span, overlay: Option<&Source>) -> u8 {
    match span.source() {
        Some(source) if is_same(source, overlay) => 1,
        Some(_) => 0,
        None => 2,
    }
}

/// Reads a `bundle.conf`, with the text of a configuration laid over it.
pub fn read(conf: &str, overlay: Option<&str>) -> Reading {
    match Conf::parse(conf, overlay) {
        Ok(conf) => conf.read(&Rules::default()),
        Err(error) => Reading::refused(error.into()),
    }
}
