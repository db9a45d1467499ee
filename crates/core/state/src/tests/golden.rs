//! Golden file tests, which verify that encodings only change in compatible ways.
//!
//! The tests encode *samples*: generated values whose numbers are filled in from a counter. Each
//! type has one sample, plus one for each additional enum variant that it contains. The golden file
//! has one line per sample, with the path to the variant, the variant's fields, and the encoded
//! bytes. Later versions may add fields only at the very end of an encoding. A field list in that
//! position has no closing parenthesis, to show that it can grow.
//!
//! JSON samples are stored as text. They pass if no field is lost when they are parsed and
//! serialized again.
//!
//! The generator cannot discover the variants of a `#[serde(tag)]` enum. Supply one variant as an
//! override for that field, and add lines for the others manually.
//!
//! `CONDUCT_GOLDEN=write` appends missing lines. Existing lines must never change, because deployed
//! nodes use these bytes.

use std::any::type_name;
use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use serde::de::value::{Error, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserializer, Serialize};
use serde_json::Value;

use crate::codec::{decode_any_version, encode};

/// Prefix of the byte strings in generated test values. It makes the same 32 bytes valid both as an
/// encoded record and as a digest, so one value works for either kind of field.
const RECORD_HEADER: [u8; 8] = [1, 1, 1, 3, 0, 1, 1, 0];

/// Overrides the generated values of individual fields in golden tests. An override applies to
/// every field whose path ends with a given suffix, such as `.since.`.
#[derive(Clone, Copy, Default)]
pub struct Rules {
    /// Handwritten golden test values: strings for types that accept only certain strings, or JSON
    /// for types whose values cannot be generated.
    pub texts: &'static [(&'static str, &'static str)],
    /// The `Option` and list fields to leave empty in generated test values, identified by a suffix
    /// of the field path.
    pub empty: &'static [&'static str],
}

/// Checks encodings against a crate's golden file, `src/tests/formats.txt`.
pub struct Golden {
    file: PathBuf,
    sources: PathBuf,
    rules: Rules,
    unchecked: Vec<Line>,
    missing: Vec<Line>,
    problems: Vec<String>,
    names: BTreeSet<String>,
    /// The enum variants that already have a golden test value.
    sampled: BTreeSet<String>,
}

#[derive(PartialEq)]
struct Line {
    path: String,
    fields: String,
    bytes: Vec<u8>,
    is_json: bool,
}

type Sample = fn(&mut Walk) -> Result<Vec<u8>, Error>;

impl Golden {
    /// Loads the golden file of the crate in `crate_dir`.
    pub fn for_crate(crate_dir: &str, rules: Rules) -> Golden {
        let sources = Path::new(crate_dir).join("src");
        let file = sources.join("tests/formats.txt");
        let text = fs::read_to_string(&file).expect("the golden file exists");
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let lines =
            lines.map(|line| Line::parse(line).unwrap_or_else(|| panic!("malformed: {line}")));

        let (missing, problems, names, sampled) = Default::default();
        Golden {
            file,
            sources,
            rules,
            unchecked: lines.collect(),
            missing,
            problems,
            names,
            sampled,
        }
    }

    /// Scans `directory` instead of the crate's sources for types that need golden samples.
    pub fn with_sources(self, directory: &str) -> Golden {
        Golden { sources: directory.into(), ..self }
    }

    /// Checks the encoding of a top-level message, payload or disk entry against the golden file.
    /// Appending fields to `T` is normally allowed. To forbid it, pass the type as `[T; 1]`.
    pub fn add<T: Serialize + DeserializeOwned>(&mut self, name: &str) {
        self.add_samples(
            name,
            |walk| T::deserialize(walk).map(|value| encode(&value)),
            |bytes| decode_any_version::<T>(bytes).ok().map(|value| encode(&value)),
        );
    }

    /// Checks the encoding of a type that is sent or stored as JSON against the golden file.
    pub fn add_json<T: Serialize + DeserializeOwned>(&mut self, name: &str) {
        let sample: Sample =
            |walk| serde_json::to_vec(&T::deserialize(walk)?).map_err(serde::de::Error::custom);
        let known = self.take_lines(name);
        let first_new = self.missing.len();
        self.find_missing(name, sample, true, &known);
        for line in known.iter().chain(&self.missing[first_new..]) {
            if let Err(error) = recode_json::<T>(&line.bytes) {
                self.problems.push(format!("was: {line}\nnow: {error}"));
            }
        }
    }

    /// Checks a byte sequence that must never change against the golden file.
    pub fn add_fixed(&mut self, name: &str, bytes: &[u8]) {
        let path = format!("{name}.");
        let bytes = bytes.to_vec();
        let current = Line { path, fields: String::new(), bytes, is_json: false };
        match self.take_lines(name).pop() {
            None => self.missing.push(current),
            Some(old) if old == current => {}
            Some(old) => self.problems.push(format!("was: {old}\nis:  {current}")),
        }
    }

    /// Requires that `added` lists every type in the source code that implements the trait
    /// `trait_name`.
    pub fn require_all(&mut self, trait_name: &str, added: &[&str]) {
        for name in find_in_sources(&self.sources, &format!("{trait_name} for "), ' ') {
            let without_generics = name.split('<').next().unwrap_or_default();
            if !added.contains(&without_generics) {
                self.problems.push(format!("{trait_name} {name} has no golden test"));
            }
        }
    }

    fn add_samples(&mut self, name: &str, sample: Sample, recode: fn(&[u8]) -> Option<Vec<u8>>) {
        let known = self.take_lines(name);
        for old in &known {
            let (current, _) = self.walk_to(name, &old.path, sample, false);
            let is_decodable = recode(&old.bytes).is_some_and(|read| {
                read.strip_prefix(&old.bytes[..])
                    .is_some_and(|added| added.iter().all(|byte| *byte == 0))
            });
            if !(is_decodable
                && current.fields.starts_with(&old.fields)
                && current.bytes.starts_with(&old.bytes))
            {
                self.problems.push(format!("was: {old}\nis:  {current}"));
            }
        }
        self.find_missing(name, sample, false, &known);
    }

    fn find_missing(&mut self, name: &str, sample: Sample, is_json: bool, known: &[Line]) {
        let mut subjects = VecDeque::from([format!("{name}.")]);
        while let Some(subject) = subjects.pop_front() {
            let (current, variants) = self.walk_to(name, &subject, sample, is_json);
            for (variant, path) in variants {
                if self.sampled.insert(format!("{variant} {is_json}")) {
                    subjects.push_back(path);
                }
            }
            if !known.iter().any(|old| old.path == current.path && old.fields == current.fields) {
                self.missing.push(current);
            }
        }
    }

    /// Generates the golden test value for the field path `subject`. Also lists the enum variants
    /// under that path that need test values of their own.
    fn walk_to(
        &mut self,
        name: &str,
        subject: &str,
        sample: Sample,
        is_json: bool,
    ) -> (Line, Vec<(String, String)>) {
        let rules = self.rules;
        let subject = subject.to_owned();
        let path = format!("{name}.");
        // JSON allows new fields anywhere, so trailing fields need no special handling.
        let mut walk = Walk { rules, subject, path, is_last: !is_json, ..Walk::default() };
        let bytes = sample(&mut walk).unwrap_or_else(|error| {
            self.problems.push(format!("{} needs a rule: {error}", walk.path));
            Vec::new()
        });
        (Line { path: walk.subject, fields: walk.fields, bytes, is_json }, walk.variants)
    }

    fn take_lines(&mut self, name: &str) -> Vec<Line> {
        assert!(self.names.insert(name.to_owned()), "{name} is added twice");
        self.unchecked.extract_if(.., |line| line.path.split('.').next() == Some(name)).collect()
    }

    /// Panics if the golden file has a mismatched or missing line. Also scans the source code for
    /// kinds of replicated objects, and panics if one has no golden test named after it.
    pub fn check(mut self) {
        let kinds = find_in_sources(&self.sources, "const KIND: &'static str = \"", '"');
        let kinds = kinds.into_iter().filter(|kind| !self.names.contains(kind));
        self.problems.extend(kinds.map(|kind| format!("object kind {kind} has no golden test")));
        self.problems
            .extend(self.unchecked.iter().map(|line| format!("unused golden line: {line}")));
        assert!(
            self.problems.is_empty(),
            "incompatible format changes:\n{}",
            self.problems.join("\n")
        );

        let Some(first) = self.missing.first() else { return };
        assert!(
            std::env::var("CONDUCT_GOLDEN").is_ok_and(|mode| mode == "write"),
            "{} has no golden bytes; run this test with CONDUCT_GOLDEN=write",
            first.path
        );

        let file = self.file.clone();
        let mut text = fs::read_to_string(&file).expect("the golden file exists");
        text.extend(self.missing.iter().map(|line| format!("{line}\n")));
        fs::write(&file, text).expect("the file is writable");
    }
}

/// Checks that `T` parses the JSON and serializes all of its fields again.
fn recode_json<T: Serialize + DeserializeOwned>(old: &[u8]) -> serde_json::Result<()> {
    let now = serde_json::to_vec(&serde_json::from_slice::<T>(old)?)?;
    let now: Value = serde_json::from_slice(&now)?;
    if contains(&now, &serde_json::from_slice(old)?) {
        Ok(())
    } else {
        Err(serde::de::Error::custom(now))
    }
}

/// Returns whether two JSON values are equal, ignoring object fields that only `now` has.
fn contains(now: &Value, old: &Value) -> bool {
    match (now, old) {
        (Value::Object(now), Value::Object(old)) => {
            old.iter().all(|(name, old)| now.get(name).is_some_and(|now| contains(now, old)))
        }
        (Value::Array(now), Value::Array(old)) => {
            now.len() == old.len() && now.iter().zip(old).all(|(now, old)| contains(now, old))
        }
        _ => now == old,
    }
}

/// Returns every substring between `start` and the next `end` in the non-test files under `path`.
fn find_in_sources(path: &Path, start: &str, end: char) -> Vec<String> {
    if path.file_stem().is_some_and(|name| name == "tests" || name == "node_modules") {
        return Vec::new();
    }
    if let Ok(entries) = fs::read_dir(path) {
        let paths = entries.map(|entry| entry.expect("an entry").path());
        return paths.flat_map(|child| find_in_sources(&child, start, end)).collect();
    }

    let code = fs::read(path).expect("the sources are readable");
    let code = String::from_utf8_lossy(&code);
    code.split(start).skip(1).filter_map(|rest| Some(rest.split_once(end)?.0.to_owned())).collect()
}

impl Line {
    fn parse(line: &str) -> Option<Line> {
        let (path, rest) = line.split_once(" | ")?;
        let (fields, text) = rest.split_once("| ")?;
        let path = path.to_owned();
        let fields = fields.to_owned();
        let Some(hex) = text.strip_prefix("0x") else {
            return Some(Line { path, fields, bytes: text.into(), is_json: true });
        };
        let byte = |at: usize| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
        let bytes = (0..hex.len()).step_by(2).map(byte).collect::<Option<_>>()?;
        Some(Line { path, fields, bytes, is_json: false })
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} | {}| ", self.path, self.fields)?;
        if self.is_json {
            return f.write_str(&String::from_utf8_lossy(&self.bytes));
        }
        f.write_str("0x")?;
        self.bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// A deserializer that makes up a sample value for a golden test. `subject` is the path of the
/// field under test.
///
/// Options and lists get one item if they are on that path or below it, and are empty elsewhere.
/// Enums use the variant on that path, or else their first variant.
#[derive(Default)]
struct Walk {
    rules: Rules,
    subject: String,
    /// Field path of the value being generated. Each segment ends with a dot.
    path: String,
    /// Whether the value being generated is at the very end of the encoded bytes, where later
    /// versions may append fields.
    is_last: bool,
    count: u8,
    /// Description of the fields nested under the path `subject`, as written to the golden file.
    fields: String,
    /// Enum variants that need their own test value, because the generated value uses a different
    /// variant. Covers the enums nested under `subject`, and holds each variant's field path.
    variants: Vec<(String, String)>,
}

/// The fields of a struct, tuple or variant, or the items of a list.
struct Parts<'w> {
    walk: &'w mut Walk,
    names: VecDeque<String>,
    is_last: bool,
}

struct Variant<'w>(&'w mut Walk, u32);

impl Walk {
    fn record_field(&mut self, word: &str) {
        if self.path.starts_with(&self.subject) {
            self.fields.extend([word, " "]);
        }
    }

    fn number(&mut self, kind: &str) -> u8 {
        self.record_field(kind);
        self.count = self.count % 200 + 1;
        self.count
    }

    fn rule(&self) -> Option<&'static str> {
        self.rules.texts.iter().find(|(end, _)| self.path.ends_with(end)).map(|(_, text)| *text)
    }

    fn has_item(&mut self, kind: &str) -> bool {
        self.record_field(kind);
        (self.path.starts_with(&self.subject) || self.subject.starts_with(&self.path))
            && !self.rules.empty.iter().any(|end| self.path.ends_with(end))
    }

    fn parts<T>(
        &mut self,
        names: impl IntoIterator<Item = impl fmt::Display>,
        may_grow: bool,
        visit: impl FnOnce(Parts<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let names = names.into_iter().map(|name| name.to_string()).collect();
        let is_last = self.is_last && may_grow;
        self.record_field("(");
        let value = visit(Parts { walk: self, names, is_last })?;
        if !is_last {
            self.record_field(")");
        }
        Ok(value)
    }
}

impl Parts<'_> {
    fn part<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let name = self.names.pop_front().expect("a part is left");
        let length = self.walk.path.len();
        if !name.starts_with(|c: char| c.is_ascii_digit()) {
            self.walk.record_field(&name);
        }
        self.walk.path.extend([name.as_str(), "."]);
        self.walk.is_last = self.is_last && self.names.is_empty();
        let value = seed.deserialize(&mut *self.walk)?;
        self.walk.path.truncate(length);
        Ok(value)
    }
}

/// Generates the deserializer's integer methods. The generated values are above 250, because
/// smaller varints encode identically for every integer width and would hide a type change.
macro_rules! numbers {
    ($($deserialize:ident $visit:ident $number:ident),*) => {$(
        fn $deserialize<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit($number::from(self.number(stringify!($number))) + 1_000)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Walk {
    type Error = Error;

    numbers! {
        deserialize_u16 visit_u16 u16, deserialize_u32 visit_u32 u32, deserialize_u64 visit_u64 u64,
        deserialize_u128 visit_u128 u128, deserialize_i32 visit_i32 i32,
        deserialize_i64 visit_i64 i64
    }

    serde::forward_to_deserialize_any! {
        i8 i16 f32 char str byte_buf identifier ignored_any
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_f64(self.number("f64").into())
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Some(json) = self.rule() else {
            let name = type_name::<V::Value>();
            return Err(serde::de::Error::custom(format_args!("no sample of {name}")));
        };
        let value = serde_json::from_str::<Value>(json);
        value.and_then(|value| value.deserialize_any(visitor)).map_err(serde::de::Error::custom)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record_field("bool");
        visitor.visit_bool(true)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.number("u8"))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let fallback = format!("t{}", self.number("text"));
        visitor.visit_str(self.rule().unwrap_or(fallback.as_str()))
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut bytes = [self.number("bytes"); 32];
        bytes[..RECORD_HEADER.len()].copy_from_slice(&RECORD_HEADER);
        visitor.visit_bytes(&bytes)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.has_item("option") { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = usize::from(self.has_item("list"));
        self.parts(0..items, false, |parts| visitor.visit_seq(parts))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = usize::from(self.has_item("map"));
        self.parts(0..2 * items, false, |parts| visitor.visit_map(parts))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        let start = self.fields.len();
        let value = self.parts(0..len, false, |parts| visitor.visit_seq(parts))?;
        // Abbreviate byte arrays, or IDs and addresses would dominate the file.
        if self.fields[start..] == format!("( {}) ", "u8 ".repeat(len)) {
            self.fields.truncate(start);
            self.record_field(&format!("u8*{len}"));
        }
        Ok(value)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.tuple_variant(len, visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.parts(fields, true, |parts| visitor.visit_seq(parts))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // The second `OsString` variant can only be deserialized on Windows.
        let variants = if name == "OsString" { &variants[..1] } else { variants };
        let enum_path = self.path.clone();
        let path = |variant: &str| format!("{enum_path}{variant}.");

        if enum_path.starts_with(&self.subject) {
            // A variant can gain fields at the end of a value but not in the middle, so sample both
            // positions.
            let id = format!("{} {}", type_name::<V::Value>(), self.is_last);
            self.variants.extend(
                variants[1..].iter().map(|variant| (format!("{id} {variant}"), path(variant))),
            );
        }

        let index = variants
            .iter()
            .position(|variant| self.subject.starts_with(&path(variant)))
            .unwrap_or(0);
        self.path = path(variants[index]);
        self.record_field(variants[index]);
        let value = visitor.visit_enum(Variant(self, index as u32))?;
        self.path = enum_path;
        Ok(value)
    }
}

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.names.is_empty() { Ok(None) } else { self.part(seed).map(Some) }
    }
}

impl<'de> MapAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.part(seed)
    }
}

impl<'de, 'w> EnumAccess<'de> for Variant<'w> {
    type Error = Error;
    type Variant = &'w mut Walk;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, &'w mut Walk), Error> {
        Ok((seed.deserialize(U32Deserializer::<Error>::new(self.1))?, self.0))
    }
}

impl<'de> VariantAccess<'de> for &mut Walk {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.parts(0..0, true, |_| Ok(()))
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        self.parts(0..1, true, |mut parts| parts.part(seed))
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.parts(0..len, true, |parts| visitor.visit_seq(parts))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.parts(fields, true, |parts| visitor.visit_seq(parts))
    }
}

#[test]
fn only_appended_fields_and_variants_are_compatible() {
    macro_rules! version {
        ($($kind:ident),* ; $($item:ident),* ; $($last:ident),*) => {{
            #[derive(Serialize, serde::Deserialize)]
            enum Kind { $($kind),* }
            #[derive(Serialize, serde::Deserialize)]
            struct Item { $($item: u32),* }
            #[derive(Serialize, serde::Deserialize)]
            struct Whole { kind: Kind, items: Vec<Item>, $($last: u32),* }
            Golden::add::<Whole> as fn(&mut Golden, &str)
        }};
    }
    let checked = |version: fn(&mut Golden, &str), unchecked| {
        let empty = Golden::for_crate(env!("CARGO_MANIFEST_DIR"), Rules::default());
        let mut golden = Golden { unchecked, ..empty };
        version(&mut golden, "whole");
        golden
    };
    let first = version!(A, B, C; x, y; z);

    for (case, later, is_compatible, adds_lines) in [
        ("unchanged", first, true, false),
        ("an appended field", version!(A, B, C; x, y; z, more), true, true),
        ("an appended variant", version!(A, B, C, D; x, y; z), true, true),
        ("a field in an item", version!(A, B, C; x, y, more; z), false, true),
        ("swapped fields", version!(A, B, C; y, x; z), false, true),
        ("swapped variants", version!(A, C, B; x, y; z), false, false),
        ("a removed variant", version!(A, B; x, y; z), false, false),
    ] {
        let lines = checked(first, Vec::new()).missing;
        let lines = lines.iter().map(|line| Line::parse(&line.to_string()).expect("a line"));
        let golden = checked(later, lines.collect());
        assert_eq!(
            (golden.problems.is_empty(), !golden.missing.is_empty()),
            (is_compatible, adds_lines),
            "{case}"
        );
    }
}

#[test]
fn new_json_fields_need_a_default() {
    macro_rules! holds {
        ($($field:ident: $kind:ty),*) => {{
            #[derive(Serialize, serde::Deserialize)]
            struct Item { $($field: $kind),* }
            recode_json::<Vec<Item>>(br#"[{"x":1,"y":2}]"#).is_ok()
        }};
    }
    assert!(holds!(y: u8, more: Option<u8>, x: u8));
    assert!(!holds!(x: u8, y: u8, more: u8));
    assert!(!holds!(x: u8, renamed: Option<u8>));
    assert!(!holds!(x: u8, y: f64));
}
