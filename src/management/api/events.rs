//! What happened, for marks in charts: `GET /api/leveret/events`, also as Server-Sent Events.
//!
//! Need: whoever sees a rate fall wants to know that a node was restarted just then. Shape: each node looks at what all of them know
//! (members, alarms, leaders, policies) and notes what changed ([`Seen::changes`], pure); so any node answers alone. One that
//! starts takes over what the others have noted. Limits: [`KEPT_MAX`] events; what changes and changes back within [`EVERY`] is not
//! seen, and leaders are known as often as the doctor looks. Not here: who did it; the log has that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::error::ApiError;
use super::{Api, ApiResponse, Context, Handled};
use crate::recent::{Mark, News, Recent};
use leveret_base::{Clock, Millis, NodeId, SetId, WallClock};
use leveret_core::deadline::allow_wait;
use leveret_topology::PolicyScope;

const EVERY: Duration = Duration::from_secs(1);
const KEPT_MAX: usize = 2_000;
const KEPT_BYTES_MAX: usize = 1 << 20;
const COUNT_MAX: u64 = 2_000;
const WAIT_MAX: u64 = 30;
/// Whoever listens asks again after so long, and shows again who it is.
const STREAM_MAX: Duration = Duration::from_secs(600);
/// A sign of life, by which a listener that has gone is noticed.
const SIGN_EVERY: Duration = Duration::from_secs(15);
/// Sets that one event names.
const NAMED_MAX: usize = 20;

/// Something that happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterEvent {
    at: Millis,
    /// `node`, `alarm`, `leader` or `policy`.
    kind: String,
    /// What it happened to.
    about: String,
    /// What.
    what: String,
}

/// What this node has noted.
#[derive(Debug)]
pub struct ClusterEvents(Recent<ClusterEvent>);

impl Default for ClusterEvents {
    fn default() -> Self {
        Self(Recent::new(KEPT_MAX, KEPT_BYTES_MAX))
    }
}

impl ClusterEvent {
    fn to_json(&self) -> Value {
        json!({"time": self.at.0, "kind": self.kind, "about": self.about, "what": self.what})
    }

    fn from_json(value: &Value) -> Option<Self> {
        let text = |key: &str| value[key].as_str().map(str::to_owned);
        Some(Self {
            at: Millis(value["time"].as_u64()?),
            kind: text("kind")?,
            about: text("about")?,
            what: text("what")?,
        })
    }
}

impl ClusterEvents {
    fn add(&self, event: ClusterEvent) {
        let bytes = event.kind.len() + event.about.len() + event.what.len();
        self.0.add(event, bytes);
    }
}

/// A policy as far as a change of it shows.
type PolicyKey = (&'static str, String, String);

/// What can change.
#[derive(Clone, Debug, Default, PartialEq)]
struct Seen {
    /// How often each member has started, and whether it answers.
    nodes: BTreeMap<String, (u64, bool)>,
    /// Node and resource.
    alarms: BTreeSet<(String, &'static str)>,
    /// Who leads, by name; nobody, if a set stands still.
    leaders: BTreeMap<SetId, Option<String>>,
    policies: Arc<BTreeMap<PolicyKey, String>>,
}

fn shown(sets: &[SetId]) -> String {
    let named = sets.iter().take(NAMED_MAX).map(|set| match *set {
        SetId::TOPOLOGY => "the topology".to_owned(),
        set => format!("set {set}"),
    });
    let named = named.collect::<Vec<_>>().join(", ");
    match sets.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

impl Seen {
    fn of(api: &Api, last: &Self, policies_changed: bool) -> Self {
        let (cluster, alarms) = (&api.node.cluster, &api.node.alarms);
        let away = cluster.away();
        let nodes = cluster.topology.read(|topology| {
            let nodes = topology.nodes();
            let nodes = nodes.map(|node| {
                let known = (node.incarnation, !away.contains_key(&node.id));
                (node.id, node.name.clone(), known)
            });
            nodes.collect::<Vec<_>>()
        });
        let own = alarms.own().short();
        let own = own.map(|resource| (api.names.node.clone(), resource));
        let others = alarms.others().into_iter();
        let others = others.flat_map(|(node, alarm)| {
            let short = alarm.short().collect::<Vec<_>>().into_iter();
            short.map(move |resource| (node.clone(), resource))
        });
        let named = |leader: NodeId| {
            let mut nodes = nodes.iter();
            let found = nodes.find(|(id, ..)| *id == leader);
            found.map(|(_, name, _)| name.clone())
        };
        let leaders = api.doctor.leaders().into_iter();
        Self {
            alarms: own.chain(others).collect(),
            leaders: leaders
                .map(|(set, leader)| (set, leader.and_then(named)))
                .collect(),
            policies: match policies_changed {
                true => Arc::new(policies(api)),
                false => Arc::clone(&last.policies),
            },
            nodes: nodes
                .into_iter()
                .map(|(_, name, known)| (name, known))
                .collect(),
        }
    }

    /// What happened since `last`: kind, about, what.
    fn changes(&self, last: &Self) -> Vec<(&'static str, String, String)> {
        let mut all = Vec::new();
        for (name, (starts, answers)) in &self.nodes {
            let what = match last.nodes.get(name) {
                None => "joined the cluster",
                Some((before, _)) if before < starts => "started",
                Some((_, true)) if !answers => "gives no answer",
                Some((_, false)) if *answers => "answers again",
                Some(_) => continue,
            };
            all.push(("node", name.clone(), what.to_owned()));
        }
        let gone = last
            .nodes
            .keys()
            .filter(|name| !self.nodes.contains_key(*name));
        all.extend(gone.map(|name| ("node", name.clone(), "left the cluster".to_owned())));
        for (now, before, state) in [(self, last, "on"), (last, self, "off")] {
            let changed = now.alarms.difference(&before.alarms);
            let told = |(node, resource): &(String, &str)| {
                ("alarm", node.clone(), format!("{resource} alarm {state}"))
            };
            all.extend(changed.map(told));
        }
        let mut led: BTreeMap<Option<&String>, Vec<SetId>> = BTreeMap::new();
        for (set, leader) in &self.leaders {
            // A set that is new has changed nobody's.
            if last.leaders.get(set).is_some_and(|before| before != leader) {
                led.entry(leader.as_ref()).or_default().push(*set);
            }
        }
        all.extend(led.into_iter().map(|(leader, sets)| match leader {
            Some(leader) => ("leader", leader.clone(), format!("leads {}", shown(&sets))),
            None => ("leader", shown(&sets), "led by nobody".to_owned()),
        }));
        let title =
            |(scope, vhost, name): &PolicyKey| format!("{scope} '{name}' in vhost '{vhost}'");
        if Arc::ptr_eq(&self.policies, &last.policies) {
            return all;
        }
        for (key, text) in &*self.policies {
            if last.policies.get(key) != Some(text) {
                all.push(("policy", title(key), "set".to_owned()));
            }
        }
        let gone = last
            .policies
            .keys()
            .filter(|key| !self.policies.contains_key(*key));
        all.extend(gone.map(|key| ("policy", title(key), "deleted".to_owned())));
        all
    }
}

fn policies(api: &Api) -> BTreeMap<PolicyKey, String> {
    let scopes = [
        (PolicyScope::User, "policy"),
        (PolicyScope::Operator, "operator policy"),
    ];
    api.node.cluster.topology.read(|topology| {
        let all = scopes.into_iter().flat_map(|(scope, title)| {
            topology.policies(scope).map(move |policy| {
                let key = (title, policy.vhost.clone(), policy.name.clone());
                let (pattern, definition) = (policy.pattern.source(), &policy.definition);
                let (apply_to, priority) = (policy.apply_to, policy.priority);
                (
                    key,
                    format!("{pattern}\n{apply_to:?} {priority} {definition:?}"),
                )
            })
        });
        all.collect()
    })
}

/// Notes what happens until the node stops.
pub async fn watch(api: &Arc<Api>) {
    take_over(api).await;
    api.events.add(ClusterEvent {
        at: WallClock.now(),
        kind: "node".to_owned(),
        about: api.names.node.clone(),
        what: "started".to_owned(),
    });
    let topology = &api.node.cluster.topology;
    let mut version = topology.version();
    let mut last = Seen::of(api, &Seen::default(), true);
    loop {
        tokio::select! {
            () = tokio::time::sleep(EVERY) => {}
            () = api.node.supervisor.stopping() => return,
        }
        let newer = topology.version();
        let seen = Seen::of(api, &last, newer != version);
        version = newer;
        let at = WallClock.now();
        for (kind, about, what) in seen.changes(&last) {
            let kind = kind.to_owned();
            api.events.add(ClusterEvent {
                at,
                kind,
                about,
                what,
            });
        }
        last = seen;
    }
}

/// Begins with the longest of what others have noted.
async fn take_over(api: &Api) {
    let question = json!({"what": "events"}).to_string();
    let answers = api.node.cluster.ask_figures(question.into(), None).await;
    let noted = answers.into_iter().filter_map(|told| {
        let value: Value = serde_json::from_slice(&told.answer?).ok()?;
        let events = value.as_array()?.iter().filter_map(ClusterEvent::from_json);
        Some(events.collect::<Vec<_>>())
    });
    for event in noted.max_by_key(Vec::len).unwrap_or_default() {
        api.events.add(event);
    }
}

/// All that this node has noted.
pub fn own(api: &Api) -> Value {
    let all = api.events.0.all().things;
    all.iter().map(ClusterEvent::to_json).collect()
}

/// `GET /api/leveret/events?after=&wait=&count=`
pub async fn answer(context: &Context) -> Handled {
    let request = &context.request;
    let streams = request
        .header("accept")
        .is_some_and(|kinds| kinds.contains("text/event-stream"));
    let count = request.number("count", COUNT_MAX, COUNT_MAX)?;
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let wait = Duration::from_secs(request.number("wait", 0, WAIT_MAX)?);
    let after = request.header("last-event-id").filter(|_| streams);
    let after = after.or(request.parameter("after")).map(str::parse::<Mark>);
    let after = after.transpose();
    let after = after.map_err(|()| {
        ApiError::bad_request("'after' must be the 'next' value of an earlier response")
    })?;
    let api = &context.api;
    if streams {
        return Ok(ApiResponse::Events(stream_of(Arc::clone(api), after)));
    }
    let events = &api.events.0;
    let look = || match after {
        Some(mark) => events.after(mark, |_| true, count, false),
        None => events.last(|_| true, count),
    };
    let mut news = look();
    if news.things.is_empty() && !wait.is_zero() {
        allow_wait(wait);
        tokio::select! {
            _ = tokio::time::timeout(wait, events.news(news.mark)) => news = look(),
            () = api.node.supervisor.stopping() => {}
        }
    }
    Ok(ApiResponse::Json(json!({
        "items": news.things.iter().map(ClusterEvent::to_json).collect::<Value>(),
        "next": news.mark.to_string(),
        "missed": news.missed,
    })))
}

/// One after the other, each with the mark behind it as its id.
fn written(news: &News<ClusterEvent>) -> String {
    let events = news.things.iter();
    let events = events.map(|event| format!("id: {}\ndata: {}\n\n", news.mark, event.to_json()));
    events.collect()
}

fn stream_of(api: Arc<Api>, after: Option<Mark>) -> super::Coming {
    let end = Instant::now() + STREAM_MAX;
    // Whoever names no place hears what comes.
    let mark = after.unwrap_or_else(|| api.events.0.last(|_| true, 0).mark);
    let state = (api, mark, true);
    Box::pin(stream::unfold(
        state,
        move |(api, mark, first)| async move {
            if first {
                // The headers go with the first bytes.
                let begin: std::io::Result<Bytes> = Ok(": events\n\n".into());
                return Some((begin, (api, mark, false)));
            }
            let due = (Instant::now() + SIGN_EVERY).min(end);
            tokio::select! {
                _ = tokio::time::timeout_at(due, api.events.0.news(mark)) => {}
                () = api.node.supervisor.stopping() => return None,
            }
            let news = api.events.0.after(mark, |_| true, 1, false);
            let text = match news.things.is_empty() {
                true if Instant::now() >= end => return None,
                true => ":\n\n".to_owned(),
                false => written(&news),
            };
            Some((Ok(text.into()), (api, news.mark, false)))
        },
    ))
}

#[cfg(test)]
mod test {
    use super::*;

    fn seen() -> Seen {
        let name = |name: &str| name.to_owned();
        Seen {
            nodes: BTreeMap::from([(name("a"), (1, true)), (name("b"), (4, true))]),
            alarms: BTreeSet::new(),
            leaders: BTreeMap::from([
                (SetId(0), Some(name("a"))),
                (SetId(1), Some(name("b"))),
                (SetId(2), Some(name("b"))),
            ]),
            policies: Arc::new(BTreeMap::from([(
                ("policy", name("/"), name("p")),
                name("x"),
            )])),
        }
    }

    fn told(now: &Seen, last: &Seen) -> Vec<String> {
        let changes = now.changes(last).into_iter();
        changes
            .map(|(kind, about, what)| format!("{kind}: {about} {what}"))
            .collect()
    }

    #[test]
    fn what_changed_is_told_once_and_in_words() {
        let last = seen();
        assert_eq!(told(&last, &last), [""; 0]);
        let mut now = seen();
        now.nodes.insert("b".to_owned(), (4, false));
        now.alarms.insert(("a".to_owned(), "disk"));
        now.leaders.insert(SetId(1), Some("a".to_owned()));
        now.leaders.insert(SetId(2), None);
        now.leaders.insert(SetId(3), Some("a".to_owned()));
        now.policies = Arc::default();
        assert_eq!(
            told(&now, &last),
            [
                "node: b gives no answer",
                "alarm: a disk alarm on",
                "leader: set 2 led by nobody",
                "leader: a leads set 1",
                "policy: policy 'p' in vhost '/' deleted",
            ]
        );
        assert_eq!(
            told(&last, &now),
            [
                "node: b answers again",
                "alarm: a disk alarm off",
                "leader: b leads set 1, set 2",
                "policy: policy 'p' in vhost '/' set",
            ]
        );
        now = seen();
        now.nodes.insert("b".to_owned(), (5, true));
        now.nodes.insert("c".to_owned(), (0, true));
        now.nodes.remove("a");
        let want = [
            "node: b started",
            "node: c joined the cluster",
            "node: a left the cluster",
        ];
        assert_eq!(told(&now, &last), want);
    }
}
