//! The lists that came with a download for another CA. The node verifies them when a client of their own CA connects.
//!
//! The node often cannot do so earlier, because it learns the key of an intermediate CA only from that CA's clients.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use super::list::{FileLists, ListIssuer, RevocationList, has_list};
use super::received::ReceivedRevocations;

pub(super) static DEFERRED: DeferredLists = DeferredLists::new(1024, 64 << 20);

/// A list in DER, which needs much less memory than its parsed form.
struct DeferredList {
    sequence: u64,
    url: String,
    /// The CAs whose certificates it can revoke.
    names: Vec<String>,
    der: Vec<u8>,
}

pub(super) struct DeferredLists {
    /// The oldest is first.
    lists: Mutex<VecDeque<Arc<DeferredList>>>,
    count_max: usize,
    bytes_max: usize,
}

impl DeferredLists {
    /// `bytes_max` must have room for any one list.
    pub const fn new(count_max: usize, bytes_max: usize) -> Self {
        Self {
            lists: Mutex::new(VecDeque::new()),
            count_max,
            bytes_max,
        }
    }

    /// Adds a list, unless it is known or revokes nothing.
    /// The revocations of a list that has to make room apply from then on, without a verification.
    pub fn add(&self, url: &str, list: RevocationList) {
        if list.serials.values().all(BTreeSet::is_empty) {
            return;
        }
        let mut lists = self.lists.lock();
        if lists
            .iter()
            .any(|known| known.der == list.der && known.url == url)
        {
            return;
        }
        let sequence = lists.back().map_or(1, |last| last.sequence + 1);
        lists.push_back(Arc::new(DeferredList {
            sequence,
            url: url.to_owned(),
            names: list.serials.into_keys().collect(),
            der: list.der,
        }));
        drop(lists);

        while let Some(oldest) = self.excess() {
            if let Some(list) = RevocationList::parse(&oldest.der) {
                ReceivedRevocations::record(&oldest.url, &list);
            }
            self.lists.lock().retain(|one| !Arc::ptr_eq(one, &oldest));
        }
    }

    /// Returns the oldest list if a limit is exceeded.
    fn excess(&self) -> Option<Arc<DeferredList>> {
        let lists = self.lists.lock();
        let bytes: usize = lists.iter().map(|one| one.der.len()).sum();
        lists
            .front()
            .filter(|_| lists.len() > self.count_max || bytes > self.bytes_max)
            .cloned()
    }

    /// Returns the sequence number of the newest list.
    pub fn last_sequence(&self) -> u64 {
        self.lists.lock().back().map_or(0, |last| last.sequence)
    }

    /// Records a CA's revocations from the lists after the sequence number `seen`, except those in its `own` downloads.
    /// Returns the number for the next call.
    pub fn verify(&self, url: &str, issuer: &ListIssuer, own: &[FileLists], seen: u64) -> u64 {
        let lists = self.lists.lock().clone();
        let new = lists.iter().rev().filter(|one| {
            one.sequence > seen
                && one.url == url
                && one.names.contains(&issuer.name)
                && !has_list(own, &one.der)
        });
        for list in new.filter_map(|one| RevocationList::parse(&one.der)) {
            if list.is_signed_by(issuer) != Some(false) {
                ReceivedRevocations::record(url, &list);
            }
        }
        lists.back().map_or(seen, |last| last.sequence)
    }
}
