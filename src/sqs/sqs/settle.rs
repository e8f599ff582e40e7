//! What becomes of received messages: deleted, leased for longer, or given back.
//!
//! | | the lease runs | it ended, nobody had the message since | somebody had it since | it is gone |
//! | --- | --- | --- | --- | --- |
//! | delete | deleted | deleted; FIFO: refused | nothing, and success | success |
//! | change | changed | not in flight | nothing, and success; FIFO: refused | refused |

use super::fault::{self, Fault};
use super::fields::Fields;
use super::settings::is_fifo;
use super::{Answer, BatchIds, Call, Said};
use leveret_amqp::{ProtocolError, ReplyCode};
use leveret_base::Millis;
use leveret_core::Redeemed;
use leveret_queue::set::Outcome;
use leveret_topology::QueueRecord;

const ENTRIES_MAX: usize = 10;
const VISIBILITY_MAX_S: u64 = 43_200;

/// What a handle is to be used for.
type Wish<'a> = Result<(&'a str, Outcome), Fault>;
type Settled = Result<(), Fault>;

fn deletion(fields: Fields<'_>) -> Wish<'_> {
    Ok((fields.need("ReceiptHandle")?, Outcome::Delete))
}

fn change(fields: Fields<'_>) -> Wish<'_> {
    let handle = fields.need("ReceiptHandle")?;
    let seconds = fields.number("VisibilityTimeout", 0..=VISIBILITY_MAX_S)?;
    let outcome = match seconds.ok_or_else(|| Fault::missing("VisibilityTimeout"))? {
        0 => Outcome::Requeue { failed: false },
        seconds => Outcome::Extend {
            visibility: Millis(seconds * 1000),
        },
    };
    Ok((handle, outcome))
}

fn refused(handle: &str, error: ProtocolError) -> Fault {
    match error.code {
        ReplyCode::PreconditionFailed => {
            let shown: String = handle.chars().take(100).collect();
            let text =
                format!("The input receipt handle \"{shown}\" is not a valid receipt handle.");
            Fault::new(fault::RECEIPT, text)
        }
        _ => error.into(),
    }
}

fn settled(fifo: bool, (handle, outcome): &(&str, Outcome), redeemed: Redeemed) -> Settled {
    let wrong = |reason: &str| Err(Fault::value(handle, "ReceiptHandle", reason));
    match (outcome, redeemed) {
        (_, Redeemed::Done) => Ok(()),
        (Outcome::Delete, Redeemed::Over | Redeemed::Taken) if fifo => {
            wrong("The receipt handle has expired.")
        }
        (Outcome::Delete, _) => Ok(()),
        (_, Redeemed::Gone) => {
            wrong("Message does not exist or is not available for visibility timeout change.")
        }
        (_, Redeemed::Taken) if fifo => wrong("The receipt handle has expired."),
        // As Amazon answers it; but the lease is another's, and stays as it is.
        (_, Redeemed::Taken) => Ok(()),
        (_, Redeemed::Over) => Err(Fault::new(
            fault::NOT_IN_FLIGHT,
            "The specified message is not in flight.",
        )),
    }
}

impl Call {
    /// All at once; the results in their order. They are on their way when this returns.
    fn settle(
        &self,
        queue: &QueueRecord,
        wishes: Vec<Wish<'_>>,
    ) -> impl Future<Output = Vec<Settled>> + use<> {
        let fifo = is_fifo(queue);
        let ask = |&(handle, outcome)| match outcome {
            // Once its lease has ended, a message of a FIFO queue is not this receiver's any more.
            Outcome::Delete if fifo => (handle, Outcome::Ack),
            outcome => (handle, outcome),
        };
        let receipts: Vec<_> = wishes.iter().flatten().map(ask).collect();
        let direct = self.direct(&queue.vhost);
        let redeemed = direct.redeem_all(Some(&queue.name), &receipts);
        // Faults name their handles: all are kept in one text.
        let mut handles =
            String::with_capacity(receipts.iter().map(|(handle, _)| handle.len()).sum());
        let mut keep = |(handle, outcome): (&str, Outcome)| {
            handles.push_str(handle);
            (handles.len() - handle.len()..handles.len(), outcome)
        };
        let wishes: Vec<_> = wishes.into_iter().map(|wish| wish.map(&mut keep)).collect();
        async move {
            let mut redeemed = redeemed.await.into_iter();
            let results = wishes.into_iter().map(|wish| {
                let wish = wish.map(|(place, outcome)| (&handles[place], outcome))?;
                match redeemed.next() {
                    Some(Ok(redeemed)) => settled(fifo, &wish, redeemed),
                    Some(Err(error)) => Err(refused(wish.0, error)),
                    None => Err(Fault::new(fault::INTERNAL, "There is no answer.")),
                }
            });
            results.collect()
        }
    }

    async fn settle_one(&self, wish: Wish<'_>) -> Answer<Said> {
        let (queue, wish) = (self.queue()?, wish?);
        let settled = self.settle(&queue, vec![Ok(wish)]).await;
        let settled = settled.into_iter().collect::<Settled>();
        // Alone it needs no name.
        let named = |fault: Fault| match fault.kind {
            fault::RECEIPT => Fault::new(fault::RECEIPT, "The input receipt handle is invalid."),
            _ => fault,
        };
        settled.map(|()| None).map_err(named)
    }

    async fn settle_batch(self, read: fn(Fields<'_>) -> Wish<'_>) -> Answer<Said> {
        let queue = self.queue()?;
        let entries = self.fields().entries(self.action, ENTRIES_MAX)?;
        let wishes = entries.iter().map(|(_, fields)| read(*fields)).collect();
        let (ids, settled) = (BatchIds::of(&self, &entries), self.settle(&queue, wishes));
        drop(entries);
        drop(self);
        Ok(Some(ids.answer(&settled.await, |(), _| {})))
    }

    pub async fn delete_message(&self) -> Answer<Said> {
        self.settle_one(deletion(self.fields())).await
    }

    pub async fn delete_messages(self) -> Answer<Said> {
        self.settle_batch(deletion).await
    }

    pub async fn change_visibility(&self) -> Answer<Said> {
        self.settle_one(change(self.fields())).await
    }

    pub async fn change_visibilities(self) -> Answer<Said> {
        self.settle_batch(change).await
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn what_comes_late_is_refused_of_fifo_queues_and_a_change_if_nobody_has_the_message() {
        let delete = ("h", Outcome::Delete);
        let extend = (
            "h",
            Outcome::Extend {
                visibility: Millis(1),
            },
        );
        let kind = |fifo, wish, redeemed| settled(fifo, wish, redeemed).map_err(|fault| fault.kind);
        for redeemed in [
            Redeemed::Done,
            Redeemed::Over,
            Redeemed::Taken,
            Redeemed::Gone,
        ] {
            assert_eq!(kind(false, &delete, redeemed), Ok(()));
        }
        assert_eq!(kind(true, &delete, Redeemed::Over), Err(fault::VALUE));
        assert_eq!(kind(true, &delete, Redeemed::Gone), Ok(()));
        for (redeemed, want) in [
            (Redeemed::Done, Ok(())),
            (Redeemed::Over, Err(fault::NOT_IN_FLIGHT)),
            (Redeemed::Taken, Ok(())),
            (Redeemed::Gone, Err(fault::VALUE)),
        ] {
            assert_eq!(kind(false, &extend, redeemed), want);
        }
        assert_eq!(kind(true, &extend, Redeemed::Taken), Err(fault::VALUE));
    }
}
