//! Formats log lines as RabbitMQ does, or as JSON. Their destinations are in [`sinks`].
//!
//! A line looks like `2026-11-22 08:43:07.123456+00:00 [info] <0.0.0> message key=value`, with the time in UTC. An event is always exactly
//! one line, so that a client cannot forge log lines by putting a newline in a name.

mod sinks;

use std::fmt::{self, Write as _};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::config::{Config, LogFormat, LogLevel};
use leveret_base::{TimeFormat, UtcTime};
use leveret_management::LogTail;
use sinks::LogSinks;

/// An error in setting up logging.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// Logging is already initialised.
    #[error("logging is already initialised")]
    AlreadySet,
    /// Logging is not initialised, so its levels cannot change.
    #[error("logging is not initialised")]
    NotStarted,
    /// An invalid category name.
    #[error("`{0}` is not a valid log category")]
    Category(String),
    /// The log file cannot be opened.
    #[error("log file {path}: {error}", path = path.display())]
    File {
        /// The log file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
}

/// The log sinks of this process.
static SINKS: OnceLock<LogSinks> = OnceLock::new();

/// Starts logging to the configured sinks and to `tail`. Call it once per process.
///
/// # Errors
/// See [`TelemetryError`].
pub fn start(config: &Config, tail: Arc<LogTail>) -> Result<(), TelemetryError> {
    let filter = filter(config)?;
    let sinks = LogSinks::open(config.log_console, config.log_file.clone(), tail);
    let sinks = sinks.map_err(|error| file_error(config, error))?;
    SINKS.set(sinks).map_err(|_| TelemetryError::AlreadySet)?;
    let sinks = SINKS.get().ok_or(TelemetryError::NotStarted)?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(sinks)
        .event_format(config.log_format)
        .with_filter_reloading();
    let handle = builder.reload_handle();
    let reload_filter: FilterReloader = Box::new(move |filter| handle.reload(filter).is_ok());
    builder.try_init().map_err(|_| TelemetryError::AlreadySet)?;
    RELOAD_FILTER
        .set(reload_filter)
        .map_err(|_| TelemetryError::AlreadySet)
}

fn file_error(config: &Config, error: io::Error) -> TelemetryError {
    let path = config.log_file.as_ref().map(|file| file.path.clone());
    TelemetryError::File {
        path: path.unwrap_or_default(),
        error,
    }
}

/// Rotates the log file. With `moved`, only reopens it if an external tool has moved it.
///
/// # Errors
/// An I/O error. Logging then continues to the old file.
pub fn rotate(moved: bool) -> io::Result<()> {
    match SINKS.get() {
        Some(sinks) if moved => sinks.reopen(),
        Some(sinks) => sinks.rotate(),
        None => Ok(()),
    }
}

type FilterReloader = Box<dyn Fn(EnvFilter) -> bool + Send + Sync>;

/// Replaces the log filter of this process.
static RELOAD_FILTER: OnceLock<FilterReloader> = OnceLock::new();

/// Applies the configuration's log levels. The format cannot change at runtime.
///
/// # Errors
/// See [`TelemetryError`]. The levels are then unchanged.
pub fn relevel(config: &Config) -> Result<(), TelemetryError> {
    let filter = filter(config)?;
    match RELOAD_FILTER
        .get()
        .is_some_and(|reload_filter| reload_filter(filter))
    {
        true => Ok(()),
        false => Err(TelemetryError::NotStarted),
    }
}

fn filter_level_name(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Debug => "debug",
        LogLevel::Info => "info",
        LogLevel::Warning => "warn",
        LogLevel::Error => "error",
        LogLevel::None => "off",
    }
}

/// RabbitMQ's log categories, each with the modules that log its events.
const CATEGORIES: [(&str, &str); 6] = [
    ("federation", "leveret_federation"),
    (
        "connection",
        "leveret_amqp091::server leveret_transport::connection leveret_core::connection::registration \
         leveret_core::node::access::login leveret_core::node::access::clients leveret_net::tls",
    ),
    (
        "channel",
        "leveret_amqp091::channel leveret_core::consume::leases",
    ),
    (
        "queue",
        "leveret_core::definitions::queues leveret_core::forward leveret_core::consume::consumer \
         leveret_core::consume::gets leveret_core::direct::get leveret_core::direct::receive leveret_core::direct::pick \
         leveret_control::moves",
    ),
    ("ra", "openraft"),
    (
        "prometheus",
        "leveret_http leveret_management leveret_http_queues",
    ),
];

/// Converts a log target, which is a module path, to the `domain` field of a JSON log line.
fn domain(target: &str) -> String {
    target
        .replacen("leveret_", "leveret.", 1)
        .replace("::", ".")
}

/// Builds the log filter. Libraries log at debug level only if they are named as a category.
fn filter(config: &Config) -> Result<EnvFilter, TelemetryError> {
    let level = filter_level_name(config.log_level);
    let mut directives = match config.log_level {
        LogLevel::Debug => "info,leveret=debug".to_owned(),
        _ => level.to_owned(),
    };
    // At info level, openraft logs every vote and object_store every retry.
    directives += ",openraft=error,object_store=error";
    for (category, level) in &config.log_categories {
        let invalid = || TelemetryError::Category(category.clone());
        if !category
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '_')
        {
            return Err(invalid());
        }
        let known = CATEGORIES.iter().find(|(name, _)| name == category);
        let targets = known.map_or(category.as_str(), |(_, targets)| targets);
        for target in targets.split_whitespace() {
            write!(directives, ",{target}={}", filter_level_name(*level)).map_err(|_| invalid())?;
        }
    }
    EnvFilter::try_new(&directives).map_err(|_| TelemetryError::Category(directives))
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warning",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    }
}

/// An event's message, and its other fields as text.
#[derive(Default)]
struct EventFields {
    message: String,
    fields: Vec<(&'static str, String)>,
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.put(field, format!("{value:?}"));
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value.to_owned());
    }
}

impl EventFields {
    fn of(event: &Event<'_>) -> Self {
        let mut parts = Self::default();
        event.record(&mut parts);
        parts
    }

    fn put(&mut self, field: &Field, value: String) {
        if field.name() == "message" {
            self.message = value;
        } else {
            self.fields.push((field.name(), value));
        }
    }

    fn write_plain(&self, time: SystemTime, level: Level, out: &mut dyn fmt::Write) -> fmt::Result {
        let mut text = self.message.clone();
        for (name, value) in &self.fields {
            if !text.is_empty() {
                text.push(' ');
            }
            write!(text, "{name}={value}")?;
        }
        let text = text.trim_end().replace('\n', "\\n");
        let plain = |c: &char| !c.is_control() || *c == '\t';
        let line: String = text.chars().filter(plain).collect();
        let (stamp, level) = (timestamp(time), level_name(level));
        writeln!(out, "{stamp} [{level}] <0.0.0> {line}")
    }

    fn write_json(
        &self,
        time: SystemTime,
        event: (Level, &str),
        out: &mut dyn fmt::Write,
    ) -> fmt::Result {
        write!(
            out,
            "{{\"time\":\"{}\",\"level\":\"{}\"",
            timestamp(time),
            level_name(event.0)
        )?;
        out.write_str(",\"msg\":")?;
        write_json_string(&self.message, out)?;
        out.write_str(",\"domain\":")?;
        write_json_string(&domain(event.1), out)?;
        for (name, value) in &self.fields {
            out.write_char(',')?;
            write_json_string(name, out)?;
            out.write_char(':')?;
            write_json_string(value, out)?;
        }
        out.write_str("}\n")
    }
}

fn write_json_string(text: &str, out: &mut dyn fmt::Write) -> fmt::Result {
    out.write_char('"')?;
    for c in text.chars() {
        match c {
            '"' => out.write_str("\\\"")?,
            '\\' => out.write_str("\\\\")?,
            '\n' => out.write_str("\\n")?,
            c if c.is_control() => write!(out, "\\u{:04x}", u32::from(c))?,
            c => out.write_char(c)?,
        }
    }
    out.write_char('"')
}

impl<S, N> FormatEvent<S, N> for LogFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let (fields, now) = (EventFields::of(event), SystemTime::now());
        let (level, target) = (*event.metadata().level(), event.metadata().target());
        match self {
            Self::Plain => fields.write_plain(now, level, &mut writer),
            Self::Json => fields.write_json(now, (level, target), &mut writer),
        }
    }
}

fn timestamp(time: SystemTime) -> UtcTime {
    UtcTime(
        time.duration_since(UNIX_EPOCH).unwrap_or_default(),
        TimeFormat::Log,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn at(s: u64, us: u32) -> SystemTime {
        UNIX_EPOCH + Duration::new(s, us * 1000)
    }

    #[test]
    fn times_are_utc_with_microseconds() {
        let cases = [
            (0, 0, "1970-01-01 00:00:00.000000+00:00"),
            (951_782_400, 1, "2000-02-29 00:00:00.000001+00:00"),
            (951_868_800, 0, "2000-03-01 00:00:00.000000+00:00"),
            (1_704_067_199, 999_999, "2023-12-31 23:59:59.999999+00:00"),
            (4_107_542_400, 0, "2100-03-01 00:00:00.000000+00:00"),
        ];
        for (s, us, want) in cases {
            assert_eq!(timestamp(at(s, us)).to_string(), want);
        }
    }

    fn parts() -> EventFields {
        EventFields {
            message: "one\ntwo\u{1b}[31m".to_owned(),
            fields: vec![("port", "5".to_owned())],
        }
    }

    #[test]
    fn a_message_is_one_line_without_control_characters() {
        let mut out = String::new();
        parts()
            .write_plain(at(0, 0), Level::WARN, &mut out)
            .unwrap();
        let prefix = "1970-01-01 00:00:00.000000+00:00 [warning] <0.0.0> ";
        assert_eq!(out, format!("{prefix}one\\ntwo[31m port=5\n"));
    }

    #[test]
    fn json_is_one_object_on_one_line() {
        let mut out = String::new();
        parts()
            .write_json(at(0, 0), (Level::INFO, "leveret::broker"), &mut out)
            .unwrap();
        let want = concat!(
            "{\"time\":\"1970-01-01 00:00:00.000000+00:00\",\"level\":\"info\",",
            "\"msg\":\"one\\ntwo\\u001b[31m\",\"domain\":\"leveret.broker\",\"port\":\"5\"}\n"
        );
        assert_eq!(out, want);
    }

    #[test]
    fn categories_name_modules_of_the_core_that_exist() {
        let targets = CATEGORIES
            .iter()
            .flat_map(|(_, targets)| targets.split_whitespace());
        for module in targets.filter_map(|target| target.strip_prefix("leveret_core::")) {
            let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("src/broker/core")
                .join(module.replace("::", "/"));
            assert!(
                path.is_dir() || path.with_extension("rs").is_file(),
                "{module}"
            );
        }
    }

    #[test]
    fn the_json_domain_is_the_module_path() {
        for (target, expected) in [
            ("leveret_control::moves", "leveret.control.moves"),
            ("leveret::node", "leveret.node"),
            ("audit", "audit"),
        ] {
            assert_eq!(domain(target), expected);
        }
    }

    #[test]
    fn a_category_is_a_module_with_its_own_level() {
        let mut config = Config::default();
        config
            .log_categories
            .push(("ra".to_owned(), LogLevel::Debug));
        let directives = filter(&config).unwrap().to_string();
        assert_eq!(directives, "object_store=error,openraft=debug,info");
        config.log_level = LogLevel::Debug;
        config
            .log_categories
            .push(("h2".to_owned(), LogLevel::Debug));
        let directives = filter(&config).unwrap().to_string();
        let want = "object_store=error,openraft=debug,leveret=debug,h2=debug,info";
        assert_eq!(directives, want);
        config
            .log_categories
            .push(("a,b=x".to_owned(), LogLevel::Debug));
        assert!(matches!(filter(&config), Err(TelemetryError::Category(_))));
    }
}
