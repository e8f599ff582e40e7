//! Dead letters as far as they are tried now: queue by queue, in the order of their ids.
//!
//! Need: however many die together, each goes, and goes once. Shape: what waits is in the machine of its set, which is asked
//! for the next ones of a queue when there is room; what a set tells of dead letters only says that it is to be asked. A
//! letter that is tried again keeps who has taken it (`x-dead-letter-strategy: at-least-once`, RabbitMQ: rabbit_fifo_dlx).
//! Invariants: every letter of a queue up to `last` was begun, and none of them is begun a second time before the machine has
//! forgotten it; no queue waits for another one.
//! Pure: times and numbers come in. Not here: routing and publishing (dead_letter.rs).

use std::collections::{BTreeMap, VecDeque};

use tokio::time::Instant;

use leveret_base::{QueueId, SetId};

/// Names a dead letter: the set and queue it died in, and its id there.
pub(super) type LetterKey = (SetId, QueueId, u64);

#[derive(Debug, Default)]
struct OfQueue {
    /// Each with the queues that have taken it.
    tried: BTreeMap<u64, Vec<QueueId>>,
    /// The last one begun.
    last: u64,
    /// The machine may have some after that.
    more: bool,
    /// The number, in the pipe to the set, of the last command that lets the machine forget one.
    told: u64,
}

impl OfQueue {
    fn rests(&self) -> bool {
        self.tried.is_empty() && !self.more
    }
}

/// See the module's head.
#[derive(Debug, Default)]
pub(super) struct Retained {
    queues: BTreeMap<(SetId, QueueId), OfQueue>,
    /// Queues that had nothing left when this command was sent.
    resting: VecDeque<(SetId, QueueId, u64)>,
    /// When to try which again.
    later: BTreeMap<Instant, Vec<LetterKey>>,
}

impl Retained {
    /// The machine has, or had, this letter.
    pub fn hear(&mut self, (set, queue, id): LetterKey) {
        let of = self.queues.entry((set, queue)).or_default();
        of.more |= id > of.last;
    }

    /// After which id, and how many letters, the machine is to be asked for if `max` of the queue may be under way.
    pub fn wanted(&self, set: SetId, queue: QueueId, max: usize) -> Option<(u64, usize)> {
        let of = self.queues.get(&(set, queue))?;
        let wants = of.more && of.tried.len() <= max / 2;
        wants.then(|| (of.last, max - of.tried.len()))
    }

    /// These letters came when `asked` were asked for; they are under way from now on.
    pub fn begin(&mut self, set: SetId, queue: QueueId, ids: &[u64], asked: usize) {
        let Some(of) = self.queues.get_mut(&(set, queue)) else {
            return;
        };
        of.tried.extend(ids.iter().map(|id| (*id, Vec::new())));
        of.last = ids.last().copied().unwrap_or(of.last);
        of.more = ids.len() >= asked;
        if of.rests() {
            self.resting.push_back((set, queue, of.told));
        }
    }

    /// A queue has taken the letter.
    pub fn taken(&mut self, (set, queue, id): LetterKey, by: QueueId) {
        let of = self.queues.get_mut(&(set, queue));
        if let Some(taken) = of.and_then(|of| of.tried.get_mut(&id)) {
            taken.push(by);
        }
    }

    /// Whether a queue has taken the letter.
    pub fn has_taken(&self, (set, queue, id): LetterKey, by: QueueId) -> bool {
        let of = self.queues.get(&(set, queue));
        of.and_then(|of| of.tried.get(&id))
            .is_some_and(|taken| taken.contains(&by))
    }

    /// The letter is through; the machine forgets it with the command `told`.
    pub fn end(&mut self, (set, queue, id): LetterKey, told: u64) {
        let Some(of) = self.queues.get_mut(&(set, queue)) else {
            return;
        };
        of.tried.remove(&id);
        of.told = of.told.max(told);
        if of.rests() {
            self.resting.push_back((set, queue, of.told));
        }
    }

    /// Forgets queues with nothing left, once their machines have applied what they were told. `applied`: how far the pipe
    /// to a set is.
    pub fn sweep(&mut self, applied: impl Fn(SetId) -> u64) {
        while let Some((set, queue, told)) = self.resting.front().copied()
            && applied(set) >= told
        {
            self.resting.pop_front();
            let of = self.queues.get(&(set, queue));
            if of.is_some_and(|of| of.rests() && of.told == told) {
                self.queues.remove(&(set, queue));
            }
        }
    }

    /// The letter is to be tried again at this time.
    pub fn again(&mut self, key: LetterKey, at: Instant) {
        self.later.entry(at).or_default().push(key);
    }

    /// When the next one is due.
    pub fn next(&self) -> Option<Instant> {
        self.later.first_key_value().map(|(at, _)| *at)
    }

    /// Those that are due first, if it is time.
    pub fn due(&mut self, now: Instant) -> Vec<LetterKey> {
        let first = self.later.first_entry().filter(|first| *first.key() <= now);
        first.map_or_else(Vec::new, |first| first.remove())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const SET: SetId = SetId(1);
    const QUEUE: QueueId = QueueId(2);

    /// Asks a machine that holds the letters `from ..= to`.
    fn ask(retained: &mut Retained, max: usize, from: u64, to: u64) -> Vec<u64> {
        let Some((last, room)) = retained.wanted(SET, QUEUE, max) else {
            return Vec::new();
        };
        let ids: Vec<u64> = (from.max(last + 1)..=to).take(room).collect();
        retained.begin(SET, QUEUE, &ids, room);
        ids
    }

    #[test]
    fn however_many_die_together_each_is_begun_once_and_in_order() {
        let mut retained = Retained::default();
        let (max, all) = (32, 200);
        // Only the last one was heard of: the others did not fit the channel.
        retained.hear((SET, QUEUE, all));
        let (mut begun, mut first) = (Vec::new(), 1);
        while first <= all {
            begun.extend(ask(&mut retained, max, first, all));
            let under_way = begun.len() as u64 + 1 - first;
            assert!(under_way > 0 && under_way <= max as u64);
            // They end together, or one by one.
            for _ in 0..under_way.min(1 + first % 40) {
                retained.end((SET, QUEUE, first), first);
                first += 1;
            }
        }
        assert!(begun.into_iter().eq(1..=all));
    }

    #[test]
    fn what_the_machine_has_not_forgotten_yet_is_not_begun_again() {
        let mut retained = Retained::default();
        retained.hear((SET, QUEUE, 1));
        assert_eq!(ask(&mut retained, 8, 1, 1), [1]);
        retained.end((SET, QUEUE, 1), 7);
        retained.sweep(|_| 6);
        retained.hear((SET, QUEUE, 1));
        assert!(ask(&mut retained, 8, 1, 1).is_empty());
        retained.sweep(|_| 7);
        assert!(retained.queues.is_empty(), "nothing is kept of it");
        // Told of late: the machine is asked, and has none.
        retained.hear((SET, QUEUE, 1));
        assert!(ask(&mut retained, 8, 2, 1).is_empty());
        retained.sweep(|_| 7);
        assert!(retained.queues.is_empty());
    }

    #[test]
    fn a_letter_is_due_again_at_its_time_and_keeps_who_has_taken_it() {
        let mut retained = Retained::default();
        let key = (SET, QUEUE, 1);
        let now = Instant::now();
        let later = now + std::time::Duration::from_secs(1);
        retained.hear(key);
        assert_eq!(ask(&mut retained, 8, 1, 1), [1]);
        retained.taken(key, QueueId(7));
        retained.again(key, later);
        assert_eq!((retained.next(), retained.due(now)), (Some(later), vec![]));
        assert_eq!(retained.due(later), [key]);
        assert!(retained.has_taken(key, QueueId(7)) && !retained.has_taken(key, QueueId(8)));
        assert_eq!(retained.next(), None);
    }
}
