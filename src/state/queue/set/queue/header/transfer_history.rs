//! The part of a queue's state that its [transfers](crate::set::machine::transfer) leave.

use std::collections::BTreeMap;

use leveret_base::{Position, SetId, fields};

/// A receipt that was still valid at a handover.
#[derive(Clone, Copy)]
pub(crate) struct EarlierReceipt {
    /// The set that issued it, once the queue has left that set.
    pub(crate) set: Option<SetId>,
    /// The position that it names. This is a plain number, so that no transfer translates it.
    pub(crate) named: u64,
    pub(crate) current: Position,
}

fields!(EarlierReceipt {
    set,
    named,
    current
});

/// The part of a queue's state that its transfers leave.
#[derive(Default)]
pub(crate) struct TransferHistory {
    /// The last handover in which it has left each set.
    departures: BTreeMap<SetId, u64>,
    /// The first entry of its last arrival. Any lower position is from an earlier time in this set.
    pub(crate) first_index: u64,
    /// By delivery number. Each handover removes those that are no longer valid.
    pub(crate) receipts: BTreeMap<u64, EarlierReceipt>,
}

fields!(TransferHistory {
    departures,
    first_index,
    receipts
});

impl TransferHistory {
    pub fn departure_from(&self, set: SetId) -> u64 {
        self.departures.get(&set).copied().unwrap_or(0)
    }

    pub(crate) fn record_arrival(&mut self, source: SetId, handover: u64, first_index: u64) {
        self.first_index = first_index;
        self.departures.insert(source, handover);
        self.receipts
            .values_mut()
            .for_each(|receipt| receipt.set = receipt.set.or(Some(source)));
    }
}
