//! Parses text into the syntax tree of [`crate::syntax`].

use std::str::FromStr;
use std::sync::Arc;

use crate::HoconError;
use crate::limits::Limits;
use crate::source::{Position, Source, Span};
use crate::syntax::{
    Definition, Expression, Fields, Items, Piece, Role, Stack, Substitution, Target,
};
use crate::units::{is_json_number, json_number_len};
use crate::value::{Kind, Path, Value, quoted_in_part};

pub(crate) struct Parser<'a> {
    cursor: Cursor<'a>,
    depth: usize,
    depth_max: usize,
    /// The path to the value that is being parsed. None inside a list, since paths cannot lead
    /// there.
    trail: Option<Vec<Arc<str>>>,
}

/// Parses a whole text: an object with or without braces, or a list.
pub(crate) fn parse_document(source: &Arc<Source>, limits: &Limits) -> Result<Stack, HoconError> {
    limits.check_size(source.name(), source.text().len())?;
    let mut parser = Parser::new(source, limits);
    parser.cursor.skip_blank();
    let start = parser.cursor.at();
    let root = match parser.cursor.peek() {
        Some('{') => Definition::Fields(parser.object()?),
        Some('[') => Definition::List(parser.list()?),
        _ => {
            let mut fields = Fields::at(parser.cursor.span_from(start));
            parser.fields(&mut fields, None)?;
            Definition::Fields(fields)
        }
    };
    parser.cursor.skip_blank();
    match parser.cursor.peek() {
        None => Ok(Stack::of(root)),
        Some(_) => Err(parser.cursor.unexpected("the end of the text after the outermost value")),
    }
}

/// Parses `path = value`. The value is literal text unless it begins like a list, an object or a
/// quoted string.
pub(crate) fn parse_setting(source: &Arc<Source>, limits: &Limits) -> Result<Stack, HoconError> {
    limits.check_size(source.name(), source.text().len())?;
    let mut parser = Parser::new(source, limits);
    let start = parser.cursor.at();
    let path = parser.key()?;
    let mut fields = Fields::at(parser.cursor.span_from(start));
    let key_span = parser.cursor.span_from(start);
    parser.cursor.skip_spaces();
    if !parser.cursor.eat("=") {
        return Err(parser.cursor.unexpected("\"=\" after the path"));
    }
    parser.cursor.skip_spaces();
    parser.descend(path.len() - 1)?;
    let definitions = match parser.cursor.peek() {
        Some('[' | '{' | '"') => {
            let definitions = parser.value("a value")?;
            parser.cursor.skip_blank();
            match parser.cursor.peek() {
                None => definitions,
                Some(_) => return Err(parser.cursor.unexpected("the end of the setting")),
            }
        }
        _ => vec![parser.literal()],
    };
    fields.put(&path, &key_span, definitions);
    Ok(Stack::of(Definition::Fields(fields)))
}

impl<'a> Parser<'a> {
    fn new(source: &'a Arc<Source>, limits: &Limits) -> Parser<'a> {
        Parser {
            cursor: Cursor::new(source),
            depth: 1,
            depth_max: limits.depth(),
            trail: Some(Vec::new()),
        }
    }

    fn descend(&mut self, levels: usize) -> Result<(), HoconError> {
        self.depth += levels;
        if self.depth <= self.depth_max {
            return Ok(());
        }
        let expected = format!("at most {} values inside each other", self.depth_max);
        Err(HoconError::limit(&self.cursor.span_here(), expected, "one more"))
    }

    fn ascend(&mut self, levels: usize) {
        self.depth -= levels;
    }

    /// Parses an object; the cursor is at its brace.
    fn object(&mut self) -> Result<Fields, HoconError> {
        let start = self.cursor.at();
        self.cursor.bump();
        let mut fields = Fields::at(self.cursor.span_from(start));
        self.fields(&mut fields, Some(start))?;
        Ok(fields)
    }

    /// Parses fields up to the brace that closes the object from `opened`, or up to the end of the
    /// text.
    fn fields(&mut self, fields: &mut Fields, opened: Option<Position>) -> Result<(), HoconError> {
        loop {
            self.cursor.skip_blank();
            match (self.cursor.peek(), opened) {
                (Some('}'), Some(_)) => {
                    self.cursor.bump();
                    return Ok(());
                }
                (None, None) => return Ok(()),
                (None, Some(opened)) => return Err(self.unclosed("\"}\"", opened)),
                (Some('}'), None) => {
                    let error = self.cursor.unexpected("a key or the end of the text");
                    return Err(error.help("no object is open here"));
                }
                (Some(_), _) => self.field(fields)?,
            }
            let line_ended = self.cursor.skip_blank();
            let at_end = matches!(self.cursor.peek(), None | Some('}'));
            if !self.cursor.eat(",") && !line_ended && !at_end {
                return Err(self.cursor.unexpected("a comma or a new line before the next key"));
            }
        }
    }

    fn unclosed(&self, closing: &str, opened: Position) -> HoconError {
        let expected = format!("{closing} to close what was opened in line {}", opened.line);
        self.cursor.unexpected(expected)
    }

    fn field(&mut self, fields: &mut Fields) -> Result<(), HoconError> {
        let start = self.cursor.at();
        let path = self.key()?;
        let key_span = self.cursor.span_from(start);
        let after_key = self.cursor.clone();
        let line_ended = self.cursor.skip_blank();
        let append = self.cursor.eat("+=");
        let separated = append || self.cursor.eat("=") || self.cursor.eat(":");
        if !separated && self.cursor.peek() != Some('{') {
            let at = if line_ended { after_key } else { self.cursor.clone() };
            let key = Path::new(path);
            let error =
                at.unexpected(format!("\"=\", \":\", \"+=\" or \"{{\" after the key {key}"));
            return Err(error);
        }
        self.cursor.skip_blank();

        let inner = path.len() - 1;
        self.descend(inner)?;
        if let Some(trail) = &mut self.trail {
            trail.extend(path.iter().cloned());
        }
        let mut definitions = self.value("a value")?;
        if append {
            definitions = vec![self.append(definitions, start)];
        }
        if let Some(trail) = &mut self.trail {
            trail.truncate(trail.len() - path.len());
        }
        self.ascend(inner);
        fields.put(&path, &key_span, definitions);
        Ok(())
    }

    /// Parses the path before a separator.
    fn key(&mut self) -> Result<Vec<Arc<str>>, HoconError> {
        let mut ahead = self.cursor.clone();
        if at_word(&ahead) {
            let start = ahead.at();
            if read_word(&mut ahead) == "include" {
                let span = ahead.span_from(start);
                let error =
                    HoconError::malformed(&span, "a key", "an include, which is not supported");
                return Err(error.help(
                    "nothing but this text is read, so write here what it would include \
                     (a key of that name is written \"include\")",
                ));
            }
        }
        read_path(&mut self.cursor, "a key")
    }

    /// Parses a list; the cursor is at its bracket.
    fn list(&mut self) -> Result<Items, HoconError> {
        let start = self.cursor.at();
        self.cursor.bump();
        let trail = self.trail.take();
        let mut stacks = Vec::new();
        loop {
            self.cursor.skip_blank();
            match self.cursor.peek() {
                Some(']') => {
                    self.cursor.bump();
                    break;
                }
                None => return Err(self.unclosed("\"]\"", start)),
                Some(_) => {
                    let definitions = self.value("an item or \"]\"")?;
                    stacks.push(Stack { id: 0, definitions });
                }
            }
            let line_ended = self.cursor.skip_blank();
            let at_end = matches!(self.cursor.peek(), None | Some(']'));
            if !self.cursor.eat(",") && !line_ended && !at_end {
                return Err(self.cursor.unexpected("a comma, a new line or \"]\" after an item"));
            }
        }
        self.trail = trail;
        Ok(Items { span: self.cursor.span_from(start), stacks })
    }
}

impl<'a> Parser<'a> {
    /// Translates `+=`: the earlier value, if any, followed by one more item.
    fn append(&mut self, definitions: Vec<Definition>, start: Position) -> Definition {
        let span = self.cursor.span_from(start);
        let target = match &self.trail {
            Some(trail) => Target::Path(Path::new(trail.clone())),
            None => Target::Below,
        };
        let substitution = Substitution { span: span.clone(), target, optional: true };
        let items = Items { span: span.clone(), stacks: vec![Stack { id: 0, definitions }] };
        let pieces = vec![Piece::Substitution(substitution), Piece::Items(items)];
        Definition::Expression(Expression { id: 0, span, pieces, role: Role::Append })
    }

    /// Parses `${path}` or `${?path}`; the cursor is at the dollar sign.
    fn substitution(&mut self) -> Result<Substitution, HoconError> {
        let start = self.cursor.at();
        if !self.cursor.eat("${") {
            let error = self.cursor.unexpected("a value or ${path}");
            return Err(error.help("text with a dollar sign must be quoted: \"$NAME\""));
        }
        let optional = self.cursor.eat("?");
        let keys = read_path(&mut self.cursor, "the path of a value")?;
        self.cursor.skip_spaces();
        if !self.cursor.eat("}") {
            return Err(self.cursor.unexpected("\"}\" at the end of the substitution"));
        }
        let span = self.cursor.span_from(start);
        Ok(Substitution { span, target: Target::Path(Path::new(keys)), optional })
    }

    /// Parses a value: one or more parts on a line that are concatenated.
    fn value(&mut self, expected: &str) -> Result<Vec<Definition>, HoconError> {
        let start = self.cursor.at();
        let mut parts: Vec<Part<'a>> = Vec::new();
        loop {
            let end = self.cursor.clone();
            let space = self.cursor.skip_spaces();
            let part_start = self.cursor.at();
            let Some(kind) = self.part()? else {
                if parts.is_empty() {
                    return Err(self.cursor.unexpected(expected));
                }
                self.check_end_of_value()?;
                self.cursor = end;
                return Ok(join(parts, &self.cursor.span_from(start)));
            };
            let part = Part { space, span: self.cursor.span_from(part_start), kind };
            check(&parts, &part)?;
            parts.push(part);
        }
    }

    fn part(&mut self) -> Result<Option<PartKind<'a>>, HoconError> {
        let kind = match self.cursor.peek() {
            Some('{') => {
                self.descend(1)?;
                let fields = self.object()?;
                self.ascend(1);
                PartKind::Fields(fields)
            }
            Some('[') => {
                self.descend(1)?;
                let items = self.list()?;
                self.ascend(1);
                PartKind::Items(items)
            }
            Some('"') => PartKind::Quoted(read_quoted(&mut self.cursor)?),
            Some('$') => PartKind::Substitution(self.substitution()?),
            Some(_) if at_word(&self.cursor) => PartKind::Word(read_word(&mut self.cursor)),
            _ => return Ok(None),
        };
        Ok(Some(kind))
    }

    fn check_end_of_value(&self) -> Result<(), HoconError> {
        match self.cursor.peek() {
            None | Some('\n' | ',' | '}' | ']') => Ok(()),
            Some(_) if self.cursor.at_comment() => Ok(()),
            Some(c) => {
                let error = self.cursor.unexpected("a comma or a new line after the value");
                Err(error.help(format!("text with {c} in it must be quoted")))
            }
        }
    }

    /// Takes the rest of the text literally.
    fn literal(&mut self) -> Definition {
        let start = self.cursor.at();
        let rest = self.cursor.rest();
        let text = self.cursor.advance(rest.trim_end().len());
        Definition::Plain(word_value(text, self.cursor.span_from(start)))
    }
}

/// A part of a value, with the white space before it.
struct Part<'a> {
    space: &'a str,
    span: Span,
    kind: PartKind<'a>,
}

enum PartKind<'a> {
    Word(&'a str),
    Quoted(String),
    Fields(Fields),
    Items(Items),
    Substitution(Substitution),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Text,
    List,
    Object,
}

impl PartKind<'_> {
    /// None for substitutions: their type is not known yet.
    fn class(&self) -> Option<Class> {
        match self {
            PartKind::Word(_) | PartKind::Quoted(_) => Some(Class::Text),
            PartKind::Items(_) => Some(Class::List),
            PartKind::Fields(_) => Some(Class::Object),
            PartKind::Substitution(_) => None,
        }
    }

    fn describe(&self) -> String {
        match self {
            PartKind::Word(word) => quoted_in_part(word),
            PartKind::Quoted(text) => quoted_in_part(text),
            PartKind::Items(_) => "a list".to_owned(),
            PartKind::Fields(_) => "an object".to_owned(),
            PartKind::Substitution(_) => "a substitution".to_owned(),
        }
    }
}

fn class_of(parts: &[Part<'_>]) -> Option<Class> {
    parts.iter().find_map(|part| part.kind.class())
}

/// Only parts of one type can be concatenated: no text beside a list, no list beside an object.
fn check(before: &[Part<'_>], next: &Part<'_>) -> Result<(), HoconError> {
    match (class_of(before), next.kind.class()) {
        (Some(before), Some(class)) if before != class => {
            let before = match before {
                Class::Text => "text",
                Class::List => "a list",
                Class::Object => "an object",
            };
            let expected = format!("a comma or a new line after {before}");
            Err(HoconError::malformed(&next.span, expected, next.kind.describe()))
        }
        _ => Ok(()),
    }
}

/// Concatenates the parts of a value. Objects stay separate definitions, since substitutions among
/// them are resolved one by one.
fn join(parts: Vec<Part<'_>>, span: &Span) -> Vec<Definition> {
    match class_of(&parts) {
        Some(Class::Object) => parts.into_iter().map(object_part).collect(),
        class if parts.iter().all(|part| part.kind.class().is_some()) => {
            vec![literal(parts, class, span)]
        }
        _ => {
            let pieces = pieces(parts);
            vec![Definition::Expression(Expression {
                id: 0,
                span: span.clone(),
                pieces,
                role: Role::Whole,
            })]
        }
    }
}

fn object_part(part: Part<'_>) -> Definition {
    match part.kind {
        PartKind::Fields(fields) => Definition::Fields(fields),
        other => {
            let pieces = pieces(vec![Part { space: "", kind: other, span: part.span.clone() }]);
            Definition::Expression(Expression {
                id: 0,
                span: part.span,
                pieces,
                role: Role::PartOfObject,
            })
        }
    }
}

/// Concatenates parts without substitutions.
fn literal(mut parts: Vec<Part<'_>>, class: Option<Class>, span: &Span) -> Definition {
    if class == Some(Class::List) {
        let stacks = parts.into_iter().filter_map(|part| match part.kind {
            PartKind::Items(items) => Some(items.stacks),
            _ => None,
        });
        return Definition::List(Items { span: span.clone(), stacks: stacks.flatten().collect() });
    }
    if let [Part { kind: PartKind::Word(word), .. }] = parts.as_slice() {
        return Definition::Plain(word_value(word, span.clone()));
    }
    let mut text = String::new();
    for part in parts.drain(..) {
        text.push_str(part.space);
        match part.kind {
            PartKind::Word(word) => text.push_str(word),
            PartKind::Quoted(quoted) => text.push_str(&quoted),
            _ => {}
        }
    }
    Definition::Plain(Value::new(Kind::String(text), span.clone()))
}

fn pieces(parts: Vec<Part<'_>>) -> Vec<Piece> {
    let mut pieces = Vec::new();
    for (index, part) in parts.into_iter().enumerate() {
        if index > 0 && !part.space.is_empty() {
            pieces.push(Piece::Space(part.space.to_owned()));
        }
        pieces.push(match part.kind {
            PartKind::Word(word) => Piece::Text(word.to_owned()),
            PartKind::Quoted(text) => Piece::Text(text),
            PartKind::Items(items) => Piece::Items(items),
            PartKind::Substitution(substitution) => Piece::Substitution(substitution),
            PartKind::Fields(fields) => {
                unreachable!("parts with an object among them stay apart: {:?}", fields.span)
            }
        });
    }
    pieces
}

/// Whether unquoted text begins here.
pub(crate) fn at_word(cursor: &Cursor<'_>) -> bool {
    cursor.peek().is_some_and(is_plain) && !cursor.at_comment()
}

/// Reads unquoted text. Only inside a number it can contain a plus sign.
pub(crate) fn read_word<'a>(cursor: &mut Cursor<'a>) -> &'a str {
    let rest = cursor.rest();
    let number = json_number_len(rest).unwrap_or(0);
    let mut end = number;
    for (at, c) in rest[number..].char_indices() {
        if !is_plain(c) || rest[number + at..].starts_with("//") {
            break;
        }
        end = number + at + c.len_utf8();
    }
    cursor.advance(end)
}

/// Unquoted text that is the whole value can be null, a boolean or a number.
pub(crate) fn word_value(word: &str, span: Span) -> Value {
    let kind = match word {
        "null" => Kind::Null,
        "true" => Kind::Bool(true),
        "false" => Kind::Bool(false),
        number if is_json_number(number) => Kind::Number(number.to_owned()),
        text => Kind::String(text.to_owned()),
    };
    Value::new(kind, span)
}

/// Reads a string in one or three quotes; the cursor is at the first.
pub(crate) fn read_quoted(cursor: &mut Cursor<'_>) -> Result<String, HoconError> {
    let start = cursor.at();
    if cursor.eat("\"\"\"") {
        return read_raw(cursor, start);
    }
    cursor.bump();
    let mut text = String::new();
    loop {
        match cursor.peek() {
            Some('"') => {
                cursor.bump();
                return Ok(text);
            }
            Some('\\') => read_escape(cursor, &mut text)?,
            None | Some('\n' | '\r') => {
                let expected = "a closing quote on the same line";
                let at_end = cursor.peek().is_none();
                let found = if at_end { "the end of the text" } else { "the end of the line" };
                let help = r#"a line break is written \n, or put the text into """three quotes""""#;
                return Err(
                    HoconError::malformed(&cursor.span_from(start), expected, found).help(help)
                );
            }
            Some(c) if c < ' ' => {
                let escape = format!("the escape \\u{:04x}", u32::from(c));
                return Err(cursor.unexpected(escape));
            }
            Some(c) => {
                text.push(c);
                cursor.bump();
            }
        }
    }
}

/// Reads the rest of a string in three quotes. Additional quotes at its end belong to it.
fn read_raw(cursor: &mut Cursor<'_>, start: Position) -> Result<String, HoconError> {
    let Some(end) = cursor.rest().find("\"\"\"") else {
        let span = cursor.span_from(start);
        return Err(HoconError::malformed(&span, r#"a closing """"#, "the end of the text"));
    };
    let mut text = cursor.advance(end).to_owned();
    cursor.eat("\"\"\"");
    while cursor.eat("\"") {
        text.push('"');
    }
    Ok(text)
}

fn read_escape(cursor: &mut Cursor<'_>, text: &mut String) -> Result<(), HoconError> {
    let start = cursor.at();
    cursor.bump();
    let plain = match cursor.peek() {
        Some(c @ ('"' | '\\' | '/')) => c,
        Some('b') => '\u{8}',
        Some('f') => '\u{c}',
        Some('n') => '\n',
        Some('r') => '\r',
        Some('t') => '\t',
        Some('u') => {
            text.push(read_unicode_escape(cursor, start)?);
            return Ok(());
        }
        _ => {
            let found = cursor.describe();
            cursor.bump();
            let expected = r#"one of " \ / b f n r t u after a backslash"#;
            let error = HoconError::malformed(&cursor.span_from(start), expected, found);
            return Err(error.help(r"a backslash itself is written \\"));
        }
    };
    cursor.bump();
    text.push(plain);
    Ok(())
}

/// Reads `XXXX` after `\u`, and the second half of a surrogate pair.
fn read_unicode_escape(cursor: &mut Cursor<'_>, start: Position) -> Result<char, HoconError> {
    let first = read_code_unit(cursor)?;
    let mut units = vec![first];
    if (0xd800..0xdc00).contains(&first) && cursor.starts_with("\\u") {
        cursor.bump();
        units.push(read_code_unit(cursor)?);
    }
    match char::decode_utf16(units).next() {
        Some(Ok(c)) => Ok(c),
        _ => {
            let found = format!("half of one, \\u{first:04x}");
            let span = cursor.span_from(start);
            Err(HoconError::malformed(&span, "both halves of a surrogate pair", found))
        }
    }
}

/// Reads four hexadecimal digits; the cursor is at the `u` before them.
fn read_code_unit(cursor: &mut Cursor<'_>) -> Result<u16, HoconError> {
    cursor.bump();
    let mut unit: u16 = 0;
    for _ in 0..4 {
        let digit = cursor.peek().and_then(|c| c.to_digit(16)).and_then(|d| u16::try_from(d).ok());
        let digit = digit.ok_or_else(|| cursor.unexpected("four hexadecimal digits after \\u"))?;
        unit = unit * 16 + digit;
        cursor.bump();
    }
    Ok(unit)
}

/// Reads a dotted path, as in keys and substitutions. White space after the path is left unread.
pub(crate) fn read_path(
    cursor: &mut Cursor<'_>,
    expected: &str,
) -> Result<Vec<Arc<str>>, HoconError> {
    cursor.skip_spaces();
    let mut keys = Vec::new();
    let mut key = PathKey::default();
    loop {
        let before = cursor.clone();
        let spaces = cursor.skip_spaces();
        if cursor.peek() == Some('"') {
            key.text.push_str(spaces);
            key.text.push_str(&read_quoted(cursor)?);
            key.quoted = true;
        } else if at_word(cursor) {
            key.text.push_str(spaces);
            read_word_of_path(cursor, &mut keys, &mut key)?;
        } else {
            *cursor = before;
            break;
        }
    }
    if keys.is_empty() && key.is_missing() {
        return Err(cursor.unexpected(expected));
    }
    if key.is_missing() {
        return Err(empty_key(cursor, "the end of the path"));
    }
    keys.push(Arc::from(key.text));
    Ok(keys)
}

#[derive(Default)]
struct PathKey {
    text: String,
    quoted: bool,
}

impl PathKey {
    fn is_missing(&self) -> bool {
        !self.quoted && self.text.chars().all(is_space)
    }
}

/// Reads unquoted text of a path, in which every dot ends a key.
fn read_word_of_path(
    cursor: &mut Cursor<'_>,
    keys: &mut Vec<Arc<str>>,
    key: &mut PathKey,
) -> Result<(), HoconError> {
    let mut ahead = cursor.clone();
    let word = read_word(&mut ahead);
    for c in word.chars() {
        if c == '.' {
            if key.is_missing() {
                let found =
                    if keys.is_empty() { "a dot at the beginning" } else { "two dots in a row" };
                return Err(empty_key(cursor, found));
            }
            keys.push(Arc::from(std::mem::take(key).text));
        } else {
            key.text.push(c);
        }
        cursor.bump();
    }
    Ok(())
}

fn empty_key(cursor: &Cursor<'_>, found: &str) -> HoconError {
    let span = cursor.span_here();
    HoconError::malformed(&span, "a name between the dots of a path", found)
        .help("an empty name is written \"\"")
}

#[derive(Clone)]
pub(crate) struct Cursor<'a> {
    source: &'a Arc<Source>,
    rest: &'a str,
    at: Position,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(source: &'a Arc<Source>) -> Cursor<'a> {
        Cursor { source, rest: source.text(), at: Position::START }
    }

    pub(crate) fn rest(&self) -> &'a str {
        self.rest
    }

    pub(crate) fn at(&self) -> Position {
        self.at
    }

    pub(crate) fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    pub(crate) fn starts_with(&self, text: &str) -> bool {
        self.rest.starts_with(text)
    }

    pub(crate) fn bump(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.rest = &self.rest[c.len_utf8()..];
        self.at = self.at.past(c);
        Some(c)
    }

    /// Skips `text` if it comes next.
    pub(crate) fn eat(&mut self, text: &str) -> bool {
        let here = self.starts_with(text);
        if here {
            self.advance(text.len());
        }
        here
    }

    pub(crate) fn advance(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes);
        self.at = taken.chars().fold(self.at, Position::past);
        self.rest = rest;
        taken
    }

    pub(crate) fn take_while(&mut self, mut wanted: impl FnMut(char) -> bool) -> &'a str {
        let length = self.rest.find(|c| !wanted(c)).unwrap_or(self.rest.len());
        self.advance(length)
    }

    /// Skips white space up to the end of the line.
    pub(crate) fn skip_spaces(&mut self) -> &'a str {
        self.take_while(|c| c != '\n' && is_space(c))
    }

    pub(crate) fn at_comment(&self) -> bool {
        self.starts_with("#") || self.starts_with("//")
    }

    /// Skips white space, comments and line ends. Returns whether a line ended.
    pub(crate) fn skip_blank(&mut self) -> bool {
        let line = self.at.line;
        loop {
            self.take_while(is_space);
            if !self.at_comment() {
                return self.at.line > line;
            }
            self.take_while(|c| c != '\n');
        }
    }

    pub(crate) fn span_from(&self, start: Position) -> Span {
        Span::new(self.source, start, self.at)
    }

    /// The place of the next character or word.
    pub(crate) fn span_here(&self) -> Span {
        let mut end = self.clone();
        match self.peek() {
            Some(c) if is_plain(c) => {
                end.take_while(is_plain);
            }
            Some(c) if c != '\n' => {
                end.bump();
            }
            _ => {}
        }
        Span::new(self.source, self.at, end.at)
    }

    /// Describes the next character or word for a message.
    pub(crate) fn describe(&self) -> String {
        const WORD_CHARS_MAX: usize = 30;
        match self.peek() {
            None => "the end of the text".to_owned(),
            Some('\n') => "the end of the line".to_owned(),
            Some(_) if self.at_comment() => "a comment".to_owned(),
            Some('"') => "a quoted string".to_owned(),
            Some(c) if is_plain(c) => {
                let word: String =
                    self.rest.chars().take_while(|&c| is_plain(c)).take(WORD_CHARS_MAX).collect();
                format!("\"{word}\"")
            }
            Some(c) if c.is_control() => format!("the control character U+{:04X}", u32::from(c)),
            Some(c) => format!("'{c}'"),
        }
    }

    /// The error that `expected` should have come next.
    pub(crate) fn unexpected(&self, expected: impl Into<String>) -> HoconError {
        HoconError::malformed(&self.span_here(), expected, self.describe())
    }
}

/// White space as HOCON defines it: all separators of Unicode, and a byte order mark.
pub(crate) fn is_space(c: char) -> bool {
    match c {
        '\u{1c}'..='\u{1f}' | '\u{feff}' => true,
        '\u{85}' => false,
        _ => c.is_whitespace(),
    }
}

/// Whether unquoted text can contain this character. It cannot contain `//`, which callers check.
pub(crate) fn is_plain(c: char) -> bool {
    !is_space(c) && !"$\"{}[]:=,+#`^?!@*&\\".contains(c)
}

impl Path {
    /// Parses a dotted path. Keys that contain dots or other signs are quoted in it.
    pub fn parse(text: &str) -> Result<Path, HoconError> {
        let source = Source::new("path", text);
        let mut cursor = Cursor::new(&source);
        let keys = read_path(&mut cursor, "a path such as a.b")?;
        cursor.skip_spaces();
        match cursor.peek() {
            None => Ok(Path::new(keys)),
            Some(_) => Err(cursor.unexpected("the end of the path")),
        }
    }
}

impl FromStr for Path {
    type Err = HoconError;

    fn from_str(text: &str) -> Result<Path, HoconError> {
        Path::parse(text)
    }
}
