//! The effects that the state machine and the reference model are compared by.

use super::*;

/// The effects of a step, in a form that ignores orderings that are not guaranteed.
#[derive(Debug, Default, PartialEq)]
pub struct ObservedEffects {
    pub deliveries: BTreeMap<ConsumerId, Vec<Delivery>>,
    pub replies: Vec<(Source, Reply)>,
    pub refused: Vec<(Source, Refusal)>,
    pub cancelled: BTreeSet<ConsumerId>,
    pub timed_out: Vec<TimedOut>,
    pub settled_by_receipt: Vec<(ConsumerId, u64)>,
    pub recalled: BTreeSet<ConsumerId>,
    pub available: BTreeSet<(NodeId, u64, QueueId)>,
    pub dead: Vec<(QueueId, Position, u8)>,
    pub deleted: BTreeSet<QueueId>,
}

impl ObservedEffects {
    pub fn of(effects: &[Effect]) -> Self {
        let mut seen = Self::default();
        for effect in effects {
            match effect.clone() {
                Effect::Deliver(d) => {
                    for i in 0..d.count {
                        let first_no = d.first_no + u64::from(i);
                        let one = Delivery {
                            first_no,
                            first: d.first.plus(i),
                            count: 1,
                            offset: d.offset.map(|offset| offset + u64::from(i)),
                            ..d
                        };
                        seen.deliveries.entry(d.consumer).or_default().push(one);
                    }
                }
                Effect::Refused(source, why) => seen.refused.push((source, why)),
                Effect::Reply(source, reply) => seen.replies.push((source, split_runs(reply))),
                Effect::Available(pipe, queue) => {
                    let notified = (pipe.node, pipe.incarnation, queue);
                    assert!(
                        seen.available.insert(notified),
                        "{notified:?} is notified twice"
                    );
                }
                Effect::Duplicate(..) => panic!("no command requests the original publish"),
                Effect::Cancelled(id) => drop(seen.cancelled.insert(id)),
                Effect::TimedOut(late) => seen.timed_out.push(late),
                Effect::SettledByReceipt(id, no) => seen.settled_by_receipt.push((id, no)),
                Effect::Recalled(id) => drop(seen.recalled.insert(id)),
                Effect::DeadLetter(d) => seen.dead.push((d.queue, d.position, d.reason as u8)),
                Effect::ExpiryDue(_) | Effect::Outgoing(_) => {}
                Effect::QueueDeleted(id) => drop(seen.deleted.insert(id)),
            }
        }
        seen.normalized()
    }

    pub fn normalized(mut self) -> Self {
        self.dead.sort_unstable();
        for (_, reply) in &mut self.replies {
            if let Reply::Closed { deleted } = reply {
                deleted.sort_unstable();
            }
        }
        self
    }
}

/// Splits the runs in a reply into single messages, and removes what the model does not know.
pub fn split_runs(mut reply: Reply) -> Reply {
    if let Reply::Committed(numbers) = &mut reply {
        numbers.clear();
    }
    if let Reply::Window(entries) = &mut reply {
        entries.iter_mut().for_each(|entry| entry.gaps.clear());
    }
    if let Reply::Keys(page) = &mut reply {
        (page.keys, page.next) = (
            part::encode_keys(part::decode_keys(&page.keys)),
            (Timestamp(0), 0),
        );
    }
    if let Reply::Survey(survey) = &mut reply {
        let PartSurvey {
            status,
            first_hold,
            has_later_hold,
            ..
        } = **survey;
        **survey = PartSurvey {
            status,
            first_hold,
            has_later_hold,
            ..PartSurvey::default()
        };
    }
    let Reply::Received { runs, at, ready } = reply else {
        return reply;
    };
    let ones = runs.into_iter().flat_map(|run| {
        (0..run.delivery.count).map(move |i| ReceivedRun {
            delivery: Delivery {
                first_no: run.delivery.first_no + u64::from(i),
                first: run.delivery.first.plus(i),
                count: 1,
                ..run.delivery
            },
            ..run
        })
    });
    let runs = ones.collect();
    Reply::Received { runs, at, ready }
}
