//! What a queue is given after it was declared: settings and tags, for who may configure it.

use std::collections::BTreeMap;

use leveret_amqp::{FieldTable, ProtocolError};
use leveret_topology::{
    GiveQueue, Permission, QueueRecord, Resource, TopologyCommand, TopologyReply,
};

use super::direct::Direct;
use super::requests::stopping;

impl Direct {
    /// Changes a queue's own settings and tags: void and `None` take one away, what is not named stays.
    ///
    /// # Errors
    /// As a client would get them: 403 without the right to configure the queue, or to write to the one its dead letters are to
    /// go to; 404 without the queue; 406 for what may not be.
    pub async fn give_queue(
        &self,
        queue: &str,
        settings: FieldTable,
        tags: BTreeMap<String, Option<String>>,
    ) -> Result<QueueRecord, ProtocolError> {
        let asker = &self.0;
        let (user, vhost) = (&*asker.user, &*asker.vhost);
        let dead_letters = settings.inner().get("dead-letter-queue");
        let dead_letters = dead_letters.and_then(|name| name.as_long_string());
        let dead_letters =
            dead_letters.map(|name| String::from_utf8_lossy(name.as_bytes()).into_owned());
        let id = asker.node.cluster.topology.read(|topology| {
            let may = |queue: &str, right| match user.is_empty() {
                true => Ok(()),
                false => topology.check_permission(user, vhost, Resource::Queue(queue), right),
            };
            may(queue, Permission::Configure)?;
            if let Some(other) = &dead_letters {
                may(queue, Permission::Read)?;
                may(other, Permission::Write)?;
            }
            let record = topology.check_queue_passive(vhost, queue, asker.session)?;
            Ok::<_, ProtocolError>(record.id)
        })?;
        let change = TopologyCommand::GiveQueue(GiveQueue {
            queue: id,
            settings,
            tags,
        });
        match asker.change(change).await? {
            TopologyReply::Queue { record, .. } => Ok(*record),
            _ => Err(stopping()),
        }
    }
}
