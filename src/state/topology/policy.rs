//! Policies and operator policies: validation, matching and merging, with RabbitMQ's rules and error texts.
//!
//! At most one policy of each scope applies to a queue or exchange: the matching one with the highest priority, with ties going to the
//! first by name. A policy does not match a queue whose type does not support one of its keys.
//!
//! [`crate::queue::record`] combines policy keys with declared arguments. `internal` names the queues to which no policy applies.

pub(crate) mod internal;
pub(crate) mod keys;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::pattern::Pattern;
use super::pattern::PatternError;
use super::table::integer;
use crate::legacy::policy_key_level;
use crate::policy::keys::{
    CLASSIC, MergeRule, QUORUM, STREAM, format_erlang_term, is_valid_value, key_row,
};
use crate::queue::delivery_limits::{lower_rate, merge_bursts};
use crate::queue::record::{QueueKind, QueueRecord};
use crate::table::Table;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::coding::{CodecError, Fixed, Reader, Stored, Writer};
use leveret_base::{ClusterLevel, Feature};
use leveret_base::{fields, variants};

/// Distinguishes user policies from operator policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyScope {
    /// A regular policy.
    User,
    /// An operator policy, which sets limits that users cannot exceed.
    Operator,
}

/// The kinds of object that a policy applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ApplyTo {
    /// `all`.
    #[default]
    All,
    /// `queues`.
    Queues,
    /// `classic_queues`, `quorum_queues`, `streams`.
    Kind(QueueKind),
    /// `exchanges`.
    Exchanges,
}

impl ApplyTo {
    /// Returns the `apply-to` value that RabbitMQ uses.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Queues => "queues",
            Self::Kind(QueueKind::Classic) => "classic_queues",
            Self::Kind(QueueKind::Quorum) => "quorum_queues",
            Self::Kind(QueueKind::Stream) => "streams",
            Self::Exchanges => "exchanges",
        }
    }

    /// Parses an `apply-to` value.
    ///
    /// # Errors
    /// The value is unknown.
    pub fn from_name(name: &str) -> Result<Self, PolicyError> {
        Ok(match name {
            "all" => Self::All,
            "queues" => Self::Queues,
            "classic_queues" => Self::Kind(QueueKind::Classic),
            "quorum_queues" => Self::Kind(QueueKind::Quorum),
            "streams" => Self::Kind(QueueKind::Stream),
            "exchanges" => Self::Exchanges,
            other => return Err(PolicyError::ApplyTo(other.to_owned())),
        })
    }
}

/// The reason why a policy is invalid. The messages are RabbitMQ's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// `apply-to` has this unknown value.
    #[error(
        "apply-to '{0}' unrecognised; should be one of: 'queues', 'classic_queues',  'quorum_queues', 'streams', 'exchanges', or 'all'"
    )]
    ApplyTo(String),
    /// The pattern is refused.
    #[error("pattern should be a regular expression but is invalid: {0}")]
    Pattern(#[from] PatternError),
    /// The definition has no keys.
    #[error("no policy provided")]
    Empty,
    /// These keys are unknown. Each is an Erlang tuple with its value.
    #[error("[{}] are not recognised policy settings", .0.join(","))]
    UnknownKeys(Vec<String>),
    /// A key needs a higher feature level than the cluster has.
    #[error(
        "the policy setting {0} needs feature level {1}; finish the upgrade of all nodes first"
    )]
    Level(String, ClusterLevel),
    /// A key has an invalid value.
    #[error("{value} is not a valid {title}")]
    Value {
        /// The value, as an Erlang term.
        value: String,
        /// RabbitMQ's name for the setting.
        title: &'static str,
    },
    /// A key has an invalid value. The fields are the key and the allowed values.
    #[error("{0} {1}")]
    Range(&'static str, String),
}

/// A policy of either scope.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// Its vhost.
    pub vhost: String,
    /// Its name, unique in vhost and scope.
    pub name: String,
    /// The regular expression that is searched for in queue and exchange names.
    pub pattern: Pattern,
    /// The kinds of object that it applies to.
    pub apply_to: ApplyTo,
    /// Of several matching policies, the one with the highest priority applies.
    pub priority: i64,
    /// The policy's keys and values.
    pub definition: FieldTable,
}

/// The policy and operator policy that apply to a queue or exchange.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EffectivePolicy {
    /// The policy's name.
    pub policy: Option<String>,
    /// The operator policy's name.
    pub operator: Option<String>,
    /// The merged definition of both policies.
    pub definition: FieldTable,
}

/// Validates a policy's pattern and definition.
///
/// # Errors
/// The policy is invalid.
pub fn validate_policy(
    scope: PolicyScope,
    policy: &Policy,
    level: ClusterLevel,
) -> Result<(), PolicyError> {
    Pattern::check_at(level, policy.pattern.source())?;
    if policy.definition.inner().is_empty() {
        return Err(PolicyError::Empty);
    }
    let known = |key: &str| {
        key_row(key).filter(|row| scope == PolicyScope::User || row.3 != MergeRule::UserOnly)
    };
    let unknown: Vec<String> = (&policy.definition)
        .into_iter()
        .filter(|(key, _)| known(key.as_str()).is_none())
        .map(|(key, value)| format!("{{<<\"{}\">>,{}}}", key.as_str(), format_erlang_term(value)))
        .collect();
    if !unknown.is_empty() {
        return Err(PolicyError::UnknownKeys(unknown));
    }
    for (key, value) in &policy.definition {
        let needed = policy_key_level(key.as_str());
        if level < needed {
            return Err(PolicyError::Level(key.to_string(), needed));
        }
        if let Some((name, _, keys::ValueRule::Explained(kind), ..)) = known(key.as_str()) {
            kind.check(name, value, &policy.definition)
                .map_err(|allowed| PolicyError::Range(name, allowed))?;
        }
        if let Some((_, _, rule, _, title)) = known(key.as_str())
            && !is_valid_value(*rule, value)
        {
            return Err(PolicyError::Value {
                value: format_erlang_term(value),
                title,
            });
        }
    }
    Ok(())
}

/// The kind of object that a policy is matched against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PolicySubject {
    Exchange,
    Queue(QueueKind),
}

impl PolicySubject {
    /// Returns whether the object belongs to the broker, so that no policy applies to it.
    fn is_exempt(self, level: ClusterLevel, name: &str) -> bool {
        self != Self::Exchange
            && level.has(Feature::InternalQueuesHaveNoPolicy)
            && QueueRecord::is_internal_name(name)
    }
}

fn queue_kind_bit(kind: QueueKind) -> u8 {
    match kind {
        QueueKind::Classic => CLASSIC,
        QueueKind::Quorum => QUORUM,
        QueueKind::Stream => STREAM,
    }
}

impl Policy {
    fn matches(&self, level: ClusterLevel, subject: PolicySubject, name: &str) -> bool {
        let applies = match (self.apply_to, subject) {
            (ApplyTo::All, _)
            | (ApplyTo::Queues, PolicySubject::Queue(_))
            | (ApplyTo::Exchanges, PolicySubject::Exchange) => true,
            (ApplyTo::Kind(kind), PolicySubject::Queue(queue_kind)) => kind == queue_kind,
            _ => false,
        };
        applies && self.supports_keys(subject) && self.pattern.search_at(level, name)
    }

    /// Returns whether this policy wins over `other` when both match.
    fn outranks(&self, other: Option<&Arc<Self>>) -> bool {
        other.is_none_or(|other| (self.priority, &other.name) > (other.priority, &self.name))
    }

    fn supports_keys(&self, subject: PolicySubject) -> bool {
        let mut keys = self.definition.inner().keys();
        // A policy that only mirrors must not displace the policy of anything that it cannot mirror.
        if keys.clone().all(|key| key.as_str().starts_with("ha-")) {
            return subject == PolicySubject::Queue(QueueKind::Classic);
        }
        let PolicySubject::Queue(kind) = subject else {
            return true;
        };
        keys.all(|key| key_row(key.as_str()).is_none_or(|row| row.1 & queue_kind_bit(kind) != 0))
    }
}

/// One vhost's policies of both scopes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policies {
    user: BTreeMap<String, Arc<Policy>>,
    operator: BTreeMap<String, Arc<Policy>>,
}

/// The matching user policy and operator policy, from which an [`EffectivePolicy`] is built.
type PolicyPair = (Option<Arc<Policy>>, Option<Arc<Policy>>);

impl Policies {
    pub fn in_scope(&self, scope: PolicyScope) -> &BTreeMap<String, Arc<Policy>> {
        match scope {
            PolicyScope::User => &self.user,
            PolicyScope::Operator => &self.operator,
        }
    }

    pub fn in_scope_mut(&mut self, scope: PolicyScope) -> &mut BTreeMap<String, Arc<Policy>> {
        match scope {
            PolicyScope::User => &mut self.user,
            PolicyScope::Operator => &mut self.operator,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.user.is_empty() && self.operator.is_empty()
    }

    fn best(
        &self,
        level: ClusterLevel,
        scope: PolicyScope,
        subject: PolicySubject,
        name: &str,
    ) -> Option<Arc<Policy>> {
        let mut best: Option<&Arc<Policy>> = None;
        for policy in self.in_scope(scope).values() {
            if policy.outranks(best) && policy.matches(level, subject, name) {
                best = Some(policy);
            }
        }
        best.cloned()
    }

    /// Returns the effective policy of the queue or exchange with this name.
    pub fn effective(
        &self,
        level: ClusterLevel,
        subject: PolicySubject,
        name: &str,
    ) -> Option<Arc<EffectivePolicy>> {
        if self.is_empty() || subject.is_exempt(level, name) {
            return None;
        }
        let best = |scope| self.best(level, scope, subject, name);
        merge_policies(&(best(PolicyScope::User), best(PolicyScope::Operator)))
    }
}

fn merge_policies((user, operator): &PolicyPair) -> Option<Arc<EffectivePolicy>> {
    let name = |policy: &Option<Arc<Policy>>| policy.as_ref().map(|policy| policy.name.clone());
    if user.is_none() && operator.is_none() {
        return None;
    }
    let mut definition = user
        .as_ref()
        .map(|policy| policy.definition.clone())
        .unwrap_or_default();

    for (key, operator_value) in operator.iter().flat_map(|policy| &policy.definition) {
        let merged = match definition.inner().get(key.as_str()) {
            Some(user_value) => merge(key.as_str(), user_value, operator_value),
            None => operator_value.clone(),
        };
        definition.insert(key.clone(), merged);
    }
    if let (Some(user), Some(operator)) = (user, operator) {
        merge_bursts([&user.definition, &operator.definition], &mut definition);
    }
    Some(Arc::new(EffectivePolicy {
        policy: name(user),
        operator: name(operator),
        definition,
    }))
}

fn merge(key: &str, user_value: &AMQPValue, operator: &AMQPValue) -> AMQPValue {
    let merge_rule = key_row(key).map_or(MergeRule::Operator, |row| row.3);
    if merge_rule == MergeRule::LowerRate {
        return lower_rate(user_value, operator).clone();
    }
    let (Some(a), Some(b)) = (integer(user_value), integer(operator)) else {
        return operator.clone();
    };
    AMQPValue::LongLongInt(match merge_rule {
        MergeRule::Min => a.min(b),
        MergeRule::Max => a.max(b),
        MergeRule::Limit => stricter_limit(a, b),
        MergeRule::LowerRate | MergeRule::UserOnly | MergeRule::Operator => b,
    })
}

/// Returns the stricter of two limits. A negative value means unlimited.
pub(super) fn stricter_limit(a: i64, b: i64) -> i64 {
    if a < 0 || b < 0 { a.max(b) } else { a.min(b) }
}

/// Computes the [`EffectivePolicy`] of many objects. Objects under the same policies share one value.
pub(super) struct PolicyMatcher<'a> {
    level: ClusterLevel,
    /// The only policy that was set or deleted since the objects were last matched; `None` matches all policies again.
    changed: Option<(PolicyScope, &'a str)>,
    cache: Vec<(PolicyPair, Option<Arc<EffectivePolicy>>)>,
}

impl<'a> PolicyMatcher<'a> {
    pub fn new(level: ClusterLevel, changed: Option<(PolicyScope, &'a str)>) -> Self {
        let cache = Vec::new();
        Self {
            level,
            changed,
            cache,
        }
    }

    /// Finds the policy of one scope. Only the changed policy's pattern is evaluated, unless that policy applied `before`.
    fn best(
        &self,
        policies: &Policies,
        (scope, before): (PolicyScope, Option<&str>),
        subject: PolicySubject,
        name: &str,
    ) -> Option<Arc<Policy>> {
        let Some(changed) = self
            .changed
            .filter(|changed| Some(*changed) != before.map(|before| (scope, before)))
        else {
            return policies.best(self.level, scope, subject, name);
        };
        let all = policies.in_scope(scope);
        let before = before.and_then(|before| all.get(before));
        let candidate = all.get(changed.1).filter(|candidate| {
            changed.0 == scope
                && candidate.outranks(before)
                && candidate.matches(self.level, subject, name)
        });
        candidate.or(before).cloned()
    }

    /// Returns the policies that now apply to an object to which `before` applied.
    pub fn effective(
        &mut self,
        policies: &Policies,
        subject: PolicySubject,
        name: &str,
        before: Option<&EffectivePolicy>,
    ) -> Option<Arc<EffectivePolicy>> {
        if policies.is_empty() || subject.is_exempt(self.level, name) {
            return None;
        }
        let user = before.and_then(|before| before.policy.as_deref());
        let operator = before.and_then(|before| before.operator.as_deref());
        let pair = (
            self.best(policies, (PolicyScope::User, user), subject, name),
            self.best(policies, (PolicyScope::Operator, operator), subject, name),
        );
        let same = |a: &Option<Arc<Policy>>, b: &Option<Arc<Policy>>| match (a, b) {
            (Some(a), Some(b)) => Arc::ptr_eq(a, b),
            (None, None) => true,
            _ => false,
        };
        let known = self
            .cache
            .iter()
            .find(|(known, _)| same(&known.0, &pair.0) && same(&known.1, &pair.1));
        if let Some((_, effective_policy)) = known {
            return effective_policy.clone();
        }
        let effective_policy = merge_policies(&pair);
        self.cache.push((pair, effective_policy.clone()));
        effective_policy
    }
}

fields!(Policy { vhost, name, pattern, apply_to, priority as Fixed, definition as Table });
variants!(PolicyScope { 0 => User, 1 => Operator });

impl Stored for ApplyTo {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_blob(self.name().as_bytes());
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Self::from_name(&from.text()?).map_err(|_| CodecError::Inconsistent)
    }
}
