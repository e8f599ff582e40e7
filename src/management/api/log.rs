//! A node's log, live: `GET /api/leveret/log`, and from which level on it is written.
//!
//! Shape: the node that was asked gets the lines of the one that is meant, again and again until there are some or the time is over;
//! each question is short, so that the other node can go. Lines are read as they were written, in either form. Bounds: what
//! [`Tail`](crate::Tail) keeps; [`COUNT_MAX`] lines an answer, [`WAIT_MAX`].

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::error::ApiError;
use super::{Api, ApiResponse, Context, Handled, peers};
use crate::host::Verb;
use crate::recent::Mark;
use crate::tail::Line;
use leveret_core::deadline::allow_wait;

const COUNT: u64 = 200;
const COUNT_MAX: u64 = 2_000;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Other nodes are waited for twice as long.
const TURN: Duration = Duration::from_secs(1);
/// The least severe first.
const LEVELS: [&str; 4] = ["debug", "info", "warning", "error"];

/// A line taken apart.
#[derive(Debug, PartialEq, Eq)]
struct Parts {
    level: String,
    text: String,
}

/// RabbitMQ's lines have their level in brackets, and a process.
fn parts(line: &str) -> Parts {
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
        return Parts { level, text };
    }
    let level = line
        .split_once(" [")
        .and_then(|(_, rest)| rest.split_once("] "));
    let (level, rest) = level.unwrap_or(("info", line));
    let text = rest
        .split_once("> ")
        .filter(|(process, _)| process.starts_with('<'));
    Parts {
        level: level.to_owned(),
        text: text.map_or(rest, |(_, text)| text).to_owned(),
    }
}

fn severity(level: &str) -> usize {
    let known = LEVELS.iter().position(|known| *known == level);
    known.unwrap_or(LEVELS.len())
}

/// This node's lines; waits up to `wait_ms` for one that fits, if there is none.
pub async fn own(api: &Api, question: &Value) -> Value {
    let least = severity(question["level"].as_str().unwrap_or(LEVELS[0]));
    let wanted = question["text"].as_str().unwrap_or_default();
    let count = question["count"].as_u64().unwrap_or(COUNT);
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let wait = question["wait_ms"].as_u64().unwrap_or_default();
    let end = Instant::now() + Duration::from_millis(wait).min(TURN);
    let mut mark = question["after"]
        .as_str()
        .and_then(|mark| mark.parse::<Mark>().ok());
    let fits = |line: &Line| {
        let parts = parts(&line.text);
        severity(&parts.level) >= least && parts.text.contains(wanted)
    };
    let lines = &api.host.tail.lines;
    let mut missed = 0;
    loop {
        let news = match mark {
            Some(mark) => lines.after(mark, fits, count, false),
            None => lines.last(fits, count),
        };
        missed += news.missed;
        let over = tokio::time::timeout_at(end, lines.news(news.mark));
        if !news.things.is_empty() || Instant::now() >= end || over.await.is_err() {
            let items = news.things.iter().map(|line| {
                let Parts { level, text } = parts(&line.text);
                json!({"time": line.at.0, "level": level, "text": text})
            });
            return json!({
                "items": items.collect::<Value>(),
                "next": news.mark.to_string(),
                "missed": missed,
            });
        }
        mark = Some(news.mark);
    }
}

/// `GET /api/leveret/log?node=&level=&text=&count=&after=&wait=`
pub async fn answer(context: &Context) -> Handled {
    let request = &context.request;
    let node = peers::wanted_node(context)?;
    let level = request.parameter("level").unwrap_or(LEVELS[0]);
    if !LEVELS.contains(&level) {
        let reason = format!("level must be one of {}", LEVELS.join(", "));
        return Err(ApiError::bad_request(reason));
    }
    let count = request.number("count", COUNT, COUNT_MAX)?;
    let wait = request.number("wait", 0, WAIT_MAX.as_secs())?;
    let mut after = request.parameter("after").map(str::to_owned);
    if after
        .as_ref()
        .is_some_and(|after| after.parse::<Mark>().is_err())
    {
        return Err(ApiError::bad_request(
            "'after' must be the 'next' value of an earlier response",
        ));
    }
    let end = Instant::now() + Duration::from_secs(wait);
    allow_wait(Duration::from_secs(wait));
    let supervisor = &context.node().supervisor;
    let mut missed = 0;
    loop {
        let left = end.saturating_duration_since(Instant::now()).min(TURN);
        let question = json!({
            "what": "log",
            "level": level,
            "text": request.parameter("text"),
            "count": count,
            "after": after,
            "wait_ms": u64::try_from(left.as_millis()).unwrap_or_default(),
        });
        let mut told = tokio::select! {
            told = peers::one(context, node, &question) => told?,
            () = supervisor.stopping() => return Err(ApiError::unavailable("The node is stopping.")),
        };
        missed += told["missed"].as_u64().unwrap_or_default();
        let some = told["items"]
            .as_array()
            .is_some_and(|items| !items.is_empty());
        if some || Instant::now() >= end {
            told["missed"] = missed.into();
            return Ok(ApiResponse::Json(told));
        }
        after = told["next"].as_str().map(str::to_owned);
    }
}

/// Another level for this node; why not.
pub async fn relevel(api: &Api, question: &Value) -> Value {
    let level = question["level"].as_str().unwrap_or_default().to_owned();
    match api.host.wish(Verb::LogLevel(level)).await {
        Ok(Ok(())) => json!({"refused": null}),
        Ok(Err(expected)) => json!({"refused": format!("level expects {expected}")}),
        Err(busy) => json!({"refused": busy.0}),
    }
}

/// `PUT /api/leveret/log/level` with `{"level": LEVEL, "node": NAME}`: until the node starts, or reads its configuration again.
pub async fn set_level(context: &Context) -> Handled {
    let body = context.request.object()?;
    body.need(&["level"])?;
    let node = match body.text("node")? {
        Some(name) => peers::node_named(context, &name)?,
        None => context.node().cluster.node(),
    };
    let question = json!({"what": "log level", "level": body.text("level")?});
    match peers::one(context, node, &question).await?["refused"].as_str() {
        None => Ok(ApiResponse::Done),
        Some(why) => Err(ApiError::bad_request(why)),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_line_of_either_form_is_taken_apart() {
        let want = |level: &str, text: &str| Parts {
            level: level.to_owned(),
            text: text.to_owned(),
        };
        for (line, parted) in [
            (
                "2026-11-22 08:43:07.123456+00:00 [warning] <0.0.0> low [on] x> memory=5\n",
                want("warning", "low [on] x> memory=5"),
            ),
            (
                "{\"time\":\"t\",\"level\":\"error\",\"msg\":\"gone\",\"domain\":\"leveret\",\"port\":\"5\"}\n",
                want("error", "gone port=5"),
            ),
            ("something else\n", want("info", "something else")),
        ] {
            assert_eq!(parts(line), parted);
        }
        assert!(severity("debug") < severity("info") && severity("warning") < severity("error"));
    }
}
