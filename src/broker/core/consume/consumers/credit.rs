//! Link credit, for protocols in which the consumer says how many more messages it wants.
//!
//! With a prefetch, the broker set leases up to that. Without one, it leases as many messages as the consumer has credit, from each of its
//! partitions. Messages for which the consumer has no credit stay leased to it, in order, and are requeued if it is cancelled or drained.

use std::sync::Arc;

use leveret_base::ConsumerId;
use leveret_client::CreditReport;
use leveret_queue::set::{Command, Reply};

use crate::consume::consumer::LocalConsumer;
use crate::consume::consumers::Consumers;
use crate::work::{ClientIo, ConsumerResult, CreditReply, Posted};

impl Consumers {
    fn credit_of(&self, main: ConsumerId) -> Option<u32> {
        self.subscribers.get(&main)?.credit
    }

    /// Calls `visit` for each partition's consumer until it returns `true`, and returns whether it did.
    fn any_part(
        &mut self,
        main: ConsumerId,
        mut visit: impl FnMut(&mut LocalConsumer) -> bool,
    ) -> bool {
        let ids = self.subscribers.get(&main).map(|one| one.ids());
        let mut ids = ids.into_iter().flatten();
        ids.any(|id| self.all.get_mut(&id).is_some_and(|one| visit(one)))
    }

    pub fn grant_credit(&mut self, io: &mut ClientIo, main: ConsumerId, count: u32) {
        if let Some(credit) = self.credit_of(main) {
            self.set_credit(io, main, credit.saturating_add(count), None);
        }
    }

    pub fn set_credit(
        &mut self,
        io: &mut ClientIo,
        main: ConsumerId,
        credit: u32,
        report: Option<CreditReport>,
    ) {
        let Some(known) = self
            .subscribers
            .get_mut(&main)
            .and_then(|one| one.credit.as_mut())
        else {
            self.any_part(main, |part| {
                part.resume(&mut io.work);
                false
            });
            return;
        };
        *known = credit;
        let has_cursor = self.any_part(main, |part| {
            part.expect_report(report);
            part.resume(&mut io.work);
            part.has_cursor()
        });
        if !has_cursor {
            self.request_leases(io, main, report);
        }
    }

    /// Tells the broker sets how many messages they may lease to a consumer.
    pub(super) fn request_leases(
        &mut self,
        io: &mut ClientIo,
        main: ConsumerId,
        report: Option<CreditReport>,
    ) {
        let Some(subscriber) = self.subscribers.get(&main) else {
            return;
        };
        let (drain, mut replies) = (report == Some(CreditReport::Drain), Vec::new());
        for &(set, consumer) in subscriber.parts() {
            let Some(link) = self.all.get_mut(&consumer).and_then(|one| one.link()) else {
                continue;
            };
            let until = link.allow(subscriber.credit.unwrap_or(0), drain);
            let command = Command::SetCredit {
                consumer,
                until,
                drain,
            };
            if report.is_some() {
                replies.extend(io.send_request(set, &command));
            } else {
                io.context.push(set, &command);
            }
        }
        let Some(report) = report else { return };
        let (node, handovers) = (Arc::clone(&io.node), self.handovers);
        io.tasks.wait_for(async move {
            let mut total = 0;
            for reply in replies {
                match node.unless_unavailable(reply).await {
                    Some(Reply::Counts { ready, .. }) => total += ready,
                    Some(Reply::Late(_)) => {
                        return Some(Posted::Consumer(main, ConsumerResult::DrainPostponed));
                    }
                    _ => {}
                }
            }
            Some(Posted::Consumer(
                main,
                ConsumerResult::CreditSet(CreditReply {
                    report,
                    ready: total,
                    handovers,
                }),
            ))
        });
    }

    /// Handles the answer to [`Self::request_leases`]. Every message that was leased before it has been sent, or is held.
    pub(super) fn on_credit_set(
        &mut self,
        io: &mut ClientIo,
        main: ConsumerId,
        reply: CreditReply,
    ) {
        let (report, mut ready) = (reply.report, reply.ready);
        if reply.handovers != self.handovers {
            return self.request_leases(io, main, Some(report));
        }
        let Some(credit) = self.credit_of(main) else {
            return;
        };
        if credit == 0 {
            // A consumer that has stopped must not keep messages from the others.
            self.any_part(main, |part| {
                ready += part.requeue_held(io);
                false
            });
        } else if self.any_part(main, |part| part.postpone_report(reply)) {
            return;
        } else if report == CreditReport::Drain
            && ready > 0
            && self.any_part(main, |part| {
                part.link().is_some_and(|link| link.is_used_up())
            })
        {
            return self.request_leases(io, main, Some(report));
        }
        self.report_credit(io, main, report, ready);
    }

    /// Handles [`crate::work::Work::ReadStream`].
    pub fn read_stream(&mut self, io: &mut ClientIo, main: ConsumerId) {
        let credit = self.credit_of(main);
        let due = self
            .all
            .get_mut(&main)
            .and_then(|one| one.read_stream(io, credit));
        if let Some((report, available)) = due {
            self.report_credit(io, main, report, available);
        }
    }

    fn report_credit(
        &mut self,
        io: &mut ClientIo,
        main: ConsumerId,
        report: CreditReport,
        available: u64,
    ) {
        if let Some(subscriber) = self
            .subscribers
            .get_mut(&main)
            .filter(|_| report == CreditReport::Drain)
        {
            subscriber.credit = Some(0);
        }
        if let Some(consumer) = self.all.get(&main) {
            io.frontend
                .credit_reported(consumer.leases().channel(), main, report, available);
        }
    }
}
