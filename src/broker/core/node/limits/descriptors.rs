//! Keeps client connections from using up the node's file descriptors.
//!
//! A node that cannot open its next log segment has to exit. Every client listener therefore asks for a [`ConnectionSlot`] after
//! `accept`, and closes the socket if it gets none. Clients may use what is left of the process limit after the descriptors that the
//! node itself has open (files, peers, control socket) and a reserve for those that it opens next.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::Instant;

use crate::node::Broker;
use crate::observe::stats::ListenerKind;
use leveret_runtime::LogLimit;

/// The soft limit is not raised beyond this, which is Linux's default ceiling. Some systems report an infinite hard limit.
/// macOS may refuse more than its `OPEN_MAX`.
const LIMIT_MAX: u64 = if cfg!(target_os = "macos") {
    10_240
} else {
    1 << 20
};

/// The reserve is a quarter of the limit, within these bounds.
const RESERVE_MIN: u64 = 32;

const RESERVE_MAX: u64 = 4096;

/// Counting descriptors can take time in proportion to their number, so it is rare while less than half of the limit is in use.
const RECOUNT_WHEN_SCARCE: Duration = Duration::from_secs(1);

const RECOUNT_WHEN_AMPLE: Duration = Duration::from_secs(30);

/// The result of counting the process's descriptors.
#[derive(Clone, Copy, Debug)]
struct Usage {
    limit: u64,
    /// Open descriptors that are not client connections.
    own: u64,
}

impl Usage {
    /// Returns the number of client connections at which a listener refuses more. Monitoring may use an eighth of the reserve, so
    /// that an operator can still see a node whose messaging listeners are full.
    fn clients_max(self, listener: ListenerKind) -> u64 {
        let reserve = (self.limit / 4).clamp(RESERVE_MIN, RESERVE_MAX);
        let reserve = match listener {
            ListenerKind::Amqp | ListenerKind::Queues => reserve,
            ListenerKind::Management | ListenerKind::Metrics => reserve - reserve / 8,
        };
        self.limit.saturating_sub(self.own + reserve)
    }
}

/// The descriptors that all client listeners of a node share.
#[derive(Debug, Default)]
pub(crate) struct DescriptorBudget {
    clients: Arc<AtomicU64>,
    counted: Mutex<Option<(Instant, Usage)>>,
    refusals: LogLimit,
}

/// Permission to keep one client socket open. Dropping it returns the descriptor to the budget.
#[derive(Debug)]
pub struct ConnectionSlot(Arc<AtomicU64>);

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl DescriptorBudget {
    /// Takes a slot, or returns the usage that leaves none. `measure` returns the process's limit and its open descriptors.
    fn take(
        &self,
        listener: ListenerKind,
        now: Instant,
        measure: impl FnOnce() -> Option<(u64, u64)>,
    ) -> Result<ConnectionSlot, Usage> {
        let mut counted = self.counted.lock();
        let clients = self.clients.load(Ordering::Relaxed);
        let stale = counted.is_none_or(|(at, usage)| match clients + usage.own > usage.limit / 2 {
            true => now >= at + RECOUNT_WHEN_SCARCE,
            false => now >= at + RECOUNT_WHEN_AMPLE,
        });
        if stale && let Some((limit, open)) = measure() {
            let own = open.saturating_sub(clients);
            *counted = Some((now, Usage { limit, own }));
        }
        if let Some((_, usage)) = *counted
            && clients >= usage.clients_max(listener)
        {
            return Err(usage);
        }
        self.clients.fetch_add(1, Ordering::Relaxed);
        Ok(ConnectionSlot(Arc::clone(&self.clients)))
    }
}

impl Broker {
    /// Decides whether a socket that was just accepted may stay open. A refusal is counted and logged.
    pub fn admit_connection(&self, listener: ListenerKind) -> Option<ConnectionSlot> {
        let (budget, now) = (&self.descriptors, Instant::now());
        let measure = || Some((descriptor_limit()?, open_descriptors()?));
        let usage = match budget.take(listener, now, measure) {
            Ok(slot) => return Some(slot),
            Err(usage) => usage,
        };
        self.stats.connections_refused[listener as usize].inc();
        if let Some(refused) = budget.refusals.count(now) {
            tracing::warn!(
                listener = listener.label(),
                refused,
                client_connections = budget.clients.load(Ordering::Relaxed),
                limit = usage.limit,
                "refusing new client connections: the remaining file descriptors are reserved for the node's own files and peers. \
                 Raise the limit on open files (ulimit -n, or LimitNOFILE in systemd) or close idle connections"
            );
        }
        None
    }
}

/// Raises the soft limit on open files to the hard limit. Returns the old and the new limit if it has changed.
///
/// # Errors
/// The system refused the new limit.
pub fn raise_descriptor_limit() -> std::io::Result<Option<(u64, u64)>> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let target = maximum.unwrap_or(LIMIT_MAX).min(LIMIT_MAX);
    let Some(before) = current.filter(|current| *current < target) else {
        return Ok(None);
    };
    let current = Some(target);
    setrlimit(Resource::Nofile, Rlimit { current, maximum })?;
    Ok(Some((before, target)))
}

/// Returns the soft limit on open files, if there is one.
#[must_use]
pub fn descriptor_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Returns the number of descriptors that the process has open.
#[must_use]
pub fn open_descriptors() -> Option<u64> {
    // Since Linux 6.2 the size of this directory is the count, which saves listing it.
    let directory = match std::fs::metadata("/proc/self/fd") {
        Ok(directory) if directory.len() > 0 => return Some(directory.len()),
        Ok(_) => "/proc/self/fd",
        Err(_) => "/dev/fd",
    };
    Some(std::fs::read_dir(directory).ok()?.count() as u64)
}

#[cfg(test)]
mod test {
    use super::*;

    /// Takes slots until the listener is refused, in a process with a limit of 1,024 and `open` descriptors.
    fn fill(
        budget: &DescriptorBudget,
        listener: ListenerKind,
        now: Instant,
        open: u64,
    ) -> Vec<ConnectionSlot> {
        let take = || budget.take(listener, now, || Some((1024, open))).ok();
        std::iter::from_fn(take).take(2000).collect()
    }

    #[test]
    fn the_soft_limit_is_raised_to_the_hard_limit() {
        let maximum = getrlimit(Resource::Nofile).maximum;
        let hard = maximum.unwrap_or(LIMIT_MAX).min(LIMIT_MAX);
        let current = Some(hard - 1);
        setrlimit(Resource::Nofile, Rlimit { current, maximum }).unwrap();
        raise_descriptor_limit().unwrap();
        assert_eq!(descriptor_limit(), Some(hard));
    }

    #[test]
    fn listeners_share_one_budget_and_leave_the_reserve() {
        let (budget, now) = (DescriptorBudget::default(), Instant::now());
        let mut amqp = fill(&budget, ListenerKind::Amqp, now, 40);
        assert_eq!(amqp.len(), 1024 - 40 - 256);
        assert!(fill(&budget, ListenerKind::Queues, now, 40).is_empty());
        assert_eq!(fill(&budget, ListenerKind::Metrics, now, 40).len(), 32);
        amqp.truncate(amqp.len() - 5);
        assert_eq!(fill(&budget, ListenerKind::Queues, now, 40).len(), 5);
    }

    #[test]
    fn files_that_the_node_opens_later_reduce_the_budget() {
        let (budget, start) = (DescriptorBudget::default(), Instant::now());
        let mut clients = fill(&budget, ListenerKind::Amqp, start, 40);
        clients.truncate(600);
        let later = start + RECOUNT_WHEN_SCARCE;
        let more = fill(&budget, ListenerKind::Amqp, later, 600 + 140);
        assert_eq!(more.len(), 1024 - 140 - 256 - 600);
    }
}
