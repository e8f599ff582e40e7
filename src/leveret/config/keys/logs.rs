//! Configuration keys for log levels, the log format and the log file.

use super::super::draft::ConfigDraft;
use super::super::value::{self, Expected};
use super::super::{LogFile, LogFormat, keys::Remark};
use super::{ConfigKey, TLS_LISTED, TLS_REST, assign, ignored, set, switch};
use crate::config::lookup::is_near;
use std::path::PathBuf;

const UNSUPPORTED_OUTPUT: &str = "Leveret logs only to standard output and to one file";
const SAME_FORMAT: &str = "all log outputs use the same level and format";
const FORMATTER: &str = "formatter.json.field_map formatter.json.verbosity_map formatter.level_format \
                         formatter.plaintext.format formatter.single_line formatter.time_format";
/// RabbitMQ's log categories and outputs, used to detect typos. A library's name is a valid category too.
const CATEGORIES: [&str; 14] = [
    "audit",
    "channel",
    "connection",
    "console",
    "default",
    "exchange",
    "federation",
    "mirroring",
    "prometheus",
    "queue",
    "ra",
    "syslog",
    "upgrade",
    "user",
];
/// RabbitMQ's default log directory.
const DEFAULT_LOG_DIR: &str = "/var/log/rabbitmq";
const DEFAULT_ROTATION_COUNT: u32 = 5;

/// The log file settings read so far.
#[derive(Debug)]
pub struct LogFileDraft {
    /// The directory that a relative `name` is resolved against.
    pub folder: PathBuf,
    /// The file name or path.
    pub name: Option<PathBuf>,
    size_max: Option<u64>,
    kept: u32,
}

impl Default for LogFileDraft {
    fn default() -> Self {
        Self {
            folder: DEFAULT_LOG_DIR.into(),
            name: None,
            size_max: None,
            kept: DEFAULT_ROTATION_COUNT,
        }
    }
}

impl LogFileDraft {
    /// Returns the log file, if one is configured.
    pub fn finish(self) -> Option<LogFile> {
        let path = self.folder.join(self.name?);
        Some(LogFile {
            path,
            size_max: self.size_max,
            kept: self.kept,
        })
    }
}

pub(super) static KEYS: &[ConfigKey] = &[
    switch(
        "log.console",
        "true",
        "log to standard output; always on if no log file is set",
        |d| &mut d.config.log_console,
    ),
    set(
        "log.console.level",
        "debug, info, notice, warning, error, critical, none",
        "info",
        "minimum severity that is logged",
        level,
    )
    .live(),
    set(
        "log.default.level",
        "as above",
        "info",
        "alias of `log.console.level`",
        level,
    )
    .live(),
    set(
        "log.console.formatter",
        "plaintext, json",
        "plaintext",
        "log format: RabbitMQ's text format, or one JSON object per line",
        |d, _, v| {
            let name = value::one_of(v, &["plaintext", "json"])?;
            d.config.log_format = match name.as_str() {
                "json" => LogFormat::Json,
                _ => LogFormat::Plain,
            };
            Ok(None)
        },
    ),
    ignored("log.console.*", SAME_FORMAT)
        .named(&[FORMATTER, "stdio use_colors color_esc_seqs.$level"]),
    set(
        "log.file",
        "file, or false",
        "false",
        "log file",
        |d, _, v| assign(&mut d.log.name, (v != "false").then(|| v.into())),
    ),
    set(
        "log.dir",
        "directory",
        DEFAULT_LOG_DIR,
        "directory of the log file, if `log.file` is a relative path",
        |d, _, v| assign(&mut d.log.folder, v.into()),
    ),
    set(
        "log.file.rotation.size",
        "bytes",
        "0",
        "size at which the log file is rotated to `.0`, `.1`, …; 0 disables rotation",
        |d, _, v| assign(&mut d.log.size_max, Some(value::own_bytes(v)?).filter(|size| *size > 0)),
    ),
    set(
        "log.file.rotation.count",
        "count",
        "5",
        "number of rotated log files to keep",
        |d, _, v| assign(&mut d.log.kept, value::number_u32(v, 0)?),
    ),
    ignored("log.file.*", SAME_FORMAT)
        .named(&[FORMATTER, "formatter level rotation.compress rotation.date"]),
    ignored("log.exchange", "logging to an exchange is not supported"),
    ignored("log.exchange.*", "logging to an exchange is not supported").named(&[FORMATTER, "formatter level"]),
    ignored("log.syslog", UNSUPPORTED_OUTPUT),
    ignored("log.syslog.*", UNSUPPORTED_OUTPUT).named(&[
        FORMATTER,
        "facility formatter host identity ip level multiline_mode port protocol transport",
    ]),
    ignored("log.syslog.ssl_options.*", UNSUPPORTED_OUTPUT).named(&[TLS_LISTED, TLS_REST]),
    ignored("log.journald", UNSUPPORTED_OUTPUT),
    ignored("log.journald.*", UNSUPPORTED_OUTPUT).named(&["fields level"]),
    ignored(
        "log.summarize_process_state",
        "Leveret has no Erlang processes",
    ),
    ignored(
        "log.error_logger_format_depth",
        "log lines contain no Erlang terms",
    ),
    set(
        "log.$category.level",
        "as above",
        "",
        "log level of a category: audit (changes and their users), connection (including logins), channel (errors and consumer \
         timeouts), queue (moves and read errors; at debug also declarations and deletions), ra (Raft), prometheus (HTTP), or a \
         module or library by name",
        |d, category, v| {
            let level = value::level(v)?;
            let meant = CATEGORIES.iter().find(|known| is_near(category, known));
            if let Some(meant) = meant.filter(|known| **known != category) {
                return Err(format!("a category; did you mean `log.{meant}.level`?"));
            }
            d.config.log_categories.retain(|(name, _)| name != category);
            d.config.log_categories.push((category.to_owned(), level));
            Ok(None)
        },
    )
    .live(),
    ignored("log.$category.file", UNSUPPORTED_OUTPUT),
    ignored("log.$category.rotation.*", UNSUPPORTED_OUTPUT).named(&["compress count date size"]),
];

fn level(d: &mut ConfigDraft, _: &str, v: &str) -> Result<Remark, Expected> {
    assign(&mut d.config.log_level, value::level(v)?)
}
