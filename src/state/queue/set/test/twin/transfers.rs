//! Transfers queues to a second broker set and back, unnoticed by the reference model. That keeps the first position of each message.

use std::collections::{BTreeMap, BTreeSet};

use crate::set::model::LateReason;
use crate::set::test::paged::TinyPages;
use crate::set::*;
use leveret_base::coding::Stored;
use leveret_base::*;

/// The first position of each copied message, by its position in one broker set.
type FirstPositions = BTreeMap<Position, Position>;

pub struct SecondSet {
    machine: SetMachine,
    pages: TinyPages,
    entries_per_step: usize,
    own: FirstPositions,
    of_first_set: FirstPositions,
    /// The position in the first set of each queue's transferred messages, by their first position.
    current: BTreeMap<(QueueId, Position), Position>,
}

fn act(machine: &mut SetMachine, queue: QueueId, action: TransferAction) -> Reply {
    assert_eq!(
        TransferAction::from_bytes(&action.to_bytes()).as_ref(),
        Ok(&action)
    );
    let (source, mut effects) = (
        Source {
            pipe: PipeId::default(),
            seq: 0,
        },
        Vec::new(),
    );
    machine.perform(source, 0, action.on(queue), &mut effects);
    machine.messages().live_positions(0, u64::MAX).unwrap();
    let Some(Effect::Reply(_, reply)) = effects.pop() else {
        panic!("no reply")
    };
    assert!(
        effects
            .iter()
            .all(|effect| matches!(effect, Effect::Outgoing(_))),
        "{effects:?}"
    );
    reply
}

/// Copies the messages of up to `max` entries. Returns whether that was the last step.
fn copy(
    (queue, max): (QueueId, usize),
    (from, known): (&SetMachine, &FirstPositions),
    (to, copied): (&mut SetMachine, &mut FirstPositions),
) -> bool {
    let after = to.copy_progress(queue).unwrap_or_default();
    let mut plan = from.plan_transfer(SetId(1), queue, after).unwrap().unwrap();
    let entries: BTreeSet<u64> = plan.runs().map(|run| run.first.index()).collect();
    entries
        .into_iter()
        .skip(max)
        .take(1)
        .for_each(|next| plan.end_before(next));
    to.index += 1;
    for old in plan
        .runs()
        .flat_map(|run| (0..run.count).map(move |count| run.first.plus(count)))
    {
        copied.insert(
            Position::new(to.index, plan.slot_of(old)),
            *known.get(&old).unwrap_or(&old),
        );
    }
    to.apply_transfer_step(&TransferStep::decode(&plan.step.to_bytes()).unwrap());
    assert!(to.copy_progress(queue).is_some(), "{plan:?}");
    plan.is_last
}

impl SecondSet {
    pub fn new(entries_per_step: usize) -> Self {
        let pages = TinyPages::default();
        let mut machine = SetMachine::new(Box::new(pages.clone()));
        machine.enable_level(ClusterLevel::SEVENTH);
        Self {
            machine,
            pages,
            entries_per_step,
            own: BTreeMap::new(),
            of_first_set: BTreeMap::new(),
            current: BTreeMap::new(),
        }
    }

    /// Copies one more step of a queue. Depending on `choice`, it then also hands the queue over and back, or rolls a handover back.
    pub fn interfere(&mut self, first: &mut SetMachine, queue: QueueId, choice: u64) {
        // A pool's node would have to close it, and a channel's limit applies to each broker set separately.
        if first.queues.get(&queue).is_none_or(|queue| {
            queue
                .as_work()
                .is_some_and(|queue| !queue.pools().is_empty())
        }) || first.context.consumers.has_limits()
        {
            return;
        }
        let (second, handover) = (&mut self.machine, first.index * 10);
        let step = (queue, self.entries_per_step);
        let freeze = |handover| TransferAction::Freeze {
            handover,
            absent: Vec::new(),
        };
        copy(step, (first, &self.of_first_set), (second, &mut self.own));
        if choice.is_multiple_of(3) || act(first, queue, freeze(handover)) != Reply::Done {
            return;
        }
        while !copy(step, (first, &self.of_first_set), (second, &mut self.own)) {}
        *second = SetMachine::restore(&second.snapshot(), Box::new(self.pages.clone())).unwrap();
        if choice.is_multiple_of(4) {
            assert_eq!(
                act(first, queue, TransferAction::Adopt { handover }),
                Reply::Done
            );
            return assert_eq!(
                act(first, queue, freeze(handover)),
                Reply::Late(LateReason::StaleEpoch)
            );
        }
        assert_eq!(
            act(second, queue, TransferAction::Adopt { handover }),
            Reply::Done
        );
        act(first, queue, TransferAction::Discard { id: handover });
        first.check();

        let (handover, mut returned) = (handover + 1, FirstPositions::new());
        assert_eq!(act(second, queue, freeze(handover)), Reply::Done);
        *second = SetMachine::restore(&second.snapshot(), Box::new(self.pages.clone())).unwrap();
        while !copy(step, (second, &self.own), (first, &mut returned)) {}
        assert_eq!(
            act(first, queue, TransferAction::Adopt { handover }),
            Reply::Done
        );
        act(second, queue, TransferAction::Discard { id: handover });
        first.check();
        let context = &mut second.context;
        context
            .garbage
            .release_pages(usize::MAX, &mut context.live, context.store.get_mut());
        assert_eq!(second.page_ids().collect::<BTreeSet<_>>(), self.pages.ids());
        assert!(second.pending_transfers().next().is_some() || second.live().total() == 0);
        self.current
            .extend(returned.iter().map(|(new, old)| ((queue, *old), *new)));
        self.of_first_set.extend(returned);
    }

    /// Translates a position of the reference model for the state machine.
    pub fn current(&self, queue: QueueId, position: Position) -> Position {
        let unmoved = if self.of_first_set.contains_key(&position) {
            Position(0)
        } else {
            position
        };
        *self.current.get(&(queue, position)).unwrap_or(&unmoved)
    }

    /// Translates a position of the state machine for the reference model.
    pub fn first(&self, position: Position) -> Position {
        *self.of_first_set.get(&position).unwrap_or(&position)
    }

    pub fn translate_command(&self, mut command: Command) -> Command {
        match &mut command {
            Command::Pick {
                queue, positions, ..
            } => positions
                .iter_mut()
                .for_each(|at| *at = self.current(*queue, *at)),
            Command::SettleByReceipt {
                consumer,
                claim: Some(claim),
                ..
            } => {
                claim.position = crate::set::consumers::queue_of(*consumer)
                    .map_or(claim.position, |queue| self.current(queue, claim.position));
            }
            _ => {}
        }
        command
    }

    pub fn translate_effect(&self, effect: &mut Effect) {
        let translate = |delivery: &mut Delivery| delivery.first = self.first(delivery.first);
        match effect {
            Effect::Deliver(delivery) | Effect::Reply(_, Reply::Got { delivery, .. }) => {
                translate(delivery)
            }
            Effect::Reply(_, Reply::Picked(picked)) => picked.iter_mut().for_each(translate),
            Effect::Reply(_, Reply::Received { runs, .. }) => {
                runs.iter_mut().for_each(|run| translate(&mut run.delivery))
            }
            Effect::DeadLetter(letter) => letter.position = self.first(letter.position),
            _ => {}
        }
    }
}
