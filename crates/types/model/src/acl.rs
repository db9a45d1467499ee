//! Which requests reach an endpoint.
//!
//! All texts here end up in the configuration of HAProxy, so none can contain its syntax.

use std::borrow::Borrow;
use std::fmt;
use std::num::NonZeroU16;
use std::str::FromStr;

use regex_syntax::ast::parse::ParserBuilder;
use regex_syntax::ast::{
    self, AssertionKind, Ast, ClassSetBinaryOp, ClassSetItem, Flag, Flags, FlagsItemKind, GroupKind,
};
use regex_syntax::hir::translate::TranslatorBuilder;
use regex_syntax::hir::{Hir, HirKind};
use serde::{Deserialize, Serialize};

use crate::names::text_type;
use crate::route_options::RouteOptions;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Acl {
    pub http: Vec<HttpRule>,
    /// Ports that the proxy opens.
    pub tcp: Vec<NonZeroU16>,
    /// Accepted in descriptors, but no proxy opens them.
    pub udp: Vec<NonZeroU16>,
}

/// Which requests match, and what the endpoint sees of their path.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HttpRule {
    matcher: PathMatch,
    host: Option<HostPattern>,
    method: Option<Method>,
    rewrite: Option<Rewrite>,
    options: Box<RouteOptions>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum PathMatch {
    /// The whole path. A rewrite replaces it.
    Exact(UriPath),
    /// The beginning of the path. A rewrite replaces the beginning.
    Prefix(UriPath),
    /// A rewrite replaces the whole path, and can use groups of the expression.
    Regex(PathRegex),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the rewrite uses \\{used}, but {has}", has = match has {
    0 => "the path has no groups".to_owned(),
    count => format!("the expression has only {count}"),
})]
pub struct GroupError {
    used: u8,
    has: usize,
}

impl HttpRule {
    /// Refuses a rewrite that uses a group which the path does not have.
    pub fn new(
        matcher: PathMatch,
        method: Option<Method>,
        rewrite: Option<Rewrite>,
    ) -> Result<HttpRule, GroupError> {
        let groups = rewrite.iter().flat_map(Rewrite::parts).filter_map(|part| match part {
            RewritePart::Group(number) => Some(number),
            RewritePart::Text(_) => None,
        });
        let used = groups.max().unwrap_or(0);
        let has = match &matcher {
            PathMatch::Regex(regex) => regex.groups(),
            PathMatch::Exact(_) | PathMatch::Prefix(_) => 0,
        };
        if usize::from(used) > has {
            return Err(GroupError { used, has });
        }
        Ok(HttpRule { matcher, host: None, method, rewrite, options: Box::default() })
    }

    /// The same rule for requests to this host only.
    pub fn at_host(self, host: Option<HostPattern>) -> HttpRule {
        HttpRule { host, ..self }
    }

    pub fn with_options(self, options: RouteOptions) -> HttpRule {
        HttpRule { options: Box::new(options), ..self }
    }

    pub fn options(&self) -> &RouteOptions {
        &self.options
    }

    /// The host, if the cluster gets a certificate for it.
    pub fn domain(&self) -> Option<&HostPattern> {
        self.host.as_ref().filter(|_| self.options.https)
    }

    pub fn matcher(&self) -> &PathMatch {
        &self.matcher
    }

    pub fn host(&self) -> Option<&HostPattern> {
        self.host.as_ref()
    }

    pub fn method(&self) -> Option<&Method> {
        self.method.as_ref()
    }

    pub fn rewrite(&self) -> Option<&Rewrite> {
        self.rewrite.as_ref()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    #[error("a method is a word of up to 32 letters such as GET")]
    Method,
    #[error("a rewrite begins with / or with a group such as \\1")]
    Relative,
    #[error("a \\ in a rewrite begins a group, \\1 to \\9")]
    Group,
    #[error("the rewrite is wrong")]
    Path(#[source] UriError),
}

text_type!(
    /// A method of HTTP, in capitals.
    Method, RuleError, |text| {
        let is_word = (1..=32).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'-');
        if is_word { Ok(()) } else { Err(RuleError::Method) }
    }
);

text_type!(
    /// The path that an endpoint sees instead of the requested one. `\1` to `\9` stand for groups of
    /// an expression.
    Rewrite, RuleError, |text| {
        let mut pieces = text.split('\\');
        let first = pieces.next().unwrap_or_default();
        if !text.starts_with(['/', '\\']) {
            return Err(RuleError::Relative);
        }
        check_path(first, in_path).map_err(RuleError::Path)?;
        for piece in pieces {
            let behind = piece.strip_prefix(|c| ('1'..='9').contains(&c)).ok_or(RuleError::Group)?;
            check_path(behind, in_path).map_err(RuleError::Path)?;
        }
        Ok(())
    }
);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RewritePart<'a> {
    Text(&'a str),
    /// What the group with this number matched.
    Group(u8),
}

impl Rewrite {
    pub fn parts(&self) -> impl Iterator<Item = RewritePart<'_>> {
        self.0.split('\\').enumerate().flat_map(|(index, piece)| {
            // The first piece stands before any backslash.
            let (digit, text) = piece.split_at(usize::from(index > 0));
            let group = digit.bytes().next().map(|digit| RewritePart::Group(digit - b'0'));
            let text = (!text.is_empty()).then_some(RewritePart::Text(text));
            group.into_iter().chain(text)
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostPatternError {
    #[error("a host name has at most {max} characters, this has {0}", max = HostPattern::CHARS_MAX)]
    Long(usize),
    #[error("{0:?} is no part of a host name")]
    Label(String),
    #[error(
        "a host name cannot hold {0:?}; write shop.example.com or *.example.com, without a scheme or a port"
    )]
    Character(char),
}

text_type!(
    /// The host of a request, in small letters and without a port: `shop.example.com`, or
    /// `*.example.com` for every host below that one.
    HostPattern, HostPatternError, |text| {
        if text.len() > HostPattern::CHARS_MAX {
            return Err(HostPatternError::Long(text.len()));
        }
        let name = text.strip_prefix("*.").unwrap_or(text);
        let in_name = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c);
        if let Some(found) = name.chars().find(|c| !in_name(*c)) {
            return Err(HostPatternError::Character(found));
        }
        let is_label = |label: &&str| {
            (1..=63).contains(&label.len()) && !label.starts_with('-') && !label.ends_with('-')
        };
        match name.split('.').find(|label| !is_label(label)) {
            Some(label) => Err(HostPatternError::Label(label.to_owned())),
            None => Ok(()),
        }
    }
);

impl HostPattern {
    pub const PRIVATE_ENDINGS: [&str; 5] = ["home.arpa", "internal", "lan", "local", "localhost"];

    pub const CHARS_MAX: usize = 253;

    /// The common ending of all hosts that match, with its dot, if there can be several.
    pub fn suffix(&self) -> Option<&str> {
        self.0.strip_prefix('*')
    }

    /// Whether no public authority signs certificates for it.
    pub fn is_private(&self) -> bool {
        let has_ending = |ending: &str| {
            self.0.strip_suffix(ending).is_some_and(|it| it.is_empty() || it.ends_with('.'))
        };
        !self.0.trim_start_matches("*.").contains('.')
            || self.0.parse::<std::net::IpAddr>().is_ok()
            || HostPattern::PRIVATE_ENDINGS.into_iter().any(has_ending)
    }

    /// The wildcard whose certificate is valid for this host. It stands for one label only.
    pub fn wildcard(&self) -> Option<HostPattern> {
        let (_, parent) = self.0.split_once('.').filter(|_| self.suffix().is_none())?;
        Some(HostPattern(format!("*.{parent}")))
    }

    /// `host` has no port, and can have capitals.
    pub fn matches(&self, host: &str) -> bool {
        let Some(suffix) = self.suffix() else {
            return self.0.eq_ignore_ascii_case(host);
        };
        let begin = host.len().checked_sub(suffix.len()).filter(|begin| *begin > 0);
        let end = begin.and_then(|begin| host.get(begin..));
        end.is_some_and(|end| end.eq_ignore_ascii_case(suffix))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UriError {
    #[error("a path begins with /")]
    Relative,
    #[error("a path cannot hold {0:?}; write it as %XX")]
    Character(char),
    #[error("a % in a path begins a code of two hex digits")]
    Percent,
    #[error("a path has at most {max} characters, this has {0}", max = UriPath::CHARS_MAX)]
    Long(usize),
}

text_type!(UriPath, UriError, |text| {
    if !text.starts_with('/') {
        return Err(UriError::Relative);
    }
    check_path(text, in_path)
});

text_type!(
    /// What stands behind the question mark of an address.
    UriQuery, UriError, |text| check_path(text, |c| in_path(c) || c == '?')
);

impl UriPath {
    pub const CHARS_MAX: usize = 1024;
}

/// What RFC 3986 allows in a path, without the quote and the dollar.
fn in_path(c: char) -> bool {
    c.is_ascii_alphanumeric() || "/-._~!&()*+,;=:@%".contains(c)
}

fn check_path(text: &str, may_hold: fn(char) -> bool) -> Result<(), UriError> {
    if text.len() > UriPath::CHARS_MAX {
        return Err(UriError::Long(text.len()));
    }
    if let Some(found) = text.chars().find(|c| !may_hold(*c)) {
        return Err(UriError::Character(found));
    }
    let is_code =
        |code: &str| code.len() >= 2 && code.bytes().take(2).all(|byte| byte.is_ascii_hexdigit());
    if text.split('%').skip(1).all(is_code) { Ok(()) } else { Err(UriError::Percent) }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PathRegexError {
    #[error("an expression cannot be empty")]
    Empty,
    #[error("an expression has at most {max} characters, this has {0}", max = PathRegex::CHARS_MAX)]
    Long(usize),
    #[error("an expression cannot hold {0:?}; a path has it as %XX, if at all")]
    Character(char),
    #[error("a {{ in an expression can only count, as in [0-9]{{4}}")]
    Brace,
    #[error("it is no regular expression: {0}")]
    Syntax(String),
    #[error("an expression cannot use {0}, which proxies understand differently")]
    Dialect(&'static str),
    #[error("the expression repeats too much: written out it has more than {max} steps", max = PathRegex::STEPS_MAX)]
    Large,
}

text_type!(
    /// A regular expression over a path, in the dialect that both proxies understand alike: without
    /// look-around and back-references.
    PathRegex, PathRegexError, |text| parse_regex(text).map(|_| ())
);

impl PathRegex {
    pub const CHARS_MAX: usize = 512;
    /// Size of the expression with its repetitions written out.
    pub const STEPS_MAX: usize = 10_000;

    /// Number of groups that a rewrite can use.
    pub fn groups(&self) -> usize {
        parse_regex(&self.0).map_or(0, |hir| hir.properties().explicit_captures_len())
    }
}

fn parse_regex(text: &str) -> Result<Hir, PathRegexError> {
    if text.is_empty() {
        return Err(PathRegexError::Empty);
    }
    if text.len() > PathRegex::CHARS_MAX {
        return Err(PathRegexError::Long(text.len()));
    }
    let may_hold = |c: char| c.is_ascii_graphic() && !"\"'`#".contains(c);
    if let Some(found) = text.chars().find(|c| !may_hold(*c)) {
        return Err(PathRegexError::Character(found));
    }
    if !braces_only_count(text) {
        return Err(PathRegexError::Brace);
    }
    let ast = ParserBuilder::new().nest_limit(32).build().parse(text);
    let ast = ast.map_err(|error| PathRegexError::Syntax(error.kind().to_string()))?;
    ast::visit(&ast, DialectCheck).map_err(PathRegexError::Dialect)?;
    // Both proxies read paths as bytes.
    let mut translator = TranslatorBuilder::new().unicode(false).utf8(false).build();
    let hir = translator.translate(text, &ast);
    let hir = hir.map_err(|error| PathRegexError::Syntax(error.kind().to_string()))?;
    if steps(&hir) > PathRegex::STEPS_MAX {
        return Err(PathRegexError::Large);
    }
    Ok(hir)
}

/// A brace is syntax of HAProxy unless it counts, as in `a{2,3}`.
fn braces_only_count(text: &str) -> bool {
    let is_number = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit());
    let mut pieces = text.split('{');
    let first = pieces.next().unwrap_or_default();
    let mut counted = pieces.map(|piece| {
        let (count, behind) = piece.split_once('}')?;
        let (min, max) = count.split_once(',').unwrap_or((count, "0"));
        (!min.is_empty() && is_number(min) && is_number(max)).then_some(behind)
    });
    !first.contains('}')
        && !text.starts_with('{')
        && counted.all(|behind| behind.is_some_and(|behind| !behind.contains('}')))
}

/// Finds what has another meaning in PCRE, which HAProxy uses.
struct DialectCheck;

impl ast::Visitor for DialectCheck {
    type Output = ();
    type Err = &'static str;

    fn finish(self) -> Result<(), &'static str> {
        Ok(())
    }

    fn visit_pre(&mut self, ast: &Ast) -> Result<(), &'static str> {
        match ast {
            Ast::Flags(set) => check_flags(&set.flags),
            Ast::Group(group) => match &group.kind {
                GroupKind::NonCapturing(flags) => check_flags(flags),
                GroupKind::CaptureIndex(_) | GroupKind::CaptureName { .. } => Ok(()),
            },
            Ast::Assertion(assertion) => match assertion.kind {
                AssertionKind::StartLine
                | AssertionKind::EndLine
                | AssertionKind::StartText
                | AssertionKind::EndText
                | AssertionKind::WordBoundary
                | AssertionKind::NotWordBoundary => Ok(()),
                _ => Err("halves of word boundaries"),
            },
            Ast::Repetition(repetition) => match &*repetition.ast {
                Ast::Repetition(_) => Err("a repetition of a repetition without brackets"),
                Ast::Assertion(_) | Ast::Flags(_) | Ast::Empty(_) => {
                    Err("a repetition of what matches nothing")
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), &'static str> {
        match item {
            ClassSetItem::Bracketed(_) => Err("brackets in brackets"),
            _ => Ok(()),
        }
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ClassSetBinaryOp) -> Result<(), &'static str> {
        Err("&&, -- and ~~ in brackets")
    }
}

fn check_flags(flags: &Flags) -> Result<(), &'static str> {
    let is_common = |kind: &FlagsItemKind| match kind {
        FlagsItemKind::Negation => true,
        FlagsItemKind::Flag(flag) => !matches!(flag, Flag::Unicode | Flag::CRLF),
    };
    if flags.items.iter().all(|item| is_common(&item.kind)) {
        Ok(())
    } else {
        Err("the flags u and R")
    }
}

/// Size of an expression with its repetitions written out.
fn steps(hir: &Hir) -> usize {
    match hir.kind() {
        HirKind::Empty | HirKind::Look(_) | HirKind::Class(_) => 1,
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Capture(capture) => steps(&capture.sub).saturating_add(1),
        HirKind::Repetition(repetition) => {
            let times = repetition.max.unwrap_or(repetition.min).max(1);
            steps(&repetition.sub).saturating_mul(times as usize)
        }
        HirKind::Concat(parts) | HirKind::Alternation(parts) => {
            parts.iter().map(steps).fold(0, usize::saturating_add)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regex(text: &str) -> PathMatch {
        PathMatch::Regex(text.parse().unwrap())
    }

    #[test]
    fn a_rewrite_is_a_path_with_groups() {
        let rewrite: Rewrite = "/x/\\1-\\2".parse().unwrap();
        let parts: Vec<_> = rewrite.parts().collect();
        assert_eq!(
            parts,
            [
                RewritePart::Text("/x/"),
                RewritePart::Group(1),
                RewritePart::Text("-"),
                RewritePart::Group(2),
            ]
        );
        assert!("\\1".parse::<Rewrite>().is_ok());
        assert_eq!("x".parse::<Rewrite>(), Err(RuleError::Relative));
        assert_eq!("".parse::<Rewrite>(), Err(RuleError::Relative));
        assert_eq!("/\\".parse::<Rewrite>(), Err(RuleError::Group));
        assert_eq!("/\\0".parse::<Rewrite>(), Err(RuleError::Group));
        assert!(matches!("/a b".parse::<Rewrite>(), Err(RuleError::Path(_))));
        assert!(matches!("/a\nb".parse::<Rewrite>(), Err(RuleError::Path(_))));
    }

    #[test]
    fn a_rewrite_cannot_use_groups_that_are_not_there() {
        let rewrite = |text: &str| Some(text.parse().unwrap());
        assert!(HttpRule::new(regex("^/(a)/(b)"), None, rewrite("/\\2")).is_ok());
        let refused = HttpRule::new(regex("^/(a)/(b)"), None, rewrite("/\\3")).unwrap_err();
        assert_eq!(refused.to_string(), "the rewrite uses \\3, but the expression has only 2");
        let refused =
            HttpRule::new(PathMatch::Prefix("/a".parse().unwrap()), None, rewrite("/\\1"));
        let message = "the rewrite uses \\1, but the path has no groups";
        assert_eq!(refused.unwrap_err().to_string(), message);
    }

    #[test]
    fn a_method_is_a_word_in_capitals() {
        assert!("GET".parse::<Method>().is_ok());
        assert!("M-SEARCH".parse::<Method>().is_ok());
        for text in ["", "get", "GET POST", "GET\n", "{"] {
            assert_eq!(text.parse::<Method>(), Err(RuleError::Method), "{text:?}");
        }
    }

    #[test]
    fn a_name_stands_for_itself_and_a_star_for_all_below() {
        let one: HostPattern = "shop.example.com".parse().unwrap();
        assert!(one.matches("SHOP.example.com"));
        assert!(!one.matches("a.shop.example.com"));
        let many: HostPattern = "*.example.com".parse().unwrap();
        assert!(many.matches("shop.example.com") && many.matches("a.b.Example.com"));
        assert!(!many.matches("example.com") && !many.matches("badexample.com"));
        assert!(!many.matches(".example.com"));
    }

    #[test]
    fn what_could_be_syntax_or_no_name_is_refused() {
        for (text, found) in
            [("Shop", 'S'), ("a b", ' '), ("a:80", ':'), ("a.*.b", '*'), ("a}", '}'), ("a\n", '\n')]
        {
            let refused = text.parse::<HostPattern>();
            assert_eq!(refused, Err(HostPatternError::Character(found)));
        }
        for text in ["", "*.", "a..b", "-a", "a-", ".a"] {
            let refused = text.parse::<HostPattern>();
            assert!(matches!(refused, Err(HostPatternError::Label(_))), "{text}");
        }
    }

    #[test]
    fn a_path_holds_only_what_is_text_everywhere() {
        for text in ["/", "/orders", "/a/b-c_d.e~f", "/a%20b", "/@me;v=1,2/(x)"] {
            assert!(text.parse::<UriPath>().is_ok(), "{text}");
        }
        for found in [' ', '\n', '{', '}', '"', '\'', '\\', '#', '$', '<', '`', '^', '|', 'ä', '?']
        {
            let refused = format!("/a{found}b").parse::<UriPath>();
            assert_eq!(refused, Err(UriError::Character(found)));
        }
        assert_eq!("orders".parse::<UriPath>(), Err(UriError::Relative));
        assert_eq!("/50%".parse::<UriPath>(), Err(UriError::Percent));
        assert_eq!("/%zz".parse::<UriPath>(), Err(UriError::Percent));
    }

    #[test]
    fn an_expression_that_both_proxies_understand_is_taken() {
        for text in ["^/u/(.*)/f/(.*)$", "/v[0-9]{1,2}/", "^/(?:a|b)/\\d+$", "(?i)^/X", "/a{3}"] {
            assert!(text.parse::<PathRegex>().is_ok(), "{text}");
        }
        assert_eq!("^/u/(.*)/f/(.*)$".parse::<PathRegex>().unwrap().groups(), 2);
    }

    #[test]
    fn what_would_become_syntax_of_the_proxy_is_refused() {
        for found in ['\n', ' ', '"', '\'', '`', '#', '\0', 'ä'] {
            let refused = format!("^/a{found}b").parse::<PathRegex>();
            assert_eq!(refused, Err(PathRegexError::Character(found)));
        }
        for text in ["{", "}", "/a{", "/a}", "/a{b}", "{2}", "/a{,}", "/a{2}}"] {
            assert_eq!(text.parse::<PathRegex>(), Err(PathRegexError::Brace), "{text}");
        }
    }

    #[test]
    fn what_is_no_expression_or_too_large_a_one_is_refused_with_the_reason() {
        let refused = |text: &str| text.parse::<PathRegex>().unwrap_err();
        assert_eq!(refused("/a(b").to_string(), "it is no regular expression: unclosed group");
        assert!(matches!(refused("/(?!admin)"), PathRegexError::Syntax(_)));
        assert!(matches!(refused("/(.)\\1"), PathRegexError::Syntax(_)));
        assert_eq!(refused("((a{100}){100}){100}"), PathRegexError::Large);
        assert_eq!(refused(""), PathRegexError::Empty);
        for text in ["(?R)a", "(?-u:a)", "[a&&b]", "[[a]b]", "\\<a", "/?*", "a*+", "^*", "a{2}{3}"]
        {
            assert!(matches!(refused(text), PathRegexError::Dialect(_)), "{text}");
        }
        assert!(matches!(refused(&"(".repeat(200)), PathRegexError::Syntax(_)));
    }
}
