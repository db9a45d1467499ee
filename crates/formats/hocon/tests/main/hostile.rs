//! Small texts that would need much time or memory.

use std::time::Duration;

use conduct_hocon::{Document, HoconError, Limits, Source, Value, parse};
use nix::time::{ClockId, clock_gettime};

/// Limit for the processor time of a refusal.
const REFUSAL_MAX: Duration = Duration::from_millis(100);
/// The same for texts that are refused only after they have used up their budget. Builds without
/// optimisation are slow at that.
const BUDGET_REFUSAL_MAX: Duration = Duration::from_millis(500);
#[track_caller]
fn refused(text: &str) -> HoconError {
    refused_within(REFUSAL_MAX, text)
}

#[track_caller]
fn refused_within(limit: Duration, text: &str) -> HoconError {
    let (outcome, took) = parse_timed(text);
    assert!(took < limit, "took {took:?}");
    outcome.expect_err("it should be refused")
}

/// Measures processor time, which does not depend on other processes.
fn parse_timed(text: &str) -> (Result<Value, HoconError>, Duration) {
    let thread = ClockId::CLOCK_THREAD_CPUTIME_ID;
    let now = || Duration::from(clock_gettime(thread).expect("a clock for each thread"));
    let began = now();
    let outcome = parse(text);
    (outcome, now() - began)
}

#[track_caller]
fn refused_as_too_large(text: &str, part: &str) {
    let error = refused(text);
    assert!(matches!(error, HoconError::TooLarge(_)), "{error}");
    assert!(error.to_string().contains(part), "{error}");
}

#[test]
fn ten_thousand_levels_of_nesting_are_refused_quickly() {
    const LEVELS: &str = "at most 64 values inside each other";
    for opening in ["[", "{a:", "a{", "a=[{", "a=[1,{", "a {\n"] {
        refused_as_too_large(&opening.repeat(10_000), LEVELS);
    }
    refused_as_too_large(&format!("a{} = 1", ".a".repeat(10_000)), LEVELS);
    refused_as_too_large(&format!("a = {}1{}", "[".repeat(64), "]".repeat(64)), LEVELS);
    assert!(parse(&format!("a = {}1{}", "[".repeat(63), "]".repeat(63))).is_ok());
}

#[test]
fn a_path_of_ten_thousand_keys_is_refused_quickly() {
    assert!(matches!(
        refused(&format!("x = ${{a{}}}", ".a".repeat(10_000))),
        HoconError::Unresolved(_)
    ));
}

#[test]
fn ten_megabytes_of_text_are_refused_quickly() {
    refused_as_too_large(&"a = 1\n".repeat(10 * 1024 * 1024 / 6), "at most 65536 bytes of text");
    refused_as_too_large(&" ".repeat(10 * 1024 * 1024), "at most 65536 bytes of text");
    refused_as_too_large(&" ".repeat(64 * 1024 + 1), "65537 bytes");
    assert!(parse(&" ".repeat(64 * 1024)).is_ok());
}

#[test]
fn a_caller_can_raise_the_limit_for_the_size_of_a_text() {
    let limits = Limits::default().with_input_bytes(1024 * 1024);
    let source = Source::new("large", format!("a = 1{}", " ".repeat(100_000)));
    assert!(Document::parse(&source, &Limits::default()).is_err());
    let value = Document::parse(&source, &limits).unwrap().resolve(&limits).unwrap();
    assert_eq!(value.at("a").unwrap().as_i64().unwrap(), 1);
}

/// `a0` is `first`, and each further value contains the previous one twice.
fn doubling(first: &str, twice: &str) -> String {
    let mut text = format!("a0 = {first}\n");
    for level in 1..64 {
        let before = format!("${{a{}}}", level - 1);
        text.push_str(&format!("a{level} = {}\n", twice.replace('@', &before)));
    }
    text
}

#[test]
fn values_that_double_repeatedly_are_refused_quickly() {
    for (first, twice) in [
        ("lol", "@@"),
        ("lol", "@ @ x"),
        ("[lol]", "@ @"),
        ("[lol]", "[@, @]"),
        ("{ x = lol }", "{ x = @, y = @ }"),
        ("{ x = lol }", "@ { y = @ }"),
        ("{ x = lol }", "@ @ { z = [@] }"),
    ] {
        let error = refused_within(BUDGET_REFUSAL_MAX, &doubling(first, twice));
        assert!(matches!(error, HoconError::TooLarge(_)), "{twice}: {error}");
    }
}

#[test]
fn searches_that_double_repeatedly_are_refused_quickly() {
    // Evaluated first, before any value is cached.
    let mut text = "x = ${?a59.x}\na0 {}\n".to_owned();
    for level in 1..60 {
        let before = level - 1;
        text.push_str(&format!("a{level} = ${{a{before}}}, a{level} = ${{a{before}}}\n"));
    }
    let error = refused_within(BUDGET_REFUSAL_MAX, &text);
    assert!(matches!(error, HoconError::TooLarge(_)), "{error}");
}

#[test]
fn repeated_searches_through_many_definitions_are_refused_quickly() {
    let row = "a = ${?b}\na { c = 1 }\n".repeat(1_500);
    for look in ["${?a}", "${?a.c}", "${?a.d}", "${?a.d.e}"] {
        let looks: String = (0..1_500).map(|i| format!("x{i} = {look}\n")).collect();
        let error = refused_within(BUDGET_REFUSAL_MAX, &(row.clone() + &looks));
        assert!(matches!(error, HoconError::TooLarge(_)), "{look}: {error}");
    }
}

#[test]
fn a_long_chain_of_substitutions_does_not_overflow_the_stack() {
    let mut text: String = (0..3_000).map(|i| format!("a{i} = ${{a{}}}\n", i + 1)).collect();
    text.push_str("a3000 = 1");
    refused_as_too_large(&text, "values that wait for each other");
}

#[test]
fn nesting_through_substitutions_counts_too() {
    let mut text: String = (0..70).map(|i| format!("a{i} {{ x = ${{a{}}} }}\n", i + 1)).collect();
    text.push_str("a70 = 1");
    refused_as_too_large(&text, "at most 64 values inside each other");
}

#[test]
fn the_deepest_allowed_value_needs_only_a_small_stack() {
    let deep = |level: usize| "{ x = [".repeat(level / 2) + "1" + &"] }".repeat(level / 2);
    let limits = Limits { depth_max: usize::MAX, ..Limits::default() };
    let texts = [
        format!("a = {}", deep(Limits::DEPTH_MAX - 2)),
        (0..150).map(|i| format!("a{i} = ${{a{}}} x\n", i + 1)).collect::<String>() + "a150 = 1",
        (0..75).map(|i| format!("a{i} {{ x = ${{a{}}} }}\n", i + 1)).collect::<String>()
            + "a75 = 1",
    ];
    for text in texts {
        let small = std::thread::Builder::new().stack_size(3 * 512 * 1024);
        let reader = small.spawn(move || {
            let source = Source::new("deep", text);
            let read = Document::parse(&source, &limits).and_then(|it| it.resolve(&limits));
            match read {
                Ok(value) => {
                    value.to_hocon().len()
                        + value.to_line().len()
                        + value.clone().to_json().to_string().len()
                }
                Err(error) => panic!("{error}"),
            }
        });
        assert!(reader.unwrap().join().unwrap() > 0);
    }
}

#[test]
fn thousands_of_keys_and_items_are_accepted() {
    let keys: String = (0..5_000).map(|i| format!("k{i} = {i}\n")).collect();
    let items = format!("a = [{}]", "1,".repeat(32_000));
    let additions = "a += 1\n".repeat(9_000);
    let overwritten = "a { b = 1 }\n".repeat(5_000);
    let unresolved = "a = ${?b}\n".repeat(6_000);
    for text in [keys, items, additions, overwritten, unresolved] {
        let (outcome, took) = parse_timed(&text);
        assert!(outcome.is_ok(), "{}", outcome.unwrap_err());
        assert!(took < Duration::from_secs(2), "took {took:?}");
    }
}

#[test]
fn a_long_line_is_shortened_in_messages() {
    let error = refused(&format!("a = \"{}\" ] {}", "x".repeat(30_000), "y".repeat(30_000)));
    assert!(error.render().len() < 1_000);
    assert_eq!(error.position().column, 30_008);
}

#[test]
fn a_text_cannot_read_the_environment_or_files() {
    let value = parse("a = ${?PATH}, b = ${?HOME}, c = ${?java.version}").unwrap();
    assert_eq!(value.to_line(), "{}");
    for text in [
        "include \"/etc/hostname\"",
        "include file(\"/etc/hostname\")",
        "a { include url(\"file:///etc/hostname\") }",
    ] {
        assert!(refused(text).to_string().contains("an include, which is not supported"));
    }
}
