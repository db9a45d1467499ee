//! The normal form of a path. Servers decode and simplify paths before they interpret them, so access
//! rules must cover every spelling.

/// Whether a server could read a segment as `..`, which would lead out of the route.
pub(crate) fn has_parent_segment(path: &str) -> bool {
    (path.contains('%') || path.contains(".."))
        && segments(&normalize_escapes(path, String::push)).any(|segment| segment == "..")
}

/// Normalizes escapes, and removes empty segments, `.` segments and parameters.
pub(crate) fn normalize(path: &str) -> String {
    let decoded = normalize_escapes(path, String::push);
    let is_empty = |segment: &str| matches!(segment, "" | ".");
    let mut kept: Vec<&str> = segments(&decoded).filter(|segment| !is_empty(segment)).collect();
    kept.extend(segments(&decoded).last().is_some_and(is_empty).then_some(""));
    format!("/{}", kept.join("/"))
}

/// The path as read by servers that remove parameters before they decode: `/;%2Fx/a` is `//a` to them.
/// `None` if it has no parameters.
pub(crate) fn strip_parameters(path: &str) -> Option<String> {
    let segments = path.split('/').filter_map(|segment| segment.split(';').next());
    path.contains(';').then(|| segments.collect::<Vec<_>>().join("/"))
}

/// Like [`normalize`], but the last segment is incomplete: `/.` matches dotfiles, not everything.
pub(crate) fn normalize_prefix(prefix: &str) -> String {
    // No rule contains `$`.
    normalize(&format!("{prefix}$")).strip_suffix('$').unwrap_or(prefix).to_owned()
}

/// Rewrites the percent escapes in a regular expression so that it matches normalized paths.
pub(crate) fn normalize_regex(regex: &str) -> String {
    normalize_escapes(regex, |text, literal| text.push_str(&regex::escape(&literal.to_string())))
}

/// Decodes the escapes of printable ASCII characters, and writes the others in uppercase.
fn normalize_escapes(text: &str, push_decoded: fn(&mut String, char)) -> String {
    let mut pieces = text.split('%');
    let mut normal = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let digits = piece.get(..2).filter(|digits| !digits.starts_with('+'));
        let Some(byte) = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) else {
            normal.extend(["%", piece]);
            continue;
        };
        if byte.is_ascii_graphic() {
            push_decoded(&mut normal, char::from(byte));
        } else {
            normal.push('%');
            normal.extend(piece[..2].chars().map(|digit| digit.to_ascii_uppercase()));
        }
        normal.push_str(&piece[2..]);
    }
    normal
}

/// The segments of a path, without their parameters.
fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split(['/', '\\']).filter_map(|segment| segment.split(';').next())
}
