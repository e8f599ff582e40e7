//! Exchange methods, and changes of the topology that remove queues.

use futures_util::StreamExt;

use leveret_base::{BrokerError, ErrorCause, ErrorCode, Limit, QueueId};
use leveret_client::{self as client, ChannelAnswer};
use leveret_control::SetUnavailable;
use leveret_queue::set::Command;
use leveret_topology::{
    DeclareExchange, QueueRecord, Resource, Topology, TopologyCommand, TopologyReply,
};

use crate::node::caller::Caller;

/// The maximum number of concurrent deletes when one change removes many queues.
const CONCURRENT_DELETES_MAX: Limit<usize> = Limit::new(512, 1);

impl Caller {
    pub(crate) async fn declare_exchange(
        &self,
        request: client::ExchangeDeclaration,
    ) -> Result<ChannelAnswer, BrokerError> {
        self.create_event_exchange_on_use(&request.exchange).await?;
        if request.passive {
            self.authorized(|t| {
                let name = &request.exchange;
                if !name.is_empty() {
                    t.access(&self.user)
                        .check_any_permission(&self.vhost, Resource::Exchange(name))?;
                }
                t.check_exchange_passive(&self.vhost, name).map(drop)
            })
            .await?;
            return Ok(ChannelAnswer::Done);
        }
        let pipe = self.node.cluster.pipe();
        let name = request.exchange.clone();
        let declare = DeclareExchange {
            vhost: self.vhost.to_string(),
            name: request.exchange,
            kind: request.kind,
            durable: request.durable,
            auto_delete: request.auto_delete,
            internal: request.internal,
            arguments: request.arguments,
            user: String::new(),
            node: pipe.node,
            incarnation: pipe.incarnation,
        };
        let may_skip = !self.node.cluster.has_pending_removal();
        let repeated = self.authorized_declaration(
            |t| self.check_may_declare_exchange(t, &declare),
            |t| (may_skip && t.is_repeated_exchange(&declare)).then_some(()),
        );
        if repeated.await?.is_none() {
            if self
                .authorized(|t| {
                    t.access(&self.user)
                        .authorize_exchange_declaration(&declare)
                })
                .await?
            {
                return Ok(ChannelAnswer::Done);
            }
            self.change_topology(TopologyCommand::DeclareExchange(declare))
                .await?;
        }
        self.create_exchange_queue(&name).await?;
        Ok(ChannelAnswer::Done)
    }

    /// Checks the user's permission, and the cluster's limits.
    fn check_may_declare_exchange(
        &self,
        topology: &Topology,
        declare: &DeclareExchange,
    ) -> Result<(), BrokerError> {
        let (vhost, name, limits) = (&self.vhost, &declare.name, &self.node.options.objects);
        topology
            .access(&self.user)
            .check_declare_exchange(vhost, &declare.kind, name)?;
        if declare.kind == "x-delayed-message" {
            topology.check_room_for_delayed_exchange(vhost, name, limits.queues.map(u64::from))?;
        }
        match limits
            .exchanges
            .filter(|limit| topology.vhost_table().exchange_count() >= u64::from(*limit))
        {
            Some(limit) if topology.check_exchange_passive(vhost, name).is_err() => {
                let text = format!(
                    "cannot declare exchange '{name}' in vhost '{vhost}': exchange limit of {limit} is reached"
                );
                Err(BrokerError::new(ErrorCode::PreconditionFailed, text)
                    .caused_by(ErrorCause::ExchangeLimit))
            }
            _ => Ok(()),
        }
    }

    pub(crate) async fn delete_exchange(
        &self,
        name: String,
        if_unused: bool,
    ) -> Result<ChannelAnswer, BrokerError> {
        self.authorized_change(|t| {
            t.access(&self.user)
                .check_delete_exchange(&self.vhost, &name)
        })
        .await?;
        let vhost = self.vhost.to_string();
        self.change_topology(TopologyCommand::DeleteExchange {
            vhost,
            name,
            if_unused,
        })
        .await?;
        Ok(ChannelAnswer::Done)
    }

    /// Applies a topology command, and deletes the messages of any queues that it removed.
    pub(crate) async fn change_topology(
        &self,
        command: TopologyCommand,
    ) -> Result<TopologyReply, BrokerError> {
        let cluster = &self.node.cluster;
        cluster
            .topology()
            .read(|topology| topology.check_supported(&command))?;
        if let TopologyCommand::DeleteVhost { name } = &command {
            let partitions: Vec<_> = cluster.topology().read(|topology| {
                let queues = topology.queues().filter(|queue| *queue.vhost == **name);
                queues
                    .flat_map(|queue| queue.sets().map(|set| (set, queue.id)))
                    .collect()
            });
            Box::pin(cluster.delete_before_records(&partitions)).await?;
        }
        let reply = self.node.submit_with_events(&command, &self.user).await?;
        self.node.log_unknown_arguments(&command, &reply);
        if !matches!(reply, TopologyReply::Failed(_)) {
            crate::node::deadline::record_topology_change();
        }
        match reply {
            TopologyReply::Failed(error) => Err(error),
            TopologyReply::Removed(removed) => {
                self.delete_history_queues(&removed).await?;
                self.drop_all_contents(&removed.queues).await?;
                Ok(TopologyReply::Removed(removed))
            }
            reply => Ok(reply),
        }
    }

    /// Deletes every partition of queues that were removed from the topology. The deletes run concurrently, so that they share a few log
    /// entries instead of each waiting for the disk.
    pub(super) async fn drop_all_contents(
        &self,
        deleted: &[QueueRecord],
    ) -> Result<(), SetUnavailable> {
        let mut parts = Vec::new();
        for record in deleted {
            let local = record.parts.is_empty().then(|| record.set());
            let sets = record.sets().chain(local);
            parts.extend(sets.map(|set| (set, record.id)));
        }
        let deletes = futures_util::stream::iter(parts);
        let mut deletes = deletes
            .map(|(set, queue)| self.drop_contents(set, queue))
            .buffered(CONCURRENT_DELETES_MAX.get());
        while let Some(done) = deletes.next().await {
            done?;
        }
        Ok(())
    }

    pub(crate) async fn drop_contents(
        &self,
        set: leveret_base::SetId,
        queue: QueueId,
    ) -> Result<(), SetUnavailable> {
        if let Some(handle) = self.node.cluster.set(set) {
            let delete = Command::delete(queue);
            // If the set is unavailable, its leader deletes the contents later.
            self.node
                .unless_skipped(queue, set, handle.request(&delete))
                .await
                .transpose()?;
        }
        Ok(())
    }
}
