//! Finds the policies and parameters that were accepted but have no effect, in whole or in part. They are reported when they are set, in
//! the log and in the response header [`HEADER`], and later by `doctor`.

use serde_json::Value;

use crate::api::web::json as values;
use leveret_amqp::AMQPValue;
use leveret_endpoint::BrokerUri;
use leveret_federation::{
    POLICY_KEYS, UPSTREAM_SETS, UPSTREAMS, Upstream, set_members, upstreams_of,
};
use leveret_topology::{ApplyTo, HOME_ZONE, Policy, PolicyScope, QueueKind, Topology};

/// The response header with one warning, percent-encoded.
pub const HEADER: &str = "x-leveret-warning";

/// The reason why a new upstream has no effect.
const UNSELECTED: &str = "no policy selects it yet";

/// Returns why a policy key has no effect in a cluster with or without zones, whatever its value.
pub fn policy_key(key: &str, has_zones: bool) -> Option<&'static str> {
    Some(match key {
        "queue-mode" | "queue-version" | "max-in-memory-length" | "max-in-memory-bytes" => {
            "every queue keeps its messages in its log on disk"
        }
        "queue-leader-locator" if !has_zones => {
            "no node has a zone, so the controller places queues by load"
        }
        "queue-master-locator" => "use queue-leader-locator",
        "member-placement-tag" => "the controller places replicas by their nodes' zones",
        "initial-cluster-size" => "every stream has as many replicas as its broker set",
        "stream-max-segment-size-bytes" => {
            "streams share their broker set's log, whose segment size is leveret.segment_size"
        }
        "stream-filter-size-bytes" => "stream filters are exact, and need no Bloom filter",
        "consumer-disconnected-timeout" => {
            "the configuration key consumer_disconnected_timeout applies to all queues"
        }
        _ => return None,
    })
}

/// Returns a warning for each key of a policy that has no effect.
pub fn policy_warnings(topology: &Topology, policy: &Policy) -> Vec<String> {
    let reason = |key: &str| {
        let is_federation = POLICY_KEYS.contains(&key);
        let is_for_exchanges = key == "alternate-exchange" || key.starts_with("x-cache-");
        match policy.apply_to {
            ApplyTo::Exchanges if !is_federation && !is_for_exchanges && key != "trace" => {
                Some("the policy applies only to exchanges")
            }
            ApplyTo::Queues | ApplyTo::Kind(_) if is_for_exchanges => {
                Some("the policy applies only to queues")
            }
            ApplyTo::Kind(QueueKind::Stream) if is_federation => Some("streams are not federated"),
            _ if is_federation
                && upstreams_of(topology, &policy.vhost, &policy.definition).is_empty() =>
            {
                Some("it selects no upstream")
            }
            _ => policy_key(key, topology.members().layout().has_zones()),
        }
    };
    let unknown_zone = |key: &str| {
        let zone = policy.home_zone().filter(|_| key == HOME_ZONE)?;
        let (layout, nodes) = (
            topology.members().layout(),
            Vec::from_iter(topology.members().nodes().cloned()),
        );
        (layout.count_in(Some(zone), &layout.storage_nodes(&nodes)) == 0)
            .then(|| format!("no storage node is in zone {zone:?}"))
    };
    let warning = |key: &str| {
        Some(format!(
            "`{key}` of policy '{}' in vhost '{}' has no effect: {}",
            policy.name,
            policy.vhost,
            reason(key)
                .map(str::to_owned)
                .or_else(|| unknown_zone(key))?
        ))
    };
    policy
        .definition
        .inner()
        .keys()
        .filter_map(|key| warning(key.as_str()))
        .collect()
}

/// Returns a warning for each part of a runtime parameter that has no effect. `value` is its JSON form.
pub fn parameter_warnings(
    topology: &Topology,
    component: &str,
    vhost: &str,
    name: &str,
    value: &Value,
) -> Vec<String> {
    let mut found = Vec::new();
    let mut warn = |part: &str, reason: &str| {
        found.push(format!(
            "{part}{component} '{name}' in vhost '{vhost}' has no effect: {reason}"
        ));
    };
    let stored = values::to_amqp(value).unwrap_or(AMQPValue::Void);
    let policies = || {
        topology
            .vhost_table()
            .policies(PolicyScope::User)
            .filter(|policy| policy.vhost == vhost)
    };
    let uris = ["uri", "src-uri", "dest-uri"]
        .map(|key| &value[key])
        .into_iter();
    let uris = uris.flat_map(|uris| {
        uris.as_array()
            .map_or(std::slice::from_ref(uris), Vec::as_slice)
    });
    let ignored = uris
        .filter_map(|uri| BrokerUri::parse(uri.as_str()?).ok())
        .flat_map(|uri| uri.ignored);
    for key in ignored {
        let reason = "it is unknown, or it needs an amqps URI";
        warn(&format!("the URI parameter `{key}` of "), reason);
    }
    match component {
        UPSTREAMS => {
            if let Err(error) = Upstream::parse(vhost, name, &stored) {
                warn("", &error);
            } else if !policies().any(|policy| {
                upstreams_of(topology, vhost, &policy.definition)
                    .iter()
                    .any(|one| one.name == name)
            }) {
                warn("", UNSELECTED);
            }
            if value.get("ha-policy").is_some() {
                warn("`ha-policy` of ", "set `queue-type` to `quorum` instead");
            }
        }
        UPSTREAM_SETS if name == "all" => warn("", "the set `all` always holds every upstream"),
        UPSTREAM_SETS => match set_members(name, &stored) {
            Err(error) => warn("", &error),
            Ok(members) => {
                let unknown = members.iter().filter(|(upstream, _)| {
                    topology
                        .parameter_table()
                        .parameter(UPSTREAMS, vhost, upstream)
                        .is_none()
                });
                for (upstream, _) in unknown {
                    warn(&format!("'{upstream}' in "), "there is no such upstream");
                }
                let selects = |policy: &Policy| {
                    policy
                        .definition
                        .inner()
                        .get(UPSTREAM_SETS)
                        .and_then(leveret_amqp::value::as_text)
                        == Some(name)
                };
                if !policies().any(selects) {
                    warn("", UNSELECTED);
                }
            }
        },
        "vhost-limits" => {
            let unknown = value
                .as_object()
                .into_iter()
                .flatten()
                .filter(|(key, _)| !["max-connections", "max-queues"].contains(&key.as_str()));
            for (key, _) in unknown {
                let reason = "the limits are max-connections and max-queues";
                warn(&format!("`{key}` of "), reason);
            }
        }
        _ => {}
    }
    found
}

/// Returns the warnings about all policies and parameters.
pub fn all_warnings(topology: &Topology) -> Vec<String> {
    let policies = topology
        .vhost_table()
        .policies(PolicyScope::User)
        .chain(topology.vhost_table().policies(PolicyScope::Operator));
    let mut warnings: Vec<_> = policies
        .flat_map(|policy| policy_warnings(topology, policy))
        .collect();
    let unmirrored = topology.queues().filter(|queue| queue.lacks_mirrors());
    warnings.extend(unmirrored.take(crate::api::doctor::FINDINGS_PER_KIND_MAX).map(|queue| {
        format!("{} is not mirrored, because it is older than its policy; delete it, and declare it again", queue.title())
    }));
    for ((component, vhost, name), value) in [UPSTREAMS, UPSTREAM_SETS, leveret_shovel::COMPONENT]
        .into_iter()
        .flat_map(|one| topology.parameter_table().parameters_of(one))
    {
        warnings.extend(parameter_warnings(
            topology,
            component,
            vhost,
            name,
            &values::from_amqp(value),
        ));
    }
    warnings
}
