//! Transactions. The front end buffers their publishes and settlements, and the core keeps the routes until the commit.

use std::sync::Arc;

use tokio::sync::oneshot;

use leveret_base::{BrokerError, ChannelId, ErrorCode, HashMap, HashSet, QueueId};
use leveret_client::{ChannelAnswer, ChannelRequest, PublishRequest, Settlement};
use leveret_queue::set::Command;

use super::connection::{Connection, Posted};
use super::publisher::{ConfirmTicket, MessageRef};
use super::routes::Route;

/// The open transactions of a connection's channels.
#[derive(Default)]
pub(super) struct Transactions {
    /// Channels whose current transaction contains a refused publish.
    refused: HashSet<ChannelId>,
    /// The routes of the publishes in each channel's transaction, in publish order.
    routes: HashMap<ChannelId, Vec<Arc<Route>>>,
    /// Ends the wait of each channel's commit.
    commits: HashMap<ChannelId, oneshot::Sender<()>>,
}

impl Transactions {
    pub fn mark_refused(&mut self, channel: ChannelId) {
        self.refused.insert(channel);
    }

    pub fn forget(&mut self, channel: ChannelId) {
        self.refused.remove(&channel);
        self.routes.remove(&channel);
        self.commits.remove(&channel);
    }

    /// Fails the commits that contain a refused publish, without waiting for their broker sets.
    pub fn abort_refused_commits(&mut self) {
        for commit in self
            .refused
            .iter()
            .filter_map(|channel| self.commits.remove(channel))
        {
            // The commit may have completed already.
            let _completed = commit.send(());
        }
    }
}

impl Connection {
    /// Checks whether a transactional publish would be accepted, and remembers its route.
    pub(super) fn check_publish(&mut self, channel: ChannelId, publish: &PublishRequest) {
        let answer = match self.context.route(&MessageRef::from(publish)) {
            Ok(route) => {
                if let Some(number) = publish.confirm {
                    self.remember_tx_route(channel, number, route);
                }
                ChannelAnswer::Done
            }
            Err(error) => {
                return self.fail_or_retry(channel, error, || {
                    ChannelRequest::CheckPublish(Box::new(publish.clone()))
                });
            }
        };
        self.frontend.answer_channel(channel, answer);
    }

    /// Remembers the route of a transactional publish. Discards any routes left over from an earlier transaction.
    fn remember_tx_route(&mut self, channel: ChannelId, number: u64, route: Arc<Route>) {
        let routes = self.transactions.routes.entry(channel).or_default();
        routes.truncate(usize::try_from(number).unwrap_or(usize::MAX));
        routes.push(route);
    }

    /// Sends a transaction's messages in order along the routes chosen when they were published, and replies once every broker set
    /// involved has applied them.
    pub(super) fn commit(
        &mut self,
        channel: ChannelId,
        publishes: Vec<PublishRequest>,
        settlements: Vec<Settlement>,
    ) {
        let routes = self
            .transactions
            .routes
            .get(&channel)
            .map_or(&[][..], Vec::as_slice);
        // Consecutive messages usually have the same route.
        let runs: Vec<(Route, usize)> = routes
            .chunk_by(Arc::ptr_eq)
            .map(|run| (run[0].with_current_placement(&self.node), run.len()))
            .collect();
        if let Some(version) = runs
            .iter()
            .find_map(|(route, _)| self.pending_switch(route))
        {
            return self.pause(channel, publishes, Some(settlements), version);
        }
        self.transactions.forget(channel);
        let routes = runs
            .iter()
            .flat_map(|(route, count)| std::iter::repeat_n(route, *count));
        for (number, (publish, route)) in publishes.iter().zip(routes).enumerate() {
            self.context
                .tally
                .received(channel, publish.body.size, false);
            let ticket = ConfirmTicket {
                number: number as u64,
                tx: true,
            };
            self.send(channel, publish, route, Some(ticket));
        }
        // The commit must not wait for the broker sets of earlier acknowledgements.
        self.context.pushed.forget_deferred();
        self.settle(settlements);
        // A no-op command serves as a barrier: its reply arrives once all earlier commands are applied.
        let barrier = Command::Inspect {
            queue: QueueId(0),
            touch: false,
        };
        let sets = self.context.pushed.sets();
        let answers: Vec<_> = sets
            .filter_map(|set| self.node.cluster.set(set))
            .map(|handle| handle.send_request(&barrier))
            .collect();
        let (abort, aborted) = oneshot::channel();
        self.transactions.commits.insert(channel, abort);
        self.wait_for(async move {
            let applied = async {
                for answer in answers {
                    answer.reply().await.ok()?;
                }
                Some(())
            };
            tokio::select! {
                applied = applied => applied?,
                Ok(()) = aborted => {}
            }
            Some(Posted::Committed(channel))
        });
    }

    pub(super) fn finish_commit(&mut self, channel: ChannelId) {
        let answer = if self.transactions.refused.remove(&channel) {
            let text = "partial tx completion";
            ChannelAnswer::Failed(BrokerError::new(ErrorCode::PreconditionFailed, text))
        } else {
            ChannelAnswer::Done
        };
        self.frontend.answer_channel(channel, answer);
    }
}
