//! Parsing of the points in time that users give to the API and the command line.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::error::ApiError;
use leveret_base::limits::{TIME_MS_FROM, TIME_SECONDS_FROM};
use leveret_base::text::parse_duration_ms;
use leveret_base::{Millis, Timestamp};

/// Parses a date (`2027-01-31T12:00:00Z`; the time, the seconds and the zone are optional, and the default zone is UTC), a Unix
/// timestamp in seconds or milliseconds, a duration before `now` (`1h30m`), or `0` for the beginning.
///
/// # Errors
/// 400, also for a number that is too small for a timestamp: it is a duration whose unit was forgotten.
pub fn parse_time(text: &str, now: Timestamp) -> Result<Timestamp, ApiError> {
    let time = parse(text.trim(), now)?;
    // Nodes exchange times as numbers, and such a small number would not be parsed back as milliseconds.
    Ok(if time.0 < TIME_MS_FROM {
        Timestamp(0)
    } else {
        time
    })
}

/// Applies [`parse_time`] to a query parameter that may be absent.
pub fn parse_if_set(text: Option<&String>, now: Timestamp) -> Result<Option<Timestamp>, ApiError> {
    text.map(|text| parse_time(text, now)).transpose()
}

fn parse(text: &str, now: Timestamp) -> Result<Timestamp, ApiError> {
    if let Ok(number) = text.parse::<u64>() {
        if (1..TIME_SECONDS_FROM).contains(&number) {
            return Err(ApiError::bad_request(format!(
                "the time '{text}' has no unit: write {text}s, {text}m or {text}h for that long ago, or give a date or a Unix timestamp"
            )));
        }
        return Ok(Timestamp::from_unix(number));
    }
    if let Some(ago) = parse_duration_ms(text).filter(|ms| *ms <= u64::from(u32::MAX)) {
        return Ok(now.minus(Millis(ago)));
    }
    let date = text.replacen(' ', "T", 1);
    let suffixes = ["", "Z", ":00Z", "T00:00:00Z"].into_iter();
    let mut candidates = suffixes.filter_map(|suffix| {
        let date = OffsetDateTime::parse(&format!("{date}{suffix}"), &Rfc3339).ok()?;
        u64::try_from(date.unix_timestamp_nanos() / 1_000_000).ok()
    });
    candidates.next().map(Timestamp).ok_or_else(|| {
        ApiError::bad_request(format!(
            "'{text}' is not a valid time: give a date (2027-01-31T12:00:00Z), a Unix timestamp, or a duration before now (1h30m)"
        ))
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn time_is_a_date_a_timestamp_or_a_duration_ago() {
        let now = Timestamp(1_800_000_000_000);
        let noon = 1_801_396_800_000;
        for (text, expected) in [
            ("2027-01-31T12:00:00Z", noon),
            ("2027-01-31 12:00:00", noon),
            ("2027-01-31T12:00", noon),
            ("2027-01-31T14:00:00+02:00", noon),
            ("2027-01-31T12:00:00.250Z", noon + 250),
            ("2027-01-31", noon - 43_200_000),
            ("1801396800", noon),
            ("1801396800250", noon + 250),
            ("1h30m", now.0 - 5_400_000),
            ("0s", now.0),
            ("0", 0),
            ("1970-01-02", 0),
        ] {
            assert_eq!(
                parse_time(text, now).ok(),
                Some(Timestamp(expected)),
                "{text}"
            );
        }
        for text in [
            "",
            "yesterday",
            "2027-02-30",
            "-5",
            "12:00",
            "1",
            "60",
            "20270131",
            "999999999",
        ] {
            assert!(parse_time(text, now).is_err(), "{text}");
        }
    }
}
