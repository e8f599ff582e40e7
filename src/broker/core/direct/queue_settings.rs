//! Changes the settings and tags of an existing queue. Requires the configure permission.

use std::collections::BTreeMap;

use leveret_amqp::FieldTable;
use leveret_base::BrokerError;
use leveret_topology::{
    Permission, QueueRecord, Resource, TopologyCommand, TopologyReply, UpdateQueue,
};

use crate::definitions::queue_settings::APPLY_TIMEOUT;
use crate::direct::DirectClient;
use crate::node::deadline::optional_step;

impl DirectClient {
    /// Updates a queue's own settings and tags. A void setting or a `None` tag is removed, and anything not listed is unchanged.
    ///
    /// # Errors
    /// As for an AMQP client: 403 without permission to configure the queue, or to read it and write to its dead-letter queue if one is
    /// set; 404 if the queue does not exist; 406 for an invalid value.
    pub async fn update_queue_settings(
        &self,
        queue: &str,
        settings: FieldTable,
        tags: BTreeMap<String, Option<String>>,
    ) -> Result<QueueRecord, BrokerError> {
        let caller = &self.0;
        let (user, vhost) = (&caller.user, &*caller.vhost);
        let dead_letter_queue = settings.inner().get("dead-letter-queue");
        let dead_letter_queue = dead_letter_queue.and_then(|name| name.as_long_string());
        let dead_letter_queue =
            dead_letter_queue.map(|name| String::from_utf8_lossy(name.as_bytes()).into_owned());
        let id = caller.node.cluster.topology().read(|topology| {
            let check = |queue: &str, permission| {
                topology
                    .access(user)
                    .check_permission(vhost, Resource::Queue(queue), permission)
            };
            check(queue, Permission::Configure)?;
            if let Some(other) = &dead_letter_queue {
                check(queue, Permission::Read)?;
                check(other, Permission::Write)?;
            }
            let record = topology.check_queue_passive(vhost, queue, caller.session)?;
            record.check_not_delayed_queue()?;
            Ok::<_, BrokerError>(record.id)
        })?;
        let has_settings = !settings.inner().is_empty();
        let change = TopologyCommand::UpdateQueue(UpdateQueue {
            queue: id,
            values: settings,
            tags,
        });
        let TopologyReply::Queue { record, .. } = caller.change_topology(change).await? else {
            return Err(BrokerError::shutdown());
        };
        if has_settings {
            let applied =
                tokio::time::timeout(APPLY_TIMEOUT, caller.configure_queue_parts(id, None));
            drop(optional_step(applied).await);
        }
        Ok(*record)
    }
}
