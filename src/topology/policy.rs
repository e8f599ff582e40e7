//! Policies and operator policies: what they may say, which one applies to what, and what the two together mean.
//!
//! Need: RabbitMQ's rules of matching and merging, and its words of refusal. Invariants: at most one policy of each scope
//! applies to a thing: the highest priority that matches, the first by name among equals; one with a key that a queue's type
//! does not know does not match it.
//! Not here: how the keys combine with declared arguments ([`super::record`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::pattern::Pattern;
use super::policy_keys::{C, Merge, Q, S, allows, erlang, row, since};
use super::record::QueueKind;
use super::table::integer;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::ClusterLevel;

/// Whose policy it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyScope {
    /// The users'.
    User,
    /// The operator's: limits that users cannot exceed.
    Operator,
}

/// What a policy applies to.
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
    /// RabbitMQ's name.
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

    /// By RabbitMQ's name.
    ///
    /// # Errors
    /// RabbitMQ's words.
    pub fn from_name(name: &str) -> Result<Self, String> {
        Ok(match name {
            "all" => Self::All,
            "queues" => Self::Queues,
            "classic_queues" => Self::Kind(QueueKind::Classic),
            "quorum_queues" => Self::Kind(QueueKind::Quorum),
            "streams" => Self::Kind(QueueKind::Stream),
            "exchanges" => Self::Exchanges,
            other => {
                return Err(format!(
                    "apply-to '{other}' unrecognised; should be one of: 'queues', 'classic_queues',  \
                     'quorum_queues', 'streams', 'exchanges', or 'all'"
                ));
            }
        })
    }
}

/// A policy of either scope.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// Its vhost.
    pub vhost: String,
    /// Its name, unique in vhost and scope.
    pub name: String,
    /// Searched in names.
    pub pattern: Pattern,
    /// What it applies to.
    pub apply_to: ApplyTo,
    /// Higher wins.
    pub priority: i64,
    /// What it says.
    pub definition: FieldTable,
}

/// What applies to a queue or exchange.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Effective {
    /// The policy's name.
    pub policy: Option<String>,
    /// The operator policy's name.
    pub operator: Option<String>,
    /// Both, merged.
    pub definition: FieldTable,
}

/// Whether a policy may be set.
///
/// # Errors
/// RabbitMQ's words.
pub fn validate_policy(
    scope: PolicyScope,
    policy: &Policy,
    level: ClusterLevel,
) -> Result<(), String> {
    if let Err(error) = Pattern::check_at(level, policy.pattern.source()) {
        return Err(format!(
            "pattern should be a regular expression but is invalid: {error}"
        ));
    }
    if policy.definition.inner().is_empty() {
        return Err("no policy provided".to_owned());
    }
    let known = |key: &str| {
        row(key).filter(|row| {
            (scope == PolicyScope::User || row.3 != Merge::Refused) && level >= since(row.0)
        })
    };
    let unknown: Vec<String> = (&policy.definition)
        .into_iter()
        .filter(|(key, _)| known(key.as_str()).is_none())
        .map(|(key, value)| format!("{{<<\"{}\">>,{}}}", key.as_str(), erlang(value)))
        .collect();
    if !unknown.is_empty() {
        let list = unknown.join(",");
        return Err(format!("[{list}] are not recognised policy settings"));
    }
    for (key, value) in &policy.definition {
        if let Some((_, _, rule, _, title)) = known(key.as_str())
            && !allows(*rule, value)
        {
            return Err(format!("{} is not a valid {title}", erlang(value)));
        }
    }
    Ok(())
}

/// What a policy is matched against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    Exchange,
    Queue(QueueKind),
}

fn bit(kind: QueueKind) -> u8 {
    match kind {
        QueueKind::Classic => C,
        QueueKind::Quorum => Q,
        QueueKind::Stream => S,
    }
}

impl Policy {
    fn matches(&self, level: ClusterLevel, subject: Subject, name: &str) -> bool {
        let meant = match (self.apply_to, subject) {
            (ApplyTo::All, _)
            | (ApplyTo::Queues, Subject::Queue(_))
            | (ApplyTo::Exchanges, Subject::Exchange) => true,
            (ApplyTo::Kind(kind), Subject::Queue(of)) => kind == of,
            _ => false,
        };
        meant && self.suits(subject) && self.pattern.search_at(level, name)
    }

    /// Returns whether this policy wins over `other` when both match.
    fn outranks(&self, other: Option<&Arc<Self>>) -> bool {
        other.is_none_or(|other| (self.priority, &other.name) > (other.priority, &self.name))
    }

    fn suits(&self, subject: Subject) -> bool {
        let Subject::Queue(kind) = subject else {
            return true;
        };
        let mut keys = self.definition.inner().keys();
        keys.all(|key| row(key.as_str()).is_none_or(|row| row.1 & bit(kind) != 0))
    }
}

/// One vhost's policies of both scopes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policies {
    user: BTreeMap<String, Arc<Policy>>,
    operator: BTreeMap<String, Arc<Policy>>,
}

/// Which policies apply: what [`Effective`] is made of.
type Pair = (Option<Arc<Policy>>, Option<Arc<Policy>>);

impl Policies {
    pub fn of(&self, scope: PolicyScope) -> &BTreeMap<String, Arc<Policy>> {
        match scope {
            PolicyScope::User => &self.user,
            PolicyScope::Operator => &self.operator,
        }
    }

    pub fn of_mut(&mut self, scope: PolicyScope) -> &mut BTreeMap<String, Arc<Policy>> {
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
        subject: Subject,
        name: &str,
    ) -> Option<Arc<Policy>> {
        let mut best: Option<&Arc<Policy>> = None;
        for policy in self.of(scope).values() {
            if policy.outranks(best) && policy.matches(level, subject, name) {
                best = Some(policy);
            }
        }
        best.cloned()
    }

    /// What applies to a queue or exchange of this name.
    pub fn effective(
        &self,
        level: ClusterLevel,
        subject: Subject,
        name: &str,
    ) -> Option<Arc<Effective>> {
        if self.is_empty() {
            return None;
        }
        let best = |scope| self.best(level, scope, subject, name);
        effective(&(best(PolicyScope::User), best(PolicyScope::Operator)))
    }
}

fn effective((user, operator): &Pair) -> Option<Arc<Effective>> {
    let name = |policy: &Option<Arc<Policy>>| policy.as_ref().map(|policy| policy.name.clone());
    if user.is_none() && operator.is_none() {
        return None;
    }
    let mut definition = user
        .as_ref()
        .map(|policy| policy.definition.clone())
        .unwrap_or_default();
    for (key, theirs) in operator.iter().flat_map(|policy| &policy.definition) {
        let merged = match definition.inner().get(key.as_str()) {
            Some(own) => merge(key.as_str(), own, theirs),
            None => theirs.clone(),
        };
        definition.insert(key.clone(), merged);
    }
    Some(Arc::new(Effective {
        policy: name(user),
        operator: name(operator),
        definition,
    }))
}

fn merge(key: &str, own: &AMQPValue, operator: &AMQPValue) -> AMQPValue {
    let how = row(key).map_or(Merge::Operator, |row| row.3);
    let (Some(a), Some(b)) = (integer(own), integer(operator)) else {
        return operator.clone();
    };
    AMQPValue::LongLongInt(match how {
        Merge::Least => a.min(b),
        Merge::Most => a.max(b),
        Merge::Limit => least_limit(a, b),
        Merge::Refused | Merge::Operator => b,
    })
}

/// Of two limits the stricter, negative ones being none.
pub(super) fn least_limit(a: i64, b: i64) -> i64 {
    if a < 0 || b < 0 { a.max(b) } else { a.min(b) }
}

/// Computes the [`Effective`] policies of many objects. Objects under the same policies share one value.
pub(super) struct Matcher<'a> {
    level: ClusterLevel,
    /// The only policy that was set or deleted since the objects were last matched; `None` matches all policies again.
    changed: Option<(PolicyScope, &'a str)>,
    made: Vec<(Pair, Option<Arc<Effective>>)>,
}

impl<'a> Matcher<'a> {
    pub fn new(level: ClusterLevel, changed: Option<(PolicyScope, &'a str)>) -> Self {
        let made = Vec::new();
        Self {
            level,
            changed,
            made,
        }
    }

    /// Finds the policy of one scope. Only the changed policy's pattern is evaluated, unless that policy applied `before`.
    fn best(
        &self,
        policies: &Policies,
        (scope, before): (PolicyScope, Option<&str>),
        subject: Subject,
        name: &str,
    ) -> Option<Arc<Policy>> {
        let Some(changed) = self
            .changed
            .filter(|changed| Some(*changed) != before.map(|before| (scope, before)))
        else {
            return policies.best(self.level, scope, subject, name);
        };
        let all = policies.of(scope);
        let before = before.and_then(|before| all.get(before));
        let rival = all.get(changed.1).filter(|rival| {
            changed.0 == scope && rival.outranks(before) && rival.matches(self.level, subject, name)
        });
        rival.or(before).cloned()
    }

    /// Returns the policies that now apply to an object to which `before` applied.
    pub fn effective(
        &mut self,
        policies: &Policies,
        subject: Subject,
        name: &str,
        before: Option<&Effective>,
    ) -> Option<Arc<Effective>> {
        if policies.is_empty() {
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
            .made
            .iter()
            .find(|(known, _)| same(&known.0, &pair.0) && same(&known.1, &pair.1));
        if let Some((_, made)) = known {
            return made.clone();
        }
        let made = effective(&pair);
        self.made.push((pair, made.clone()));
        made
    }
}
