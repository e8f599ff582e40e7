//! Cluster events for chart annotations: `GET /api/leveret/events`, also available as Server-Sent Events.
//!
//! Events let an operator see, for example, that a rate fell because a node restarted. Each node polls the state that all nodes share
//! (members, alarms, leaders and policies) and records the differences ([`ClusterState::changes`], a pure function), so any node can
//! respond without its peers. A starting node copies the history of a peer.
//!
//! At most [`EVENTS_MAX`] events are retained. A change that is reverted within [`POLL_INTERVAL`] is missed, and leader changes are only as
//! fresh as the doctor's last examination. Events do not name the user who caused them; the log does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use serde_json::json;
use tokio::time::Instant;

use super::node_query::{EventsQuery, NodeQuery, Query};
use crate::api::web::error::ApiError;
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use crate::recent::{RecentBuffer, RecentCursor, RecentItems};
use leveret_api_types::node::{ClusterEvent, EventPage};
use leveret_base::{Clock, NodeId, SetId, WallClock};
use leveret_control::format_sets;
use leveret_core::deadline::allow_wait;
use leveret_topology::PolicyScope;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const EVENTS_MAX: usize = 2_000;
const EVENT_BYTES_MAX: usize = 1 << 20;
const COUNT_MAX: u64 = 2_000;
const WAIT_MAX: u64 = 30;
/// Maximum duration of an event stream. The client must then reconnect and authenticate again.
const STREAM_MAX: Duration = Duration::from_secs(600);
/// Interval of keep-alive comments, which detect clients that have disconnected.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The events that this node has recorded.
#[derive(Debug)]
pub struct ClusterEvents(RecentBuffer<ClusterEvent>);

impl Default for ClusterEvents {
    fn default() -> Self {
        Self(RecentBuffer::new(EVENTS_MAX, EVENT_BYTES_MAX))
    }
}

impl ClusterEvents {
    fn add(&self, event: ClusterEvent) {
        let bytes = event.kind.len() + event.about.len() + event.what.len();
        self.0.add(event, bytes);
    }
}

/// Identifies a policy by scope, virtual host and name.
type PolicyKey = (&'static str, String, String);

/// A snapshot of the state whose changes produce events.
#[derive(Clone, Debug, Default, PartialEq)]
struct ClusterState {
    /// Each member's number of starts, and whether it is reachable.
    nodes: BTreeMap<String, (u64, bool)>,
    /// Node and resource.
    alarms: BTreeSet<(String, &'static str)>,
    /// The name of each broker set's leader, or `None` if it has no leader.
    leaders: BTreeMap<SetId, Option<String>>,
    policies: Arc<BTreeMap<PolicyKey, String>>,
}

impl ClusterState {
    fn capture(api: &Api, last: &Self, policies_changed: bool) -> Self {
        let (cluster, alarms) = (&api.node.cluster, &api.node.alarms);
        let unreachable = cluster.monitor().unreachable_nodes();
        let nodes = cluster.topology().read(|topology| {
            let nodes = topology.members().nodes();
            let nodes = nodes.map(|node| {
                let status = (node.incarnation, !unreachable.contains_key(&node.id));
                (node.id, node.name.clone(), status)
            });
            nodes.collect::<Vec<_>>()
        });
        let own = alarms.own().raised_names();
        let own = own.map(|resource| (api.names.node.clone(), resource));
        let others = alarms.others().into_iter();
        let others = others.flat_map(|(node, alarm)| {
            let short = alarm.raised_names().collect::<Vec<_>>().into_iter();
            short.map(move |resource| (node.clone(), resource))
        });
        let node_name = |leader: NodeId| {
            let mut nodes = nodes.iter();
            let found = nodes.find(|(id, ..)| *id == leader);
            found.map(|(_, name, _)| name.clone())
        };
        let leaders = api.doctor.leaders().into_iter();
        Self {
            alarms: own.chain(others).collect(),
            leaders: leaders
                .map(|(set, leader)| (set, leader.and_then(node_name)))
                .collect(),
            policies: match policies_changed {
                true => Arc::new(policies(api)),
                false => Arc::clone(&last.policies),
            },
            nodes: nodes
                .into_iter()
                .map(|(_, name, status)| (name, status))
                .collect(),
        }
    }

    /// Returns the changes since `last` as (kind, subject, description).
    fn changes(&self, last: &Self) -> Vec<(&'static str, String, String)> {
        let mut all = Vec::new();
        for (name, (incarnation, reachable)) in &self.nodes {
            let what = match last.nodes.get(name) {
                None => "joined the cluster",
                Some((before, _)) if before < incarnation => "started",
                Some((_, true)) if !reachable => "is unreachable",
                Some((_, false)) if *reachable => "is reachable again",
                Some(_) => continue,
            };
            all.push(("node", name.clone(), what.to_owned()));
        }
        let removed = last
            .nodes
            .keys()
            .filter(|name| !self.nodes.contains_key(*name));
        all.extend(removed.map(|name| ("node", name.clone(), "left the cluster".to_owned())));
        for (now, before, state) in [(self, last, "on"), (last, self, "off")] {
            let changed = now.alarms.difference(&before.alarms);
            let to_event = |(node, resource): &(String, &str)| {
                ("alarm", node.clone(), format!("{resource} alarm {state}"))
            };
            all.extend(changed.map(to_event));
        }
        let mut sets_by_leader: BTreeMap<Option<&String>, Vec<SetId>> = BTreeMap::new();
        for (set, leader) in &self.leaders {
            // The first leader of a new broker set is not a leader change.
            if last.leaders.get(set).is_some_and(|before| before != leader) {
                sets_by_leader
                    .entry(leader.as_ref())
                    .or_default()
                    .push(*set);
            }
        }
        all.extend(
            sets_by_leader
                .into_iter()
                .map(|(leader, sets)| match leader {
                    Some(leader) => (
                        "leader",
                        leader.clone(),
                        format!("leads {}", format_sets(&sets)),
                    ),
                    None => ("leader", format_sets(&sets), "has no leader".to_owned()),
                }),
        );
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
        let removed = last
            .policies
            .keys()
            .filter(|key| !self.policies.contains_key(*key));
        all.extend(removed.map(|key| ("policy", title(key), "deleted".to_owned())));
        all
    }
}

fn policies(api: &Api) -> BTreeMap<PolicyKey, String> {
    let scopes = [
        (PolicyScope::User, "policy"),
        (PolicyScope::Operator, "operator policy"),
    ];
    api.read_topology(|topology| {
        let all = scopes.into_iter().flat_map(|(scope, title)| {
            topology.vhost_table().policies(scope).map(move |policy| {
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

/// Records events until the node stops.
pub async fn record_events(api: &Arc<Api>) {
    copy_from_peers(api).await;
    api.events.add(ClusterEvent {
        time: WallClock.now().0,
        kind: "node".to_owned(),
        about: api.names.node.clone(),
        what: "started".to_owned(),
    });
    let topology = api.node.cluster.topology();
    let mut version = topology.version();
    let mut last = ClusterState::capture(api, &ClusterState::default(), true);
    loop {
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = api.node.supervisor.stopping() => return,
        }
        let newer = topology.version();
        let current = ClusterState::capture(api, &last, newer != version);
        version = newer;
        let time = WallClock.now().0;
        for (kind, about, what) in current.changes(&last) {
            let kind = kind.to_owned();
            api.events.add(ClusterEvent {
                time,
                kind,
                about,
                what,
            });
        }
        last = current;
    }
}

/// Initialises the history with the longest one that a peer has.
async fn copy_from_peers(api: &Api) {
    let request = NodeQuery::from(EventsQuery {});
    let responses = api.node.cluster.ask_peers(&request, None).await.into_iter();
    let histories = responses.filter_map(|response| EventsQuery::decode(response.answer?));
    for event in histories.max_by_key(Vec::len).unwrap_or_default() {
        api.events.add(event);
    }
}

/// Returns all events that this node has recorded.
pub fn local_events(api: &Api) -> Vec<ClusterEvent> {
    api.events.0.all().items
}

/// `GET /api/leveret/events?after=&wait=&count=`
pub async fn get_events(context: &Context) -> HandlerResult {
    let request = &context.request;
    let wants_stream = request
        .header("accept")
        .is_some_and(|kinds| kinds.contains("text/event-stream"));
    let count = request.number("count", COUNT_MAX, COUNT_MAX)?;
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let wait = Duration::from_secs(request.number("wait", 0, WAIT_MAX)?);
    let after = request.header("last-event-id").filter(|_| wants_stream);
    let after = after
        .or(request.parameter("after"))
        .map(str::parse::<RecentCursor>);
    let after = after.transpose();
    let after = after.map_err(|()| {
        ApiError::bad_request("'after' must be the 'next' value of an earlier response")
    })?;
    let api = &context.api;
    if wants_stream {
        return Ok(ApiResponse::Events(event_stream(Arc::clone(api), after)));
    }
    let events = &api.events.0;
    let fetch = || match after {
        Some(mark) => events.after(mark, |_| true, count),
        None => events.last(|_| true, count),
    };
    let mut news = fetch();
    if news.items.is_empty() && !wait.is_zero() {
        allow_wait(wait);
        tokio::select! {
            _ = tokio::time::timeout(wait, events.wait_for_items(news.cursor)) => news = fetch(),
            () = api.node.supervisor.stopping() => {}
        }
    }
    Ok(ApiResponse::Json(json!(EventPage {
        items: news.items,
        next: news.cursor.to_string(),
        missed: news.missed,
    })))
}

/// Formats events as Server-Sent Events, with the cursor that follows them as their ID.
fn format_sse(news: &RecentItems<ClusterEvent>) -> String {
    let events = news.items.iter();
    let events = events.map(|event| format!("id: {}\ndata: {}\n\n", news.cursor, json!(event)));
    events.collect()
}

fn event_stream(api: Arc<Api>, after: Option<RecentCursor>) -> crate::api::BodyStream {
    let end = Instant::now() + STREAM_MAX;
    // A client without a cursor receives only future events.
    let mark = after.unwrap_or_else(|| api.events.0.last(|_| true, 0).cursor);
    let state = (api, mark, true);
    Box::pin(stream::unfold(
        state,
        move |(api, mark, first)| async move {
            if first {
                // Send a comment at once, because the headers are only sent with the first bytes of the body.
                let begin: std::io::Result<Bytes> = Ok(": events\n\n".into());
                return Some((begin, (api, mark, false)));
            }
            let due = (Instant::now() + KEEPALIVE_INTERVAL).min(end);
            tokio::select! {
                _ = tokio::time::timeout_at(due, api.events.0.wait_for_items(mark)) => {}
                () = api.node.supervisor.stopping() => return None,
            }
            let news = api.events.0.after(mark, |_| true, 1);
            let text = match news.items.is_empty() {
                true if Instant::now() >= end => return None,
                true => ":\n\n".to_owned(),
                false => format_sse(&news),
            };
            Some((Ok(text.into()), (api, news.cursor, false)))
        },
    ))
}

#[cfg(test)]
mod test {
    use super::*;

    fn initial_state() -> ClusterState {
        let name = |name: &str| name.to_owned();
        ClusterState {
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

    fn describe_changes(now: &ClusterState, last: &ClusterState) -> Vec<String> {
        let changes = now.changes(last).into_iter();
        changes
            .map(|(kind, about, what)| format!("{kind}: {about} {what}"))
            .collect()
    }

    #[test]
    fn each_change_produces_one_readable_event() {
        let last = initial_state();
        assert_eq!(describe_changes(&last, &last), [""; 0]);
        let mut now = initial_state();
        now.nodes.insert("b".to_owned(), (4, false));
        now.alarms.insert(("a".to_owned(), "disk"));
        now.leaders.insert(SetId(1), Some("a".to_owned()));
        now.leaders.insert(SetId(2), None);
        now.leaders.insert(SetId(3), Some("a".to_owned()));
        now.policies = Arc::default();
        assert_eq!(
            describe_changes(&now, &last),
            [
                "node: b is unreachable",
                "alarm: a disk alarm on",
                "leader: set 2 has no leader",
                "leader: a leads set 1",
                "policy: policy 'p' in vhost '/' deleted",
            ]
        );
        assert_eq!(
            describe_changes(&last, &now),
            [
                "node: b is reachable again",
                "alarm: a disk alarm off",
                "leader: b leads set 1, set 2",
                "policy: policy 'p' in vhost '/' set",
            ]
        );
        now = initial_state();
        now.nodes.insert("b".to_owned(), (5, true));
        now.nodes.insert("c".to_owned(), (0, true));
        now.nodes.remove("a");
        let expected = [
            "node: b started",
            "node: c joined the cluster",
            "node: a left the cluster",
        ];
        assert_eq!(describe_changes(&now, &last), expected);
    }
}
