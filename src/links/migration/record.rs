//! A migration's state in the topology: global parameters with JSON texts. The API writes the request. The job writes the status, and
//! the digests of the definitions that it has copied.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use leveret_amqp::AMQPValue;
use leveret_amqp::value::{as_text, long_string};
use leveret_api_types::migration::{MigrationPhase, MigrationRequest, MigrationStatus};
use leveret_core::{Broker, DirectClient};
use leveret_topology::{MIGRATION, ParameterKey, SettingsCommand, TopologyCommand};

const STATUS: &str = "leveret-migration-status";
/// The name of a section of the definitions follows this prefix.
const COPIED: &str = "leveret-migration-copied-";
const NO_KEY: &str = "this node cannot use the cluster's key, which protects the source's password; give all nodes the same secret";

/// The operator's request.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobRecord {
    pub started_at: u64,
    /// The source's URL, without credentials.
    pub source: String,
    pub is_aborted: bool,
    /// Whether it must end now, whatever is left.
    #[serde(default)]
    pub is_forced: bool,
    /// The request, encrypted with the cluster's key.
    sealed_request: String,
}

fn read<T: DeserializeOwned>(node: &Broker, name: &str) -> Option<T> {
    let text = node.topology().read(|topology| {
        topology
            .parameter_table()
            .global(name)
            .and_then(as_text)
            .map(str::to_owned)
    })?;
    serde_json::from_str(&text).ok()
}

async fn store(node: &Arc<Broker>, name: &str, value: &impl Serialize) -> Result<(), String> {
    let value = long_string(&serde_json::to_string(value).map_err(|error| error.to_string())?);
    change_setting(
        node,
        SettingsCommand::PutGlobal {
            name: name.to_owned(),
            value,
        },
    )
    .await
}

async fn change_setting(node: &Arc<Broker>, command: SettingsCommand) -> Result<(), String> {
    let changed = DirectClient::operator(node, "")
        .change_topology(TopologyCommand::Settings(command))
        .await;
    changed.map(drop).map_err(|error| error.text)
}

pub(crate) fn parameters_of(
    node: &Broker,
    component: &'static str,
) -> Vec<(ParameterKey, AMQPValue)> {
    node.topology().read(|topology| {
        let all = topology.parameter_table().parameters_of(component);
        all.map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    })
}

/// Stores a runtime parameter, or deletes it if there is no `value`.
pub(crate) async fn set_parameter(
    node: &Arc<Broker>,
    (component, vhost, name): ParameterKey,
    value: Option<AMQPValue>,
) -> Result<(), String> {
    let command = match value {
        Some(value) => SettingsCommand::PutParameter {
            component,
            vhost,
            name,
            value,
        },
        None => SettingsCommand::DeleteParameter {
            component,
            vhost,
            name,
        },
    };
    change_setting(node, command).await
}

impl JobRecord {
    pub fn new(
        node: &Broker,
        request: &MigrationRequest,
        source: String,
        started_at: u64,
    ) -> Result<Self, String> {
        let request = serde_json::to_string(request).map_err(|error| error.to_string())?;
        let sealed_request = STANDARD.encode(node.seal_secret(MIGRATION, &request).ok_or(NO_KEY)?);
        Ok(Self {
            started_at,
            source,
            is_aborted: false,
            is_forced: false,
            sealed_request,
        })
    }

    pub fn read(node: &Broker) -> Option<Self> {
        read(node, MIGRATION)
    }

    pub async fn store(&self, node: &Arc<Broker>) -> Result<(), String> {
        store(node, MIGRATION, self).await
    }

    pub fn request(&self, node: &Broker) -> Result<MigrationRequest, String> {
        let request = STANDARD
            .decode(&self.sealed_request)
            .ok()
            .and_then(|sealed| node.open_secret(MIGRATION, &sealed));
        serde_json::from_str(&request.ok_or(NO_KEY)?).map_err(|error| error.to_string())
    }
}

/// Returns the progress of the cluster's latest migration, which is at most a few seconds old.
#[must_use]
pub fn status(node: &Broker) -> Option<MigrationStatus> {
    let JobRecord {
        started_at,
        source,
        is_aborted,
        ..
    } = JobRecord::read(node)?;
    let stored =
        read::<MigrationStatus>(node, STATUS).filter(|status| status.started_at == started_at);
    let mut status = stored.unwrap_or(MigrationStatus {
        started_at,
        source,
        ..MigrationStatus::default()
    });
    if !status.phase.has_ended() {
        status.phase = if is_aborted {
            MigrationPhase::Aborting
        } else {
            MigrationPhase::Running
        };
    }
    Some(status)
}

/// Returns the digests of a section's rows that this migration has copied, or `None` if it has recorded none.
pub(crate) fn copied_rows(node: &Broker, started_at: u64, section: &str) -> Option<BTreeSet<u64>> {
    let (migration, digests): (u64, _) = read(node, &format!("{COPIED}{section}"))?;
    (migration == started_at).then_some(digests)
}

pub(crate) async fn store_copied_rows(
    node: &Arc<Broker>,
    started_at: u64,
    section: &str,
    digests: &BTreeSet<u64>,
) -> Result<(), String> {
    store(node, &format!("{COPIED}{section}"), &(started_at, digests)).await
}

/// Returns whether the status has changed.
pub(crate) async fn store_status(
    node: &Arc<Broker>,
    status: &MigrationStatus,
) -> Result<bool, String> {
    if self::status(node).as_ref() == Some(status) {
        return Ok(false);
    }
    store(node, STATUS, status).await.map(|()| true)
}
