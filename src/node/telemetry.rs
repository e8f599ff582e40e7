//! Log lines, in RabbitMQ's form or as JSON; where they go is in [`outlets`].
//!
//! `2026-11-22 08:43:07.123456+00:00 [info] <0.0.0> message key=value`. Times are UTC with microseconds. An event is one line,
//! whatever a client put into it: a name that ends a line would begin another that looks like ours. Not here: metrics.

mod outlets;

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
use leveret_base::civil;
use leveret_management::Tail;
use outlets::Outlets;

/// Why lines cannot be logged.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The process logs already.
    #[error("logging is already initialised")]
    AlreadySet,
    /// The process does not log, so its levels cannot change.
    #[error("logging is not initialised")]
    NotStarted,
    /// A category that is not a name.
    #[error("`{0}` is not a valid log category")]
    Category(String),
    /// The file that lines are to go to.
    #[error("log file {path}: {error}", path = path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        error: io::Error,
    },
}

/// Where lines go, as long as the process runs.
static OUTLETS: OnceLock<Outlets> = OnceLock::new();

/// Begins to log as the configuration says, and into this tail. Once in a process.
///
/// # Errors
/// See [`TelemetryError`].
pub fn start(config: &Config, tail: Arc<Tail>) -> Result<(), TelemetryError> {
    let filter = filter(config)?;
    let outlets = Outlets::open(config.log_console, config.log_file.clone(), tail);
    let outlets = outlets.map_err(|error| file_error(config, error))?;
    OUTLETS
        .set(outlets)
        .map_err(|_| TelemetryError::AlreadySet)?;
    let outlets = OUTLETS.get().ok_or(TelemetryError::NotStarted)?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(outlets);
    let (set, change): (_, Change) = match config.log_format {
        LogFormat::Plain => {
            let builder = builder.event_format(Lines).with_filter_reloading();
            let handle = builder.reload_handle();
            (
                builder.try_init(),
                Box::new(move |filter| handle.reload(filter).is_ok()),
            )
        }
        LogFormat::Json => {
            let builder = builder.event_format(Json).with_filter_reloading();
            let handle = builder.reload_handle();
            (
                builder.try_init(),
                Box::new(move |filter| handle.reload(filter).is_ok()),
            )
        }
    };
    set.map_err(|_| TelemetryError::AlreadySet)?;
    CHANGE.set(change).map_err(|_| TelemetryError::AlreadySet)
}

fn file_error(config: &Config, error: io::Error) -> TelemetryError {
    let path = config.log_file.as_ref().map(|file| file.path.clone());
    TelemetryError::File {
        path: path.unwrap_or_default(),
        error,
    }
}

/// Begins a new log file, keeping the old one as configured; with `moved` only if somebody moved the old one away.
///
/// # Errors
/// What the system says; then the old file goes on.
pub fn rotate(moved: bool) -> io::Result<()> {
    match OUTLETS.get() {
        Some(outlets) if moved => outlets.reopen(),
        Some(outlets) => outlets.rotate(),
        None => Ok(()),
    }
}

type Change = Box<dyn Fn(EnvFilter) -> bool + Send + Sync>;

/// Changes the levels of the process.
static CHANGE: OnceLock<Change> = OnceLock::new();

/// Logs at this configuration's levels from here on. Its form cannot change.
///
/// # Errors
/// See [`TelemetryError`]; then nothing changes.
pub fn relevel(config: &Config) -> Result<(), TelemetryError> {
    let filter = filter(config)?;
    match CHANGE.get().is_some_and(|change| change(filter)) {
        true => Ok(()),
        false => Err(TelemetryError::NotStarted),
    }
}

fn word(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Debug => "debug",
        LogLevel::Info => "info",
        LogLevel::Warning => "warn",
        LogLevel::Error => "error",
        LogLevel::None => "off",
    }
}

/// RabbitMQ's log categories, each with the modules that log its events.
const CATEGORIES: [(&str, &str); 5] = [
    (
        "connection",
        "leveret_core::connection leveret_core::login leveret_core::listener leveret_core::clients leveret_net::tls",
    ),
    ("channel", "leveret_session leveret_core::consumer"),
    (
        "queue",
        "leveret_core::queues leveret_core::dead_letter leveret_core::deliver leveret_core::get \
         leveret_core::receive leveret_core::pick leveret_cluster::run::moves",
    ),
    ("ra", "openraft"),
    ("prometheus", "leveret_http leveret_management leveret_sqs"),
];

/// The `domain` of each crate in JSON logs, where it is not `leveret.CRATE`. Log pipelines match on these prefixes.
const DOMAINS: [(&str, &str); 8] = [
    ("amqp_server", "broker"),
    ("core", "broker"),
    ("net", "broker"),
    ("management", "http"),
    ("sqs", "http.queues"),
    ("pubsub::topics", "topics"),
    ("pubsub::push", "push"),
    ("runtime", "rt"),
];

/// Converts a log target, which is a module path, to the `domain` field of a JSON log line.
fn domain(target: &str) -> String {
    let Some(path) = target.strip_prefix("leveret_") else {
        return target.replace("::", ".");
    };
    let renamed =
        |(krate, domain): &(&str, &str)| Some([domain, path.strip_prefix(krate)?].concat());
    let path = DOMAINS
        .iter()
        .find_map(renamed)
        .unwrap_or_else(|| path.to_owned());
    format!("leveret.{}", path.replace("::", "."))
}

/// Builds the log filter. Libraries log at debug level only if they are named as a category.
fn filter(config: &Config) -> Result<EnvFilter, TelemetryError> {
    let level = word(config.log_level);
    let mut directives = match config.log_level {
        LogLevel::Debug => "info,leveret=debug".to_owned(),
        _ => level.to_owned(),
    };
    // openraft tells of every vote at info. What lapin calls an error is told by the shovel it ends.
    directives += ",openraft=error,lapin=off";
    for (category, level) in &config.log_categories {
        let wrong = || TelemetryError::Category(category.clone());
        if !category
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '_')
        {
            return Err(wrong());
        }
        let known = CATEGORIES.iter().find(|(name, _)| name == category);
        let targets = known.map_or(category.as_str(), |(_, targets)| targets);
        for target in targets.split_whitespace() {
            write!(directives, ",{target}={}", word(*level)).map_err(|_| wrong())?;
        }
    }
    EnvFilter::try_new(&directives).map_err(|_| TelemetryError::Category(directives))
}

/// RabbitMQ's lines.
struct Lines;
/// One JSON object per line.
struct Json;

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
struct Parts {
    message: String,
    fields: Vec<(&'static str, String)>,
}

impl Visit for Parts {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.put(field, format!("{value:?}"));
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value.to_owned());
    }
}

impl Parts {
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

    fn write_lines(&self, time: SystemTime, level: Level, out: &mut dyn fmt::Write) -> fmt::Result {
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
        let (stamp, level) = (Stamp(time), level_name(level));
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
            Stamp(time),
            level_name(event.0)
        )?;
        out.write_str(",\"msg\":")?;
        quoted(&self.message, out)?;
        out.write_str(",\"domain\":")?;
        quoted(&domain(event.1), out)?;
        for (name, value) in &self.fields {
            out.write_char(',')?;
            quoted(name, out)?;
            out.write_char(':')?;
            quoted(value, out)?;
        }
        out.write_str("}\n")
    }
}

fn quoted(text: &str, out: &mut dyn fmt::Write) -> fmt::Result {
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

impl<S, N> FormatEvent<S, N> for Lines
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
        Parts::of(event).write_lines(SystemTime::now(), *event.metadata().level(), &mut writer)
    }
}

impl<S, N> FormatEvent<S, N> for Json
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
        let about = (*event.metadata().level(), event.metadata().target());
        Parts::of(event).write_json(SystemTime::now(), about, &mut writer)
    }
}

/// A time as RFC 3339 with a space, microseconds, UTC.
struct Stamp(SystemTime);

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since = self.0.duration_since(UNIX_EPOCH).unwrap_or_default();
        let (s, us) = (since.as_secs(), since.subsec_micros());
        let (year, month, day) = civil(s / 86_400);
        let (h, m, s) = (s / 3600 % 24, s / 60 % 60, s % 60);
        write!(
            f,
            "{year:04}-{month:02}-{day:02} {h:02}:{m:02}:{s:02}.{us:06}+00:00"
        )
    }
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
            assert_eq!(Stamp(at(s, us)).to_string(), want);
        }
    }

    fn parts() -> Parts {
        Parts {
            message: "one\ntwo\u{1b}[31m".to_owned(),
            fields: vec![("port", "5".to_owned())],
        }
    }

    #[test]
    fn a_message_is_one_line_without_control_characters() {
        let mut out = String::new();
        parts()
            .write_lines(at(0, 0), Level::WARN, &mut out)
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
    fn json_domains_keep_the_prefixes_of_earlier_releases() {
        for (target, expected) in [
            (
                "leveret_amqp_server::connection",
                "leveret.broker.connection",
            ),
            ("leveret_core::dead_letter", "leveret.broker.dead_letter"),
            ("leveret_cluster::run::moves", "leveret.cluster.run.moves"),
            ("leveret_sqs::access", "leveret.http.queues.access"),
            ("leveret_pubsub::push::drain", "leveret.push.drain"),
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
        assert_eq!(directives, "openraft=debug,lapin=off,info");
        config.log_level = LogLevel::Debug;
        config
            .log_categories
            .push(("h2".to_owned(), LogLevel::Debug));
        let directives = filter(&config).unwrap().to_string();
        let want = "openraft=debug,leveret=debug,lapin=off,h2=debug,info";
        assert_eq!(directives, want);
        config
            .log_categories
            .push(("a,b=x".to_owned(), LogLevel::Debug));
        assert!(matches!(filter(&config), Err(TelemetryError::Category(_))));
    }
}
