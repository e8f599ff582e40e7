//! Asks the partitions of a queue for a message, one after another.

use leveret_base::QueueId;
use leveret_client::SettleOutcome;
use leveret_control::{PendingReply, SetHandle, SetUnavailable};
use leveret_queue::set::{Command, Reply};

use crate::node::Broker;
use crate::node::lease_pool::WithheldRetry;
use crate::rules::answers::settle_command;

/// Sends each partition its get until one returns a message. `sent` is the first partition's get, if that was already sent. Returns the
/// last partition tried and its reply, which is `None` if the reply was lost.
pub(super) async fn get_from_partitions<'a>(
    (node, queue): (&Broker, QueueId),
    requests: &'a [(SetHandle, Command)],
    mut sent: Option<PendingReply>,
) -> Option<(&'a SetHandle, Option<Reply>)> {
    let mut withheld = WithheldRetry::default();
    loop {
        let (mut last, mut late) = (None, false);
        for (handle, get) in requests {
            if sent.is_none()
                && node
                    .topology()
                    .read(|topology| topology.skips_part(queue, handle.outbox().set()))
            {
                last = Some((handle, Some(Reply::GotNothing)));
                continue;
            }
            let pending = sent.take().unwrap_or_else(|| handle.send_request(get));
            let set = pending.set();
            let reply = if matches!(get, Command::Get { no_ack: true, .. }) {
                // Without acknowledgements, a repeat would consume a second message.
                let reply = node.unless_skipped(queue, set, pending.reply_without_retry());
                // If the queue fails over first, the set may still remove a message. The client must not get `get-empty`.
                reply.await.or(Some(Err(SetUnavailable)))
            } else {
                let mut pending = Box::pin(pending.reply());
                let reply = node.unless_skipped(queue, set, &mut pending).await;
                if reply.is_none() {
                    node.supervisor.spawn_cancellable(
                        "requeue a late get",
                        requeue_late_reply(handle.clone(), pending),
                    );
                }
                reply
            };
            let reply = reply.map_or(Some(Reply::GotNothing), Result::ok);
            last = Some(match reply {
                Some(Reply::Late(_)) => {
                    late = true;
                    (handle, Some(Reply::GotNothing))
                }
                // A partition may have been retired since the queue was looked up.
                Some(Reply::GotNothing | Reply::NoQueue) => (handle, reply),
                _ => return Some((handle, reply)),
            });
        }
        if !late || !withheld.retry(node, queue).await {
            return last;
        }
    }
}

/// Requeues the message that a broker set leases after its queue has failed over. The client has had another answer by then.
async fn requeue_late_reply(
    handle: SetHandle,
    reply: impl Future<Output = Result<Reply, SetUnavailable>>,
) {
    if let Ok(Reply::Got { delivery, .. }) = reply.await {
        let lease = delivery.first_no..=delivery.first_no;
        handle.discard_fetched_body(delivery.first);
        handle.push(&settle_command(
            delivery.consumer,
            lease,
            SettleOutcome::Requeue,
        ));
        handle.kick();
    }
}
