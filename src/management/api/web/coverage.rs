//! Sums the queue lengths of all broker sets, and keeps incomplete sums out of responses. Those would read as a loss of messages.
//!
//! Each broker set's leader counts its present messages. Each node also reports the share of the broker sets that it leads, and the shares
//! are summed with the lengths.
//!
//! The history must outlast a node, so every replica samples its set's lengths. A past total takes each set from any node that has it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::api::Api;
use crate::api::message::history;
use crate::api::statistics::samples::LENGTHS;
use leveret_base::{Clock, SetId, SystemClock};

/// The key of the share in a node's lengths.
pub const SHARE: &str = "led_share";

/// The share of all broker sets.
const WHOLE: u64 = 1 << 32;

fn broker_sets(api: &Api) -> Vec<SetId> {
    api.read_topology(|topology| {
        let sets = topology.members().sets().map(|set| set.id);
        sets.filter(|set| *set != SetId::TOPOLOGY).collect()
    })
}

/// Returns the share of the broker sets that this node leads, rounded up.
pub fn led_share(api: &Api) -> u64 {
    let sets = broker_sets(api);
    let groups = sets
        .iter()
        .filter_map(|set| api.node.cluster.set(*set)?.group());
    match sets.len() as u64 {
        0 => WHOLE,
        count => (groups.filter(|group| group.is_leader()).count() as u64 * WHOLE).div_ceil(count),
    }
}

/// One node's sample of the lengths: the number of broker sets in the cluster, and then four numbers for each of its sets. They are the
/// set's ID and the [`LENGTHS`].
pub type LengthSample = Vec<u64>;

/// One of a node's length samples. Like every sample that [`history::add`] can meet, it is an object with a timestamp.
#[derive(Serialize, Deserialize)]
pub struct SentSample {
    pub timestamp: u64,
    pub sets: LengthSample,
}

/// Samples the node's local set, and those of its replicas that are up to date.
pub fn sample(api: &Api, lengths_of: impl Fn(SetId) -> [u64; 3]) -> LengthSample {
    let cluster = &api.node.cluster;
    let has_leader = |set: &SetId| {
        cluster
            .set(*set)
            .and_then(|handle| handle.group()?.leader())
            .is_some()
    };
    let sets = cluster
        .monitor()
        .current_replicas()
        .filter(has_leader)
        .chain([cluster.local()]);
    let columns = sets.flat_map(|set| [set.0.into()].into_iter().chain(lengths_of(set)));
    [broker_sets(api).len() as u64]
        .into_iter()
        .chain(columns)
        .collect()
}

/// Returns the totals at each time for which every broker set has a sample, newest first.
fn totals(samples: impl Iterator<Item = SentSample>) -> Vec<(u64, [u64; 3])> {
    let mut by_time = BTreeMap::<u64, (u64, BTreeMap<u64, [u64; 3]>)>::new();
    for sample in samples {
        let Some((count, sets)) = sample.sets.split_first() else {
            continue;
        };
        let (needed, known) = by_time.entry(sample.timestamp).or_default();
        *needed = (*needed).max(*count);
        known.extend(
            sets.as_chunks()
                .0
                .iter()
                .map(|&[set, all, ready, unsettled]| (set, [all, ready, unsettled])),
        );
    }
    let total = |(at, (needed, known)): (u64, (u64, BTreeMap<u64, [u64; 3]>))| {
        let replicated = known
            .keys()
            .filter(|set| u32::try_from(**set).is_ok_and(|set| !SetId(set).is_local()));
        let sums = [0, 1, 2].map(|column| known.values().map(|lengths| lengths[column]).sum());
        (replicated.count() as u64 >= needed).then_some((at, sums))
    };
    by_time.into_iter().rev().filter_map(total).collect()
}

/// Corrects the sum of the nodes' lengths, given each node's length samples. It removes the lengths if they lack a broker set, and
/// replaces the samples with complete ones.
pub fn complete<'a>(sum: &mut Map<String, Value>, samples: impl Iterator<Item = &'a Value>) {
    let is_partial = sum.remove(SHARE).and_then(|share| share.as_u64()) < Some(WHOLE);
    let totals = totals(
        samples.flat_map(|of_node| Vec::<SentSample>::deserialize(of_node).unwrap_or_default()),
    );
    for (column, name) in LENGTHS.into_iter().enumerate() {
        let key = format!("{name}_details");
        let has_window = sum
            .get(&key)
            .is_some_and(|details| details.get("samples").is_some());
        let mut points = Vec::from_iter(totals.iter().map(|(at, lengths)| (*at, lengths[column])));
        if is_partial {
            sum.remove(name);
            sum.remove(&key);
        } else if points.is_empty() {
            // Clients read the newest sample without checking that it exists.
            points.push((
                SystemClock.now().0,
                sum.get(name).and_then(Value::as_u64).unwrap_or(0),
            ));
        }
        if has_window && !points.is_empty() {
            history::set_samples(
                sum.entry(key).or_insert_with(|| json!({"rate": 0.0})),
                &points,
            );
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn local(node: u64) -> u64 {
        SetId::local(leveret_base::NodeId(node)).0.into()
    }

    fn sent(samples: &[(u64, &[u64])]) -> Value {
        json!(Vec::from_iter(samples.iter().map(|&(timestamp, sets)| {
            SentSample {
                timestamp,
                sets: sets.to_vec(),
            }
        })))
    }

    /// Returns the completed lengths of two nodes. The third has failed, after it led set 2 at time 1.
    fn completed(share: u64, second_node: &Value) -> Value {
        let first_node = sent(&[
            (3, &[2, local(1), 1, 1, 0]),
            (2, &[2, 1, 30, 30, 0]),
            (1, &[2, 1, 10, 10, 0, local(1), 1, 1, 0]),
        ]);
        // The samples of virtual hosts pass through this.
        history::add(&mut first_node.clone(), second_node);
        let mut sum = json!({"messages": 300, "messages_details": {"rate": 2.0, "samples": []}, SHARE: share});
        complete(
            sum.as_object_mut().unwrap(),
            [&first_node, second_node].into_iter(),
        );
        sum
    }

    #[test]
    fn past_totals_count_each_set_once_and_leave_out_the_times_that_lack_one() {
        let second_node = sent(&[(1, &[2, 1, 10, 10, 0, 2, 200, 200, 0, local(2), 2, 2, 0])]);
        let samples = json!([{"timestamp": 1, "sample": 213}]);
        let whole = completed(WHOLE, &second_node);
        assert_eq!(
            (&whole["messages"], &whole["messages_details"]["samples"]),
            (&json!(300), &samples)
        );
        let partial = completed(WHOLE / 2, &second_node);
        assert_eq!(
            (
                partial.get("messages"),
                &partial["messages_details"]["samples"]
            ),
            (None, &samples)
        );
        assert_eq!(completed(WHOLE / 2, &json!([])), json!({}));
    }
}
