//! A node's live log (`GET /api/leveret/log`) and its log level.
//!
//! The node that receives the request polls the target node until there are lines or the wait ends. Each poll is short, so that the target
//! node can shut down. Lines are parsed from the text or JSON format in which they were written. Only lines that
//! [`LogTail`](crate::LogTail) retains are available. A response has at most [`COUNT_MAX`] lines and waits at most [`WAIT_MAX`].

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::node_query::{LogLevelChange, LogQuery};
use super::peers;
use crate::api::web::error::ApiError;
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use crate::host::{ProcessCommand, ProcessError};
use crate::recent::RecentCursor;
use crate::tail::TailLine;
use leveret_api_types::node::{LogPage, LogRow};
use leveret_core::deadline::allow_wait;

const DEFAULT_COUNT: u64 = 200;
const COUNT_MAX: u64 = 2_000;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Maximum wait of one poll. Requests to other nodes time out after twice this time.
const POLL_WAIT_MAX: Duration = Duration::from_secs(1);
/// Log levels, least severe first.
const LEVELS: [&str; 4] = ["debug", "info", "warning", "error"];

/// The result of a change of the log level. On failure, `refused` gives the reason.
#[derive(Serialize, Deserialize)]
pub struct LevelResult {
    refused: Option<String>,
}

/// A parsed log line.
#[derive(Debug, PartialEq, Eq)]
struct LogLine {
    level: String,
    text: String,
}

/// Parses a JSON line, or a line in RabbitMQ's text format, which has the level in brackets followed by a process ID.
fn parse_line(line: &str) -> LogLine {
    let line = line.trim_end();
    if let Ok(Value::Object(mut fields)) = serde_json::from_str(line) {
        let mut take = |key: &str| match fields.remove(key) {
            Some(Value::String(text)) => text,
            _ => String::new(),
        };
        let (level, mut text) = (take("level"), take("msg"));
        take("time");
        take("domain");
        for (name, value) in &fields {
            let value = value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned);
            text += &format!(" {name}={value}");
        }
        return LogLine { level, text };
    }
    let level = line
        .split_once(" [")
        .and_then(|(_, rest)| rest.split_once("] "));
    let (level, rest) = level.unwrap_or(("info", line));
    let text = rest
        .split_once("> ")
        .filter(|(process, _)| process.starts_with('<'));
    LogLine {
        level: level.to_owned(),
        text: text.map_or(rest, |(_, text)| text).to_owned(),
    }
}

fn severity(level: &str) -> usize {
    let known = LEVELS.iter().position(|known| *known == level);
    known.unwrap_or(LEVELS.len())
}

/// Returns this node's matching log lines. If there are none, waits up to `wait_ms` for one.
pub async fn local_lines(api: &Api, query: &LogQuery) -> LogPage {
    let min_severity = severity(&query.level);
    let wanted = query.text.as_deref().unwrap_or_default();
    let count = usize::try_from(query.count).unwrap_or(usize::MAX);
    let deadline = Instant::now() + Duration::from_millis(query.wait_ms).min(POLL_WAIT_MAX);
    let mut mark = query
        .after
        .as_ref()
        .and_then(|mark| mark.parse::<RecentCursor>().ok());
    let is_match = |line: &TailLine| {
        let parsed = parse_line(&line.text);
        severity(&parsed.level) >= min_severity && parsed.text.contains(wanted)
    };
    let lines = &api.host.tail.lines;
    let mut missed = 0;
    loop {
        let news = match mark {
            Some(mark) => lines.after(mark, is_match, count),
            None => lines.last(is_match, count),
        };
        missed += news.missed;
        let wakeup = tokio::time::timeout_at(deadline, lines.wait_for_items(news.cursor));
        if !news.items.is_empty() || Instant::now() >= deadline || wakeup.await.is_err() {
            let items = news.items.iter().map(|line| {
                let LogLine { level, text } = parse_line(&line.text);
                let time = line.at.0;
                LogRow { time, level, text }
            });
            return LogPage {
                items: items.collect(),
                next: news.cursor.to_string(),
                missed,
            };
        }
        mark = Some(news.cursor);
    }
}

/// `GET /api/leveret/log?node=&level=&text=&count=&after=&wait=`
pub async fn get_log(context: &Context) -> HandlerResult {
    let request = &context.request;
    let node = peers::requested_node(context)?;
    let level = request.parameter("level").unwrap_or(LEVELS[0]);
    if !LEVELS.contains(&level) {
        let reason = format!("level must be one of {}", LEVELS.join(", "));
        return Err(ApiError::bad_request(reason));
    }
    let count = request.number("count", DEFAULT_COUNT, COUNT_MAX)?;
    let wait = request.number("wait", 0, WAIT_MAX.as_secs())?;
    let mut after = request.parameter("after").map(str::to_owned);
    if after
        .as_ref()
        .is_some_and(|after| after.parse::<RecentCursor>().is_err())
    {
        return Err(ApiError::bad_request(
            "'after' must be the 'next' value of an earlier response",
        ));
    }
    let deadline = Instant::now() + Duration::from_secs(wait);
    allow_wait(Duration::from_secs(wait));
    let supervisor = &context.node().supervisor;
    let mut missed = 0;
    loop {
        let remaining = deadline
            .saturating_duration_since(Instant::now())
            .min(POLL_WAIT_MAX);
        let query = LogQuery {
            level: level.to_owned(),
            text: request.parameter("text").map(str::to_owned),
            count,
            after: after.clone(),
            wait_ms: u64::try_from(remaining.as_millis()).unwrap_or_default(),
        };
        let mut response = tokio::select! {
            response = peers::ask_node(context, node, query) => response?,
            () = supervisor.stopping() => return Err(ApiError::unavailable("The node is stopping.")),
        };
        missed += response.missed;
        if !response.items.is_empty() || Instant::now() >= deadline {
            response.missed = missed;
            return Ok(ApiResponse::Json(json!(response)));
        }
        after = Some(response.next);
    }
}

/// Sets this node's log level.
pub async fn set_local_level(api: &Api, change: &LogLevelChange) -> LevelResult {
    let command = ProcessCommand::LogLevel(change.level.clone().unwrap_or_default());
    let refused = match api.host.execute(command).await {
        Ok(()) => None,
        Err(ProcessError::Refused(expected)) => Some(format!("level expects {expected}")),
        Err(error) => Some(error.to_string()),
    };
    LevelResult { refused }
}

/// `PUT /api/leveret/log/level` with `{"level": LEVEL, "node": NAME}`. The level applies until the node restarts or reloads its
/// configuration.
pub async fn set_level(context: &Context) -> HandlerResult {
    let body = context.request.object()?;
    body.require(&["level"])?;
    let node = match body.text("node")? {
        Some(name) => peers::node_named(context, &name)?,
        None => context.node().cluster.node(),
    };
    let level = body.text("level")?;
    let result = peers::ask_node(context, node, LogLevelChange { level }).await?;
    match result.refused {
        None => Ok(ApiResponse::NoContent),
        Some(reason) => Err(ApiError::bad_request(reason)),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn text_and_json_lines_are_parsed() {
        let log_line = |level: &str, text: &str| LogLine {
            level: level.to_owned(),
            text: text.to_owned(),
        };
        for (line, expected) in [
            (
                "2026-11-22 08:43:07.123456+00:00 [warning] <0.0.0> low [on] x> memory=5\n",
                log_line("warning", "low [on] x> memory=5"),
            ),
            (
                "{\"time\":\"t\",\"level\":\"error\",\"msg\":\"gone\",\"domain\":\"leveret\",\"port\":\"5\"}\n",
                log_line("error", "gone port=5"),
            ),
            ("something else\n", log_line("info", "something else")),
        ] {
            assert_eq!(parse_line(line), expected);
        }
        assert!(severity("debug") < severity("info") && severity("warning") < severity("error"));
    }
}
