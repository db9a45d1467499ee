//! Times as people read them. What a server sent and is no time stays as it is.

use conduct_model::Wall;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::plain;

const DAY_SECONDS: i64 = 86_400;

/// A time that a person types: an age, a date, or a time as in RFC 3339.
pub(crate) fn parse(text: &str) -> Result<conduct_api::Timestamp, &'static str> {
    let now = jiff::ZonedDateTime::now();
    let age = || Some(now.checked_sub(text.parse::<jiff::Span>().ok()?.abs()).ok()?.timestamp());
    let local = || {
        let time: jiff::civil::DateTime = text.parse().ok()?;
        Some(time.to_zoned_datetime(now.time_zone().clone()).ok()?.timestamp())
    };
    let time = text.parse::<Timestamp>().ok().or_else(local).or_else(age);
    let time = time.ok_or("use an age such as 30m, 12h or 7d, or a date such as 2030-01-07")?;
    Ok(conduct_api::Timestamp(Wall::from_millis(time.as_millisecond().max(0).unsigned_abs())))
}

/// `Mon 2030-01-07T10:00:00+0100`, as ConductR's client writes it.
pub(crate) fn full(text: &str, utc: bool) -> String {
    let (zone, format) = match utc {
        true => (TimeZone::UTC, "%a %Y-%m-%dT%H:%M:%SZ"),
        false => (TimeZone::system(), "%a %Y-%m-%dT%H:%M:%S%z"),
    };
    match text.parse::<Timestamp>() {
        Ok(time) => time.to_zoned_datetime(zone).strftime(format).to_string(),
        Err(_) => plain(text),
    }
}

/// `10:00:00`, or with its date if it is older than a day. Lines of logs are compared with other clocks.
pub(crate) fn clock(text: &str, utc: bool) -> String {
    let Ok(time) = text.parse::<Timestamp>() else {
        return plain(text);
    };
    let is_recent = age_seconds(time) < DAY_SECONDS;
    let zone = if utc { TimeZone::UTC } else { TimeZone::system() };
    let format = if is_recent { "%H:%M:%S" } else { "%Y-%m-%d %H:%M:%S" };
    time.to_zoned_datetime(zone).strftime(format).to_string()
}

/// `2030-01-07`
pub(crate) fn date(text: &str) -> String {
    match text.parse::<Timestamp>() {
        Ok(time) => time.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d").to_string(),
        Err(_) => plain(text),
    }
}

/// `2d, 2h, 11m, 4s`: how long ago a time is, without units that are zero.
pub(crate) fn uptime(text: &str) -> Option<String> {
    Some(span(age_seconds(text.parse().ok()?)))
}

/// `11m`: how long ago a time is, in its largest unit.
pub(crate) fn age(text: &str) -> String {
    let span = uptime(text).unwrap_or_else(|| plain(text));
    span.split(',').next().unwrap_or_default().to_owned()
}

fn age_seconds(time: Timestamp) -> i64 {
    (Timestamp::now().as_second() - time.as_second()).max(0)
}

fn span(seconds: i64) -> String {
    let units = [
        (seconds / DAY_SECONDS, "d"),
        (seconds / 3600 % 24, "h"),
        (seconds / 60 % 60, "m"),
        (seconds % 60, "s"),
    ];
    let shown = units.iter().filter(|(number, _)| *number > 0);
    let shown: Vec<String> = shown.map(|(number, unit)| format!("{number}{unit}")).collect();
    if shown.is_empty() { "0s".to_owned() } else { shown.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_their_zone_and_what_is_no_time_stays() {
        assert_eq!(full("2030-01-07T09:00:00.123Z", true), "Mon 2030-01-07T09:00:00Z");
        assert_eq!(full("2030-01-07T10:00:00+01:00", true), "Mon 2030-01-07T09:00:00Z");
        assert_eq!(full("soon\u{1b}", true), "soon\u{fffd}");
        assert_eq!(clock("2020-01-07T09:00:00Z", true), "2020-01-07 09:00:00");
    }

    #[test]
    fn a_span_leaves_out_units_that_are_zero() {
        assert_eq!([180_664, 660, 0].map(span), ["2d, 2h, 11m, 4s", "11m", "0s"]);
    }

    #[test]
    fn a_time_is_an_age_a_date_or_a_time() {
        let millis = |text| parse(text).unwrap().0.as_millis();
        let earlier = millis("2h");
        assert_eq!((millis("30m") - earlier) / 60_000, 90);
        assert_eq!(millis("2030-01-08") - millis("2030-01-07"), 86_400_000);
        assert_eq!(millis("1970-01-01T01:00:01+01:00"), 1000);
        for text in ["", "7", "yesterday", "99999999999999999d"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
