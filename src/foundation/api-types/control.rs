//! Requests and responses of the control socket's own routes, under `/control`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A node's lifecycle phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The node is starting.
    Booting,
    /// The node is serving clients.
    Running,
    /// The operator has stopped the node, but the process is still running.
    Stopped,
    /// The process is about to exit.
    Stopping,
    /// A phase that only a newer release knows.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Phase {
    /// Returns the name that the phase has in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Booting => "booting",
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Stopping => "stopping",
            Self::Unknown => "unknown",
        }
    }
}

/// The body of an error response, from the control socket or the management API.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorBody {
    /// The kind of error.
    pub error: String,
    /// The details, usually as text.
    pub reason: Value,
}

impl ErrorBody {
    /// Returns the node's phase if the node refused the request because it is not serving.
    #[must_use]
    pub fn not_serving(&self) -> Option<Phase> {
        let phases = [Phase::Booting, Phase::Stopped, Phase::Stopping];
        phases.into_iter().find(|phase| phase.name() == self.error)
    }
}

/// The response to `GET /control/node`, which is available in every phase.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    /// The node's name.
    pub node: String,
    /// Its phase.
    pub state: Phase,
    /// Whether it waits for the other nodes of its list, with which it forms its cluster.
    pub awaits_founders: bool,
    /// The ID of its process.
    pub pid: u32,
    /// The data directory.
    pub data_dir: String,
    /// The configuration files that were loaded.
    pub config_files: Vec<String>,
    /// The log destinations.
    pub log_files: Vec<String>,
    /// The RabbitMQ version that the node reports.
    pub version: String,
    /// The product name that the node reports.
    pub product: String,
    /// The Leveret release.
    pub product_version: String,
    /// The configured memory alarm threshold, as `{"relative": FRACTION}` or `{"absolute": BYTES}`.
    pub memory_high_watermark: Value,
    /// The configuration under RabbitMQ's names, without secrets.
    pub environment: Value,
    /// The environment variables that configure the node, without secrets.
    pub variables: Value,
}

/// The body of `POST /control/authenticate`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AuthenticateRequest {
    /// The user's name.
    pub user: String,
    /// The password to check.
    pub password: String,
}

/// The body of `POST /control/members/forget`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForgetRequest {
    /// The name of the node to remove from the cluster.
    pub node: String,
}

/// The response to `POST /control/cluster`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterCommandOutput {
    /// The cluster's response.
    pub text: String,
    /// The response to a status request.
    pub status: Option<Box<crate::status::ClusterStatus>>,
}

/// A row of `GET /control/message_sizes`: one bucket of the histogram of published message sizes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MessageSizeBucket {
    /// The upper bound in bytes. The last bucket has none.
    pub up_to: Option<u64>,
    /// The number of messages.
    pub count: u64,
}

/// A row of `GET /control/certificates`: the certificates of one TLS listener.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ListenerCertificates {
    /// The node's name.
    pub node: String,
    /// The listener's protocol.
    pub protocol: String,
    /// Its IP address.
    pub interface: String,
    /// Its port.
    pub port: u16,
    /// The file of its certificate chain.
    pub certfile: String,
    /// The certificates in that file.
    pub certificates: Vec<CertificateSummary>,
    /// The file of its CA certificates, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cacertfile: Option<String>,
    /// The certificates in that file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authorities: Option<Vec<CertificateSummary>>,
}

/// One certificate of a listener.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateSummary {
    /// Its subject.
    pub subject: String,
    /// Its issuer.
    pub issuer: String,
    /// Its serial number, in decimal.
    pub serial: String,
    /// Its validity period.
    pub validity: String,
}
