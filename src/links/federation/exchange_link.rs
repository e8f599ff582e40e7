//! One connection of an exchange link.
//!
//! At the upstream, the link has a queue and an internal exchange, whose name ends with `A` or `B`. Each start builds the other exchange
//! with the current bindings, and only then deletes the previous one. That drops stale bindings without a gap. The queue is deleted only
//! when the link is removed.

use tokio::time::{MissedTickBehavior, interval};

use leveret_amqp::value::{long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_client::{BindingRequest, ChannelRequest, ExchangeDeclaration, QueueDeclaration};
use leveret_endpoint::{
    BrokerUri, DeclaredQueue, Disposition, Endpoint, EndpointError, Relay, RelayEvent, bind_queue,
    declaration, passive_declaration,
};
use leveret_topology::HopLimit;

use super::bindings::{Propagation, UpstreamBindings};
use super::headers::Rewriter;
use super::link::{INTERNAL_PURPOSE, LinkKey, LinkKind, defined_links};
use super::worker::{DEFAULT_PREFETCH, LAG_INTERVAL, LinkWorker};

const SUFFIXES: [&str; 2] = ["A", "B"];
/// The prefetch of a link that falls behind, unless the upstream's definition sets one. It allows 50,000 messages a second at 100 ms.
const BACKLOG_PREFETCH: u16 = 5000;

pub(crate) struct ExchangeLink {
    queue: String,
    /// The suffix of the internal exchange in use.
    suffix: &'static str,
    propagation: Propagation,
    bound: UpstreamBindings,
    limit: HopLimit,
    rewriter: Rewriter,
}

fn queue_name(key: &LinkKey, cluster_name: &str, upstream_vhost: &str) -> String {
    let name = format!("federation: {} -> {cluster_name}", key.upstream_name);
    match (key.vhost == upstream_vhost, key.name == key.upstream_name) {
        (true, true) => name,
        (true, false) => format!("{name}:{}", key.name),
        (false, _) => format!("{name}:{}:{}", key.vhost, key.name),
    }
}

fn internal_exchange(name: String, kind: &str, arguments: FieldTable) -> ExchangeDeclaration {
    ExchangeDeclaration {
        exchange: name,
        kind: kind.to_owned(),
        passive: false,
        durable: true,
        auto_delete: true,
        internal: true,
        arguments,
    }
}

fn check_exchange(name: String) -> ChannelRequest {
    ChannelRequest::DeclareExchange(ExchangeDeclaration {
        passive: true,
        ..internal_exchange(name, "fanout", FieldTable::default())
    })
}

async fn exchange_exists(upstream: &mut Endpoint, name: String) -> Result<bool, EndpointError> {
    match upstream.call(check_exchange(name)).await {
        Err(error) if error.has_code(404) => Ok(false),
        result => result.map(|_| true),
    }
}

fn delete_exchange(queue: &str, suffix: &str) -> ChannelRequest {
    ChannelRequest::DeleteExchange {
        exchange: format!("{queue} {suffix}"),
        if_unused: false,
    }
}

impl ExchangeLink {
    pub async fn open(
        worker: &LinkWorker,
        uri: &BrokerUri,
        upstream: &mut Endpoint,
    ) -> Result<Self, EndpointError> {
        let (key, settings) = (&worker.definition.key, &worker.definition.upstream);
        let (downstream, site) = (
            [worker.node.cluster_name(), key.vhost.clone()],
            [upstream.cluster_name(), uri.vhost.clone()],
        );
        if uri.host.is_some() && downstream == site {
            let warning = "the upstream has this cluster's name, so messages that have crossed a link are dropped as loops";
            worker.status.progress().warning = Some(warning.to_owned());
        }
        let mut link = Self {
            queue: queue_name(key, &downstream[0], &uri.vhost),
            suffix: "",
            limit: HopLimit {
                max_hops: settings.max_hops,
                cluster_name: downstream[0].clone().into(),
                vhost: key.vhost.clone().into(),
            },
            propagation: Propagation {
                downstream,
                upstream: site,
                exchange: String::new(),
                max_hops: settings.max_hops,
            },
            bound: UpstreamBindings::new(),
            rewriter: Rewriter::new(&worker.definition, uri),
        };
        if link.queue.len() + 2 > usize::from(u8::MAX) {
            return Err(EndpointError::Other(
                "the name of the link's upstream queue would be longer than 253 bytes",
            ));
        }
        link.declare_queue(worker, upstream).await?;
        if !exchange_exists(upstream, key.upstream_name.clone()).await? {
            let local = worker
                .node
                .topology()
                .read(|topology| topology.exchange(&key.vhost, &key.name).cloned());
            let local = local.ok_or(EndpointError::Other("the local exchange no longer exists"))?;
            let like_local = ExchangeDeclaration {
                exchange: key.upstream_name.clone(),
                kind: local.kind.name().to_owned(),
                passive: false,
                durable: local.durable,
                auto_delete: local.auto_delete,
                internal: false,
                arguments: local.arguments,
            };
            upstream
                .call(ChannelRequest::DeclareExchange(like_local))
                .await?;
        }
        let has_a = exchange_exists(upstream, format!("{} A", link.queue)).await?;
        let has_b = exchange_exists(upstream, format!("{} B", link.queue)).await?;
        upstream.set_request_options(settings.single_channel, settings.bind_no_wait);
        if has_a && has_b {
            // An earlier start was interrupted, and either exchange may lack bindings. Complete one before the other is deleted.
            link.switch_to("A", worker, upstream).await?;
        }
        let suffix = if has_b && !has_a { "A" } else { "B" };
        upstream
            .serve_during(link.declare_internal_exchange(suffix, worker, uri))
            .await?;
        link.switch_to(suffix, worker, upstream).await?;
        link.consume(upstream, settings.prefetch.unwrap_or(DEFAULT_PREFETCH))
            .await?;
        Ok(link)
    }

    async fn consume(&self, upstream: &mut Endpoint, prefetch: u16) -> Result<(), EndpointError> {
        upstream
            .consume(
                &self.queue,
                "",
                prefetch,
                &table([self.rewriter.sequence_argument()]),
            )
            .await
    }

    async fn declare_queue(
        &self,
        worker: &LinkWorker,
        upstream: &mut Endpoint,
    ) -> Result<(), EndpointError> {
        let settings = &worker.definition.upstream;
        let limits = [
            ("x-expires", settings.expires),
            ("x-message-ttl", settings.message_ttl),
        ];
        let limits = limits
            .into_iter()
            .filter_map(|(name, limit)| Some((name, AMQPValue::LongLongInt(limit?))));
        let arguments = table(limits.chain([
            (INTERNAL_PURPOSE, long_string("federation")),
            ("x-queue-type", long_string(settings.queue_type)),
        ]));
        match upstream
            .declare_queue(QueueDeclaration {
                durable: true,
                arguments,
                ..declaration(&self.queue)
            })
            .await
        {
            // Replacing the queue would delete its messages.
            Err(error)
                if error.has_code(406) && upstream.inspect_queue(&self.queue).await.is_ok() =>
            {
                let warning = format!(
                    "the upstream queue keeps its earlier arguments until you delete it there: {error}"
                );
                tracing::warn!(link = %worker.definition.key, "{warning}");
                worker.status.progress().warning = Some(warning);
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Uses a connection of its own, because RabbitMQ 3 closes the connection if it does not know the type.
    async fn declare_internal_exchange(
        &self,
        suffix: &str,
        worker: &LinkWorker,
        uri: &BrokerUri,
    ) -> Result<(), EndpointError> {
        let (name, purpose) = (
            format!("{} {suffix}", self.queue),
            (INTERNAL_PURPOSE, long_string("federation")),
        );
        let [cluster_name, vhost] = &self.propagation.downstream;
        let arguments = table([
            ("x-max-hops", AMQPValue::LongLongInt(self.limit.max_hops)),
            ("x-downstream-name", long_string(cluster_name)),
            ("x-downstream-vhost", long_string(vhost)),
            purpose.clone(),
        ]);
        let declare = async |kind, arguments| {
            let request =
                ChannelRequest::DeclareExchange(internal_exchange(name.clone(), kind, arguments));
            worker.connect(uri).await?.call(request).await.map(drop)
        };
        match declare("x-federation-upstream", arguments).await {
            // Without the plugin, the link alone applies the hop limit.
            Err(error) if error.has_code(503) || error.has_code(406) => {
                declare("fanout", table([purpose])).await
            }
            result => result,
        }
    }

    /// Gives an existing internal exchange all bindings, and deletes the other one.
    async fn switch_to(
        &mut self,
        suffix: &'static str,
        worker: &LinkWorker,
        upstream: &mut Endpoint,
    ) -> Result<(), EndpointError> {
        let key = &worker.definition.key;
        (self.suffix, self.bound) = (suffix, UpstreamBindings::new());
        self.propagation.exchange = format!("{}:{} {suffix}", key.vhost, key.name);
        let to_queue = bind_queue(&self.queue, &self.exchange(), "");
        // The check at the end reports an error of bindings that were sent with no-wait.
        let requests = [
            vec![to_queue],
            self.binding_changes(worker),
            vec![check_exchange(self.exchange())],
        ];
        upstream.call_all(requests.into_iter().flatten()).await?;
        let others = SUFFIXES.into_iter().filter(|other| *other != suffix);
        upstream
            .call_all(
                others
                    .map(|other| delete_exchange(&self.queue, other))
                    .collect::<Vec<_>>(),
            )
            .await
    }

    fn exchange(&self) -> String {
        format!("{} {}", self.queue, self.suffix)
    }

    /// Returns the requests that make the upstream's bindings match the local ones. New bindings come first, so no message is missed.
    fn binding_changes(&mut self, worker: &LinkWorker) -> Vec<ChannelRequest> {
        let key = &worker.definition.key;
        let wanted = worker.node.topology().read(|topology| {
            self.propagation
                .upstream_bindings(topology.bindings().with_source(&key.vhost, &key.name))
        });
        let missing = |from: &UpstreamBindings,
                       all: &UpstreamBindings,
                       request: fn(BindingRequest) -> ChannelRequest|
         -> Vec<_> {
            let bindings = all
                .iter()
                .filter(|(identity, _)| !from.contains_key(*identity));
            let bindings = bindings.map(|((routing_key, _), arguments)| BindingRequest {
                source: key.upstream_name.clone(),
                destination: self.exchange(),
                routing_key: routing_key.clone(),
                arguments: arguments.clone(),
            });
            bindings.map(request).collect()
        };
        let mut changes = missing(&self.bound, &wanted, ChannelRequest::BindExchange);
        changes.extend(missing(
            &wanted,
            &self.bound,
            ChannelRequest::UnbindExchange,
        ));
        self.bound = wanted;
        changes
    }

    pub async fn run(
        &mut self,
        worker: &LinkWorker,
        relay: &mut Relay,
    ) -> Result<!, EndpointError> {
        let mut changes = worker.node.topology().changes();
        changes.mark_changed();
        let mut ticks = interval(LAG_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut unanswered, mut may_raise_prefetch) =
            (0_usize, worker.definition.upstream.prefetch.is_none());
        loop {
            let requests = tokio::select! {
                event = relay.next(usize::MAX) => {
                    match event? {
                        RelayEvent::Deliveries(batch) => {
                            let convert = |one| self.rewriter.for_exchange(one, &self.limit, &self.propagation.upstream);
                            relay.forward(batch, |one| convert(one).map_or(Disposition::Drop, Disposition::Publish));
                        }
                        RelayEvent::Settled(settled) => worker.status.progress().forwarded += settled.forwarded,
                        RelayEvent::Answer(answer) => {
                            unanswered -= 1;
                            let Some(queue) = DeclaredQueue::from_answer(answer) else { continue };
                            worker.record_lag(relay, queue.ready);
                            if queue.ready > DEFAULT_PREFETCH.into() && std::mem::take(&mut may_raise_prefetch) {
                                relay.to.serve_during(self.consume(&mut relay.from, BACKLOG_PREFETCH)).await?;
                            }
                        }
                    }
                    continue;
                }
                // Waiting for the answers bounds the requests in memory.
                Ok(()) = changes.changed(), if unanswered == 0 => self.binding_changes(worker),
                // A 404 restarts the link, which declares the missing exchange again.
                _ = ticks.tick(), if unanswered == 0 => vec![
                    ChannelRequest::DeclareQueue(passive_declaration(&self.queue)),
                    check_exchange(self.exchange()),
                    check_exchange(worker.definition.key.upstream_name.clone()),
                ],
            };
            unanswered += requests.len();
            requests
                .into_iter()
                .for_each(|request| relay.from.send(request));
        }
    }
}

/// Deletes the queue and exchanges of a removed link, unless another link uses them.
pub(crate) async fn delete_upstream_queue(
    worker: &LinkWorker,
    uri: &BrokerUri,
) -> Result<(), EndpointError> {
    let key = &worker.definition.key;
    let is_in_use = worker
        .node
        .topology()
        .read(defined_links)
        .values()
        .any(|other| {
            let is_same_broker = other.key == *key
                || other
                    .upstream
                    .uris
                    .iter()
                    .any(|one| (&one.host, &one.vhost) == (&uri.host, &uri.vhost));
            let names = (&other.key.vhost, &other.key.name, &other.key.upstream_name);
            other.key.kind == LinkKind::Exchange
                && names == (&key.vhost, &key.name, &key.upstream_name)
                && is_same_broker
        });
    if is_in_use {
        return Ok(());
    }
    let (mut upstream, queue) = (
        worker.connect(uri).await?,
        queue_name(key, &worker.node.cluster_name(), &uri.vhost),
    );
    match upstream.inspect_queue(&queue).await {
        Ok(found) if found.consumers == 0 => {
            let delete = ChannelRequest::DeleteQueue {
                queue: queue.clone(),
                if_unused: false,
                if_empty: false,
            };
            upstream
                .call_all([
                    delete,
                    delete_exchange(&queue, SUFFIXES[0]),
                    delete_exchange(&queue, SUFFIXES[1]),
                ])
                .await?;
            tracing::info!(link = %key, messages = found.ready, "deleted the upstream queue of a removed federation link");
            Ok(())
        }
        Err(error) if !error.has_code(404) => Err(error),
        _ => Ok(()),
    }
}
