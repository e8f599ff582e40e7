//! Runs the steps of a protocol's frames in order.
//!
//! One frame often needs several requests, such as declare, bind and consume, and a channel may have only one that is unanswered. A step
//! that sends such a request leaves a continuation, which says what to do with the answer. No later step starts before then.

use std::collections::VecDeque;

/// An empty queue keeps room for this many steps.
const IDLE_CAPACITY_MAX: usize = 4;

/// The steps that a session has not started, and the continuation of the one that waits for its answer. The session bounds their number by
/// not parsing further frames.
#[derive(Debug)]
pub struct RequestQueue<Step, Continuation = ()> {
    steps: VecDeque<Step>,
    awaited: Option<Continuation>,
}

impl<Step, Continuation> Default for RequestQueue<Step, Continuation> {
    fn default() -> Self {
        Self {
            steps: VecDeque::new(),
            awaited: None,
        }
    }
}

impl<Step, Continuation> FromIterator<Step> for RequestQueue<Step, Continuation> {
    fn from_iter<Steps: IntoIterator<Item = Step>>(steps: Steps) -> Self {
        Self {
            steps: steps.into_iter().collect(),
            awaited: None,
        }
    }
}

impl<Step, Continuation> Extend<Step> for RequestQueue<Step, Continuation> {
    fn extend<Steps: IntoIterator<Item = Step>>(&mut self, steps: Steps) {
        self.steps.extend(steps);
    }
}

impl<Step, Continuation> RequestQueue<Step, Continuation> {
    /// Adds a step at the end.
    #[inline]
    pub fn push(&mut self, step: Step) {
        self.steps.push_back(step);
    }

    /// Adds steps that run next, in this order.
    pub fn run_first(
        &mut self,
        steps: impl IntoIterator<Item = Step, IntoIter: DoubleEndedIterator>,
    ) {
        for step in steps.into_iter().rev() {
            self.steps.push_front(step);
        }
    }

    /// Returns the steps that have not started.
    #[inline]
    pub fn waiting(&self) -> &VecDeque<Step> {
        &self.steps
    }

    /// Returns the step at this index of [`Self::waiting`].
    pub fn get_mut(&mut self, index: usize) -> Option<&mut Step> {
        self.steps.get_mut(index)
    }

    /// Takes the next step, unless an answer is outstanding or the step `must_wait`.
    #[inline]
    pub fn next_unless(&mut self, must_wait: impl FnOnce(&Step) -> bool) -> Option<Step> {
        if self.awaited.is_some() || must_wait(self.steps.front()?) {
            return None;
        }
        self.steps.pop_front()
    }

    /// Holds back the further steps until [`Self::take_continuation`].
    pub fn await_answer(&mut self, continuation: Continuation) {
        self.awaited = Some(continuation);
    }

    /// Notes that the answer has arrived. Returns `None` if no step was waiting for one.
    pub fn take_continuation(&mut self) -> Option<Continuation> {
        self.awaited.take()
    }

    /// Drops the steps up to this index of [`Self::waiting`], because an earlier one has failed. Returns the last of them.
    pub fn skip_through(&mut self, index: usize) -> Option<Step> {
        self.steps
            .drain(..self.steps.len().min(index + 1))
            .next_back()
    }

    /// Drops all steps that have not started.
    pub fn clear(&mut self) {
        self.steps.clear();
    }

    /// Returns whether a step waits for its answer.
    pub fn is_awaiting(&self) -> bool {
        self.awaited.is_some()
    }

    /// Returns whether every step has run and has been answered.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.steps.is_empty() && self.awaited.is_none()
    }

    /// Frees the memory of an empty queue that has grown.
    pub fn shrink(&mut self) {
        if self.steps.is_empty() && self.steps.capacity() > IDLE_CAPACITY_MAX {
            self.steps = VecDeque::new();
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn step_starts_only_after_the_answer_to_the_one_before() {
        let mut queue: RequestQueue<&str, u8> = ["declare", "receipt"].into_iter().collect();
        assert_eq!(queue.next_unless(|_| false), Some("declare"));
        queue.await_answer(7);
        queue.run_first(["bind", "consume"]);
        assert_eq!(queue.next_unless(|_| false), None);
        assert_eq!(queue.take_continuation(), Some(7));
        assert_eq!(queue.next_unless(|step| *step == "bind"), None);
        assert_eq!(queue.skip_through(1), Some("consume"));
        assert_eq!(queue.next_unless(|_| false), Some("receipt"));
        assert!(queue.is_idle());
    }
}
