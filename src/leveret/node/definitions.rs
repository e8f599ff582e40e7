//! Creates the objects that the configuration asks for: vhost defaults, definitions, access keys, SQS queues and SNS topics.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::NodeError;
use crate::config::Config;
use leveret_core::Broker;
use leveret_http_queues::QueueApi;
use leveret_management::api::{self, Api};

const KEY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Applies the defaults for new vhosts to the default vhost of a new cluster.
pub(super) async fn configure_default_vhost(api: &Arc<Api>, vhost: &str) {
    if let Err(error) = api::apply_vhost_defaults(api, vhost).await {
        tracing::error!(
            vhost,
            why = error.reason_text(),
            "could not apply the configured defaults to the default vhost"
        );
    }
}

/// Starts publishing events. If the configuration asks for the event exchange, creates it as soon as its vhost exists.
pub(super) fn start_event_exchange(
    node: &Arc<Broker>,
    config: &Config,
    tasks: &leveret_runtime::Supervisor,
) {
    let vhost = config
        .event_vhost
        .as_ref()
        .unwrap_or(&config.default_vhost)
        .clone();
    tasks.spawn_cancellable(
        "events",
        leveret_core::publish_events(Arc::clone(node), vhost.clone()),
    );
    if !config.event_exchange {
        return;
    }
    let node = Arc::clone(node);
    tasks.spawn_cancellable("event exchange", async move {
        node.topology()
            .until(|topology| topology.has_vhost(&vhost))
            .await;
        if let Err(error) = node.set_event_exchange(true).await {
            tracing::error!(vhost, %error, "could not create the event exchange");
        }
    });
}

/// Imports definitions from a file, or from all files in a directory at once.
pub(super) async fn import_definitions(api: &Arc<Api>, path: &Path) -> Result<(), NodeError> {
    let import_error = |path: &Path, why: String| NodeError::Definitions {
        path: path.to_owned(),
        why,
    };
    let files = api::definition_files::files(path)
        .map_err(|error| import_error(path, error.to_string()))?;
    let mut documents = Vec::new();
    for file in &files {
        tracing::info!(file = %file.display(), "importing definitions");
        let (document, warning) =
            api::definition_files::read_file(file).map_err(|why| import_error(file, why))?;
        if let Some(warning) = warning {
            tracing::warn!(file = %file.display(), "{warning}");
        }
        documents.push(document);
    }
    let imported = api::import(api, documents).await;
    imported.map_err(|error| import_error(path, error.reason_text().to_owned()))?;
    tracing::info!(files = files.len(), "definitions are imported");
    Ok(())
}

/// The access keys, queues and topics of the configuration, and the services that create them.
pub(super) struct HttpObjects {
    pub node: Arc<Broker>,
    pub api: Arc<Api>,
    pub queues: Arc<QueueApi>,
    pub config: Config,
}

/// The result of an attempt that did not fail because of the configuration.
enum Attempt {
    Done,
    /// The cluster cannot create the objects yet, for this reason.
    Postponed(String),
}

impl HttpObjects {
    /// Creates the objects. If the cluster is unavailable, that continues in the background, because the cluster may need this node.
    pub(super) async fn create(self) -> Result<(), NodeError> {
        let Attempt::Postponed(reason) = self.attempt().await? else {
            return Ok(());
        };
        tracing::warn!(
            reason,
            "cannot create the configured access keys, queues and topics yet; retrying in the background"
        );
        let supervisor = self.node.supervisor.clone();
        supervisor.spawn_cancellable("configured queues", async move {
            loop {
                tokio::time::sleep(RETRY_PAUSE).await;
                match self.attempt().await {
                    Ok(Attempt::Postponed(_)) => {}
                    Ok(Attempt::Done) => return,
                    Err(error) => return tracing::error!("{error}"),
                }
            }
        });
        Ok(())
    }

    /// The queues and topics belong to the first key's user and vhost.
    async fn attempt(&self) -> Result<Attempt, NodeError> {
        let (keys, declared) = (&self.config.access_keys, &self.config.declarations);
        if keys.is_empty() && declared.queues.is_empty() && declared.topics.is_empty() {
            return Ok(Attempt::Done);
        }
        for key in keys {
            let Ok(stored) =
                tokio::time::timeout(KEY_TIMEOUT, api::store_configured_key(&self.api, key)).await
            else {
                return Ok(Attempt::Postponed(
                    "the topology did not respond".to_owned(),
                ));
            };
            if let Err(error) = stored {
                let (id, why) = (key.id.clone(), error.reason_text().to_owned());
                return match error.status.is_server_error() {
                    true => Ok(Attempt::Postponed(why)),
                    false => Err(NodeError::AccessKey { id, why }),
                };
            }
        }
        let defaults = (&self.config.default_user, &self.config.default_vhost);
        let (user, vhost) = keys.first().map_or(defaults, |key| (&key.user, &key.vhost));
        match self.queues.declare(declared, user, vhost).await {
            Ok(()) => {}
            Err(error) if error.is_temporary => return Ok(Attempt::Postponed(error.to_string())),
            Err(error) => return Err(error.into()),
        }
        let (queues, topics) = (declared.queues.len(), declared.topics.len());
        tracing::info!(
            access_keys = keys.len(),
            queues,
            topics,
            "the configured access keys, queues and topics exist"
        );
        Ok(Attempt::Done)
    }
}
