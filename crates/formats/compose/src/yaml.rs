//! Reads YAML into the values that `bundle.conf` is made of. They keep their lines, so a mistake is
//! shown in the Compose file even if only the reader of `bundle.conf` finds it.

use std::fmt::Display;
use std::sync::Arc;

use conduct_hocon::{Diagnostic, HoconError, Kind, Object, Position, Source, Span, Value};
use conduct_model::SortedMap;
use saphyr_parser::{Event, Marker, Parser, ScalarStyle, StrInput};

/// For all files of a project together, with aliases, variables and `extends` expanded.
const EXPANDED_BYTES_MAX: usize = 16 << 20;
/// What a value counts in addition to its text.
const VALUE_BYTES: usize = 100;
const DEPTH_MAX: usize = 32;
const KEYS_MAX: usize = 4096;
const INDENT_MAX: usize = 128;
/// A text is read once more for each line that is repaired, up to this sum.
const REPAIRED_BYTES_MAX: usize = 16 << 20;

/// For `KEY: !reset` and `KEY: !override`, a mapping gets an entry named this character and `KEY`.
pub(crate) const DISCARD: char = '\0';

#[derive(Debug)]
pub struct Mistake(pub Box<Diagnostic>);

pub(crate) type Parsed<T> = Result<T, Mistake>;

impl Mistake {
    pub fn at(value: &Value, message: impl Display) -> Mistake {
        Mistake::in_span(value.span(), message)
    }

    pub(crate) fn unsupported(place: &Value, what: &str) -> Mistake {
        Mistake::at(place, format_args!("{what} is not supported"))
    }

    fn in_span(span: &Span, message: impl Display) -> Mistake {
        Mistake(Box::new(Diagnostic::error(span, message.to_string())))
    }

    pub(crate) fn help(self, help: impl Into<String>) -> Mistake {
        Mistake(Box::new(self.0.help(help)))
    }
}

impl From<HoconError> for Mistake {
    fn from(error: HoconError) -> Mistake {
        Mistake(Box::new(error.into()))
    }
}

/// A field that is neither missing nor null.
pub fn field<'v>(value: &'v Value, key: &str) -> Option<&'v Value> {
    value.get(key).filter(|it| !it.is_null())
}

pub(crate) fn required<'v>(value: &'v Value, key: &str) -> Parsed<&'v Value> {
    field(value, key).ok_or_else(|| Mistake::at(value, format_args!("{key} is missing")))
}

pub(crate) fn text<'v>(value: &'v Value, key: &str) -> Parsed<Option<&'v str>> {
    Ok(field(value, key).map(Value::as_str).transpose().map_err(|it| it.named(key))?)
}

pub(crate) fn flag(value: &Value, key: &str) -> Parsed<Option<bool>> {
    Ok(field(value, key).map(Value::as_bool).transpose().map_err(|it| it.named(key))?)
}

/// The items of a list. Compose often allows a single item without the list.
pub(crate) fn items(value: Option<&Value>) -> &[Value] {
    match value.map(|it| (it, it.kind())) {
        None | Some((_, Kind::Null)) => &[],
        Some((_, Kind::List(items))) => items,
        Some((single, _)) => std::slice::from_ref(single),
    }
}

/// The entries of a mapping. Other values have none.
pub(crate) fn entries(value: Option<&Value>) -> impl Iterator<Item = (&str, &Value)> {
    let object = value.and_then(|it| it.as_object().ok());
    object.into_iter().flat_map(Object::entries).map(|it| (it.key, it.value))
}

/// A new value whose mistakes are shown at the place of `origin`.
pub(crate) fn derived(origin: &Value, value: impl Into<Value>) -> Value {
    value.into().with_span(origin.span())
}

/// A new mapping at the place of `origin`.
pub(crate) fn mapping<const N: usize>(origin: &Value, fields: [(&str, Value); N]) -> Value {
    derived(origin, Object::from_iter(fields.map(|(key, value)| (key, derived(origin, value)))))
}

/// Counts memory, so that a small file cannot expand without bounds.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    used_bytes: usize,
}

impl Budget {
    pub(crate) fn spend(&mut self, bytes: usize, place: &Span) -> Parsed<()> {
        self.used_bytes += bytes;
        if self.used_bytes > EXPANDED_BYTES_MAX {
            let message = format!("the files expand to more than {} MiB", EXPANDED_BYTES_MAX >> 20);
            return Err(Mistake::in_span(place, message));
        }
        Ok(())
    }

    /// Counts a copy of a value that is put at this depth.
    pub(crate) fn spend_on(&mut self, value: &Value, depth: usize, place: &Span) -> Parsed<()> {
        check_depth(depth, place)?;
        self.spend(VALUE_BYTES, place)?;
        match value.kind() {
            Kind::String(text) => self.spend(text.len(), place),
            Kind::List(items) => {
                items.iter().try_for_each(|it| self.spend_on(it, depth + 1, place))
            }
            Kind::Object(object) => object.entries().try_for_each(|entry| {
                self.spend(entry.key.len(), place)?;
                self.spend_on(entry.value, depth + 1, place)
            }),
            _ => Ok(()),
        }
    }
}

fn check_depth(depth: usize, place: &Span) -> Parsed<()> {
    match depth > DEPTH_MAX {
        true => {
            Err(Mistake::in_span(place, format!("values are nested more than {DEPTH_MAX} deep")))
        }
        false => Ok(()),
    }
}

/// Parses one document, and expands its aliases and merge keys.
pub(crate) fn parse(name: &str, text: &str, budget: &mut Budget) -> Parsed<Value> {
    let text = text.trim_start_matches('\u{feff}');
    let source = Source::new(name, indent_continuations(text).as_deref().unwrap_or(text));
    let parser = Parser::new_from_str(source.text());
    let mut reader = Reader { source: &source, parser, anchors: SortedMap::new(), budget };
    let mut document = None;
    loop {
        match reader.next_event()? {
            (Event::DocumentStart(_), span) if document.is_some() => {
                let mistake = Mistake::in_span(&span, "a second document is not supported");
                return Err(mistake.help("put it into a file of its own, and name both with -f"));
            }
            (Event::DocumentStart(_), _) => document = reader.read_node(0)?.map(|it| it.0),
            (Event::StreamEnd, span) => {
                return Ok(document.unwrap_or_else(|| Value::object().with_span(&span)));
            }
            _ => {}
        }
    }
}

/// YAML wants further lines of `[…]`, `{…}` and quoted texts to be indented, and Docker does not.
/// Returns the text with these lines indented, if that makes it valid.
fn indent_continuations(text: &str) -> Option<String> {
    let mut lines: Vec<String> = text.split_inclusive('\n').map(str::to_owned).collect();
    let depth = |line: &String| line.len() - line.trim_start_matches(' ').len();
    let width = lines.iter().map(depth).max()?.min(INDENT_MAX) + 4;
    for _ in 0..=REPAIRED_BYTES_MAX / text.len() {
        let text = lines.concat();
        let Some(error) = Parser::new_from_str(&text).find_map(Result::err) else {
            return Some(text);
        };
        let is_repairable = error.info().starts_with("invalid indentation");
        // The error of a quoted text points to its beginning.
        let skipped = usize::from(error.info().ends_with("quoted scalar"));
        let mut later = lines.iter_mut().skip((error.marker().line() + skipped).checked_sub(1)?);
        let line = later.find(|it| depth(it) < width).filter(|_| is_repairable)?;
        line.insert_str(0, &" ".repeat(width - depth(line)));
    }
    None
}

struct Reader<'a> {
    source: &'a Arc<Source>,
    parser: Parser<'a, StrInput<'a>>,
    anchors: SortedMap<usize, Value>,
    budget: &'a mut Budget,
}

/// What a value does to the value of an earlier file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Merging {
    Merge,
    Override,
    Reset,
}

impl<'a> Reader<'a> {
    fn next_event(&mut self) -> Parsed<(Event<'a>, Span)> {
        let position =
            |it: Marker| Position { line: it.line() as u32, column: it.col() as u32 + 1 };
        let span = |start, end| Span::new(self.source, position(start), position(end));
        match self.parser.next_event() {
            Some(Ok((event, place))) => Ok((event, span(place.start, place.end))),
            Some(Err(error)) => {
                let message = format!("this is not valid YAML: {}", error.info());
                Err(Mistake::in_span(&span(*error.marker(), *error.marker()), message))
            }
            None => Ok((Event::StreamEnd, Span::default())),
        }
    }

    /// `None` at the end of a list or mapping.
    fn read_node(&mut self, depth: usize) -> Parsed<Option<(Value, Merging)>> {
        let (event, span) = self.next_event()?;
        check_depth(depth, &span)?;
        self.budget.spend(VALUE_BYTES, &span)?;
        let (value, anchor, tag) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                let is_text = style != ScalarStyle::Plain
                    || tag.as_ref().is_some_and(|it| it.suffix == "str");
                if text.contains(DISCARD) {
                    return Err(Mistake::in_span(&span, "a text cannot hold a zero byte"));
                }
                (if is_text { Value::string(text) } else { plain_scalar(&text) }, anchor, tag)
            }
            Event::SequenceStart(anchor, tag) => {
                let mut items = Vec::new();
                while let Some((item, merging)) = self.read_node(depth + 1)? {
                    items.extend((merging != Merging::Reset).then_some(item));
                }
                (Value::list(items), anchor, tag)
            }
            Event::MappingStart(anchor, tag) => (self.read_mapping(depth + 1)?.into(), anchor, tag),
            Event::Alias(anchor) => {
                let circle = || Mistake::in_span(&span, "an alias cannot be inside its own anchor");
                let value = self.anchors.get(&anchor).ok_or_else(circle)?;
                self.budget.spend_on(value, depth, &span)?;
                (value.clone(), 0, None)
            }
            _ => return Ok(None),
        };
        if anchor != 0 {
            self.budget.spend_on(&value, depth, &span)?;
            self.anchors.insert(anchor, value.clone());
        }
        let merging = match tag.as_ref().map(|it| it.suffix.as_str()) {
            None | Some("str" | "int" | "float" | "bool" | "null" | "seq" | "map" | "merge") => {
                Merging::Merge
            }
            Some("override") => Merging::Override,
            Some("reset") => Merging::Reset,
            Some(tag) => {
                return Err(Mistake::in_span(&span, format!("the tag {tag} is not supported")));
            }
        };
        Ok(Some((value.with_span(&span), merging)))
    }

    fn read_mapping(&mut self, depth: usize) -> Parsed<Object> {
        let (mut object, mut merged) = (Object::default(), Vec::new());
        while let Some((key, _)) = self.read_node(depth)? {
            let Some((value, merging)) = self.read_node(depth)? else { break };
            // Messages point to the key: a block begins on another line, and null has no text.
            let (name, value) = (key.as_str()?, derived(&key, value));
            if merging != Merging::Merge {
                object.insert(&format!("{DISCARD}{name}"), Value::null());
            }
            if name == "<<" {
                merged.push(value);
            } else if merging != Merging::Reset && object.insert(name, value).is_some() {
                return Err(Mistake::at(&key, format_args!("the key {name} appears twice")));
            }
            if object.len() > KEYS_MAX {
                return Err(Mistake::at(
                    &key,
                    format_args!("a mapping has at most {KEYS_MAX} keys"),
                ));
            }
        }
        for other in merged.iter().flat_map(|it| items(Some(it))) {
            for entry in other.as_object()?.entries() {
                let is_reset = object.get(&format!("{DISCARD}{}", entry.key)).is_some()
                    && other.get(&format!("{DISCARD}{}", entry.key)).is_none();
                if object.get(entry.key).is_none() && !is_reset {
                    object.insert(entry.key, entry.value.clone());
                }
            }
        }
        Ok(object)
    }
}

/// Only what prints as it was written becomes a number: `1.10` and `007` stay texts.
fn plain_scalar(text: &str) -> Value {
    match (text, text.parse::<i64>()) {
        ("" | "~" | "null" | "Null" | "NULL", _) => Value::null(),
        ("true" | "True" | "TRUE", _) => true.into(),
        ("false" | "False" | "FALSE", _) => false.into(),
        (_, Ok(number)) if number.to_string() == text => number.into(),
        _ => text.into(),
    }
}

/// A copy in which `change` has replaced all texts. Keys stay as they are.
pub(crate) fn map_texts(
    value: &Value,
    change: &mut impl FnMut(&str, &Value) -> Parsed<String>,
) -> Parsed<Value> {
    Ok(match value.kind() {
        Kind::String(text) => derived(value, change(text, value)?),
        Kind::List(items) => derived(
            value,
            items.iter().map(|it| map_texts(it, change)).collect::<Parsed<Vec<_>>>()?,
        ),
        Kind::Object(object) => {
            let fields = object.entries().map(|it| Ok((it.key, map_texts(it.value, change)?)));
            derived(value, fields.collect::<Parsed<Object>>()?)
        }
        _ => value.clone(),
    })
}

/// A copy with sorted keys and without the marks of [`DISCARD`]. So the order of keys in a file does
/// not change a digest.
pub(crate) fn canonical(value: &Value) -> Value {
    match value.kind() {
        Kind::List(items) => derived(value, Value::list(items.iter().map(canonical))),
        Kind::Object(_) => {
            let fields = entries(Some(value)).filter(|(key, _)| !key.starts_with(DISCARD));
            let sorted: SortedMap<_, _> = fields.map(|(key, it)| (key, canonical(it))).collect();
            derived(value, Object::from_iter(sorted))
        }
        _ => value.clone(),
    }
}
