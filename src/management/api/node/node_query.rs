//! The management API's requests to other nodes. Nodes of different releases exchange them, so their JSON must not change. A field that
//! an earlier release leaves out has a default.

use std::collections::HashMap;

use leveret_control::peer::control::PeerService;
use leveret_control::{JsonEncoding, ServiceRequest};
use serde::{Deserialize, Serialize};

use super::peers::ClientFilter;
use crate::api::message::history::SampleRanges;

/// A request for one node's data, or for an action on that node. [`super::peers`] sends and answers it.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "lowercase")]
pub enum NodeQuery {
    Connections(ClientQuery),
    Channels(ClientQuery),
    Consumers {
        #[serde(default)]
        filter: ClientFilter,
        queue: Option<u64>,
    },
    /// The consumers by their IDs.
    Holders {
        #[serde(default)]
        filter: ClientFilter,
        queue: Option<u64>,
    },
    /// The number of connections that have published to a queue.
    Publishers {
        queue: u64,
    },
    /// A page of a partition's messages, selected by the client's query parameters.
    Messages {
        set: u32,
        queue: u64,
        asked: HashMap<String, String>,
    },
    Trace {
        vhost: String,
        asked: HashMap<String, String>,
    },
    Close {
        session: u64,
        reason: String,
    },
    #[serde(rename = "act on connections")]
    ActOnConnections {
        action: String,
        sessions: Vec<u64>,
        reason: Option<String>,
    },
    Node {
        #[serde(default)]
        memory: bool,
        #[serde(default)]
        ranges: SampleRanges,
    },
    Overview {
        #[serde(default)]
        ranges: SampleRanges,
        /// Restricts the numbers of connections, channels and consumers.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        vhosts: Option<std::collections::BTreeSet<String>>,
    },
    Vhosts {
        vhost: Option<String>,
        #[serde(default)]
        ranges: SampleRanges,
    },
    /// Each row is a vhost and a name.
    Exchanges {
        rows: Vec<(String, String)>,
        #[serde(default)]
        ranges: SampleRanges,
    },
    /// Each row is a queue and a broker set.
    Queues {
        rows: Vec<(u64, u32)>,
        #[serde(default)]
        ranges: SampleRanges,
    },
    /// Each row is a vhost, a subscription's key and its creation time.
    Subscriptions {
        rows: Vec<(String, String, u64)>,
    },
    #[serde(rename = "clear auth cache")]
    ClearAuthCache,
    #[serde(rename = "protocol details")]
    ProtocolDetails {
        protocol: String,
        filter: ClientFilter,
    },
    /// Resets the statistics.
    Reset,
    /// The counts of login attempts.
    Attempts {
        #[serde(default)]
        reset: bool,
    },
    Alarms,
    Sets,
    Replicas,
    Tier {
        request: super::tier::TierRequest,
    },
    Configuration,
    Events,
    Log(LogQuery),
    #[serde(rename = "log level")]
    LogLevel {
        level: Option<String>,
    },
    /// `threshold` is the number of seconds after which a queue counts as stalled.
    Doctor {
        // The name that nodes of 0.5.0 use.
        #[serde(rename = "patience")]
        threshold: u64,
    },
    Shovels,
    #[serde(rename = "ended shovels")]
    EndedShovels,
    #[serde(rename = "restart shovel")]
    RestartShovel {
        vhost: String,
        name: String,
    },
    #[serde(rename = "federation links")]
    FederationLinks,
    #[serde(rename = "restart federation link")]
    RestartFederationLink {
        vhost: String,
        id: String,
    },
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

/// A request for log lines. The fields are the parameters of `GET /api/leveret/log`.
#[derive(Debug, Serialize, Deserialize)]
pub struct LogQuery {
    pub level: String,
    pub text: Option<String>,
    pub count: u64,
    pub after: Option<String>,
    pub wait_ms: u64,
}

impl ServiceRequest for NodeQuery {
    const SERVICE: PeerService = PeerService::Management;
    type Response = serde_json::Value;
    type Encoding = JsonEncoding;
}

#[cfg(test)]
mod test {
    use serde_json::{Value, json};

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
}
