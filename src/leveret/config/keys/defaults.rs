//! Configuration keys for the default limits, operator policies and users of new vhosts.
//!
//! A rule consists of several lines whose keys share an ID. A pattern that is not set matches every name.

use super::super::draft::ConfigDraft;
use super::super::value::{self, Expected};
use super::declarations::names;
use super::{ConfigKey, Numbered, Remark, assign, ignored, position, set, some};
use leveret_management::{DefaultLimits, DefaultPolicy, DefaultUser, VhostDefaults};
use leveret_topology::{ApplyTo, Pattern};

/// The rules read so far, ordered by ID: numeric IDs first, then the others alphabetically.
#[derive(Debug, Default)]
pub(in crate::config) struct VhostDefaultsDraft {
    limits: Numbered<DefaultLimits>,
    policies: Numbered<DefaultPolicy>,
    users: Numbered<DefaultUser>,
}

impl VhostDefaultsDraft {
    /// Returns the rules in order.
    pub(in crate::config) fn finish(self) -> VhostDefaults {
        VhostDefaults {
            limits: self.limits.into_values().collect(),
            policies: self.policies.into_values().collect(),
            users: self.users.into_values().collect(),
        }
    }
}

const MATCH_ALL: &str = ".*";
const IN_MEMORY: &str = "message bodies are always stored on disk, with a cache of fixed size";
const MIRRORS: &str = "every durable queue is replicated the same way";

fn match_all() -> Pattern {
    Pattern::new(MATCH_ALL.to_owned())
}

fn limits<'d>(d: &'d mut ConfigDraft, name: &str) -> &'d mut DefaultLimits {
    let new = || DefaultLimits {
        vhosts: match_all(),
        ..DefaultLimits::default()
    };
    d.rules.limits.entry(position(name)).or_insert_with(new)
}

fn policy<'d>(d: &'d mut ConfigDraft, name: &str) -> &'d mut DefaultPolicy {
    let new = || DefaultPolicy {
        name: name.to_owned(),
        vhosts: match_all(),
        queues: match_all(),
        ..DefaultPolicy::default()
    };
    d.rules.policies.entry(position(name)).or_insert_with(new)
}

fn user<'d>(d: &'d mut ConfigDraft, name: &str) -> &'d mut DefaultUser {
    let new = || DefaultUser {
        name: name.to_owned(),
        vhosts: match_all(),
        permissions: [MATCH_ALL, MATCH_ALL, MATCH_ALL].map(str::to_owned),
        ..DefaultUser::default()
    };
    d.rules.users.entry(position(name)).or_insert_with(new)
}

pub(super) fn regex(value: &str) -> Result<String, Expected> {
    Pattern::check(value).map_err(|_| "a regular expression".to_owned())?;
    Ok(value.to_owned())
}

fn pattern(field: &mut Pattern, value: &str) -> Result<Remark, Expected> {
    assign(field, Pattern::new(regex(value)?))
}

/// Sets a key in the policy's definition, replacing any earlier value.
fn define(
    d: &mut ConfigDraft,
    name: &str,
    key: &'static str,
    value: u64,
) -> Result<Remark, Expected> {
    let value = i64::try_from(value).map_err(|_| "a smaller number".to_owned())?;
    let definition = &mut policy(d, name).definition;
    definition.retain(|(known, _)| *known != key);
    definition.push((key, value));
    Ok(None)
}

fn count<T: From<u32>>(v: &str) -> Result<T, Expected> {
    value::number_u32(v, 1).map(T::from)
}

pub(super) static KEYS: &[ConfigKey] = &[
    set(
        "default_limits.vhosts.$id.pattern",
        "regex",
        MATCH_ALL,
        "new vhosts that get the limits of this id; the first matching id applies",
        |d, id, v| pattern(&mut limits(d, id).vhosts, v),
    ),
    set(
        "default_limits.vhosts.$id.max_connections",
        "count",
        "",
        "maximum number of connections of such a vhost",
        |d, id, v| assign(&mut limits(d, id).max_connections, Some(count(v)?)),
    ),
    set(
        "default_limits.vhosts.$id.max_queues",
        "count",
        "",
        "maximum number of queues of such a vhost",
        |d, id, v| assign(&mut limits(d, id).max_queues, Some(count(v)?)),
    ),
    set(
        "default_policies.operator.$id.vhost_pattern",
        "regex",
        MATCH_ALL,
        "new vhosts that get an operator policy with this name",
        |d, id, v| pattern(&mut policy(d, id).vhosts, v),
    ),
    set(
        "default_policies.operator.$id.queue_pattern",
        "regex",
        MATCH_ALL,
        "queues that the policy applies to",
        |d, id, v| pattern(&mut policy(d, id).queues, v),
    ),
    set(
        "default_policies.operator.$id.apply_to",
        "all, queues, classic_queues, quorum_queues, streams",
        "all",
        "queue type that the policy applies to",
        |d, id, v| {
            let known = ApplyTo::from_name(v).ok();
            let known = known.filter(|kind| *kind != ApplyTo::Exchanges);
            let words = "all, queues, classic_queues, quorum_queues or streams";
            policy(d, id).apply_to = known.ok_or_else(|| words.to_owned())?;
            Ok(None)
        },
    ),
    set(
        "default_policies.operator.$id.expires",
        "duration",
        "",
        "the policy's `expires`",
        |d, id, v| define(d, id, "expires", value::duration_ms(v, 1)?),
    ),
    set(
        "default_policies.operator.$id.message_ttl",
        "duration",
        "",
        "the policy's `message-ttl`",
        |d, id, v| define(d, id, "message-ttl", value::duration_ms(v, 0)?),
    ),
    set(
        "default_policies.operator.$id.max_length",
        "count",
        "",
        "the policy's `max-length`",
        |d, id, v| define(d, id, "max-length", count(v)?),
    ),
    set(
        "default_policies.operator.$id.max_length_bytes",
        "bytes",
        "",
        "the policy's `max-length-bytes`; 1KB is 1024",
        |d, id, v| {
            define(
                d,
                id,
                "max-length-bytes",
                value::within(value::binary_bytes(v), 1, 1 << 62)?,
            )
        },
    ),
    set(
        "default_policies.operator.$id.delivery_limit",
        "count",
        "",
        "the policy's `delivery-limit`",
        |d, id, v| define(d, id, "delivery-limit", count(v)?),
    ),
    ignored(
        "default_policies.operator.$id.max_in_memory_length",
        IN_MEMORY,
    ),
    ignored(
        "default_policies.operator.$id.max_in_memory_bytes",
        IN_MEMORY,
    ),
    super::refused(
        "default_policies.operator.$id.classic_queues.ha_mode",
        "set a policy with `ha-mode` instead, to replicate non-durable queues",
    ),
    ignored("default_policies.operator.$id.classic_queues.*", MIRRORS)
        .named(&["ha_params ha_sync_mode queue_version"]),
    set(
        "default_users.$name.vhost_pattern",
        "regex",
        MATCH_ALL,
        "new vhosts in which this user gets permissions; the user is created if missing",
        |d, name, v| pattern(&mut user(d, name).vhosts, v),
    ),
    set(
        "default_users.$name.password",
        "password",
        "",
        "password of the user when it is created; without it, password logins are refused",
        |d, name, v| some(&mut user(d, name).password, v),
    ),
    set(
        "default_users.$name.configure",
        "regex",
        MATCH_ALL,
        "the user's configure permission in those vhosts",
        |d, name, v| assign(&mut user(d, name).permissions[0], regex(v)?),
    ),
    set(
        "default_users.$name.write",
        "regex",
        MATCH_ALL,
        "the user's write permission in those vhosts",
        |d, name, v| assign(&mut user(d, name).permissions[1], regex(v)?),
    ),
    set(
        "default_users.$name.read",
        "regex",
        MATCH_ALL,
        "the user's read permission in those vhosts",
        |d, name, v| assign(&mut user(d, name).permissions[2], regex(v)?),
    ),
    set(
        "default_users.$name.tags",
        "comma-separated words",
        "",
        "tags of the user when it is created",
        |d, name, v| assign(&mut user(d, name).tags, names(v, ',')),
    ),
];
