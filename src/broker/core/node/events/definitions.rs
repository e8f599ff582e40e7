//! Events about changed definitions. They are derived from a topology command, the state before it, and its reply.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_amqp::value::{long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::QueueId;
use leveret_base::text::mask_uri;
use leveret_control::SetUnavailable;
use leveret_topology::{
    Bind, BindingRef, Destination, EffectivePolicy, LimitKind, MIGRATION, Policy, PolicyScope,
    Principal, QueueRecord, Resource, SettingsCommand, Topology, TopologyCommand, TopologyReply,
};

use crate::node::Broker;
use crate::node::events::BrokerEvent;

type QueuePolicies = BTreeMap<QueueId, Option<Arc<EffectivePolicy>>>;

impl Broker {
    /// Applies a topology command, and emits the events of its changes.
    pub(crate) async fn submit_with_events(
        &self,
        command: &TopologyCommand,
        user: &Principal,
    ) -> Result<TopologyReply, SetUnavailable> {
        if !self.has_event_exchange() {
            return self.cluster.submit_topology_command(command).await;
        }
        let (mut events, policies) = self.topology().read(|topology| {
            (
                command_events(topology, command),
                queue_policies(topology, command),
            )
        });
        let reply = self.cluster.submit_topology_command(command).await?;
        match &reply {
            TopologyReply::Failed(_) => events.clear(),
            TopologyReply::Queue { .. }
                if matches!(command, TopologyCommand::CompleteDeletion { .. }) =>
            {
                events.clear()
            }
            TopologyReply::Queue {
                record,
                created: true,
            } => events.push(queue_created(record)),
            TopologyReply::Removed(removed) => {
                let exchanges = removed
                    .exchanges
                    .iter()
                    .map(|one| named("exchange.deleted", &one.vhost, &one.name));
                let at = events
                    .iter()
                    .position(|event| event.key == "vhost.deleted")
                    .unwrap_or(events.len());
                events.splice(
                    at..at,
                    removed
                        .queues
                        .iter()
                        .filter(|queue| !queue.is_mqtt_shard())
                        .map(|queue| queue_event("queue.deleted", queue))
                        .chain(exchanges),
                );
            }
            _ => self
                .topology()
                .read(|topology| events.extend(queue_policy_events(topology, &policies))),
        }
        events
            .into_iter()
            .for_each(|event| self.send_event(event.by(user)));
        Ok(reply)
    }
}

fn named(key: &'static str, vhost: &str, name: &str) -> BrokerEvent {
    BrokerEvent::new(key)
        .text("vhost", vhost)
        .text("name", name)
}

fn queue_event(key: &'static str, queue: &QueueRecord) -> BrokerEvent {
    named(key, &queue.vhost, &queue.name).text("type", queue.kind.module())
}

fn queue_created(queue: &QueueRecord) -> BrokerEvent {
    let event = queue_event("queue.created", queue)
        .flag("durable", queue.durable)
        .flag("auto_delete", queue.auto_delete);
    event
        .flag("exclusive", queue.exclusive.is_some())
        .terms("arguments", &queue.arguments)
}

fn binding_event(
    key: &'static str,
    binding: BindingRef<'_>,
    arguments: &FieldTable,
) -> BrokerEvent {
    BrokerEvent::new(key)
        .text("vhost", binding.vhost)
        .text("source_name", binding.source)
        .text("source_kind", "exchange")
        .text("destination_name", binding.destination)
        .text(
            "destination_kind",
            if binding.to_queue {
                "queue"
            } else {
                "exchange"
            },
        )
        .text("routing_key", binding.routing_key)
        .terms("arguments", arguments)
}

/// Returns a binding without its arguments.
fn requested_binding(bind: &Bind) -> BindingRef<'_> {
    let (Destination::Queue(destination) | Destination::Exchange(destination)) = &bind.destination;
    BindingRef {
        vhost: &bind.vhost,
        source: &bind.source,
        to_queue: matches!(bind.destination, Destination::Queue(_)),
        destination,
        routing_key: &bind.routing_key,
        encoded_arguments: &[],
    }
}

/// Returns the events that `command` causes if it succeeds, apart from those that follow from its reply.
fn command_events(topology: &Topology, command: &TopologyCommand) -> Vec<BrokerEvent> {
    let unbound = |vhost: &str, resource: Resource<'_>| -> Vec<BrokerEvent> {
        let bindings = topology
            .bindings()
            .deleted_with(vhost, resource)
            .into_iter();
        bindings
            .map(|binding| binding_event("binding.deleted", binding, &binding.arguments()))
            .collect()
    };
    let permission = |key, user: &str, vhost: &str| {
        BrokerEvent::new(key)
            .text("user", user)
            .text("vhost", vhost)
    };
    let event = match command {
        TopologyCommand::DeclareExchange(new)
            if topology.exchange(&new.vhost, &new.name).is_none() =>
        {
            let event = named("exchange.created", &new.vhost, &new.name)
                .text("type", &new.kind)
                .terms("arguments", &new.arguments);
            event
                .flag("durable", new.durable)
                .flag("auto_delete", new.auto_delete)
                .flag("internal", new.internal)
        }
        TopologyCommand::DeleteExchange { vhost, name, .. } => {
            return unbound(vhost, Resource::Exchange(name));
        }
        TopologyCommand::DeleteQueue { id } | TopologyCommand::CompleteDeletion { id, .. } => {
            return topology
                .queue_by_id(*id)
                .map(|queue| unbound(&queue.vhost, Resource::Queue(&queue.name)))
                .unwrap_or_default();
        }
        TopologyCommand::Bind(bind) if !topology.bindings().contains(bind) => {
            binding_event("binding.created", requested_binding(bind), &bind.arguments)
        }
        TopologyCommand::Unbind(bind) if topology.bindings().contains(bind) => {
            binding_event("binding.deleted", requested_binding(bind), &bind.arguments)
        }
        TopologyCommand::DeleteVhost { name } => {
            BrokerEvent::new("vhost.deleted").text("name", name)
        }
        TopologyCommand::DeleteUser { name } if topology.user_table().user(name).is_some() => {
            BrokerEvent::new("user.deleted").text("name", name)
        }
        TopologyCommand::SetPermissions {
            user,
            vhost,
            configure,
            write,
            read,
        } => permission("permission.created", user, vhost)
            .text("configure", configure)
            .text("write", write)
            .text("read", read),
        TopologyCommand::ClearPermissions { user, vhost } => {
            permission("permission.deleted", user, vhost)
        }
        TopologyCommand::Settings(SettingsCommand::SetTopicPermissions {
            user,
            vhost,
            exchange,
            write,
            read,
        }) => permission("topic.permission.created", user, vhost)
            .text("exchange", exchange)
            .text("write", write)
            .text("read", read),
        TopologyCommand::Settings(SettingsCommand::ClearTopicPermissions {
            user, vhost, ..
        }) => permission("topic.permission.deleted", user, vhost),
        TopologyCommand::Settings(SettingsCommand::PutUser {
            name,
            password_hash,
            tags,
            ..
        }) => {
            return user_events(topology, name, password_hash, tags);
        }
        TopologyCommand::Settings(command) => {
            return settings_event(topology, command).into_iter().collect();
        }
        _ => return Vec::new(),
    };
    vec![event]
}

fn user_events(
    topology: &Topology,
    name: &str,
    password_hash: &str,
    tags: &[String],
) -> Vec<BrokerEvent> {
    let (before, event) = (topology.user_table().user(name), |key| {
        BrokerEvent::new(key).text("name", name)
    });
    let mut events = match before {
        None => vec![event("user.created")],
        Some(before) if before.password_hash == password_hash => Vec::new(),
        Some(_) if password_hash.is_empty() => vec![event("user.password.cleared")],
        Some(_) => vec![event("user.password.changed")],
    };
    if before.is_none_or(|before| before.tags != tags) {
        events.push(event("user.tags.set").list("tags", tags));
    }
    events
}

fn with_policy(event: BrokerEvent, policy: &Policy) -> BrokerEvent {
    let event = event
        .text("pattern", policy.pattern.source())
        .text("apply-to", policy.apply_to.name());
    event.number("priority", policy.priority).with(
        "definition",
        AMQPValue::FieldTable(policy.definition.clone()),
    )
}

fn settings_event(topology: &Topology, command: &SettingsCommand) -> Option<BrokerEvent> {
    let limit_name = |limit| match limit {
        LimitKind::Connections => "max-connections",
        LimitKind::Queues => "max-queues",
        LimitKind::Channels => "max-channels",
    };
    // Other components belong to Leveret's own features, and may hold secrets in any form.
    let is_rabbitmq =
        |component: &str| component == "shovel" || component.starts_with("federation-");
    let global = |key, name: &str| {
        BrokerEvent::new(key)
            .text("component", "global")
            .text("name", name)
    };
    Some(match command {
        SettingsCommand::PutVhost {
            name,
            description,
            tags,
            ..
        } if !topology.has_vhost(name) => {
            let event = BrokerEvent::new("vhost.created").text("name", name);
            event
                .text("description", description.as_deref().unwrap_or_default())
                .list("tags", tags.iter().flatten())
        }
        SettingsCommand::SetVhostLimit {
            vhost,
            limit,
            value: Some(value),
        } => named("vhost.limits.set", vhost, "limits").number(limit_name(*limit), *value),
        SettingsCommand::SetVhostLimit { vhost, .. } => {
            named("vhost.limits.cleared", vhost, "limits")
        }
        SettingsCommand::PutPolicy { policy, .. } => {
            with_policy(named("policy.set", &policy.vhost, &policy.name), policy)
        }
        SettingsCommand::DeletePolicy { vhost, name, .. } => named("policy.cleared", vhost, name),
        SettingsCommand::PutParameter {
            component,
            vhost,
            name,
            value,
        } if is_rabbitmq(component) => named("parameter.set", vhost, name)
            .text("component", component)
            .with("value", masked(value)),
        SettingsCommand::DeleteParameter {
            component,
            vhost,
            name,
        } if is_rabbitmq(component) => {
            named("parameter.cleared", vhost, name).text("component", component)
        }
        SettingsCommand::PutGlobal { name, value } if !name.starts_with(MIGRATION) => {
            global("parameter.set", name).with("value", masked(value))
        }
        SettingsCommand::DeleteGlobal { name } if !name.starts_with(MIGRATION) => {
            global("parameter.cleared", name)
        }
        _ => return None,
    })
}

/// Hides the passwords of all URIs in a parameter's value.
fn masked(value: &AMQPValue) -> AMQPValue {
    match value {
        AMQPValue::LongString(text) => {
            long_string(&mask_uri(&String::from_utf8_lossy(text.as_bytes())))
        }
        AMQPValue::FieldArray(items) => AMQPValue::FieldArray(
            items
                .as_slice()
                .iter()
                .map(masked)
                .collect::<Vec<_>>()
                .into(),
        ),
        AMQPValue::FieldTable(entries) => AMQPValue::FieldTable(table(
            entries
                .into_iter()
                .map(|(key, value)| (key.as_str(), masked(value))),
        )),
        other => other.clone(),
    }
}

/// Returns the current policies of the queues that a command may affect.
fn queue_policies(topology: &Topology, command: &TopologyCommand) -> QueuePolicies {
    let vhost = match command {
        TopologyCommand::Settings(SettingsCommand::PutPolicy { policy, .. }) => &policy.vhost,
        TopologyCommand::Settings(SettingsCommand::DeletePolicy { vhost, .. }) => vhost,
        _ => return QueuePolicies::new(),
    };
    let queues = topology
        .listed_queues()
        .filter(|queue| *queue.vhost == **vhost);
    queues
        .map(|queue| (queue.id, queue.effective.clone()))
        .collect()
}

fn queue_policy_events(topology: &Topology, before: &QueuePolicies) -> Vec<BrokerEvent> {
    let changed = before.iter().filter_map(|(id, before)| {
        topology
            .queue_by_id(*id)
            .filter(|queue| queue.effective != *before)
    });
    let event = |queue: &QueueRecord| {
        let name = queue
            .effective
            .as_ref()
            .and_then(|effective| effective.policy.as_deref());
        match name.and_then(|name| {
            topology
                .vhost_table()
                .policy(PolicyScope::User, &queue.vhost, name)
        }) {
            Some(policy) => with_policy(queue_event("queue.policy.updated", queue), policy),
            None => queue_event("queue.policy.cleared", queue),
        }
    };
    changed.map(event).collect()
}
