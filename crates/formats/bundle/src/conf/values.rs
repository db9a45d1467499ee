//! Reads values into types and collects all mistakes.

use std::error::Error;
use std::num::NonZeroU32;
use std::str::FromStr;

use conduct_hocon::{Diagnostic, Entry, Kind, Object, Severity, Source, Span, Value, nearest_name};
use conduct_model::{Annotation, Annotations, Descriptor, Span as Duration, Word};

/// The two kinds of `bundle.conf`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ConfKind {
    /// The complete description of a bundle.
    #[default]
    Bundle,
    /// Laid over the `bundle.conf` of a bundle.
    Configuration,
}

/// How strictly a `bundle.conf` is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rules {
    /// A configuration has no required keys.
    pub kind: ConfKind,
    /// Accepts missing keys. Then there is no descriptor.
    pub allow_missing: bool,
    /// What is missing declares no volumes, so those that are there have to agree already.
    pub has_all_volumes: bool,
    /// Accepts unknown keys without a warning.
    pub allow_unknown: bool,
}

/// The result of reading a `bundle.conf`.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// `None` if something is wrong or missing.
    pub descriptor: Option<Descriptor>,
    /// Errors and warnings in the order of the text, first those of the bundle, then those of the
    /// configuration.
    pub diagnostics: Vec<Diagnostic>,
}

/// The error of a value. Boxed, since it is large and rare.
pub(crate) type Refusal = Box<Diagnostic>;

/// Maximum number of reported errors, and of reported warnings.
const DIAGNOSTICS_MAX: usize = 100;

impl Reading {
    pub(crate) fn refused(diagnostic: Diagnostic) -> Reading {
        Reading { diagnostics: vec![diagnostic], ..Reading::default() }
    }

    pub fn errors(&self) -> impl Iterator<Item = &Diagnostic> {
        self.diagnostics.iter().filter(|it| it.severity() == Severity::Error)
    }

    /// The descriptor and the warnings, or all errors and warnings.
    pub fn into_result(self) -> Result<(Descriptor, Vec<Diagnostic>), Vec<Diagnostic>> {
        match self.descriptor {
            Some(descriptor) => Ok((descriptor, self.diagnostics)),
            None => Err(self.diagnostics),
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Fields<'v> {
    pub(crate) object: &'v Object,
    /// Place for the report of a missing field.
    pub(crate) span: &'v Span,
}

pub(crate) struct Reader<'a> {
    pub(crate) rules: Rules,
    overlay: Option<&'a Source>,
    found: Vec<Diagnostic>,
    warnings: usize,
    errors: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(rules: Rules, overlay: Option<&'a Source>) -> Reader<'a> {
        Reader { rules, overlay, found: Vec::new(), warnings: 0, errors: 0 }
    }

    pub(crate) fn report(&mut self, diagnostic: Diagnostic) {
        let count = match diagnostic.severity() {
            Severity::Error => &mut self.errors,
            Severity::Warning => &mut self.warnings,
        };
        *count += 1;
        if *count <= DIAGNOSTICS_MAX {
            self.found.push(diagnostic);
        }
    }

    pub(crate) fn error(&mut self, span: &Span, message: impl Into<String>) {
        self.report(Diagnostic::error(span, message));
    }

    pub(crate) fn warn(&mut self, span: &Span, message: impl Into<String>) {
        self.report(Diagnostic::warning(span, message));
    }

    /// Whether a place is in the text of the configuration.
    pub(crate) fn is_overlay(&self, span: &Span) -> bool {
        span.source().is_some_and(|source| is_same(source, self.overlay))
    }

    /// Returns the fields of an object. Reports unknown ones with the most similar known name.
    pub(crate) fn fields<'v>(
        &mut self,
        name: &str,
        value: &'v Value,
        known: &[&str],
    ) -> Option<Fields<'v>> {
        let object = self.kept(value.as_object().map_err(|error| refusal(error.named(name))))?;
        if !self.rules.allow_unknown {
            for entry in object.entries().filter(|entry| !known.contains(&entry.key)) {
                self.unknown_key(entry, known);
            }
        }
        Some(Fields { object, span: value.span() })
    }

    fn unknown_key(&mut self, entry: Entry<'_>, known: &[&str]) {
        // Comparing names is slow, and a hostile text can have thousands of them.
        let near = (self.warnings < DIAGNOSTICS_MAX)
            .then(|| nearest_name(entry.key, known.iter().copied()))
            .flatten();
        let key = entry.key;
        self.warn(
            entry.key_span,
            match near {
                Some(near) => format!("unknown key {key}, did you mean {near}?"),
                None => format!("unknown key {key}"),
            },
        );
    }

    /// Reads an optional field. `null` counts as missing: a configuration uses it to remove a
    /// field.
    pub(crate) fn optional<T>(
        &mut self,
        fields: Fields<'_>,
        key: &str,
        read: impl FnOnce(&Value) -> Result<T, Refusal>,
    ) -> Option<T> {
        let value = fields.object.get(key).filter(|value| !value.is_null())?;
        self.kept(read(value).map_err(|refusal| Box::new(refusal.named(key))))
    }

    /// Reads a field and reports it if a bundle needs it and it is missing.
    pub(crate) fn required<T>(
        &mut self,
        fields: Fields<'_>,
        key: &str,
        read: impl FnOnce(&Value) -> Result<T, Refusal>,
    ) -> Option<T> {
        self.demand(fields, key);
        self.optional(fields, key, read)
    }

    pub(crate) fn demand(&mut self, fields: Fields<'_>, key: &str) {
        let is_missing = fields.object.get(key).is_none_or(Value::is_null);
        if is_missing && self.rules.kind == ConfKind::Bundle && !self.rules.allow_missing {
            let example = EXAMPLES.iter().find(|(known, _)| *known == key);
            let mut missing = Diagnostic::error(fields.span, format!("{key} is missing"));
            if let Some((_, example)) = example {
                missing = missing.help(format!("add {example}"));
            }
            self.report(missing);
        }
    }

    /// Returns the value or reports the error.
    pub(crate) fn kept<T>(&mut self, result: Result<T, Refusal>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(refusal) => {
                self.report(*refusal);
                None
            }
        }
    }

    /// Sorts all reports in the order of the text.
    pub(crate) fn finish(mut self, descriptor: Option<Descriptor>) -> Reading {
        let mut found = std::mem::take(&mut self.found);
        found.sort_by_key(|it| (self.is_overlay(it.span()), it.span().start()));
        let surplus = |count: usize| count.saturating_sub(DIAGNOSTICS_MAX);
        let surplus = surplus(self.errors) + surplus(self.warnings);
        if surplus > 0 {
            let message = format!("{surplus} more problems are not shown");
            found.push(Diagnostic::warning(&Span::default(), message));
        }
        let has_errors = self.errors > 0;
        Reading { descriptor: descriptor.filter(|_| !has_errors), diagnostics: found }
    }
}

pub(crate) fn refusal(error: conduct_hocon::HoconError) -> Refusal {
    Box::new(error.into())
}

/// Parses a text value.
pub(crate) fn text<T>(value: &Value) -> Result<T, Refusal>
where
    T: FromStr,
    T::Err: Error,
{
    let text = value.as_str().map_err(refusal)?;
    parsed(value, text)
}

/// Parses `text`. An error is reported at the place of `value`.
pub(crate) fn parsed<T>(value: &Value, text: &str) -> Result<T, Refusal>
where
    T: FromStr,
    T::Err: Error,
{
    text.parse().map_err(|error: T::Err| wrong(value, &error))
}

/// An error at the place of `value`, with all causes.
pub(crate) fn wrong(value: &Value, error: &dyn Error) -> Refusal {
    let mut message = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        message.push_str(&format!(": {cause}"));
        source = cause.source();
    }
    Box::new(Diagnostic::error(value.span(), message))
}

/// Parses one of a few words, and suggests the most similar one.
pub(crate) fn choice<T>(key: &str, words: &[&str], value: &Value) -> Result<T, Refusal>
where
    T: FromStr,
    T::Err: Error,
{
    let word = value.as_str().map_err(refusal)?;
    word.parse().map_err(|error| {
        let refused = Diagnostic::error(value.span(), format!("{key} {error}"));
        match nearest_name(word, words.iter().copied()) {
            Some(near) => Box::new(refused.help(format!("did you mean {near}?"))),
            None => Box::new(refused),
        }
    })
}

/// A text for people, without control characters.
pub(crate) fn prose(value: &Value) -> Result<String, Refusal> {
    const CHARS_MAX: usize = 4096;
    let text = value.as_str().map_err(refusal)?;
    let refused = |message: String| Box::new(Diagnostic::error(value.span(), message));
    let count = text.chars().count();
    if count > CHARS_MAX {
        return Err(refused(format!(
            "description has at most {CHARS_MAX} characters, this has {count}"
        )));
    }
    match text.chars().find(|c| c.is_control() && !"\n\t".contains(*c)) {
        Some(control) => Err(refused(format!("description cannot hold {control:?}"))),
        None => Ok(text.to_owned()),
    }
}

/// Reads a list.
pub(crate) fn items<'v>(
    reader: &mut Reader<'_>,
    key: &str,
    value: &'v Value,
) -> Option<Vec<&'v Value>> {
    reader.kept(value.as_list().map_err(|error| refusal(error.named(key))))
}

/// Parses a list of texts. Reports the first wrong one.
pub(crate) fn list<T>(key: &str, value: &Value) -> Result<Vec<T>, Refusal>
where
    T: FromStr,
    T::Err: Error,
{
    if let Kind::String(text) = value.kind() {
        let message = format!("{key} must be a list of words, found a string");
        let refused = Diagnostic::error(value.span(), message);
        return Err(Box::new(refused.help(format!("write {}", as_list(text)))));
    }
    let items = value.as_list().map_err(refusal)?;
    items.into_iter().map(text).collect()
}

/// Writes a line of words as a list, for a suggestion.
fn as_list(line: &str) -> String {
    const WORDS_SHOWN_MAX: usize = 8;
    let mut words: Vec<String> =
        line.split_whitespace().take(WORDS_SHOWN_MAX).map(|word| format!("{word:?}")).collect();
    if line.split_whitespace().nth(WORDS_SHOWN_MAX).is_some() {
        words.push("…".to_owned());
    }
    format!("[{}]", words.join(", "))
}

pub(crate) fn words(key: &str, value: &Value) -> Result<Vec<Word>, Refusal> {
    const WORDS_MAX: usize = 1024;
    let words: Vec<Word> = list(key, value)?;
    if words.len() > WORDS_MAX {
        let message = format!("{key} has at most {WORDS_MAX} words, this has {}", words.len());
        return Err(Box::new(Diagnostic::error(value.span(), message)));
    }
    Ok(words)
}

/// Thousandths of a processor, rounded up.
pub(crate) fn cpu_millis(value: &Value) -> Result<u64, Refusal> {
    const CPU_MILLIS_MAX: u64 = 1_000_000;
    let millis = value.as_decimal().map_err(refusal)?.times_rounded_up(1000);
    let bounded = millis.filter(|millis| *millis <= CPU_MILLIS_MAX);
    bounded.ok_or_else(|| refusal(value.not("a number from 0 to 1000")))
}

pub(crate) fn bytes(value: &Value) -> Result<u64, Refusal> {
    const BYTES_MAX: u64 = 1 << 50;
    let bytes = value.as_bytes().map_err(refusal)?;
    if bytes > BYTES_MAX { Err(refusal(value.not("at most 1 PiB"))) } else { Ok(bytes) }
}

pub(crate) fn count(max: u32, value: &Value) -> Result<NonZeroU32, Refusal> {
    let number = value.as_whole(1..=i64::from(max)).map_err(refusal)?;
    let count = u32::try_from(number).ok().and_then(NonZeroU32::new);
    count.ok_or_else(|| refusal(value.not("a whole number from 1")))
}

/// A duration with its unit. A number without unit would mean milliseconds, which hardly anybody
/// expects.
pub(crate) fn duration(
    least: Duration,
    most: Duration,
    value: &Value,
) -> Result<Duration, Refusal> {
    let millis = value.as_duration_ms().map_err(refusal)?;
    let duration = Duration::millis(millis);
    if let Kind::Number(number) = value.kind() {
        let help = format!("write {number} s or {number} ms");
        return Err(Box::new(
            Diagnostic::from(value.not("a duration with its unit such as 10 s")).help(help),
        ));
    }
    if duration < least || duration > most {
        return Err(refusal(value.not(format!("a duration from {least} to {most}"))));
    }
    Ok(duration)
}

/// Annotations can contain any value.
pub(crate) fn annotations(value: &Value) -> Result<Annotations, Refusal> {
    let object = value.as_object().map_err(refusal)?;
    let named = object.entries().map(|entry| (entry.key.to_owned(), annotation(entry.value)));
    Ok(named.collect())
}

/// Recursive; the parser limits the depth.
fn annotation(value: &Value) -> Annotation {
    match value.kind() {
        Kind::Null => Annotation::Null,
        Kind::Bool(value) => Annotation::Bool(*value),
        Kind::Number(text) => Annotation::Number(text.clone()),
        Kind::String(text) => Annotation::Text(text.clone()),
        Kind::List(items) => Annotation::List(items.iter().map(annotation).collect()),
        Kind::Object(object) => Annotation::Map(
            object.entries().map(|entry| (entry.key.to_owned(), annotation(entry.value))).collect(),
        ),
    }
}

/// Parses the key of a field.
pub(crate) fn name<T>(reader: &mut Reader<'_>, entry: Entry<'_>) -> Option<T>
where
    T: FromStr,
    T::Err: Error,
{
    let key = Value::string(entry.key).with_span(entry.key_span);
    reader.kept(parsed(&key, entry.key))
}

/// Compares by identity, because both texts can have the same name.
pub(crate) fn is_same(source: &Source, overlay: Option<&Source>) -> bool {
    overlay.is_some_and(|overlay| std::ptr::eq(source, overlay))
}

/// A key with an old spelling that some tools still write.
pub(crate) struct Alias {
    pub(crate) key: &'static str,
    pub(crate) old: &'static str,
}

pub(crate) const TOP_ALIASES: &[Alias] = &[
    Alias { key: "compatibility-version", old: "compatibilityVersion" },
    Alias { key: "disk-space", old: "diskSpace" },
    Alias { key: "nr-of-cpus", old: "nrOfCpus" },
    Alias { key: "system-version", old: "systemVersion" },
];

pub(crate) const ENDPOINT_ALIASES: &[Alias] = &[Alias { key: "bind-protocol", old: "protocol" }];

pub(crate) const TOP: &[&str] = &[
    "annotations",
    "apart-from",
    "apart-group",
    "compatibility-version",
    "components",
    "constraints",
    "cpu-limit",
    "disk-limit",
    "disk-space",
    "environment",
    "exclusive",
    "global",
    "hostnames",
    "max-per-node",
    "memory",
    "memory-limit",
    "name",
    "network",
    "networking",
    "nr-of-cpus",
    "numbered",
    "on-quarantine",
    "remote-volumes",
    "restart",
    "roles",
    "secrets",
    "spread",
    "start-timeout",
    "stop-grace",
    "system",
    "system-version",
    "tags",
    "version",
];

pub(crate) const COMPONENT: &[&str] = &[
    "container",
    "description",
    "endpoints",
    "environment",
    "file-system-type",
    "health",
    "liveness",
    "start-command",
    "stop-signal",
    "volumes",
];

/// Keys that every component has in the text for clients.
pub(crate) const COMPONENT_SERVED: &[&str] =
    &["description", "file-system-type", "start-command", "endpoints"];

pub const SECRET_KEYS: &[&str] = &["env", "file", "on-change", "signal"];

pub(crate) const LIVENESS: &[&str] = &["failures", "interval", "timeout"];

pub(crate) const ENDPOINT: &[&str] =
    &["acls", "bind-port", "bind-protocol", "service-name", "services"];

pub(crate) const ACL: &[&str] = &["http", "tcp", "udp"];
pub(crate) const REQUESTS: &[&str] = &["requests"];
pub(crate) const HTTP_RULE: &[&str] = &[
    "allow",
    "basic-auth",
    "compress",
    "error-page",
    "headers",
    "host",
    "hsts",
    "https",
    "max-body",
    "method",
    "path",
    "path-beg",
    "path-regex",
    "protocol",
    "redirect",
    "request-headers",
    "rewrite",
    "sticky",
    "timeout",
];

/// Examples for missing keys.
pub(crate) const EXAMPLES: &[(&str, &str)] = &[
    ("bind-port", "bind-port = 0"),
    ("bind-protocol", "bind-protocol = http"),
    ("compatibility-version", "compatibility-version = \"1\""),
    ("components", "components { … }"),
    ("description", "description = \"\""),
    ("disk-space", "disk-space = 200 MiB"),
    ("file-system-type", "file-system-type = universal"),
    ("memory", "memory = 384 MiB"),
    ("name", "name = shop"),
    ("nr-of-cpus", "nr-of-cpus = 0.1"),
    ("path", "path = \"/var/lib/data\""),
    ("protocol", "protocol = udp"),
    ("published", "published = 53"),
    ("roles", "roles = [web]"),
    ("start-command", "start-command = [\"bin/shop\"]"),
    ("system", "system = shop"),
    ("system-version", "system-version = \"1\""),
    ("version", "version = \"1\""),
];
