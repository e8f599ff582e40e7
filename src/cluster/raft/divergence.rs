//! Finds out whether this replica differs from a quorum of its set. Such a replica must not serve, and is [rebuilt](super::rebuild).
//!
//! Raft rules that out, unless the members have forgotten a term and used it again, as after a restore of volume snapshots from different
//! moments. A starting replica therefore compares a few entries with its peers, and a running one its [checksums](super::checksums).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;

use super::shared::GroupShared;
use super::snapshot::blocking;
use super::transport::{Lane, Peer, Transport};
use super::{GroupOptions, codec, mark_for_rebuild, wire};
use leveret_base::{NodeId, SetId, fields};
use leveret_log::Log;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The identity and the content of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryDigest {
    index: u64,
    term: u64,
    crc: u64,
}

fields!(EntryDigest { index, term, crc });

impl EntryDigest {
    /// Returns `None` for a purged entry, because the cleaner may have shortened it.
    async fn read(log: &Log, index: u64) -> Option<Self> {
        let log = log.clone();
        let read = blocking(move || {
            Ok(log
                .get(index)
                .ok()
                .filter(|_| log.purged().is_none_or(|(purged, _)| purged < index)))
        });
        let record = read.await.ok()??;
        let (_, term) = codec::record_term(&record.meta).ok()?;
        Some(Self {
            index,
            term,
            crc: crc32fast::hash(&record.payload).into(),
        })
    }
}

/// The end of a starting replica's log.
#[derive(Clone, Copy, Debug)]
struct LogEnd {
    last: EntryDigest,
    /// The last entry of its snapshot.
    applied: Option<u64>,
}

impl LogEnd {
    /// Returns whether an entry of this log cannot belong to the same history as `theirs`, which a peer has applied. Raft only replaces an
    /// entry of another term that is not applied, and only with the log of a later leader.
    fn conflicts(self, own: EntryDigest, theirs: EntryDigest, their_term: u64) -> bool {
        own != theirs
            && (own.term == theirs.term
                || Some(own.index) <= self.applied
                || self.last.term >= their_term)
    }

    /// Compares the last entry. If Raft would replace that, it searches for the last entry that Raft would keep.
    async fn differs_from(
        self,
        log: &Log,
        transport: &Arc<dyn Transport>,
        peer: Peer,
    ) -> Option<bool> {
        let (mut kept_end, mut index) =
            (self.applied.map_or(1, |index| index + 1), self.last.index);
        let mut replaced_from = index + 1;
        loop {
            let Comparison {
                entry,
                committed_term,
                ..
            } = ask(transport, &peer, index).await?;
            let theirs = entry?;
            let own = EntryDigest::read(log, theirs.index).await?;
            if self.conflicts(own, theirs, committed_term) {
                return Some(true);
            }
            match own == theirs {
                true => kept_end = index + 1,
                false => replaced_from = theirs.index.min(index),
            }
            if kept_end >= replaced_from {
                return Some(false);
            }
            index = kept_end.midpoint(replaced_from);
        }
    }
}

/// A replica's response to a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Comparison {
    /// The requested entry, or the last applied one if that is earlier.
    entry: Option<EntryDigest>,
    /// The term of its last committed entry, or the highest number if that is unknown.
    committed_term: u64,
    /// The index and the value of its latest checksums.
    checksums: Vec<(u64, u64)>,
}

fields!(Comparison {
    entry,
    committed_term,
    checksums
});

async fn ask(transport: &Arc<dyn Transport>, peer: &Peer, index: u64) -> Option<Comparison> {
    let request = transport.request(peer, Lane::Urgent, wire::put_comparison_request(index));
    wire::decode_response(
        &tokio::time::timeout(RESPONSE_TIMEOUT, request)
            .await
            .ok()?
            .ok()?,
    )
    .ok()
}

/// Returns whether `differs` is true for a quorum of `voters`. Stops as soon as that is impossible.
async fn differs_from_quorum<F: Future<Output = Option<bool>>>(
    (set, own): (SetId, NodeId),
    voters: &[(NodeId, String)],
    differs: impl Fn(Peer) -> F,
) -> bool {
    let mut responses = FuturesUnordered::new();
    for (node, address) in voters.iter().filter(|(node, _)| *node != own) {
        responses.push(differs(Peer {
            set,
            node: *node,
            address: address.clone(),
        }));
    }
    let mut missing = voters.len() / 2 + 1;
    while (1..=responses.len()).contains(&missing) {
        missing -= usize::from(responses.next().await == Some(Some(true)));
    }
    missing == 0
}

/// Returns whether the log of a starting replica, whose snapshot ends with entry `applied`, differs from that of a quorum.
pub(super) async fn log_differs(options: &GroupOptions, log: &Log, applied: Option<u64>) -> bool {
    let last =
        OptionFuture::from(log.last_index().map(|index| EntryDigest::read(log, index))).await;
    let Some(end) = last.flatten().map(|last| LogEnd { last, applied }) else {
        return false;
    };
    let differs = |peer| end.differs_from(log, &options.transport, peer);
    differs_from_quorum((options.set, options.node), &options.peers, differs).await
}

impl GroupShared {
    /// Responds to a peer that compares its entry `index`.
    pub(super) async fn comparison(&self, index: u64) -> Comparison {
        let checksums = self.checksums.lock().all().into_iter();
        let checksums = checksums.map(|one| (one.index, one.value)).collect();
        let entry = self
            .applied_index()
            .filter(|_| index > 0)
            .map(|applied| EntryDigest::read(&self.log, index.min(applied)));
        let entry = OptionFuture::from(entry).await.flatten();
        let committed_term = self
            .committed
            .lock()
            .map_or(u64::MAX, |id| id.leader_id.term);
        Comparison {
            entry,
            committed_term,
            checksums,
        }
    }

    /// Stops the replica if a quorum agrees on another value for its latest checksum, unless that is the one after entry `compared`.
    pub(super) async fn compare_checksum(
        &self,
        transport: &Arc<dyn Transport>,
        compared: &mut Option<u64>,
    ) {
        let latest = self.checksums.lock().all().pop();
        let Some(own) = latest.filter(|own| *compared != Some(own.index)) else {
            return;
        };
        let learners = self.learners.lock().clone();
        let mut voters = Vec::from_iter(self.addresses.lock().clone());
        voters.retain(|(node, _)| !learners.contains(node));
        let (agreed, has_response) = (&OnceLock::new(), &AtomicBool::new(false));
        let differs = |peer: Peer| async move {
            let checksums = ask(transport, &peer, 0).await?.checksums;
            let (_, value) = checksums
                .into_iter()
                .find(|(index, _)| *index == own.index)?;
            has_response.store(true, Ordering::Relaxed);
            Some(value != own.value && *agreed.get_or_init(|| value) == value)
        };
        let is_different = differs_from_quorum((self.set, self.node), &voters, differs).await;
        // A peer that is away or behind is asked again.
        if has_response.load(Ordering::Relaxed) && (is_different || agreed.get().is_none()) {
            *compared = Some(own.index);
        }
        if is_different {
            let (disk, dir) = self.log.location();
            let next = match blocking(move || Ok(mark_for_rebuild(&*disk, &dir))).await {
                Ok(Ok(())) => "the next start rebuilds it from its peers",
                _ => "start the node with an empty data directory",
            };
            self.fail(&format!(
                "after entry {}, this replica differs from a quorum of its set; {next}",
                own.index
            ));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn entry_conflicts_if_raft_would_not_replace_it() {
        let entry = |term, crc| EntryDigest {
            index: 7,
            term,
            crc,
        };
        // The peer has applied entry 7 of term 2, and later ones of term 4.
        for (own, applied, last_term, conflicts) in [
            (entry(2, 1), 7, 4, false),
            (entry(2, 9), 0, 2, true),
            (entry(1, 9), 6, 1, false),
            (entry(3, 9), 6, 3, false),
            (entry(3, 9), 6, 4, true),
            (entry(1, 9), 7, 1, true),
        ] {
            let end = LogEnd {
                last: entry(last_term, 0),
                applied: Some(applied),
            };
            assert_eq!(
                end.conflicts(own, entry(2, 1), 4),
                conflicts,
                "{own:?} {end:?}"
            );
        }
    }
}
