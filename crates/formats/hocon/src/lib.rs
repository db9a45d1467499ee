//! Parses HOCON. Every value remembers the line and column that it was written at.
//!
//! A [`Source`] is parsed into a [`Document`], whose substitutions are still open. Documents are
//! laid over each other (defaults, a file, the command line) and resolved once into a [`Value`].
//! Since every value knows its place in the text, a wrong value can be reported as a [`Diagnostic`]
//! that shows the line.
//!
//! The language is HOCON without three things: `include`, environment variables and access to
//! files. The text may come from strangers: [`Limits`] bound its size, its depth and the size of
//! its substitutions, and parsing has no side effects.
//!
//! ```
//! let conf = conduct_hocon::parse("system = shop, memory = 384 MiB, roles = [web]")?;
//! assert_eq!(conf.at("system").unwrap().as_str()?, "shop");
//! assert_eq!(conf.at("memory").unwrap().as_bytes()?, 402_653_184);
//! assert_eq!(conf.at("roles").unwrap().span().start().column, 42);
//! # Ok::<(), conduct_hocon::HoconError>(())
//! ```

#[doc(hidden)]
pub mod fuzz;
mod limits;
mod parser;
mod print;
mod resolve;
mod source;
mod suggest;
mod syntax;
mod units;
mod value;

use std::sync::Arc;

use syntax::Stack;

pub use limits::Limits;
pub use source::{Diagnostic, HoconError, Position, Severity, Source, Span};
pub use suggest::nearest_name;
pub use units::Decimal;
pub use value::{Entry, Kind, Object, Path, Value};

/// Parses and resolves one text within the default [`Limits`].
pub fn parse(text: &str) -> Result<Value, HoconError> {
    parse_named("input", text)
}

/// Like [`parse`]; `name` stands for the text in messages, for example the name of its file.
pub fn parse_named(name: &str, text: &str) -> Result<Value, HoconError> {
    let limits = Limits::default();
    limits.check_size(name, text.len())?;
    Document::parse(&Source::new(name, text), &limits)?.resolve(&limits)
}

/// One or more parsed texts whose substitutions are still open.
///
/// Lay specific settings over general ones and resolve the result once. A substitution in the
/// defaults then sees what the command line has set.
#[derive(Clone, Debug)]
pub struct Document {
    root: Stack,
}

impl Document {
    pub fn parse(source: &Arc<Source>, limits: &Limits) -> Result<Document, HoconError> {
        Ok(Document { root: parser::parse_document(source, limits)? })
    }

    /// Parses one setting, `path=value`, as given on a command line.
    ///
    /// A value that begins with `[`, `{` or `"` is HOCON. Any other is taken literally, so that
    /// addresses need no quotes: `proxy.url=http://10.0.0.1:9000`. Numbers, `true`, `false` and
    /// `null` keep their type; a missing value is the empty string.
    pub fn setting(name: &str, text: &str) -> Result<Document, HoconError> {
        let limits = Limits::default();
        limits.check_size(name, text.len())?;
        Ok(Document { root: parser::parse_setting(&Source::new(name, text), &limits)? })
    }

    /// Lays `over` over this document, as if its text followed.
    #[must_use]
    pub fn overlay(mut self, over: Document) -> Document {
        for definition in over.root.definitions {
            self.root.push(definition);
        }
        self
    }

    /// Replaces all substitutions by their values.
    pub fn resolve(mut self, limits: &Limits) -> Result<Value, HoconError> {
        resolve::resolve(&mut self.root, limits)
    }
}
