//! The lives of messages, from the events that were noted: which of what was done to their queues concerned them, and what the
//! broker let happen without touching them, so that nobody noted it: a lease that ended by its deadline, a message that expired.
//!
//! Pure. What is added here has `"implied": true`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::trace::time;
use leveret_base::Millis;

/// Something that is over for less than this may still be noted, ms.
const SLACK: u64 = 1_000;
/// Time allowed between the trace's record of a publish and the timestamp that the broker set gives it, in ms.
const PUBLISH_LAG: u64 = 50;

/// How a message stands in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    Waiting { since: u64 },
    Leased { until: Option<u64> },
    Gone,
}

#[derive(Debug)]
struct Place {
    state: State,
    expires: Option<u64>,
    /// The latest time at which it can have become visible for the first time.
    visible_by: u64,
    /// It is waiting only because of a rewind.
    rewound: bool,
}

/// By message and queue.
type Places = BTreeMap<(String, String), Place>;

fn text(event: &Value, key: &str) -> String {
    event[key].as_str().unwrap_or_default().to_owned()
}

fn implied(kind: &str, at: u64, (uid, queue): &(String, String)) -> Value {
    json!({"time": at, "event": kind, "uid": uid, "queue": queue, "implied": true})
}

/// Where a publish puts a message, and when it expires there.
fn arrivals(event: &Value) -> Vec<(String, Place)> {
    let at = time(event);
    let properties = &event["properties"];
    let headers = &properties["headers"];
    // When it became visible is its queue's business.
    let held_back = !headers["x-delay"].is_null() || !headers["x-deliver-at"].is_null();
    let own = properties["expiration"]
        .as_str()
        .and_then(|ms| ms.parse::<u64>().ok());
    let queues = event["queues"].as_array().into_iter().flatten();
    let place = |queue: &str| {
        let kept = event["message_ttl"][queue].as_u64();
        let ttl = own.into_iter().chain(kept).min().filter(|_| !held_back);
        Place {
            state: State::Waiting { since: at },
            expires: ttl.map(|ttl| at.saturating_add(ttl)),
            visible_by: if held_back {
                u64::MAX
            } else {
                at.saturating_add(PUBLISH_LAG)
            },
            rewound: false,
        }
    };
    let queues = queues.filter_map(Value::as_str);
    queues
        .map(|queue| (queue.to_owned(), place(queue)))
        .collect()
}

/// The events of messages in order, with what must have happened between them; up to `now`, if they are all there are.
pub fn told(events: Vec<Value>, now: Option<Millis>) -> Vec<Value> {
    let (mut told, mut places) = (Vec::with_capacity(events.len()), Places::new());
    for event in events {
        let (uid, queue) = (text(&event, "uid"), text(&event, "queue"));
        if uid.is_empty() {
            of_queue(&event, &queue, &mut places, &mut told);
            continue;
        }
        let (at, key) = (time(&event), (uid.clone(), queue));
        let next = match event["event"].as_str().unwrap_or_default() {
            "delivered" => {
                let until = event["leased_until"].as_u64();
                if let Some(Place {
                    state:
                        State::Leased {
                            until: Some(before),
                        },
                    ..
                }) = places.get(&key)
                    && *before <= at
                {
                    told.push(implied("lease-expired", *before, &key));
                }
                match event["lease"].is_string() {
                    true => Some(State::Leased { until }),
                    false => Some(State::Gone),
                }
            }
            "extended" => Some(State::Leased {
                until: event["leased_until"].as_u64(),
            }),
            "requeued" | "released" => Some(State::Waiting { since: at }),
            "acked" | "rejected" | "settled" | "dead-lettered" => Some(State::Gone),
            _ => None,
        };
        if let Some(state) = next {
            let place = places.entry(key).or_insert(Place {
                state: State::Gone,
                expires: None,
                visible_by: at,
                rewound: false,
            });
            place.state = state;
            place.visible_by = place.visible_by.min(at);
            place.rewound = false;
        }
        if event["event"] == "refused" {
            // It may be in some of its queues; nobody knows in which.
            let places = places.iter_mut().filter(|((of, _), _)| *of == uid);
            places.for_each(|(_, place)| place.expires = None);
        }
        let arrivals = arrivals(&event).into_iter();
        places.extend(arrivals.map(|(queue, place)| ((uid.clone(), queue), place)));
        told.push(event);
    }
    if let Some(now) = now {
        for (key, place) in &places {
            told.extend(ends(key, place, now.0));
        }
    }
    told.sort_by_key(time);
    told
}

/// What was done to a queue is told of each message that it concerned.
fn of_queue(event: &Value, queue: &str, places: &mut Places, told: &mut Vec<Value>) {
    let purged = event["event"] == "purged";
    if event["event"] == "moved" {
        // Those that wait go with it; those that consumers have do so if they come back.
        let there = places.iter().filter(|((_, of), _)| of == queue);
        let there = there.filter(|(_, place)| place.state != State::Gone);
        told.extend(there.map(|((uid, _), _)| {
            let mut event = event.clone();
            event["uid"] = json!(uid);
            event
        }));
        return;
    }
    if !purged && event["messages"] == 0 {
        return;
    }
    let undone = event["reason"] == "undo";
    let first = event["first_published_at"].as_u64().unwrap_or_default();
    for ((uid, _), place) in places.iter_mut().filter(|((_, of), _)| of == queue) {
        let affected = match place.state {
            State::Waiting { .. } => purged || (undone && place.rewound),
            State::Gone => !purged && !undone && place.visible_by >= first,
            State::Leased { .. } => false,
        };
        if !affected {
            continue;
        }
        place.rewound = place.state == State::Gone;
        place.state = if place.rewound {
            State::Waiting { since: time(event) }
        } else {
            State::Gone
        };
        let mut event = event.clone();
        event["uid"] = json!(uid);
        told.push(event);
    }
}

/// What has happened since the last event in a queue.
fn ends(key: &(String, String), place: &Place, now: u64) -> Vec<Value> {
    let over = |at: u64| at.saturating_add(SLACK) < now;
    let mut ends = Vec::new();
    let since = match place.state {
        State::Waiting { since } => since,
        State::Leased { until: Some(until) } if over(until) => {
            ends.push(implied("lease-expired", until, key));
            until
        }
        State::Leased { .. } | State::Gone => return ends,
    };
    if let Some(at) = place.expires.map(|at| at.max(since)).filter(|at| over(*at)) {
        ends.push(implied("expired", at, key));
    }
    ends
}

#[cfg(test)]
mod test {
    use super::*;

    fn event(time: u64, kind: &str, more: &Value) -> Value {
        let mut event = json!({"time": time, "event": kind, "uid": "m", "queue": "q"});
        let more = more.as_object().into_iter().flatten();
        for (key, value) in more {
            event[key] = value.clone();
        }
        event
    }

    fn published(ttl: u64) -> Value {
        let to = json!({"queues": ["q"], "message_ttl": {"q": ttl}, "queue": null});
        event(10, "published", &to)
    }

    fn names(events: Vec<Value>, now: u64) -> Vec<String> {
        let told = told(events, Some(Millis(now)));
        let name = |event: &Value| format!("{} {}", time(event), text(event, "event"));
        told.iter().map(name).collect()
    }

    #[test]
    fn what_nobody_noted_is_told_from_deadlines() {
        let leased = |at, until| {
            event(
                at,
                "delivered",
                &json!({"lease": "1.1", "leased_until": until}),
            )
        };
        let again = names(vec![published(90_000), leased(20, 50), leased(60, 70)], 80);
        assert_eq!(
            again,
            [
                "10 published",
                "20 delivered",
                "50 lease-expired",
                "60 delivered"
            ]
        );
        let over = names(vec![published(90_000), leased(20, 50)], 100_000);
        assert_eq!(
            over,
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
    fn a_rewind_concerns_only_the_messages_that_it_brought_back() {
        let consumed = || vec![published(90_000_000), event(12, "delivered", &Value::Null)];
        let after = |more: &[Value]| {
            let rewinds = (200..).zip(more).map(|(at, more)| {
                let mut rewind = event(at, "rewound", more);
                rewind["uid"] = json!("");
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
    fn what_is_done_to_a_queue_concerns_what_is_in_it() {
        let purge = |at| event(at, "purged", &json!({"uid": ""}));
        let rewind = |at| event(at, "rewound", &json!({"uid": ""}));
        let got = event(12, "delivered", &Value::Null);
        let told = names(
            vec![purge(5), published(5_000), rewind(11), purge(12), purge(13)],
            100_000,
        );
        assert_eq!(told, ["10 published", "12 purged"]);
        let moved = |at| event(at, "moved", &json!({"uid": ""}));
        let (held, acked) = (json!({"lease": "1.1", "leased_until": 900}), Value::Null);
        let held = event(11, "delivered", &held);
        let told = names(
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
            told,
            ["10 published", "11 delivered", "12 moved", "13 acked"]
        );
        let told = names(
            vec![published(90_000_000), got, purge(13), rewind(14)],
            1_000_000,
        );
        assert_eq!(told, ["10 published", "12 delivered", "14 rewound"]);
    }
}
