//! Formats times as UTC text.

use std::fmt;
use std::time::Duration;

use time::{Date, OffsetDateTime};

/// The text form of a [`UtcTime`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeFormat {
    /// `2027-01-31 12:00:00`
    Plain,
    /// `2027-01-31 12:00:00.000`
    PlainMillis,
    /// `2027-01-31 12:00:00.000000+00:00`, as in RabbitMQ's log.
    Log,
    /// `2027-01-31T12:00:00Z`
    Rfc3339,
    /// `2027-01-31T12:00:00.000Z`
    Rfc3339Millis,
}

/// Displays a time since the Unix epoch in the given format. Dates after the year 9999 are clamped to its last day.
#[derive(Clone, Copy, Debug)]
pub struct UtcTime(pub Duration, pub TimeFormat);

impl fmt::Display for UtcTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(since_epoch, format) = *self;
        let seconds = since_epoch.as_secs();
        let time = OffsetDateTime::from_unix_timestamp(i64::try_from(seconds).unwrap_or(i64::MAX));
        let (year, month, day) = time
            .map_or(Date::MAX, OffsetDateTime::date)
            .to_calendar_date();
        let month = u8::from(month);
        let (h, m, s) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
        let separator = match format {
            TimeFormat::Plain | TimeFormat::PlainMillis | TimeFormat::Log => ' ',
            TimeFormat::Rfc3339 | TimeFormat::Rfc3339Millis => 'T',
        };
        write!(
            f,
            "{year:04}-{month:02}-{day:02}{separator}{h:02}:{m:02}:{s:02}"
        )?;
        match format {
            TimeFormat::Plain => Ok(()),
            TimeFormat::PlainMillis => write!(f, ".{:03}", since_epoch.subsec_millis()),
            TimeFormat::Log => write!(f, ".{:06}+00:00", since_epoch.subsec_micros()),
            TimeFormat::Rfc3339 => f.write_str("Z"),
            TimeFormat::Rfc3339Millis => write!(f, ".{:03}Z", since_epoch.subsec_millis()),
        }
    }
}

/// Formats a Unix timestamp in seconds as [`TimeFormat::Plain`].
#[must_use]
pub fn date_and_time(seconds: u64) -> String {
    UtcTime(Duration::from_secs(seconds), TimeFormat::Plain).to_string()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn each_format_has_its_separator_precision_and_zone() {
        let leap_day = Duration::new(951_786_123, 4_005_006);
        for (format, text) in [
            (TimeFormat::Plain, "2000-02-29 01:02:03"),
            (TimeFormat::PlainMillis, "2000-02-29 01:02:03.004"),
            (TimeFormat::Log, "2000-02-29 01:02:03.004005+00:00"),
            (TimeFormat::Rfc3339, "2000-02-29T01:02:03Z"),
            (TimeFormat::Rfc3339Millis, "2000-02-29T01:02:03.004Z"),
        ] {
            assert_eq!(UtcTime(leap_day, format).to_string(), text);
        }
    }

    #[test]
    fn distant_dates_are_clamped() {
        assert_eq!(date_and_time(0), "1970-01-01 00:00:00");
        assert!(date_and_time(u64::MAX).starts_with("9999-12-31 "));
    }
}
