//! Quoting for command lines that a shell will run.

/// Quotes `word` as a single POSIX shell argument.
pub(crate) fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn quoted_words_survive_nested_shells() {
        let word = r#"it's "$(a)" `b` \ ; *"#;
        let inner = format!("printf %s {}", quote(word));
        let output = Command::new("sh").args(["-c", &format!("sh -c {}", quote(&inner))]).output();
        assert_eq!(output.unwrap().stdout, word.as_bytes());
    }
}
