//! The flow control of a consumer with link credit and no prefetch. Each partition leases as many messages as the consumer has credit.

use leveret_base::Limit;

/// The most messages that one partition leases ahead of the socket, however high the credit is.
const LEASES_MAX: Limit<u64> = Limit::new(8192, 4);
/// The most unreadable messages whose credit is renewed before they are requeued. A link thus gets past a few corrupt messages, but does
/// not lease a whole backlog that cannot be read.
const UNREADABLE_RENEWED_MAX: u64 = 64;

/// The delivery numbers of one partition's consumer.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::consume) struct LinkProgress {
    /// The last one that was sent or requeued.
    passed: u64,
    /// The last one that the broker set may lease.
    until: u64,
    /// Whether the consumer has credit beyond `until`.
    is_capped: bool,
    /// The number of messages that could not be read and are still leased.
    pub unreadable: u64,
}

impl LinkProgress {
    /// Returns whether the broker set has not been given any credit yet.
    pub fn is_new(&self) -> bool {
        self.until == 0
    }

    /// Returns whether all allowed messages have passed, and [`Self::allow`] would withhold no credit.
    pub fn is_used_up(&self) -> bool {
        self.passed >= self.until && self.unreadable <= UNREADABLE_RENEWED_MAX
    }

    /// Returns the last delivery number that the broker set may lease for this credit. A drain is not renewed by [`Self::pass`].
    pub fn allow(&mut self, credit: u32, is_drain: bool) -> u64 {
        let withheld = self.unreadable.saturating_sub(UNREADABLE_RENEWED_MAX);
        self.until = self.passed
            + u64::from(credit)
                .min(LEASES_MAX.get())
                .saturating_sub(withheld);
        self.is_capped = u64::from(credit) > LEASES_MAX.get() && !is_drain;
        self.until
    }

    /// Notes that the messages up to `no` were sent or requeued. Returns whether the broker set must be allowed more.
    pub fn pass(&mut self, no: u64) -> bool {
        self.passed = self.passed.max(no);
        self.is_capped && self.until.saturating_sub(no) < LEASES_MAX.get() / 2
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn large_credit_is_leased_in_portions() {
        let mut link = LinkProgress::default();
        assert_eq!(link.allow(u32::MAX, false), LEASES_MAX.get());
        assert!(!link.pass(LEASES_MAX.get() / 2) && link.pass(LEASES_MAX.get() / 2 + 1));
        assert_eq!(link.allow(10, false), LEASES_MAX.get() / 2 + 11);
        assert!(!link.pass(LEASES_MAX.get() / 2 + 11) && link.is_used_up());
    }

    #[test]
    fn one_credit_leases_only_a_few_unreadable_messages() {
        let mut link = LinkProgress::default();
        for no in 1..=UNREADABLE_RENEWED_MAX + 1 {
            assert_eq!(link.allow(1, false), no);
            link.pass(no);
            link.unreadable += 1;
        }
        assert_eq!(link.allow(1, false), link.passed);
        assert!(!link.is_used_up(), "a drain would be repeated for ever");
        link.unreadable -= 1;
        assert_eq!(link.allow(1, false), link.passed + 1);
    }
}
