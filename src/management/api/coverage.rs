//! Keeps incomplete sums of queue lengths out of responses.
//!
//! Each broker set's leader counts its messages. If a leader is missing, the sum is too low, and would read as a loss of messages. Each
//! node therefore reports the share of the broker sets that it leads, now and in each sample, and the shares are summed with the lengths.

use serde_json::{Map, Value};

use super::samples::LENGTHS;
use super::{Api, history};
use leveret_base::{Clock, SetId, SystemClock};

/// The key of the share in a node's lengths.
pub const SHARE: &str = "led_share";
const SHARE_DETAILS: &str = "led_share_details";
/// The key under which the nodes that report a share are counted. Those of earlier releases do not.
pub const REPORTS: &str = "led_share_reports";

/// The share of all broker sets.
const WHOLE: u64 = 1 << 32;

/// Returns the share of the broker sets that this node leads, rounded up.
pub fn led_share(api: &Api) -> u64 {
    let cluster = &api.node.cluster;
    let sets: Vec<_> = cluster
        .topology()
        .read(|topology| topology.members().sets().map(|set| set.id).collect());
    let sets = sets.into_iter().filter(|set| *set != SetId::TOPOLOGY);
    let led = sets
        .clone()
        .filter_map(|set| cluster.set(set)?.group())
        .filter(|group| group.is_leader());
    match sets.count() as u64 {
        0 => WHOLE,
        count => (led.count() as u64 * WHOLE).div_ceil(count),
    }
}

/// Removes this node's share from the samples for which it has no lengths. It records those of a vhost only after the first request.
pub fn remove_unsampled(row: &mut Map<String, Value>) {
    let lengths = row.get("messages_details").cloned().unwrap_or_default();
    let sampled = lengths["samples"].as_array().into_iter().flatten();
    let times: Vec<&Value> = sampled.map(|one| &one["timestamp"]).collect();
    let details = row.get_mut(SHARE_DETAILS);
    if let Some(Value::Array(shares)) = details.and_then(|details| details.get_mut("samples")) {
        shares.retain(|one| times.contains(&&one["timestamp"]));
    }
}

/// Removes the shares from the sum of this many nodes' lengths, and the lengths and samples that lack a broker set.
pub fn remove_incomplete(sum: &mut Map<String, Value>, nodes: usize) {
    let [share, details, reports] =
        [SHARE, SHARE_DETAILS, REPORTS].map(|key| sum.remove(key).unwrap_or_default());
    if reports != nodes {
        return;
    }
    let is_partial = |share: &Value| share.as_u64() < Some(WHOLE);
    let samples = details["samples"].as_array().into_iter().flatten();
    let partial: Vec<&Value> = samples
        .filter(|one| is_partial(&one["sample"]))
        .map(|one| &one["timestamp"])
        .collect();
    for name in LENGTHS {
        let key = format!("{name}_details");
        if is_partial(&share) {
            sum.remove(name);
            sum.remove(&key);
        } else if let Some(Value::Array(samples)) =
            sum.get(&key).and_then(|details| details.get("samples"))
            && !partial.is_empty()
        {
            let point = |one: &Value| one["timestamp"].as_u64().zip(one["sample"].as_u64());
            let complete = samples
                .iter()
                .filter(|one| !partial.contains(&&one["timestamp"]));
            let mut points: Vec<_> = complete.filter_map(point).collect();
            if points.is_empty() {
                // Clients read the newest sample without checking that it exists.
                points.push((
                    SystemClock.now().0,
                    sum.get(name).and_then(Value::as_u64).unwrap_or(0),
                ));
            }
            history::set_samples(&mut sum[&key], &points);
        }
    }
}

#[cfg(test)]
mod test {
    use serde_json::json;

    use super::*;

    fn filtered(share: u64, nodes: usize) -> Value {
        let samples = |new: u64, old: u64| json!({"samples": [{"timestamp": 2, "sample": new}, {"timestamp": 1, "sample": old}]});
        let mut sum = json!({
            "messages": 300, "messages_details": samples(300, 200),
            SHARE: share, SHARE_DETAILS: samples(WHOLE + 1, WHOLE / 2), REPORTS: 2,
        });
        remove_incomplete(sum.as_object_mut().unwrap(), nodes);
        sum
    }

    #[test]
    fn lengths_and_samples_without_every_broker_set_are_left_out() {
        let details =
            json!({"samples": [{"timestamp": 2, "sample": 300}], "avg": 300.0, "avg_rate": 0.0});
        assert_eq!(
            filtered(WHOLE, 2),
            json!({"messages": 300, "messages_details": details})
        );
        assert_eq!(filtered(WHOLE / 2, 2), json!({}));
    }

    #[test]
    fn a_sample_is_left_out_if_a_leader_did_not_record_the_vhost_yet() {
        let samples = |times: &[u64], value: u64| {
            let samples = times
                .iter()
                .map(|at| json!({"timestamp": at, "sample": value}));
            json!({"samples": Vec::from_iter(samples)})
        };
        let mut sum = json!({});
        for times in [&[2, 1][..], &[2]] {
            let mut row = json!({
                "messages": 100, "messages_details": samples(times, 100),
                SHARE: WHOLE / 2, SHARE_DETAILS: samples(&[2, 1], WHOLE / 2), REPORTS: 1,
            });
            remove_unsampled(row.as_object_mut().unwrap());
            history::add(&mut sum, &row);
        }
        remove_incomplete(sum.as_object_mut().unwrap(), 2);
        assert_eq!(
            sum["messages_details"]["samples"],
            samples(&[2], 200)["samples"]
        );
    }

    #[test]
    fn lengths_stay_while_a_node_of_an_earlier_release_responds() {
        assert_eq!(filtered(WHOLE / 2, 3)["messages"], 300);
    }
}
