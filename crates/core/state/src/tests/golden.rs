//! Golden bytes: tests that an encoding has not changed, or only as other versions can follow.
//!
//! A *sample* is a value that is made by walking its type, with a counter for all numbers. Each
//! type has one, and one more for each further variant of the enums in it. A line of the file has
//! the path to that variant, the fields below it, and the bytes of the whole sample. Fields at the
//! very end have no closing bracket, because only there a later version may add more.
//!
//! A sample of JSON stands in the file as text. It holds while its type reads it, and writes all of
//! its fields again. No walk finds the variants of an enum with `#[serde(tag)]`: a rule gives one,
//! and the others need lines that are written by hand.
//!
//! `CONDUCT_GOLDEN=write` adds missing lines. No line ever changes: other nodes have these bytes.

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

/// Byte strings begin with this header and have 32 bytes, so they are valid records and digests.
const RECORD_HEADER: [u8; 10] = [1, 1, 1, 3, 0, 1, 1, 2, 0, 0];

/// Exceptions for some fields, by the end of their paths, such as `.since.`.
#[derive(Clone, Copy, Default)]
pub struct Rules {
    /// For types that accept only certain texts. A type that cannot be walked gets its JSON.
    pub texts: &'static [(&'static str, &'static str)],
    /// Options and lists that stay empty.
    pub empty: &'static [&'static str],
}

/// The file `src/tests/formats.txt` of one crate.
pub struct Golden {
    file: PathBuf,
    sources: PathBuf,
    rules: Rules,
    unchecked: Vec<Line>,
    missing: Vec<Line>,
    problems: Vec<String>,
    names: BTreeSet<String>,
    /// The variants that have a sample.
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
    /// `folder` is that of the crate.
    pub fn of_crate(folder: &str, rules: Rules) -> Golden {
        let sources = Path::new(folder).join("src");
        let file = sources.join("tests/formats.txt");
        let text = fs::read_to_string(&file).expect("the file is there");
        let lines = text.lines().filter(|it| !it.starts_with('#'));
        let lines = lines.map(|it| Line::parse(it).unwrap_or_else(|| panic!("malformed: {it}")));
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

    /// Looks in this directory, instead of the crate, for types that must be added.
    pub fn with_sources(self, directory: &str) -> Golden {
        Golden { sources: directory.into(), ..self }
    }

    /// A whole message, payload or disk entry. A type that can get no fields is added as `[T; 1]`.
    pub fn add<T: Serialize + DeserializeOwned>(&mut self, name: &str) {
        self.add_samples(
            name,
            |walk| T::deserialize(walk).map(|it| encode(&it)),
            |bytes| decode_any_version::<T>(bytes).ok().map(|it| encode(&it)),
        );
    }

    /// A value that travels or is stored as JSON.
    pub fn add_json<T: Serialize + DeserializeOwned>(&mut self, name: &str) {
        let sample: Sample =
            |walk| serde_json::to_vec(&T::deserialize(walk)?).map_err(serde::de::Error::custom);
        let (known, first_new) = (self.take_lines(name), self.missing.len());
        self.find_missing(name, sample, true, &known);
        for line in known.iter().chain(&self.missing[first_new..]) {
            if let Err(why) = recode_json::<T>(&line.bytes) {
                self.problems.push(format!("was: {line}\nnow: {why}"));
            }
        }
    }

    /// Bytes that never change.
    pub fn add_fixed(&mut self, name: &str, bytes: &[u8]) {
        let (path, bytes) = (format!("{name}."), bytes.to_vec());
        let now = Line { path, fields: String::new(), bytes, is_json: false };
        match self.take_lines(name).pop() {
            None => self.missing.push(now),
            Some(old) if old == now => {}
            Some(old) => self.problems.push(format!("was: {old}\nis:  {now}")),
        }
    }

    /// Each type for which the sources implement this trait must be among `added`.
    pub fn require_all(&mut self, of_trait: &str, added: &[&str]) {
        for name in find_in_sources(&self.sources, &format!("{of_trait} for "), ' ') {
            if !added.contains(&name.as_str()) {
                self.problems.push(format!("the {of_trait} {name} is not added"));
            }
        }
    }

    fn add_samples(&mut self, name: &str, sample: Sample, recode: fn(&[u8]) -> Option<Vec<u8>>) {
        let known = self.take_lines(name);
        for old in &known {
            let (now, _) = self.walk_to(name, &old.path, sample, false);
            let is_read = recode(&old.bytes).is_some_and(|read| {
                read.strip_prefix(&old.bytes[..])
                    .is_some_and(|added| added.iter().all(|it| *it == 0))
            });
            if !(is_read
                && now.fields.starts_with(&old.fields)
                && now.bytes.starts_with(&old.bytes))
            {
                self.problems.push(format!("was: {old}\nis:  {now}"));
            }
        }
        self.find_missing(name, sample, false, &known);
    }

    fn find_missing(&mut self, name: &str, sample: Sample, is_json: bool, known: &[Line]) {
        let mut subjects = VecDeque::from([format!("{name}.")]);
        while let Some(subject) = subjects.pop_front() {
            let (now, variants) = self.walk_to(name, &subject, sample, is_json);
            for (variant, path) in variants {
                if self.sampled.insert(format!("{variant} {is_json}")) {
                    subjects.push_back(path);
                }
            }
            if !known.iter().any(|old| old.path == now.path && old.fields == now.fields) {
                self.missing.push(now);
            }
        }
    }

    /// The sample of `subject`, and the other variants below it.
    fn walk_to(
        &mut self,
        name: &str,
        subject: &str,
        sample: Sample,
        is_json: bool,
    ) -> (Line, Vec<(String, String)>) {
        let (rules, subject, path) = (self.rules, subject.to_owned(), format!("{name}."));
        // JSON can get fields at any place, so its end is nothing special.
        let mut walk = Walk { rules, subject, path, is_last: !is_json, ..Walk::default() };
        let bytes = sample(&mut walk).unwrap_or_else(|why| {
            self.problems.push(format!("{} needs a rule: {why}", walk.path));
            Vec::new()
        });
        (Line { path: walk.subject, fields: walk.fields, bytes, is_json }, walk.variants)
    }

    fn take_lines(&mut self, name: &str) -> Vec<Line> {
        assert!(self.names.insert(name.to_owned()), "{name} is added twice");
        self.unchecked.extract_if(.., |it| it.path.split('.').next() == Some(name)).collect()
    }

    /// Fails unless all lines hold, none is missing, and each kind of object in the sources was
    /// added under its own name.
    pub fn check(mut self) {
        let kinds = find_in_sources(&self.sources, "const KIND: &'static str = \"", '"');
        let kinds = kinds.into_iter().filter(|it| !self.names.contains(it));
        self.problems
            .extend(kinds.map(|kind| format!("the objects of the kind {kind} are not added")));
        self.problems.extend(self.unchecked.iter().map(|line| format!("nothing reads {line}")));
        assert!(self.problems.is_empty(), "other versions break:\n{}", self.problems.join("\n"));
        let Some(first) = self.missing.first() else { return };
        assert!(
            std::env::var("CONDUCT_GOLDEN").is_ok_and(|it| it == "write"),
            "{} has no golden bytes; run this test with CONDUCT_GOLDEN=write",
            first.path
        );
        let file = self.file.clone();
        let mut text = fs::read_to_string(&file).expect("the file is there");
        text.extend(self.missing.iter().map(|line| format!("{line}\n")));
        fs::write(&file, text).expect("the file is writable");
    }
}

/// Fails unless `T` reads the JSON, and writes all of its fields again.
fn recode_json<T: Serialize + DeserializeOwned>(old: &[u8]) -> serde_json::Result<()> {
    let now = serde_json::to_vec(&serde_json::from_slice::<T>(old)?)?;
    let now: Value = serde_json::from_slice(&now)?;
    match contains(&now, &serde_json::from_slice(old)?) {
        true => Ok(()),
        false => Err(serde::de::Error::custom(now)),
    }
}

/// The objects of `now` may have more fields.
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

/// The texts between each `start` and the next `end`.
fn find_in_sources(path: &Path, start: &str, end: char) -> Vec<String> {
    if path.file_stem().is_some_and(|name| name == "tests" || name == "node_modules") {
        return Vec::new();
    }
    if let Ok(entries) = fs::read_dir(path) {
        let paths = entries.map(|it| it.expect("an entry").path());
        return paths.flat_map(|it| find_in_sources(&it, start, end)).collect();
    }
    let code = fs::read(path).expect("the sources are readable");
    let code = String::from_utf8_lossy(&code);
    code.split(start).skip(1).filter_map(|it| Some(it.split_once(end)?.0.to_owned())).collect()
}

impl Line {
    fn parse(line: &str) -> Option<Line> {
        let (path, rest) = line.split_once(" | ")?;
        let (fields, text) = rest.split_once("| ")?;
        let (path, fields) = (path.to_owned(), fields.to_owned());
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

/// Makes one sample. Options and lists have one item on the way to the subject and below it, and
/// none elsewhere. Enums have their first variant, unless the subject is in another one.
#[derive(Default)]
struct Walk {
    rules: Rules,
    subject: String,
    /// Each name in it ends with a dot.
    path: String,
    /// No byte follows the value at `path`.
    is_last: bool,
    count: u8,
    /// Those of the subject.
    fields: String,
    /// The other variants below the subject, each with a path to it.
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
    fn note(&mut self, word: &str) {
        if self.path.starts_with(&self.subject) {
            self.fields.extend([word, " "]);
        }
    }

    fn number(&mut self, kind: &str) -> u8 {
        self.note(kind);
        self.count = self.count % 200 + 1;
        self.count
    }

    fn rule(&self) -> Option<&'static str> {
        self.rules.texts.iter().find(|(end, _)| self.path.ends_with(end)).map(|(_, text)| *text)
    }

    fn has_item(&mut self, kind: &str) -> bool {
        self.note(kind);
        (self.path.starts_with(&self.subject) || self.subject.starts_with(&self.path))
            && !self.rules.empty.iter().any(|end| self.path.ends_with(end))
    }

    fn parts<T>(
        &mut self,
        names: impl IntoIterator<Item = impl fmt::Display>,
        may_grow: bool,
        visit: impl FnOnce(Parts<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let names = names.into_iter().map(|it| it.to_string()).collect();
        let is_last = self.is_last && may_grow;
        self.note("(");
        let value = visit(Parts { walk: self, names, is_last })?;
        if !is_last {
            self.note(")");
        }
        Ok(value)
    }
}

impl Parts<'_> {
    fn part<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let name = self.names.pop_front().expect("a part is left");
        let length = self.walk.path.len();
        if !name.starts_with(|it: char| it.is_ascii_digit()) {
            self.walk.note(&name);
        }
        self.walk.path.extend([name.as_str(), "."]);
        self.walk.is_last = self.is_last && self.names.is_empty();
        let value = seed.deserialize(&mut *self.walk)?;
        self.walk.path.truncate(length);
        Ok(value)
    }
}

/// They are above 250, because smaller numbers have the same byte in every width.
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
        i8 i16 f32 f64 char str byte_buf identifier ignored_any
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Some(json) = self.rule() else {
            let name = type_name::<V::Value>();
            return Err(serde::de::Error::custom(format_args!("no sample of {name}")));
        };
        let value = serde_json::from_str::<Value>(json);
        value.and_then(|it| it.deserialize_any(visitor)).map_err(serde::de::Error::custom)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.note("bool");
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
        let usual = format!("t{}", self.number("text"));
        visitor.visit_str(self.rule().unwrap_or(usual.as_str()))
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
        // Ids and addresses would be most of the file.
        if self.fields[start..] == format!("( {}) ", "u8 ".repeat(len)) {
            self.fields.truncate(start);
            self.note(&format!("u8*{len}"));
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
        // Only Windows reads the second variant of a file name.
        let variants = if name == "OsString" { &variants[..1] } else { variants };
        let own = self.path.clone();
        let path = |variant: &str| format!("{own}{variant}.");
        if own.starts_with(&self.subject) {
            // A variant may grow at the end of one value, and not in the middle of another.
            let id = format!("{} {}", type_name::<V::Value>(), self.is_last);
            self.variants.extend(variants[1..].iter().map(|it| (format!("{id} {it}"), path(it))));
        }
        let index = variants.iter().position(|it| self.subject.starts_with(&path(it))).unwrap_or(0);
        self.path = path(variants[index]);
        self.note(variants[index]);
        let value = visitor.visit_enum(Variant(self, index as u32))?;
        self.path = own;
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
fn only_a_field_at_the_very_end_and_a_last_variant_keep_old_lines_true() {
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
        let empty = Golden::of_crate(env!("CARGO_MANIFEST_DIR"), Rules::default());
        let mut golden = Golden { unchecked, ..empty };
        version(&mut golden, "whole");
        golden
    };
    let first = version!(A, B, C; x, y; z);
    for (case, later, holds, adds) in [
        ("the same", first, true, false),
        ("a last field", version!(A, B, C; x, y; z, more), true, true),
        ("a last variant", version!(A, B, C, D; x, y; z), true, true),
        ("a field in an item", version!(A, B, C; x, y, more; z), false, true),
        ("swapped fields", version!(A, B, C; y, x; z), false, true),
        ("swapped variants", version!(A, C, B; x, y; z), false, false),
        ("a removed variant", version!(A, B; x, y; z), false, false),
    ] {
        let lines = checked(first, Vec::new()).missing;
        let lines = lines.iter().map(|it| Line::parse(&it.to_string()).expect("a line"));
        let golden = checked(later, lines.collect());
        assert_eq!(
            (golden.problems.is_empty(), !golden.missing.is_empty()),
            (holds, adds),
            "{case}"
        );
    }
}

#[test]
fn only_a_field_with_a_default_keeps_golden_json_true() {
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
