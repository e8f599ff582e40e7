//! The management API's requests to other nodes. Nodes of different releases exchange them, so their JSON must not change. A field that
//! an earlier release leaves out has a default.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use leveret_control::peer::control::PeerService;
use leveret_control::{JsonEncoding, ServiceRequest};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::peers::ClientFilter;
use super::{events, health, log, overview};
use crate::api::doctor::MemberReport;
use crate::api::message::{history::SampleRanges, peek::PartResponse};
use leveret_api_types::rows::{ConsumerRow, FederationLinkRow, NodeReport};
use leveret_api_types::shovels::{EndedShovel, ShovelRow};
use leveret_api_types::{sets::ReplicaStatus, trace::TracePage};
use leveret_pubsub::push::DeliveryStats;

/// A [`NodeQuery`] with its own type of response.
pub trait Query: Into<NodeQuery> {
    type Response: Serialize + DeserializeOwned;

    fn decode(response: Value) -> Option<Self::Response> {
        serde_json::from_value(response).ok()
    }
}

/// Declares [`NodeQuery`]. Each [`Query`] has its variant, its name, its fields and its response. The variants after `@untyped` have no
/// type of response.
macro_rules! queries {
    (
        $($(#[$outer:meta])* $variant:ident: $name:ident { $($(#[$meta:meta])* $field:ident: $kind:ty),* $(,)? } -> $response:ty;)*
        @untyped $($untyped:tt)*
    ) => {
        /// A request for one node's data, or for an action on that node. [`super::peers`] sends and answers it.
        #[derive(Debug, Serialize, Deserialize)]
        #[serde(tag = "what", rename_all = "lowercase")]
        pub enum NodeQuery { $($(#[$outer])* $variant($name),)* $($untyped)* }

        $(
            #[derive(Debug, Serialize, Deserialize)]
            pub struct $name { $($(#[$meta])* pub $field: $kind),* }

            impl From<$name> for NodeQuery {
                fn from(query: $name) -> Self { Self::$variant(query) }
            }

            impl Query for $name { type Response = $response; }
        )*
    };
}

queries! {
    Consumers: ConsumersQuery { #[serde(default)] filter: ClientFilter, queue: Option<u64> } -> Vec<ConsumerRow>;
    /// The number of connections that have published to a queue.
    Publishers: PublishersQuery { queue: u64 } -> u64;
    /// A page of a partition's messages, selected by the client's query parameters.
    Messages: MessagesQuery { set: u32, queue: u64, asked: HashMap<String, String> } -> PartResponse;
    Trace: TraceSearch { vhost: String, asked: HashMap<String, String> } -> Option<TracePage>;
    /// The response says for each session whether it existed.
    #[serde(rename = "act on connections")]
    ActOnConnections: ConnectionAction { action: String, sessions: Vec<u64>, reason: Option<String> } -> Vec<bool>;
    Node: ReportQuery { #[serde(default)] memory: bool, #[serde(default)] ranges: SampleRanges } -> NodeReport;
    Overview: OverviewQuery {
        #[serde(default)] ranges: SampleRanges,
        /// Restricts the numbers of connections, channels and consumers.
        #[serde(default, skip_serializing_if = "Option::is_none")] vhosts: Option<BTreeSet<String>>,
    } -> overview::NodeOverview;
    /// Each row is a vhost, a subscription's key and its creation time.
    Subscriptions: SubscriptionsQuery { rows: Vec<(String, String, u64)> } -> Vec<Option<DeliveryStats>>;
    Alarms: AlarmsQuery {} -> Vec<health::AlarmRow>;
    Replicas: ReplicasQuery {} -> Vec<ReplicaStatus>;
    Events: EventsQuery {} -> Vec<events::ClusterEvent>;
    /// The fields are the parameters of `GET /api/leveret/log`.
    Log: LogQuery { level: String, text: Option<String>, count: u64, after: Option<String>, wait_ms: u64 } -> log::LogPage;
    #[serde(rename = "log level")]
    LogLevel: LogLevelChange { level: Option<String> } -> log::LevelResult;
    /// `threshold` is the number of seconds after which a queue counts as stalled. Nodes of 0.5.0 name it `patience`.
    Doctor: DoctorQuery { #[serde(rename = "patience")] threshold: u64 } -> MemberReport;
    /// The consumers by their IDs.
    Holders: HoldersQuery { #[serde(default)] filter: ClientFilter, queue: Option<u64> } -> BTreeMap<String, ConsumerRow>;
    /// The response says whether the connection existed.
    Close: ConnectionClose { session: u64, reason: String } -> bool;
    /// Each protocol defines its own rows.
    #[serde(rename = "protocol details")]
    ProtocolDetails: ProtocolDetailsQuery { protocol: String, filter: ClientFilter } -> Vec<Value>;
    Sets: SetsQuery {} -> Vec<u32>;
    Shovels: ShovelsQuery {} -> Vec<ShovelRow>;
    #[serde(rename = "ended shovels")]
    EndedShovels: EndedShovelsQuery {} -> Vec<EndedShovel>;
    #[serde(rename = "restart shovel")]
    RestartShovel: ShovelRestart { vhost: String, name: String } -> bool;
    #[serde(rename = "federation links")]
    FederationLinks: FederationLinksQuery {} -> Vec<FederationLinkRow>;
    #[serde(rename = "restart federation link")]
    RestartFederationLink: FederationLinkRestart { vhost: String, id: String } -> bool;

    @untyped
    Connections(ClientQuery),
    Channels(ClientQuery),
    Vhosts { vhost: Option<String>, #[serde(default)] ranges: SampleRanges },
    /// Each row is a vhost and a name.
    Exchanges { rows: Vec<(String, String)>, #[serde(default)] ranges: SampleRanges },
    /// Each row is a queue and a broker set.
    Queues { rows: Vec<(u64, u32)>, #[serde(default)] ranges: SampleRanges },
    #[serde(rename = "clear auth cache")]
    ClearAuthCache,
    /// Resets the statistics.
    Reset,
    /// The counts of login attempts.
    Attempts { #[serde(default)] reset: bool },
    Tier { request: super::tier::TierRequest },
    Configuration,
    /// The request of a later release. Its response is null.
    #[serde(other)]
    Unknown,
}

/// A request for the keys of the connections or channels that match `filter`, or for these `rows`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientQuery {
    pub filter: ClientFilter,
    /// Each row is a session and a channel number.
    pub rows: Option<Vec<(u64, u16)>>,
    pub detailed: bool,
    pub ranges: SampleRanges,
}

impl ServiceRequest for NodeQuery {
    const SERVICE: PeerService = PeerService::Management;
    type Response = Value;
    type Encoding = JsonEncoding;
}

#[cfg(test)]
mod test {
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_of_released_versions_keep_their_fields() {
        let filter = json!({"vhost": "/", "user": "u", "origin": "internal", "name": null});
        let ranges = json!([[60, 5], null, null, null]);
        let plain = [
            "clear auth cache",
            "reset",
            "alarms",
            "sets",
            "replicas",
            "configuration",
            "events",
            "shovels",
            "ended shovels",
            "federation links",
        ];
        let with_fields = [
            json!({"what": "connections", "filter": filter}),
            json!({"what": "channels", "rows": [[1, 2]], "detailed": true, "ranges": ranges}),
            json!({"what": "consumers", "filter": filter, "queue": null}),
            json!({"what": "holders", "filter": filter, "queue": 1}),
            json!({"what": "publishers", "queue": 1}),
            json!({"what": "messages", "set": 1, "queue": 2, "asked": {"count": "3"}}),
            json!({"what": "trace", "vhost": "/", "asked": {}}),
            json!({"what": "close", "session": u64::MAX, "reason": "r"}),
            json!({"what": "act on connections", "action": "block", "sessions": [1], "reason": null}),
            json!({"what": "node", "memory": true, "ranges": ranges}),
            json!({"what": "overview"}),
            json!({"what": "vhosts", "vhost": null, "ranges": ranges}),
            json!({"what": "exchanges", "rows": [["/", "x"]], "ranges": ranges}),
            json!({"what": "queues", "rows": [[1, 2]], "ranges": ranges}),
            json!({"what": "subscriptions", "rows": [["/", "t/s", 5]]}),
            json!({"what": "protocol details", "protocol": "stream", "filter": filter}),
            json!({"what": "attempts", "reset": true}),
            json!({"what": "log", "level": "info", "text": null, "count": 1, "after": null, "wait_ms": 0}),
            json!({"what": "log level", "level": "debug"}),
            json!({"what": "doctor", "patience": 600}),
            json!({"what": "restart shovel", "vhost": "/", "name": "s"}),
            json!({"what": "restart federation link", "vhost": "/", "id": "0"}),
        ];
        for request in plain
            .map(|what| json!({"what": what}))
            .into_iter()
            .chain(with_fields)
        {
            let typed: NodeQuery = serde_json::from_str(&request.to_string()).unwrap();
            let sent: Value = serde_json::to_value(typed).unwrap();
            for (field, value) in request.as_object().unwrap() {
                assert_eq!(sent[field], *value, "{request}");
            }
        }
    }

    #[test]
    fn responses_of_the_previous_release_are_understood() {
        let finding = json!({
            "severity": "warning", "kind": "disk", "subject": "n1", "about": "n1", "problem": "p", "what": "p", "action": "a", "next": "a",
        });
        let mut report = json!({
            "release": "0.5.0", "knows": 8, "leaders": {"0": 1, "1": null}, "voters": {"0": [1, 2]}, "lagging": [1], "changing": [],
            "relayed": [2], "holds_level": false, "checksums": [[0, 5, u64::MAX]], "findings": [finding], "held": [7],
        });
        let mut sent = json!(DoctorQuery::decode(report.clone()).unwrap());
        assert_eq!(sent["findings"].take()[0]["problem"], "p");
        report["findings"] = Value::Null;
        assert_eq!(sent, report);

        let restricted = OverviewQuery::decode(json!({"sums": {"objects": {}}}));
        assert!(restricted.is_some());
        let failed = MessagesQuery::decode(json!("why"));
        assert!(matches!(failed, Some(PartResponse::Failed(Some(_)))));
        let page = MessagesQuery::decode(json!({"items": [{"position": "1.2"}], "passed": 1}));
        assert!(matches!(page, Some(PartResponse::Page(_))));
    }
}
