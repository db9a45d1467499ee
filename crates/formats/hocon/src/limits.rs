//! Limits on the size of a text and on the work that it causes.

use crate::source::{HoconError, Source, Span};
use crate::value::{Kind, Value};

/// Limits on a text and on the value that it expands to.
///
/// The defaults are far above what a `bundle.conf` needs and keep a hostile text to milliseconds of
/// work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Length of the text.
    pub input_bytes_max: usize,
    /// Nesting of objects, lists and the parts of dotted keys. Values above [`Limits::DEPTH_MAX`]
    /// have no effect.
    pub depth_max: usize,
    /// Values in the result and in its intermediate values. Twice as many steps may be taken to
    /// find them.
    pub values_max: usize,
    /// Total length of all strings and keys in the result.
    pub text_bytes_max: usize,
}

impl Limits {
    /// The upper bound of `depth_max`. Values are read and written recursively, and the call stack
    /// is limited.
    pub const DEPTH_MAX: usize = 100;

    /// The same limits for a text of up to `bytes`, with enough values for any such text without
    /// substitutions.
    #[must_use]
    pub fn with_input_bytes(self, bytes: usize) -> Limits {
        Limits {
            input_bytes_max: bytes,
            values_max: self.values_max.max(bytes),
            text_bytes_max: self.text_bytes_max.max(bytes),
            ..self
        }
    }

    pub(crate) fn depth(&self) -> usize {
        self.depth_max.min(Limits::DEPTH_MAX)
    }

    /// Refuses a text by its length before anything is copied.
    pub(crate) fn check_size(&self, name: &str, bytes: usize) -> Result<(), HoconError> {
        if bytes <= self.input_bytes_max {
            return Ok(());
        }
        Err(HoconError::limit(
            &Span::start_of(&Source::new(name, "")),
            format!("at most {} bytes of text", self.input_bytes_max),
            format!("{bytes} bytes"),
        ))
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            input_bytes_max: 64 * 1024,
            depth_max: 64,
            values_max: 50_000,
            text_bytes_max: 1024 * 1024,
        }
    }
}

/// The size of a value.
#[derive(Clone, Copy, Default)]
pub(crate) struct Weight {
    values: usize,
    text_bytes: usize,
    /// Levels of nesting, itself included; 0 for a value that cannot contain others.
    pub(crate) depth: usize,
}

impl Weight {
    pub(crate) fn value() -> Weight {
        Weight { values: 1, ..Weight::default() }
    }

    pub(crate) fn text(text: &str) -> Weight {
        Weight { text_bytes: text.len(), ..Weight::default() }
    }

    /// A field counts as two items, because it takes more work.
    pub(crate) fn key(key: &str) -> Weight {
        Weight::value().plus(&Weight::text(key))
    }

    pub(crate) fn of(value: &Value) -> Weight {
        match &value.kind {
            Kind::Null | Kind::Bool(_) => Weight::value(),
            Kind::Number(text) | Kind::String(text) => Weight::value().plus(&Weight::text(text)),
            Kind::List(items) => {
                items.iter().fold(Weight::container(), |sum, item| sum.around(&Weight::of(item)))
            }
            Kind::Object(object) => object.entries().fold(Weight::container(), |sum, entry| {
                sum.plus(&Weight::key(entry.key)).around(&Weight::of(entry.value))
            }),
        }
    }

    fn container() -> Weight {
        Weight { values: 1, text_bytes: 0, depth: 1 }
    }

    fn plus(self, other: &Weight) -> Weight {
        Weight {
            values: self.values + other.values,
            text_bytes: self.text_bytes + other.text_bytes,
            depth: self.depth,
        }
    }

    fn around(self, inner: &Weight) -> Weight {
        Weight { depth: self.depth.max(inner.depth + 1), ..self.plus(inner) }
    }
}

/// A plain value in a list takes two steps: one for the item, one for its definition.
const STEPS_PER_VALUE: usize = 2;

/// The values, bytes and steps that are left. Each copy counts, also copies that are thrown away,
/// and so does each search step. So the same numbers limit time and memory.
pub(crate) struct Budget {
    limits: Limits,
    values: usize,
    text_bytes: usize,
    steps: usize,
}

impl Budget {
    pub(crate) fn new(limits: &Limits) -> Budget {
        Budget {
            limits: *limits,
            values: limits.values_max,
            text_bytes: limits.text_bytes_max,
            steps: limits.values_max.saturating_mul(STEPS_PER_VALUE),
        }
    }

    pub(crate) fn spend(&mut self, weight: &Weight, at: &Span) -> Result<(), HoconError> {
        take(&mut self.values, weight.values, self.limits.values_max, "values", at)?;
        take(&mut self.text_bytes, weight.text_bytes, self.limits.text_bytes_max, "bytes", at)
    }

    /// Counts steps of a search, whether it finds a value or not.
    pub(crate) fn count_steps(&mut self, steps: usize, at: &Span) -> Result<(), HoconError> {
        take(&mut self.steps, steps, self.limits.values_max, "looks at other values", at)
    }
}

fn take(
    left: &mut usize,
    amount: usize,
    max: usize,
    what: &str,
    at: &Span,
) -> Result<(), HoconError> {
    match left.checked_sub(amount) {
        Some(rest) => {
            *left = rest;
            Ok(())
        }
        None => Err(HoconError::limit(at, format!("at most {max} {what} by substitution"), "more")),
    }
}
