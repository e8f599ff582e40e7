//! Reads the source's management API. Its statistics are up to five seconds old.

mod delayed;

use std::time::Duration;

use serde_json::Value;
use tokio::sync::OnceCell;

use leveret_api_types::migration::{MigrationRequest, SideCounts};
use leveret_base::text::percent_encode;
use leveret_core::Broker;
use leveret_endpoint::BrokerUri;
use leveret_net::http_client::HttpClient;
use leveret_net::tls::TlsClientOptions;
use leveret_topology::{Pattern, QueueRecord};

/// The client-provided name of the migration's connections starts with this.
pub(crate) const CONNECTION_NAME: &str = "Leveret migration";
/// A column that the migration adds to a row of the source's list of queues.
const ENDED_HERE: &str = "ended_here";
const TIMEOUT: Duration = Duration::from_secs(20);
const RESPONSE_BYTES_MAX: usize = 256 << 20;
const QUEUE_COLUMNS: &str = "vhost,name,type,state,exclusive,auto_delete,arguments,effective_policy_definition,messages_ready,\
                             messages_unacknowledged,messages_delayed,message_bytes,consumers";

/// Returns a string field of a row, or an empty string.
pub(crate) fn text<'a>(row: &'a Value, key: &str) -> &'a str {
    row[key].as_str().unwrap_or_default()
}

/// Returns the rows of a list, or none for any other value.
pub(crate) fn rows(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

pub(crate) fn user_of(uri: &BrokerUri) -> &str {
    uri.login.as_ref().map_or("guest", |(user, _)| user)
}

/// Returns whether a queue holds the messages of an MQTT session or a durable STOMP subscription, which its client can end.
pub(crate) fn is_session_queue(name: &str) -> bool {
    name.starts_with("mqtt-subscription-") || name.starts_with("stomp-subscription-")
}

/// A queue's vhost and name.
pub(crate) type QueueKey = (String, String);

/// Returns the vhost of a row, and the name in one of its columns.
pub(crate) fn key_of(row: &Value, column: &str) -> QueueKey {
    (text(row, "vhost").to_owned(), text(row, column).to_owned())
}

pub(crate) fn title_of(row: &Value) -> String {
    format!("'{}' in vhost '{}'", text(row, "name"), text(row, "vhost"))
}

/// A row of the source's list of queues.
pub(crate) struct SourceQueue(pub Value);

impl SourceQueue {
    pub fn key(&self) -> QueueKey {
        key_of(&self.0, "name")
    }

    pub fn title(&self) -> String {
        title_of(&self.0)
    }

    /// Returns this cluster's queue of the same name.
    pub fn local_record(&self, node: &Broker) -> Option<QueueRecord> {
        let (vhost, name) = self.key();
        node.topology()
            .read(|topology| topology.queue(&vhost, &name).cloned())
    }

    pub fn number(&self, key: &str) -> u64 {
        self.0[key].as_u64().unwrap_or(0)
    }

    pub fn counts(&self) -> SideCounts {
        SideCounts {
            ready: self.number("messages_ready"),
            unacknowledged: self.number("messages_unacknowledged"),
            consumers: self.number("consumers"),
        }
    }

    /// Returns whether an argument or a policy sets `key`.
    pub fn has(&self, key: &str) -> bool {
        [
            &self.0["arguments"][format!("x-{key}")],
            &self.0["effective_policy_definition"][key],
        ]
        .iter()
        .any(|value| !value.is_null() && **value != false)
    }

    /// Returns whether its node is down, or it lacks a quorum. RabbitMQ can close the whole connection over a request for such a queue.
    pub fn is_unavailable(&self) -> bool {
        ["down", "minority", "crashed", "stopped"].contains(&text(&self.0, "state"))
    }

    /// Returns the time without use after which the source deletes the queue.
    pub fn expires(&self) -> Option<Duration> {
        let values = [
            &self.0["arguments"]["x-expires"],
            &self.0["effective_policy_definition"]["expires"],
        ];
        values
            .into_iter()
            .filter_map(Value::as_u64)
            .min()
            .map(Duration::from_millis)
    }

    pub fn is_stream(&self) -> bool {
        self.0["type"] == "stream"
    }

    /// Returns whether messages may be meant to wait in it until they expire.
    pub fn is_delay_queue(&self) -> bool {
        self.has("message-ttl") && self.has("dead-letter-exchange")
    }

    /// Notes that the queue was copied, and that its client has then ended its session in this cluster.
    pub fn mark_ended_here(&mut self) {
        self.0[ENDED_HERE] = true.into();
    }

    pub fn has_ended_here(&self) -> bool {
        self.0[ENDED_HERE] == true
    }

    /// Returns why neither the queue nor its messages are migrated.
    pub fn skip_reason(&self) -> Option<&'static str> {
        let reasons = [
            (
                self.has_ended_here(),
                "its client has ended the session in this cluster",
            ),
            (self.0["exclusive"] == true, "exclusive"),
            (self.0["auto_delete"] == true, "auto-delete"),
            (
                text(&self.0, "name").starts_with("amq."),
                "named by the broker",
            ),
            (
                self.has("internal-purpose"),
                "it belongs to a federation link",
            ),
        ];
        reasons
            .into_iter()
            .find_map(|(applies, reason)| applies.then_some(reason))
    }
}

/// The broker that is being migrated.
pub(crate) struct Source {
    /// Its URL, without credentials.
    pub address: String,
    /// The queues whose order the operator wants kept.
    ordered: Option<Pattern>,
    url: String,
    /// The user, password and host of the URL, as they were written.
    login: String,
    host: String,
    pub request: MigrationRequest,
    client: HttpClient,
    is_leveret: OnceCell<bool>,
}

impl Source {
    pub fn new(node: &Broker, request: &MigrationRequest) -> Result<Self, String> {
        let expected = "the source must be a URL such as http://USER:PASSWORD@HOST:15672, \
            with `/`, `?`, `#` and `@` percent-encoded in the password";
        let (scheme, rest) = request
            .from
            .split_once("://")
            .filter(|(scheme, _)| ["http", "https"].contains(scheme))
            .ok_or(expected)?;
        let (login, rest) = rest
            .rsplit_once('@')
            .filter(|(login, _)| !login.contains(['/', '?', '#']))
            .ok_or(expected)?;
        let rest = rest
            .split('#')
            .next()
            .unwrap_or_default()
            .trim_end_matches('/')
            .trim_end_matches("/api");
        let authority = rest.split('/').next().unwrap_or_default();
        let host = authority
            .rsplit_once(':')
            .filter(|(_, port)| !port.contains(']'))
            .map_or(authority, |(host, _)| host);
        if let Some(pattern) = &request.ordered {
            Pattern::check(pattern)
                .map_err(|error| format!("--ordered is not a regular expression: {error}"))?;
        }
        let options = TlsClientOptions {
            authorities: request.cacertfile.as_ref().map(Into::into),
            // A plain URL needs no CA certificates, so none are loaded for it.
            verify: scheme == "https",
            revocation: node.options.link_tls.revocation.clone(),
            ..TlsClientOptions::default()
        };
        let tls = options.open();
        Ok(Self {
            address: format!("{scheme}://{rest}"),
            ordered: request.ordered.clone().map(Pattern::new),
            url: format!("{scheme}://{login}@{rest}"),
            login: login.to_owned(),
            host: host.to_owned(),
            request: request.clone(),
            is_leveret: OnceCell::new(),
            client: HttpClient::with_tls(
                &node.supervisor,
                TIMEOUT,
                tls.map_err(|error| error.to_string())?,
            ),
        })
    }

    pub async fn get(&self, path: &str) -> Result<Value, String> {
        let (address, name) = (&self.address, path.split('?').next().unwrap_or_default());
        let response = self
            .client
            .get(&format!("{}/api/{path}", self.url), RESPONSE_BYTES_MAX)
            .await;
        match response.map_err(|error| format!("cannot reach {address}: {error}"))? {
            (200, body) => serde_json::from_slice(&body).map_err(|_| {
                format!("{address} is not a RabbitMQ management API: it sent no JSON")
            }),
            (401 | 403, _) => Err(format!(
                "{address} refused the login for /api/{name}: check the password, and that the user is an administrator"
            )),
            (status, _) => Err(format!(
                "{address} responded to /api/{name} with status {status}"
            )),
        }
    }

    pub async fn is_leveret(&self) -> Result<bool, String> {
        let ask = async || Ok(!self.get("overview").await?["leveret_version"].is_null());
        self.is_leveret.get_or_try_init(ask).await.copied()
    }

    pub async fn queues(&self) -> Result<Vec<SourceQueue>, String> {
        let path = format!("queues?enable_queue_totals=true&columns={QUEUE_COLUMNS}");
        let list = self.list(&path).await?;
        Ok(list.into_iter().map(SourceQueue).collect())
    }

    /// Requests a list. Any other response must not pass for an empty one, because a migration ends when the source has nothing left.
    async fn list(&self, path: &str) -> Result<Vec<Value>, String> {
        match self.get(path).await? {
            Value::Array(list) => Ok(list),
            _ => Err(format!("the source's response to {path} is not a list")),
        }
    }

    /// Returns whether new publishes must stay behind a queue's older messages.
    pub fn is_ordered(&self, queue: &SourceQueue) -> bool {
        queue.is_stream()
            || queue.has("single-active-consumer")
            || self
                .ordered
                .as_ref()
                .is_some_and(|pattern| pattern.search(text(&queue.0, "name")))
    }

    /// Returns the beginnings of the connection names of the source's own shovels and federation links.
    async fn link_names(&self) -> Result<Vec<String>, String> {
        // Only the shovel plugin's own list has the static shovels.
        let (parameters, shovels) = (
            self.list("parameters").await?,
            self.list("shovels").await.unwrap_or_default(),
        );
        let links = parameters.iter().chain(&shovels);
        let names = links.filter_map(|row| match text(row, "component") {
            "" | "shovel" => Some(format!("Shovel {},", text(row, "name"))),
            "federation-upstream" => {
                Some(format!("Federation link (upstream: {},", text(row, "name")))
            }
            _ => None,
        });
        Ok(names.collect())
    }

    /// Returns the connections other than the source's own and the migration's, which are to `own`.
    pub async fn clients(&self, mut own: Vec<&BrokerUri>) -> Result<Vec<Value>, String> {
        let list = self
            .list("connections?columns=name,user,vhost,protocol,type,client_properties")
            .await?;
        let links = self.link_names().await?;
        let is_client = |row: &&Value| {
            if row["type"] == "direct" || text(row, "name").starts_with('<') {
                return false;
            }
            if row["client_properties"].is_null() {
                // Without statistics, RabbitMQ shows no connection names, and a proxy may have changed the addresses.
                let same = own.iter().position(|uri| {
                    row["vhost"] == uri.vhost && (uri.external || row["user"] == user_of(uri))
                });
                return same.map(|at| own.swap_remove(at)).is_none();
            }
            let name = format!("{},", text(&row["client_properties"], "connection_name"));
            !name.starts_with(CONNECTION_NAME) && !links.iter().any(|link| name.starts_with(link))
        };
        Ok(list.iter().filter(is_client).cloned().collect())
    }

    /// Returns the `max-connections` and `max-channels` of a URI's user.
    pub async fn user_limits(&self, uri: &BrokerUri) -> [Option<u64>; 2] {
        // A user of another backend has no limits, and the source responds with 404.
        let limits = self
            .get(&format!("user-limits/{}", percent_encode(user_of(uri))))
            .await
            .unwrap_or_default();
        ["max-connections", "max-channels"].map(|name| limits[0]["value"][name].as_u64())
    }

    /// Returns the source's AMQP address. The default port is the one that the source reports.
    pub async fn amqp_uri(&self) -> Result<BrokerUri, String> {
        let uri = match &self.request.amqp {
            Some(uri) => uri.clone(),
            None => {
                let overview = self.get("overview").await?;
                let port = |protocol| {
                    rows(&overview["listeners"])
                        .iter()
                        .find(|one| one["protocol"] == protocol)?["port"]
                        .as_u64()
                };
                let (login, host) = (&self.login, &self.host);
                match (port("amqp/ssl").zip(self.request.cacertfile.as_ref()), port("amqp")) {
                    (Some((port, file)), _) => {
                        let file = percent_encode(file);
                        format!("amqps://{login}@{host}:{port}?verify=verify_peer&cacertfile={file}")
                    }
                    (None, Some(port)) if self.address.starts_with("http:") => format!("amqp://{login}@{host}:{port}"),
                    _ => return Err("give the source's AMQP address with --amqp, or its CA certificates with --cacertfile".to_owned()),
                }
            }
        };
        let mut uri = BrokerUri::parse(&uri).map_err(|error| error.to_string())?;
        if let (Some(tls), Some(file)) = (&mut uri.tls, &self.request.cacertfile) {
            tls.authorities.get_or_insert_with(|| file.into());
        }
        uri.host
            .is_some()
            .then_some(uri)
            .ok_or_else(|| "--amqp must name a host".to_owned())
    }
}

/// Describes a row of the list of connections.
pub(crate) fn describe_client(row: &Value) -> String {
    let name =
        Some(text(&row["client_properties"], "connection_name")).filter(|name| !name.is_empty());
    format!(
        "{} (user '{}'{})",
        text(row, "name"),
        text(row, "user"),
        name.map(|name| format!(", '{name}'")).unwrap_or_default()
    )
}
