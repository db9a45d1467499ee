//! Texts, places in them, and messages about these places.

use std::fmt;
use std::sync::Arc;

/// A text and its name in messages. All values from the text share it.
pub struct Source {
    name: String,
    text: String,
}

/// A place in a text, in characters. Lines and columns start at 1; both are 0 for a value without a
/// text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Position {
    pub line: u32,
    pub column: u32,
}

/// The start and end of something in a text. Empty for values that a program has built.
#[derive(Clone, Default)]
pub struct Span {
    source: Option<Arc<Source>>,
    start: Position,
    end: Position,
}

impl Source {
    pub fn new(name: impl Into<String>, text: impl Into<String>) -> Arc<Source> {
        Arc::new(Source { name: name.into(), text: text.into() })
    }

    /// Refuses bytes that are not UTF-8.
    pub fn from_bytes(name: impl Into<String>, bytes: &[u8]) -> Result<Arc<Source>, HoconError> {
        match std::str::from_utf8(bytes) {
            Ok(text) => Ok(Source::new(name, text)),
            Err(wrong) => {
                let readable = String::from_utf8_lossy(&bytes[..wrong.valid_up_to()]);
                let position = Position::after(&readable);
                let found = format!("the byte 0x{:02x}", bytes[wrong.valid_up_to()]);
                let source = Source::new(name, readable);
                let span = Span::new(&source, position, position);
                Err(HoconError::malformed(&span, "text in UTF-8", found))
            }
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// One line without its end. Lines start at 1.
    pub fn line(&self, number: u32) -> Option<&str> {
        let index = usize::try_from(number).ok()?.checked_sub(1)?;
        let line = self.text.split('\n').nth(index)?;
        Some(line.strip_suffix('\r').unwrap_or(line))
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Source({:?}, {} bytes)", self.name, self.text.len())
    }
}

impl Position {
    /// The position of the first character.
    pub const START: Position = Position { line: 1, column: 1 };

    /// The position after `text`.
    fn after(text: &str) -> Position {
        text.chars().fold(Position::START, Position::past)
    }

    /// The position after the character `c`.
    pub(crate) fn past(self, c: char) -> Position {
        if c == '\n' {
            Position { line: self.line.saturating_add(1), column: 1 }
        } else {
            Position { line: self.line, column: self.column.saturating_add(1) }
        }
    }
}

impl Span {
    pub fn new(source: &Arc<Source>, start: Position, end: Position) -> Span {
        Span { source: Some(Arc::clone(source)), start, end }
    }

    pub(crate) fn start_of(source: &Arc<Source>) -> Span {
        Span::new(source, Position::START, Position::START)
    }

    /// None for values that a program has built.
    pub fn source(&self) -> Option<&Source> {
        self.source.as_deref()
    }

    pub fn start(&self) -> Position {
        self.start
    }

    /// The position after the last character.
    pub fn end(&self) -> Position {
        self.end
    }
}

/// `name:line:column`, or `(no text)`.
impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.source {
            Some(source) => write!(f, "{}:{}:{}", source.name, self.start.line, self.start.column),
            None => f.write_str("(no text)"),
        }
    }
}

impl fmt::Debug for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    Error,
    /// The text can be used, but is probably a mistake.
    Warning,
}

/// A message about a place in a text.
///
/// `Display` is one line, `name:12:14: message`. [`Diagnostic::render`] adds the lines of the text
/// with a mark below.
#[derive(Clone, Debug)]
pub struct Diagnostic {
    severity: Severity,
    span: Span,
    message: String,
    expected: Option<String>,
    found: Option<String>,
    help: Option<String>,
}

/// Longer lines are shortened around the mark.
const LINE_CHARS_MAX: usize = 120;
/// Visible characters before the mark in a shortened line.
const LINE_LEAD_CHARS: usize = 60;

impl Diagnostic {
    pub fn error(span: &Span, message: impl Into<String>) -> Diagnostic {
        Diagnostic::new(Severity::Error, span, message.into())
    }

    pub fn warning(span: &Span, message: impl Into<String>) -> Diagnostic {
        Diagnostic::new(Severity::Warning, span, message.into())
    }

    fn new(severity: Severity, span: &Span, message: String) -> Diagnostic {
        let span = span.clone();
        Diagnostic { severity, span, message, expected: None, found: None, help: None }
    }

    /// "expected …, found …".
    pub(crate) fn mismatch(span: &Span, expected: String, found: String) -> Diagnostic {
        let message = format!("expected {expected}, found {found}");
        let mut diagnostic = Diagnostic::new(Severity::Error, span, message);
        diagnostic.expected = Some(expected);
        diagnostic.found = Some(found);
        diagnostic
    }

    /// Adds how to fix the problem; shown beside the mark.
    #[must_use]
    pub fn help(mut self, help: impl Into<String>) -> Diagnostic {
        self.help = Some(help.into());
        self
    }

    /// Changes "expected …, found …" to "`name` must be …, found …". Other messages stay as they
    /// are.
    #[must_use]
    pub fn named(mut self, name: &str) -> Diagnostic {
        if let (Some(expected), Some(found)) = (&self.expected, &self.found) {
            self.message = format!("{name} must be {expected}, found {found}");
        }
        self
    }

    pub fn severity(&self) -> Severity {
        self.severity
    }

    pub fn span(&self) -> &Span {
        &self.span
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    pub fn help_text(&self) -> Option<&str> {
        self.help.as_deref()
    }

    /// The message with its severity, the line before, the line, and a mark under the place. Ends
    /// without a newline. Control characters are replaced, so no text can move the cursor of a
    /// terminal.
    pub fn render(&self) -> String {
        let word = match self.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
        };
        let mut shown = format!("{word}: {self}");
        match self.span.source() {
            Some(source) if source.line(self.span.start().line).is_some_and(|l| !l.is_empty()) => {
                self.render_lines(source, &mut shown);
            }
            _ => {
                if let Some(help) = &self.help {
                    shown.push_str("\n  ");
                    shown.push_str(&harmless(help));
                }
            }
        }
        shown
    }

    fn render_lines(&self, source: &Source, shown: &mut String) {
        let start = self.span.start();
        let line = source.line(start.line).unwrap_or_default();
        let column = to_index(start.column);
        let length = line.chars().count();
        let skipped =
            if length > LINE_CHARS_MAX { column.saturating_sub(LINE_LEAD_CHARS) } else { 0 };

        if skipped == 0 && start.line > 1 {
            let before = source.line(start.line - 1).unwrap_or_default();
            shown.push_str(&format!("\n{:>5} | {}", start.line - 1, excerpt(before, 0)));
        }
        shown.push_str(&format!("\n{:>5} | {}", start.line, excerpt(line, skipped)));

        let end = if self.span.end().line == start.line {
            to_index(self.span.end().column)
        } else {
            length
        };
        let visible_end = end.min(skipped + LINE_CHARS_MAX);
        let width = visible_end.saturating_sub(column).max(1);
        let lead = column - skipped + usize::from(skipped > 0);
        shown.push_str(&format!("\n      | {:lead$}{:^<width$}", "", ""));
        if let Some(help) = &self.help {
            shown.push(' ');
            shown.push_str(&harmless(help));
        }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.span.source().is_some() {
            write!(f, "{}: ", self.span)?;
        }
        f.write_str(&harmless(&self.message))
    }
}

fn to_index(column: u32) -> usize {
    usize::try_from(column).map_or(usize::MAX, |column| column.saturating_sub(1))
}

/// Up to [`LINE_CHARS_MAX`] characters of a line, each one column wide.
fn excerpt(line: &str, skipped: usize) -> String {
    let mut rest = line.chars().skip(skipped);
    let mut shown = String::new();
    if skipped > 0 {
        shown.push('…');
    }
    shown.extend(rest.by_ref().take(LINE_CHARS_MAX).map(printable));
    if rest.next().is_some() {
        shown.push('…');
    }
    shown
}

fn harmless(text: &str) -> String {
    text.chars().map(printable).collect()
}

/// Keeps escape sequences and line breaks of untrusted text away from terminals and logs.
fn printable(c: char) -> char {
    match c {
        '\t' => ' ',
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => '\u{fffd}',
        c if c.is_control() => '\u{fffd}',
        c => c,
    }
}

/// Why a text cannot be used. Each variant carries the place, the expected and the found text.
#[derive(Debug, Clone, thiserror::Error)]
pub enum HoconError {
    /// The text is not HOCON.
    #[error("{0}")]
    Malformed(Box<Diagnostic>),
    /// The text, or the value that it expands to, is too large or too deep.
    #[error("{0}")]
    TooLarge(Box<Diagnostic>),
    /// A substitution refers to an undefined value or depends on itself.
    #[error("{0}")]
    Unresolved(Box<Diagnostic>),
    /// A value has another type than the caller needs.
    #[error("{0}")]
    WrongType(Box<Diagnostic>),
}

impl HoconError {
    pub(crate) fn malformed(
        span: &Span,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) -> HoconError {
        let diagnostic = Diagnostic::mismatch(span, expected.into(), found.into());
        HoconError::Malformed(Box::new(diagnostic))
    }

    pub(crate) fn limit(
        span: &Span,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) -> HoconError {
        let diagnostic = Diagnostic::mismatch(span, expected.into(), found.into());
        HoconError::TooLarge(Box::new(diagnostic))
    }

    pub(crate) fn unresolved(span: &Span, message: String) -> HoconError {
        HoconError::Unresolved(Box::new(Diagnostic::error(span, message)))
    }

    pub(crate) fn wrong_type(
        span: &Span,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) -> HoconError {
        let diagnostic = Diagnostic::mismatch(span, expected.into(), found.into());
        HoconError::WrongType(Box::new(diagnostic))
    }

    pub fn diagnostic(&self) -> &Diagnostic {
        match self {
            HoconError::Malformed(diagnostic)
            | HoconError::TooLarge(diagnostic)
            | HoconError::Unresolved(diagnostic)
            | HoconError::WrongType(diagnostic) => diagnostic,
        }
    }

    fn map(self, change: impl FnOnce(Diagnostic) -> Diagnostic) -> HoconError {
        match self {
            HoconError::Malformed(it) => HoconError::Malformed(Box::new(change(*it))),
            HoconError::TooLarge(it) => HoconError::TooLarge(Box::new(change(*it))),
            HoconError::Unresolved(it) => HoconError::Unresolved(Box::new(change(*it))),
            HoconError::WrongType(it) => HoconError::WrongType(Box::new(change(*it))),
        }
    }

    /// Names the key in the message: "`name` must be a list, found a string".
    #[must_use]
    pub fn named(self, name: &str) -> HoconError {
        self.map(|diagnostic| diagnostic.named(name))
    }

    /// Adds how to fix the problem.
    #[must_use]
    pub fn help(self, help: impl Into<String>) -> HoconError {
        self.map(|diagnostic| diagnostic.help(help))
    }

    pub fn position(&self) -> Position {
        self.diagnostic().span().start()
    }

    /// See [`Diagnostic::render`].
    pub fn render(&self) -> String {
        self.diagnostic().render()
    }
}

impl From<HoconError> for Diagnostic {
    fn from(error: HoconError) -> Diagnostic {
        error.diagnostic().clone()
    }
}
