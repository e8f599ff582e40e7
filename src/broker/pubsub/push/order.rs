//! Forwards the messages of a FIFO topic, preserving the order within each group.
//!
//! Each round sends the first remaining message of every group. After a temporary failure, no later message of that group is sent. Those
//! messages are retried together with the failed one, in the order in which the queue delivers them.

use std::collections::BTreeSet;

use super::drain::DeliveryResult;
use super::message::PushMessage;

/// Forwards the messages, and returns their results in the same order.
pub async fn forward_in_order<'a, F: Future<Output = Vec<DeliveryResult>>>(
    messages: Vec<&'a PushMessage>,
    forward: impl Fn(Vec<&'a PushMessage>) -> F,
) -> Vec<DeliveryResult> {
    let groups: Vec<Option<String>> = messages.iter().map(|one| one.group()).collect();
    let blocked = || {
        DeliveryResult::Failed(
            "an earlier message of its group has not been delivered yet".to_owned(),
        )
    };
    let mut outcomes: Vec<DeliveryResult> = messages.iter().map(|_| blocked()).collect();
    let (mut remaining, mut failed_groups) =
        ((0..messages.len()).collect::<Vec<_>>(), BTreeSet::new());
    while !remaining.is_empty() {
        let mut seen_groups = BTreeSet::new();
        let first = |at: &usize| match &groups[*at] {
            Some(group) => seen_groups.insert(group),
            None => true,
        };
        let (round, later): (Vec<usize>, Vec<usize>) = remaining.into_iter().partition(first);
        let results = forward(round.iter().map(|at| messages[*at]).collect()).await;
        for (at, result) in round.into_iter().zip(results) {
            if let (DeliveryResult::Failed(_), Some(group)) = (&result, &groups[at]) {
                failed_groups.insert(group);
            }
            outcomes[at] = result;
        }
        remaining = later;
        remaining.retain(|at| {
            groups[*at]
                .as_ref()
                .is_none_or(|group| !failed_groups.contains(group))
        });
    }
    outcomes
}

#[cfg(test)]
mod test {
    use parking_lot::Mutex;

    use super::*;
    use leveret_amqp::{AMQPValue, FieldTable};

    fn message(id: &str) -> PushMessage {
        let mut headers = FieldTable::default();
        let group = AMQPValue::LongString(id[..1].into());
        if !id.starts_with('-') {
            headers.insert("x-group-id".into(), group);
        }
        PushMessage {
            id: id.to_owned(),
            headers,
            ..PushMessage::default()
        }
    }

    #[tokio::test]
    async fn failed_message_blocks_the_rest_of_its_group() {
        let all = ["a1", "b1", "a2", "-1", "b2", "-2", "b3", "a3"].map(message);
        let rounds = Mutex::new(Vec::new());
        let forward = |round: Vec<&PushMessage>| {
            let ids: Vec<String> = round.iter().map(|one| one.id.clone()).collect();
            let result = |id: &String| match id.as_str() {
                "b2" => DeliveryResult::Failed("later".to_owned()),
                "a1" => DeliveryResult::PermanentFailure("never".to_owned()),
                _ => DeliveryResult::Delivered,
            };
            let results = ids.iter().map(result).collect();
            rounds.lock().push(ids.join(" "));
            async { results }
        };
        let outcomes = forward_in_order(all.iter().collect(), forward).await;
        assert_eq!(*rounds.lock(), ["a1 b1 -1 -2", "a2 b2", "a3"]);
        let waits = outcomes
            .iter()
            .map(|one| matches!(one, DeliveryResult::Failed(_)));
        let waits: Vec<bool> = waits.collect();
        assert_eq!(
            waits,
            [false, false, false, false, true, false, true, false]
        );
    }
}
