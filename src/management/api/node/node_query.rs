//! The management API's requests to other nodes. Nodes of different releases exchange them, so their JSON must not change. A field that
//! an earlier release leaves out has a default.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use leveret_control::peer::control::PeerService;
use leveret_control::{JsonEncoding, ServiceRequest};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use super::peers::ClientFilter;
use super::{health, log, overview, tier};
use crate::api::client::streams::DetailedConnection;
use crate::api::message::{history::SampleRanges, peek::PartResponse};
use crate::api::{access::vhosts::NodeVhosts, doctor::MemberReport, web::auth::UserOrigin};
use leveret_api_types::node::{ClusterEvent, LogPage};
use leveret_api_types::rows::{
    ChannelRow, ConnectionRow, ConsumerRow, FederationLinkRow, NodeReport,
};
use leveret_api_types::sets::{DiskBytes, ReplicaStatus};
use leveret_api_types::shovels::{EndedShovel, ShovelRow};
use leveret_api_types::{
    configuration::ConfigurationRow, overview::LoginAttempts, trace::TracePage,
};
use leveret_pubsub::push::DeliveryStats;

/// A [`NodeQuery`] with its own type of response.
pub trait Query: Into<NodeQuery> {
    type Response: Serialize + DeserializeOwned;

    fn decode(response: Value) -> Option<Self::Response> {
        serde_json::from_value(response).ok()
    }
}

/// Declares [`NodeQuery`]. Each [`Query`] has its variant, its name, its fields and its response.
macro_rules! queries {
    ($($(#[$outer:meta])* $variant:ident: $name:ident { $($(#[$meta:meta])* $field:ident: $kind:ty),* $(,)? } -> $response:ty;)*) => {
        /// A request for one node's data, or for an action on that node. [`super::peers`] sends and answers it.
        #[derive(Debug, Serialize, Deserialize)]
        #[serde(tag = "what", rename_all = "lowercase")]
        pub enum NodeQuery {
            $($(#[$outer])* $variant($name),)*
            /// The request of a later release. Its response is null.
            #[serde(other)]
            Unknown,
        }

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
    Events: EventsQuery {} -> Vec<ClusterEvent>;
    /// The fields are the parameters of `GET /api/leveret/log`.
    Log: LogQuery { level: String, text: Option<String>, count: u64, after: Option<String>, wait_ms: u64 } -> LogPage;
    #[serde(rename = "log level")]
    LogLevel: LogLevelChange { level: Option<String> } -> log::LevelResult;
    /// `threshold` is the number of seconds after which a queue counts as stalled. Nodes of 0.5.0 name it `patience`.
    Doctor: DoctorQuery { #[serde(rename = "patience")] threshold: u64 } -> MemberReport;
    /// The consumers by their IDs.
    Holders: HoldersQuery { #[serde(default)] filter: ClientFilter, queue: Option<u64> } -> BTreeMap<String, ConsumerRow>;
    /// The response says whether the connection existed.
    Close: ConnectionClose { session: u64, reason: String } -> bool;
    #[serde(rename = "protocol details")]
    ProtocolDetails: ProtocolDetailsQuery { protocol: String, filter: ClientFilter } -> Vec<DetailedConnection>;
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
    Connections: ConnectionsQuery { #[serde(flatten)] clients: ClientQuery } -> ClientList<ConnectionRow>;
    Channels: ChannelsQuery { #[serde(flatten)] clients: ClientQuery } -> ClientList<ChannelRow>;
    Vhosts: VhostsQuery { vhost: Option<String>, #[serde(default)] ranges: SampleRanges } -> NodeVhosts;
    /// Each row is a vhost and a name. The response has each exchange's counters by name.
    Exchanges: ExchangesQuery { rows: Vec<(String, String)>, #[serde(default)] ranges: SampleRanges } -> Vec<Map<String, Value>>;
    /// Each row is a queue and a broker set. The response has `None` where the node has no replica.
    Queues: QueuesQuery { rows: Vec<(u64, u32)>, #[serde(default)] ranges: SampleRanges } -> Vec<Option<SentPart>>;
    #[serde(rename = "clear auth cache")]
    ClearAuthCache: AuthCacheClear {} -> bool;
    Reset: StatisticsReset {} -> bool;
    Attempts: AttemptsQuery { #[serde(default)] reset: bool } -> Vec<LoginAttempts>;
    Tier: TierQuery { request: tier::TierRequest } -> tier::TierResponse;
    Configuration: ConfigurationQuery {} -> Vec<ConfigurationRow>;
}

/// Declares structs whose JSON is an array of their fields. A release may append fields: extra elements are ignored, missing ones are null.
macro_rules! json_arrays {
    ($($(#[$outer:meta])* $name:ident { $($field:ident: $kind:ty),* $(,)? })*) => {$(
        $(#[$outer])* pub struct $name { $(pub $field: $kind),* }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> { ($(&self.$field,)*).serialize(serializer) }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let mut items = Vec::<Value>::deserialize(deserializer)?.into_iter();
                Ok(Self { $($field: serde_json::from_value(items.next().unwrap_or_default()).map_err(D::Error::custom)?),* })
            }
        }
    )*};
}

json_arrays! {
    SentKey { vhost: String, name: String, session: u64, number: u16, user: String, origin: Option<UserOrigin> }
    /// One partition of a queue. `capacity` has the numbers of available and of active consumers.
    SentPart {
        stats: SentStats, flow: SentCounters, rates: Vec<f32>, capacity: (u64, u64), samples: Value, held: bool, disk: DiskBytes,
        in_transit: bool, head_timestamp: Option<u64>,
    }
    SentStats {
        ready: u64, ready_bytes: u64, unsettled: u64, unsettled_bytes: u64, delayed: u64, dead_letters: u64, consumers: u32,
        active: Option<u64>, retained: u64, replayed: u64, reached_limit: Option<usize>, limit_filled_at: Option<u64>,
        dead_letter_bytes: u64,
    }
    /// Nodes of release 0.5.0 do not send `discarded`.
    SentCounters {
        published: u64, delivered: u64, delivered_auto: u64, got: u64, got_auto: u64, redelivered: u64, acked: u64, duplicates: u64,
        discarded: Option<Vec<u64>>,
    }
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

/// The response to a [`ClientQuery`]. The row of a connection or channel that has closed is `None`.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub enum ClientList<R> {
    Keys(Vec<SentKey>),
    Rows(Vec<Option<R>>),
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
            json!({"what": "tier", "request": "status"}),
            json!({"what": "tier", "request": {"discard": "k"}}),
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

    /// Decodes a response, and checks that this release would send the same JSON.
    fn round_trip<Q: Query>(response: &Value) -> Q::Response {
        let typed = Q::decode(response.clone()).unwrap();
        assert_eq!(json!(typed), *response);
        typed
    }

    fn check_clients() {
        let keys = json!([["/", "c", u64::MAX, 0, "u", "internal"]]);
        assert!(matches!(
            round_trip::<ConnectionsQuery>(&keys),
            ClientList::Keys(_)
        ));
        assert!(matches!(
            round_trip::<ChannelsQuery>(&keys),
            ClientList::Keys(_)
        ));
        let mut connection = json!({
            "name": "c", "vhost": "/", "user": "u", "user_who_performed_action": "u", "node": "n", "protocol": "AMQP 0-9-1",
            "type": "network", "state": "running", "held": null, "connected_at": 1, "host": "::1", "port": 5672, "peer_host": "::1",
            "peer_port": 2, "ssl": false, "auth_mechanism": "PLAIN", "timeout": 60, "frame_max": 4096, "channel_max": 7, "channels": 1,
        });
        let more = json!({
            "client_properties": {"connection_name": "x"}, "user_provided_name": "x", "ssl_protocol": null, "ssl_key_exchange": null,
            "ssl_cipher": null, "ssl_hash": null, "peer_cert_subject": null, "peer_cert_issuer": null, "peer_cert_serial_number": null,
            "peer_cert_validity": null, "recv_cnt": 1, "send_cnt": 2, "send_pend": 0, "reductions": 0,
            "reductions_details": {"rate": 0.0}, "recv_oct": 3, "recv_oct_details": {"rate": 0.5},
        });
        crate::api::message::history::add(&mut connection, &more);
        let rows = round_trip::<ConnectionsQuery>(&json!([connection, null]));
        assert!(matches!(rows, ClientList::Rows(_)));
        let channel = json!({
            "name": "c (1)", "number": 1, "vhost": "/", "user": "u", "user_who_performed_action": "u", "node": "n", "state": "running",
            "connection_details": {"name": "c", "peer_host": "::1", "peer_port": 2}, "consumer_count": 0, "confirm": true,
            "transactional": false, "prefetch_count": 1, "global_prefetch_count": 0, "messages_unacknowledged": 2,
            "messages_unconfirmed": 3, "messages_uncommitted": 0, "acks_uncommitted": 0, "pending_raft_commands": 0, "cached_segments": 0,
            "reductions": 0, "reductions_details": {"rate": 0.0}, "message_stats": {"ack": 1, "ack_details": {"rate": 0.5}},
            "consumer_details": [], "publishes": [], "deliveries": [],
        });
        let rows = round_trip::<ChannelsQuery>(&json!([null, channel]));
        assert!(matches!(rows, ClientList::Rows(_)));
    }

    fn check_statistics() {
        round_trip::<ExchangesQuery>(
            &json!([{"publish_in": 1, "publish_in_details": {"rate": 0.5}}]),
        );
        round_trip::<VhostsQuery>(&json!({
            "": {"/": [{"timestamp": 5000, "sets": [1, 1, 3, 2, 1]}]},
            "/": {"messages": 3, "messages_details": {"rate": 0.0}, "led_share": 1, "message_stats": {"ack": 1}},
        }));
        let mut parts = json!([null, [
            [1, 2, 3, 4, 5, 6, 7, null, 9, 10, 0, 12, 13], [1, 2, 3, 4, 5, 6, 7, 8], [0.5], [1, 2], {}, true,
            {"live": 1, "reclaimable": 2, "total": 3}, false, 9,
        ]]);
        let part = QueuesQuery::decode(parts.clone())
            .unwrap()
            .remove(1)
            .unwrap();
        assert_eq!(
            (part.stats.consumers, part.stats.dead_letter_bytes),
            (7, 13)
        );
        assert_eq!((part.flow.duplicates, part.flow.discarded), (8, None));
        assert_eq!(
            (part.held, part.in_transit, part.head_timestamp),
            (true, false, Some(9))
        );
        parts[1][1].as_array_mut().unwrap().push(json!([1, 2]));
        round_trip::<QueuesQuery>(&parts);
        parts[1]
            .as_array_mut()
            .unwrap()
            .push(json!("of a later release"));
        assert!(QueuesQuery::decode(parts).is_some());
    }

    fn check_operations() {
        assert!(round_trip::<AuthCacheClear>(&json!(true)));
        assert!(round_trip::<StatisticsReset>(&json!(true)));
        let attempts = json!({"protocol": "http", "auth_attempts": 3, "auth_attempts_failed": 1, "auth_attempts_succeeded": 2});
        round_trip::<AttemptsQuery>(&json!([attempts]));
        for response in [
            json!({"error": "why"}),
            json!({"messages": 2}),
            json!({"messages": null}),
            json!({"name": "n", "location": null, "needs_bucket": false, "problem": null, "sets": []}),
        ] {
            round_trip::<TierQuery>(&response);
        }
        round_trip::<ConfigurationQuery>(&json!([{
            "key": "k", "value": "1", "default": "0", "source": "file", "place": "f:1", "reloaded": false, "needs_restart": true,
            "after_restart": null, "about": "a", "without_effect": null,
        }]));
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

        check_clients();
        check_statistics();
        check_operations();
    }
}
