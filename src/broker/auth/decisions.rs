//! One login's table of decisions from a remote backend.
//!
//! Permission checks must not wait. A check that finds no valid decision denies, and records its query. The caller then fetches the
//! missing decisions and repeats the check: see [`leveret_topology::RemoteDecisions`].

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::Instant;

use leveret_topology::{Authorizer, Permission, RemoteDecisions, Resource, TopicKey, Topology};

use crate::backend::{
    AccessDecision, AccessQuery, BackendRefusal, RemotePermissions, ResourceQuery,
};

/// The validity of a permission that is not from the cache backend.
const UNCACHED_VALIDITY: Duration = Duration::from_secs(15);
/// The validity of a denial, and the least validity of a permission. The check that asked must have time to use it.
const VALIDITY_MIN: Duration = Duration::from_secs(1);
/// An operation needs up to this many decisions one after the other. The first must still be valid when the last arrives.
const CHECKS_PER_OPERATION: u32 = 4;
/// The table is cleared beyond this size.
const DECISIONS_MAX: usize = 8192;
/// Further misses are recorded only after these have been fetched.
const MISSING_MAX: usize = 1024;
const CONCURRENT_QUERIES: usize = 16;

pub(crate) struct DecisionTable {
    source: Arc<dyn RemotePermissions>,
    state: Mutex<TableState>,
    misses: AtomicU64,
    /// Held during a fetch, so that a second caller waits for the queries that the first has taken.
    fetching: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct TableState {
    decisions: HashMap<AccessQuery, (bool, Instant)>,
    /// No permission in `decisions` ends before this.
    earliest_end: Option<Instant>,
    missing: HashSet<AccessQuery>,
}

impl std::fmt::Debug for DecisionTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DecisionTable").finish_non_exhaustive()
    }
}

impl DecisionTable {
    pub fn new(source: Arc<dyn RemotePermissions>) -> Self {
        Self {
            source,
            state: Mutex::default(),
            misses: AtomicU64::new(0),
            fetching: tokio::sync::Mutex::default(),
        }
    }

    fn allows(&self, vhost: &str, resource: Option<ResourceQuery>) -> bool {
        let (query, mut state) = (
            AccessQuery {
                vhost: vhost.to_owned(),
                resource,
            },
            self.state.lock(),
        );
        if let Some((is_allowed, _)) = state
            .decisions
            .get(&query)
            .filter(|(_, end)| *end > Instant::now())
        {
            return *is_allowed;
        }
        if state.missing.len() < MISSING_MAX {
            state.missing.insert(query);
        }
        self.misses.fetch_add(1, Ordering::AcqRel);
        false
    }

    async fn fetch_missing(&self) {
        let _fetching = self.fetching.lock().await;
        let (started, missing) = (
            Instant::now(),
            std::mem::take(&mut self.state.lock().missing),
        );
        let mut decided: Vec<_> = missing
            .into_iter()
            .map(|query| (query, AccessDecision::from(false)))
            .collect();
        {
            let queries: Vec<_> = decided
                .iter_mut()
                .map(|(query, decision)| self.decide(query, decision))
                .collect();
            let mut queries = stream::iter(queries).buffer_unordered(CONCURRENT_QUERIES);
            // After one failure the rest are denied, so that a backend that is down delays the caller by one timeout only.
            while let Some(Ok(())) = queries.next().await {}
        }
        let (now, mut state) = (Instant::now(), self.state.lock());
        if state.decisions.len() + decided.len() > DECISIONS_MAX {
            state.decisions.clear();
        }
        for (query, decision) in decided {
            let mut end = now + VALIDITY_MIN;
            if decision.is_allowed {
                let least = end.max(now + (now - started) * CHECKS_PER_OPERATION);
                end = decision
                    .cached_until
                    .unwrap_or(now + UNCACHED_VALIDITY)
                    .max(least);
                state.earliest_end =
                    Some(state.earliest_end.map_or(end, |earliest| earliest.min(end)));
            }
            state.decisions.insert(query, (decision.is_allowed, end));
        }
    }

    async fn decide(
        &self,
        query: &AccessQuery,
        decision: &mut AccessDecision,
    ) -> Result<(), BackendRefusal> {
        match self.source.decide(query).await {
            Ok(decided) => *decision = decided,
            Err(BackendRefusal::Denied(reason)) => {
                tracing::debug!(?query, reason, "an authentication backend denied access")
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }
}

impl Authorizer for DecisionTable {
    fn allows_vhost(&self, _: &Topology, _: &str, vhost: &str) -> bool {
        self.allows(vhost, None)
    }

    fn allows_resource(
        &self,
        _: &Topology,
        _: &str,
        vhost: &str,
        resource: Resource<'_>,
        permission: Permission,
    ) -> bool {
        let (kind, name) = match resource {
            Resource::Exchange(name) => ("exchange", name),
            Resource::Queue(name) => ("queue", name),
        };
        self.allows(
            vhost,
            Some(ResourceQuery {
                kind,
                name: name.to_owned(),
                permission,
                routing_key: None,
            }),
        )
    }

    fn allows_topic(
        &self,
        _: &Topology,
        _: &str,
        vhost: &str,
        topic: TopicKey<'_>,
        permission: Permission,
    ) -> bool {
        let (name, routing_key) = (topic.exchange.to_owned(), Some(topic.key.to_owned()));
        self.allows(
            vhost,
            Some(ResourceQuery {
                kind: "topic",
                name,
                permission,
                routing_key,
            }),
        )
    }

    fn remote(&self) -> Option<&dyn RemoteDecisions> {
        Some(self)
    }

    fn describe(&self, _: &Topology, _: &str) -> Vec<String> {
        vec!["the backend is asked about each resource".to_owned()]
    }
}

impl RemoteDecisions for DecisionTable {
    fn misses(&self) -> u64 {
        self.misses.load(Ordering::Acquire)
    }

    fn fetch(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.fetch_missing())
    }

    fn valid_for(&self) -> Duration {
        let (now, mut state) = (Instant::now(), self.state.lock());
        if state.earliest_end.is_some_and(|end| end <= now) {
            state.decisions.retain(|_, (_, end)| *end > now);
            state.earliest_end = state
                .decisions
                .values()
                .filter(|(is_allowed, _)| *is_allowed)
                .map(|(_, end)| *end)
                .min();
        }
        state.earliest_end.map_or(VALIDITY_MIN, |end| end - now)
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::backend::BackendResult;

    /// Allows the vhost `open` for a minute, and takes 10 s to fail for any vhost whose name starts with `down`.
    struct Server;

    impl RemotePermissions for Server {
        fn decide<'a>(
            &'a self,
            query: &'a AccessQuery,
        ) -> BoxFuture<'a, BackendResult<AccessDecision>> {
            Box::pin(async {
                if query.vhost.starts_with("down") {
                    tokio::time::sleep(Duration::from_secs(10)).await;
                    return Err(BackendRefusal::failed("down"));
                }
                Ok(AccessDecision {
                    is_allowed: query.vhost == "open",
                    cached_until: Some(Instant::now() + Duration::from_secs(60)),
                })
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn check_denies_until_its_decision_is_fetched_and_again_after_it_ends() {
        let table = DecisionTable::new(Arc::new(Server));
        let check = |vhost| (table.allows(vhost, None), table.misses());
        assert_eq!([check("open"), check("closed")], [(false, 1), (false, 2)]);
        table.fetch().await;
        assert_eq!([check("open"), check("closed")], [(true, 2), (false, 2)]);
        assert_eq!(table.valid_for(), Duration::from_secs(60));
        tokio::time::advance(Duration::from_secs(59)).await;
        assert_eq!([check("open"), check("closed")], [(true, 2), (false, 3)]);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(check("open"), (false, 4));
    }

    #[tokio::test(start_paused = true)]
    async fn failing_backend_delays_many_queries_by_one_timeout() {
        let (table, started) = (DecisionTable::new(Arc::new(Server)), Instant::now());
        let allowed = || {
            (0..100)
                .filter(|number| table.allows(&format!("down{number}"), None))
                .count()
        };
        assert_eq!(allowed(), 0);
        table.fetch().await;
        assert_eq!(
            (allowed(), table.misses(), started.elapsed()),
            (0, 100, Duration::from_secs(10))
        );
    }
}
