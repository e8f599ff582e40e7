//! The home zone of a queue: the zone whose broker sets should hold it (feature level 8).
//!
//! The policy key `home-zone` comes first. Next comes the zone in which a client declared the queue with the leader locator `client-local`.
//! Internal queues belong to the main zone. Exclusive and non-durable queues stay on their node, and have no home zone.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::DeclareQueue;
use crate::policy::{Policy, PolicySubject};
use crate::queue::declare::effective_type;
use crate::queue::record::{QueueKind, QueueRecord};
use crate::table::{lookup, text};
use crate::{QueueTable, Topology};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Feature, QueueId, SetId};

/// The policy key that names a queue's home zone.
pub const HOME_ZONE: &str = "home-zone";

/// A home zone, as far as a queue's record determines it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Home {
    MainZone,
    Zone(String),
}

fn zone_name(value: &AMQPValue) -> Option<&str> {
    std::str::from_utf8(text(value)?).ok()
}

impl Policy {
    /// Returns the zone that its key `home-zone` names.
    #[must_use]
    pub fn home_zone(&self) -> Option<&str> {
        zone_name(lookup(&self.definition, HOME_ZONE)?)
    }
}

impl Home {
    fn new(name: &str, policy: Option<&AMQPValue>, client_zone: Option<&str>) -> Option<Self> {
        if QueueRecord::is_internal_name(name) {
            return Some(Self::MainZone);
        }
        let zone = policy.and_then(zone_name).or(client_zone)?;
        Some(Self::Zone(zone.to_owned()))
    }

    fn of(record: &QueueRecord) -> Option<Self> {
        Self::new(
            &record.name,
            record.policy(HOME_ZONE),
            record.client_zone.as_deref(),
        )
        .filter(|_| !record.is_local())
    }

    fn zone<'a>(&'a self, topology: &'a Topology) -> Option<&'a str> {
        match self {
            Self::MainZone => topology.members.layout().zones.main_zone.as_deref(),
            Self::Zone(zone) => Some(zone),
        }
    }
}

/// The queues with a home zone, by that zone and by the broker set of each active partition.
#[derive(Debug, Default)]
pub(super) struct HomeIndex(BTreeMap<(Home, SetId), BTreeSet<QueueId>>);

impl HomeIndex {
    pub fn insert(&mut self, record: &QueueRecord) {
        let Some(home) = Home::of(record) else { return };
        for set in record.active_sets() {
            self.0
                .entry((home.clone(), set))
                .or_default()
                .insert(record.id);
        }
    }

    pub fn remove(&mut self, record: &QueueRecord) {
        let Some(home) = Home::of(record) else { return };
        for key in record.active_sets().map(|set| (home.clone(), set)) {
            if self
                .0
                .get_mut(&key)
                .is_some_and(|queues| queues.remove(&record.id) && queues.is_empty())
            {
                self.0.remove(&key);
            }
        }
    }
}

/// The queues of one home zone that are active in one broker set.
#[derive(Clone, Copy, Debug)]
pub struct ZoneQueues<'a> {
    /// Their home zone.
    pub zone: &'a str,
    /// The broker set.
    pub set: SetId,
    /// Whether the set has the same home zone.
    pub is_at_home: bool,
    /// The queues.
    pub queues: &'a BTreeSet<QueueId>,
}

impl Topology {
    /// Returns a queue's home zone.
    #[must_use]
    pub fn home_zone_of(&self, record: &QueueRecord) -> Option<String> {
        Home::of(record)?.zone(self).map(str::to_owned)
    }

    /// Returns the queues that have a home zone.
    pub fn queues_by_home_zone(&self) -> impl Iterator<Item = ZoneQueues<'_>> {
        self.queues
            .homes
            .0
            .iter()
            .filter_map(|((home, set), queues)| {
                let zone = home.zone(self)?;
                Some(ZoneQueues {
                    zone,
                    set: *set,
                    is_at_home: self.members.set(*set)?.home_zone.as_deref() == Some(zone),
                    queues,
                })
            })
    }

    /// Returns the home zone that the queue of a declaration would have.
    #[must_use]
    pub fn home_zone_for(&self, declare: &DeclareQueue) -> Option<String> {
        let client_zone = self
            .members
            .layout()
            .zone(declare.node)
            .filter(|_| declare.is_client_local);
        let home = Home::new(
            &declare.name,
            lookup(&self.policy_for(declare), HOME_ZONE),
            client_zone,
        )?;
        home.zone(self).map(str::to_owned)
    }

    /// Returns whether a declaration's leader locator is `client-local`. As in RabbitMQ, a policy comes before an argument, and that before
    /// the node's default.
    #[must_use]
    pub fn is_client_local(&self, declare: &DeclareQueue, by_default: bool) -> bool {
        let policy = self.policy_for(declare);
        let locator = lookup(&policy, "queue-leader-locator")
            .or(lookup(&declare.arguments, "x-queue-leader-locator"));
        self.has(Feature::HomeZones)
            && locator
                .and_then(text)
                .map_or(by_default, |locator| locator == b"client-local")
    }

    /// Returns whether the queue of a declaration belongs in a broker set: it is durable, or a policy mirrors it.
    #[must_use]
    pub fn is_replicated(&self, declare: &DeclareQueue) -> bool {
        !declare.exclusive
            && (declare.durable
                || lookup(&self.policy_for(declare), crate::policy::keys::MIRRORING).is_some())
    }

    /// Returns the keys of the policies that would apply to the queue of a declaration.
    fn policy_for(&self, declare: &DeclareQueue) -> FieldTable {
        let effective = self.vhosts.get(&declare.vhost).and_then(|vhost| {
            let kind = QueueKind::from_name(
                effective_type(declare, &vhost.settings().default_queue_type).as_bytes(),
            )?;
            vhost
                .policies()
                .effective(self.level, PolicySubject::Queue(kind), &declare.name)
        });
        effective
            .map(|effective| effective.definition.clone())
            .unwrap_or_default()
    }
}

impl QueueTable {
    pub(crate) fn encode_client_zones(&self, out: &mut Vec<u8>) {
        let zones = self
            .all()
            .filter_map(|queue| Some((queue.id, queue.client_zone.as_deref()?.to_owned())));
        zones.collect::<Vec<_>>().put(out);
    }

    pub(crate) fn decode_client_zones(
        &mut self,
        reader: &mut Reader<'_>,
    ) -> Result<(), CodecError> {
        for (queue, zone) in Vec::<(QueueId, String)>::get(reader)? {
            let record = self.change(queue, |record| record.client_zone = Some(zone.into()));
            record.ok_or(CodecError::Inconsistent)?;
        }
        Ok(())
    }
}
