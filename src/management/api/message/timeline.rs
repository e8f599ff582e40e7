//! Builds message timelines from recorded trace events.
//!
//! Queue-level events are attributed to the messages that they affected. Events that are never recorded, because the broker does not touch
//! the message, are inferred: lease expiry and message expiry. Inferred events have `"implied": true`. All functions here are pure.

use std::collections::BTreeMap;

use leveret_api_types::trace::TraceEvent;
use leveret_base::Timestamp;

/// An event may be recorded up to this many milliseconds after it happened.
const RECORDING_LAG_MS: u64 = 1_000;
/// Time allowed between the trace's record of a publish and the timestamp that the broker set gives it, in ms.
const PUBLISH_LAG: u64 = 50;

/// A message's state in one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    Waiting { since: u64 },
    Leased { until: Option<u64> },
    Gone,
}

#[derive(Debug)]
struct QueuedMessage {
    state: State,
    expires: Option<u64>,
    /// The latest time at which it can have become visible for the first time.
    visible_by: u64,
    /// It is waiting only because of a rewind.
    rewound: bool,
}

/// Keyed by message ID and queue name.
type QueuedMessages = BTreeMap<(String, String), QueuedMessage>;

fn implied(kind: &str, time: u64, (uid, queue): &(String, String)) -> TraceEvent {
    TraceEvent {
        time,
        event: kind.to_owned(),
        uid: Some(uid.clone()),
        queue: Some(queue.clone()),
        implied: Some(true),
        ..TraceEvent::default()
    }
}

/// Returns a copy of a queue-level event for the timeline of one message.
fn attributed(event: &TraceEvent, uid: &str) -> TraceEvent {
    TraceEvent {
        uid: Some(uid.to_owned()),
        ..event.clone()
    }
}

/// Returns the queues that a publish event routes a message to, with its expiry time in each.
fn arrivals(event: &TraceEvent) -> Vec<(String, QueuedMessage)> {
    let (at, properties) = (event.time, &event.properties);
    let headers = &properties["headers"];
    // Only the queue knows when a delayed message became visible.
    let delayed = !headers["x-delay"].is_null() || !headers["x-deliver-at"].is_null();
    let message_ttl = properties["expiration"]
        .as_str()
        .and_then(|ms| ms.parse::<u64>().ok());
    let message = |queue: &str| {
        let queue_ttl = event.message_ttl.as_ref().and_then(|ttls| ttls.get(queue));
        let ttl = message_ttl
            .into_iter()
            .chain(queue_ttl.copied())
            .min()
            .filter(|_| !delayed);
        QueuedMessage {
            state: State::Waiting { since: at },
            expires: ttl.map(|ttl| at.saturating_add(ttl)),
            visible_by: if delayed {
                u64::MAX
            } else {
                at.saturating_add(PUBLISH_LAG)
            },
            rewound: false,
        }
    };
    let queues = event.queues.iter().flatten();
    queues
        .map(|queue| (queue.clone(), message(queue)))
        .collect()
}

/// Returns the events in time order, with inferred events added. Pass `now` if `events` is complete, to also infer events after the last
/// one.
pub fn timeline(events: Vec<TraceEvent>, now: Option<Timestamp>) -> Vec<TraceEvent> {
    let (mut timeline, mut messages) = (Vec::with_capacity(events.len()), QueuedMessages::new());
    for event in events {
        let uid = event.uid.clone().unwrap_or_default();
        let queue = event.queue.clone().unwrap_or_default();
        if uid.is_empty() {
            apply_queue_event(&event, &queue, &mut messages, &mut timeline);
            continue;
        }
        let (at, key) = (event.time, (uid.clone(), queue));
        let next = match event.event.as_str() {
            "delivered" => {
                let until = event.leased_until;
                if let Some(QueuedMessage {
                    state:
                        State::Leased {
                            until: Some(before),
                        },
                    ..
                }) = messages.get(&key)
                    && *before <= at
                {
                    timeline.push(implied("lease-expired", *before, &key));
                }
                match event.lease.is_some() {
                    true => Some(State::Leased { until }),
                    false => Some(State::Gone),
                }
            }
            "extended" => Some(State::Leased {
                until: event.leased_until,
            }),
            "requeued" | "released" => Some(State::Waiting { since: at }),
            "acked" | "rejected" | "settled" | "dead-lettered" => Some(State::Gone),
            _ => None,
        };
        if let Some(state) = next {
            let message = messages.entry(key).or_insert(QueuedMessage {
                state: State::Gone,
                expires: None,
                visible_by: at,
                rewound: false,
            });
            message.state = state;
            message.visible_by = message.visible_by.min(at);
            message.rewound = false;
        }
        if event.event == "refused" {
            // A refused message may be in some of its queues, but the trace does not show which.
            let messages = messages.iter_mut().filter(|((of, _), _)| *of == uid);
            messages.for_each(|(_, message)| message.expires = None);
        }
        let arrivals = arrivals(&event).into_iter();
        messages.extend(arrivals.map(|(queue, message)| ((uid.clone(), queue), message)));
        timeline.push(event);
    }
    if let Some(now) = now {
        for (key, message) in &messages {
            timeline.extend(implied_events(key, message, now.0));
        }
    }
    timeline.sort_by_key(|event| event.time);
    timeline
}

/// Applies a queue-level event, and copies it to the timeline of each message that it affected.
fn apply_queue_event(
    event: &TraceEvent,
    queue: &str,
    messages: &mut QueuedMessages,
    timeline: &mut Vec<TraceEvent>,
) {
    let purged = event.event == "purged";
    if event.event == "moved" {
        // Ready messages move with the queue. Leased messages move if they are requeued.
        let in_queue = messages.iter().filter(|((_, of), _)| of == queue);
        let in_queue = in_queue.filter(|(_, message)| message.state != State::Gone);
        timeline.extend(in_queue.map(|((uid, _), _)| attributed(event, uid)));
        return;
    }
    if !purged && event.messages == Some(0) {
        return;
    }
    let undone = event.reason.as_deref() == Some("undo");
    let first = event.first_published_at.unwrap_or_default();
    for ((uid, _), message) in messages.iter_mut().filter(|((_, of), _)| of == queue) {
        let affected = match message.state {
            State::Waiting { .. } => purged || (undone && message.rewound),
            State::Gone => !purged && !undone && message.visible_by >= first,
            State::Leased { .. } => false,
        };
        if !affected {
            continue;
        }
        message.rewound = message.state == State::Gone;
        message.state = if message.rewound {
            State::Waiting { since: event.time }
        } else {
            State::Gone
        };
        timeline.push(attributed(event, uid));
    }
}

/// Infers what has happened to a message in a queue since its last recorded event.
fn implied_events(key: &(String, String), message: &QueuedMessage, now: u64) -> Vec<TraceEvent> {
    let has_passed = |at: u64| at.saturating_add(RECORDING_LAG_MS) < now;
    let mut implied_events = Vec::new();
    let since = match message.state {
        State::Waiting { since } => since,
        State::Leased { until: Some(until) } if has_passed(until) => {
            implied_events.push(implied("lease-expired", until, key));
            until
        }
        State::Leased { .. } | State::Gone => return implied_events,
    };
    if let Some(at) = message
        .expires
        .map(|at| at.max(since))
        .filter(|at| has_passed(*at))
    {
        implied_events.push(implied("expired", at, key));
    }
    implied_events
}

#[cfg(test)]
mod test {
    use serde_json::{Value, json};

    use super::*;

    fn event(time: u64, kind: &str, more: &Value) -> TraceEvent {
        let mut event = json!({"time": time, "event": kind, "uid": "m", "queue": "q"});
        let more = more.as_object().into_iter().flatten();
        for (key, value) in more {
            event[key] = value.clone();
        }
        serde_json::from_value(event).unwrap()
    }

    fn published(ttl: u64) -> TraceEvent {
        let to = json!({"queues": ["q"], "message_ttl": {"q": ttl}, "queue": null});
        event(10, "published", &to)
    }

    fn names(events: Vec<TraceEvent>, now: u64) -> Vec<String> {
        let timeline = timeline(events, Some(Timestamp(now)));
        let name = |event: &TraceEvent| format!("{} {}", event.time, event.event);
        timeline.iter().map(name).collect()
    }

    #[test]
    fn unrecorded_events_are_inferred_from_deadlines() {
        let leased = |at, until| {
            event(
                at,
                "delivered",
                &json!({"lease": "1.1", "leased_until": until}),
            )
        };
        let redelivered = names(vec![published(90_000), leased(20, 50), leased(60, 70)], 80);
        assert_eq!(
            redelivered,
            [
                "10 published",
                "20 delivered",
                "50 lease-expired",
                "60 delivered"
            ]
        );
        let expired = names(vec![published(90_000), leased(20, 50)], 100_000);
        assert_eq!(
            expired,
            [
                "10 published",
                "20 delivered",
                "50 lease-expired",
                "90010 expired"
            ]
        );
        let acked = vec![
            published(5),
            leased(12, 50),
            event(13, "acked", &Value::Null),
        ];
        assert_eq!(
            names(acked, 100_000),
            ["10 published", "12 delivered", "13 acked"]
        );
        assert_eq!(names(vec![published(5)], 1_000), ["10 published"]);
    }

    #[test]
    fn rewind_applies_only_to_the_messages_it_restored() {
        let consumed = || vec![published(90_000_000), event(12, "delivered", &Value::Null)];
        let after = |more: &[Value]| {
            let rewinds = (200..).zip(more).map(|(at, more)| {
                let mut rewind = event(at, "rewound", more);
                rewind.uid = None;
                rewind
            });
            names(consumed().into_iter().chain(rewinds).collect(), 1_000).split_off(2)
        };
        let (undo, none) = (
            json!({"messages": 1, "reason": "undo"}),
            json!({"messages": 0}),
        );
        let from = |first: u64| json!({"messages": 1, "first_published_at": first});
        assert!(after(&[none, from(100), undo.clone()]).is_empty());
        assert_eq!(
            after(&[from(11), undo.clone(), undo, from(5)]),
            ["200 rewound", "201 rewound", "203 rewound"]
        );
    }

    #[test]
    fn queue_events_apply_to_the_messages_in_the_queue() {
        let purge = |at| event(at, "purged", &json!({"uid": null}));
        let rewind = |at| event(at, "rewound", &json!({"uid": null}));
        let got = event(12, "delivered", &Value::Null);
        let actual = names(
            vec![purge(5), published(5_000), rewind(11), purge(12), purge(13)],
            100_000,
        );
        assert_eq!(actual, ["10 published", "12 purged"]);
        let moved = |at| event(at, "moved", &json!({"uid": null}));
        let (held, acked) = (json!({"lease": "1.1", "leased_until": 900}), Value::Null);
        let held = event(11, "delivered", &held);
        let actual = names(
            vec![
                published(90_000_000),
                held,
                moved(12),
                event(13, "acked", &acked),
                moved(14),
            ],
            100,
        );
        assert_eq!(
            actual,
            ["10 published", "11 delivered", "12 moved", "13 acked"]
        );
        let actual = names(
            vec![published(90_000_000), got, purge(13), rewind(14)],
            1_000_000,
        );
        assert_eq!(actual, ["10 published", "12 delivered", "14 rewound"]);
    }
}
