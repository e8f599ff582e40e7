//! Forwards messages of a FIFO topic so that each group stays in its order.
//!
//! Shape: in rounds, each with the first message that is left of every group. Invariant: behind one that may succeed later nothing
//! of its group is sent; it waits for the next try with it, as a queue with message groups hands them out.

use std::collections::BTreeSet;

use super::drain::Tried;
use super::message::Message;

/// What became of each message, in their order.
pub async fn in_order<'a, F: Future<Output = Vec<Tried>>>(
    messages: Vec<&'a Message>,
    forward: impl Fn(Vec<&'a Message>) -> F,
) -> Vec<Tried> {
    let groups: Vec<Option<String>> = messages.iter().map(|one| one.group()).collect();
    let behind = || Tried::Failed("an earlier message of its group is not there yet".to_owned());
    let mut tried: Vec<Tried> = messages.iter().map(|_| behind()).collect();
    let (mut left, mut stuck) = ((0..messages.len()).collect::<Vec<_>>(), BTreeSet::new());
    while !left.is_empty() {
        let mut begun = BTreeSet::new();
        let first = |at: &usize| match &groups[*at] {
            Some(group) => begun.insert(group),
            None => true,
        };
        let (round, later): (Vec<usize>, Vec<usize>) = left.into_iter().partition(first);
        let results = forward(round.iter().map(|at| messages[*at]).collect()).await;
        for (at, result) in round.into_iter().zip(results) {
            if let (Tried::Failed(_), Some(group)) = (&result, &groups[at]) {
                stuck.insert(group);
            }
            tried[at] = result;
        }
        left = later;
        left.retain(|at| {
            groups[*at]
                .as_ref()
                .is_none_or(|group| !stuck.contains(group))
        });
    }
    tried
}

#[cfg(test)]
mod test {
    use parking_lot::Mutex;

    use super::*;
    use leveret_amqp::{AMQPValue, FieldTable};

    fn message(id: &str) -> Message {
        let mut headers = FieldTable::default();
        let group = AMQPValue::LongString(id[..1].into());
        if !id.starts_with('-') {
            headers.insert("x-group-id".into(), group);
        }
        Message {
            id: id.to_owned(),
            headers,
            ..Message::default()
        }
    }

    #[tokio::test]
    async fn behind_one_that_failed_its_group_waits() {
        let all = ["a1", "b1", "a2", "-1", "b2", "-2", "b3", "a3"].map(message);
        let rounds = Mutex::new(Vec::new());
        let forward = |round: Vec<&Message>| {
            let ids: Vec<String> = round.iter().map(|one| one.id.clone()).collect();
            let result = |id: &String| match id.as_str() {
                "b2" => Tried::Failed("later".to_owned()),
                "a1" => Tried::Hopeless("never".to_owned()),
                _ => Tried::Delivered,
            };
            let results = ids.iter().map(result).collect();
            rounds.lock().push(ids.join(" "));
            async { results }
        };
        let tried = in_order(all.iter().collect(), forward).await;
        assert_eq!(*rounds.lock(), ["a1 b1 -1 -2", "a2 b2", "a3"]);
        let waits = tried.iter().map(|one| matches!(one, Tried::Failed(_)));
        let waits: Vec<bool> = waits.collect();
        assert_eq!(
            waits,
            [false, false, false, false, true, false, true, false]
        );
    }
}
