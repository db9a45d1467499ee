//! Properties that hold for any input, used by the fuzz target and a property test.

use crate::{Kind, Limits, Source, Value};

/// Parses bytes, prints the value and parses it again. Panics if a property does not hold.
pub fn fuzz_parse(bytes: &[u8]) {
    let Ok(source) = Source::from_bytes("fuzz", bytes) else {
        return;
    };
    let limits = Limits::default();
    let parsed = crate::Document::parse(&source, &limits).and_then(|it| it.resolve(&limits));
    let value = match parsed {
        Ok(value) => value,
        Err(error) => {
            let position = error.position();
            assert!(
                position.line > 0 && position.column > 0,
                "an error without a position: {error}"
            );
            assert!(
                !error.render().chars().any(|c| c.is_control() && c != '\n'),
                "control characters in an error"
            );
            return;
        }
    };
    assert!(
        matches!(value.kind(), Kind::Object(_) | Kind::List(_)),
        "a document is an object or a list"
    );
    check_print(&value);
}

/// Panics if the printed value parses to another value.
pub fn check_print(value: &Value) {
    let room = Limits { input_bytes_max: usize::MAX, ..Limits::default() };
    let room = Limits { values_max: usize::MAX, text_bytes_max: usize::MAX, ..room };
    for text in [value.to_hocon(), value.to_line()] {
        let again = crate::Document::parse(&Source::new("printed", text.as_str()), &room)
            .and_then(|document| document.resolve(&room))
            .unwrap_or_else(|error| panic!("printed text is refused: {}", error.render()));
        assert_eq!(*value, again, "printed as {text}");
        assert_eq!(value.to_hocon(), again.to_hocon(), "the order of keys changed");
    }
}
