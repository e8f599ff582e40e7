//! Transactions. The front end buffers their publishes and settlements, and the core keeps the routes until the commit.
//!
//! | Step of a commit | Module |
//! | --- | --- |
//! | 1. Choose the deciding broker set, and check the parts in the others | [`plan`] |
//! | 2. Prepare the acknowledgements in the other sets | [`decision`] |
//! | 3. Stage the publishes in the deciding set, and commit them with its settlements | [`decision`] |
//! | 4. Send the remaining settlements, and wait until the other publishes are stored | [`commit`] |
//!
//! Below feature level 9, the second step is left out.

mod commit;
mod decision;
mod plan;

use std::sync::Arc;

use tokio::sync::oneshot;

use leveret_base::{BrokerError, ChannelId, ErrorCode, HashMap};
use leveret_client::{ChannelAnswer, PublishRequest};
use leveret_control::LeaseStatus;

use crate::connection::publisher::PublishWait;
use crate::publish::message::MessageRef;
use crate::publish::routes::Route;
use crate::work::{ClientIo, CommitProgress, Posted};
use commit::CommitStage;

/// The routes of a transaction at the current placement, each with the number of consecutive publishes that take it.
type PlacedRoutes = Vec<(Route, usize)>;

/// The open transactions of a connection's channels.
#[derive(Default)]
pub(super) struct Transactions {
    /// The routes of the publishes in each channel's transaction, in publish order.
    routes: HashMap<ChannelId, Vec<Arc<Route>>>,
    commits: HashMap<ChannelId, PendingCommit>,
    last_number: u64,
}

/// A commit that has not been answered.
struct PendingCommit {
    /// Identifies its current step, so that the late result of another does not count.
    number: u64,
    stage: CommitStage,
    /// Dropping this ends the step's wait.
    _waiting: oneshot::Sender<!>,
}

impl Transactions {
    /// Checks whether a transactional publish would be accepted, and remembers its route. Returns `false` if it needs a better lease.
    ///
    /// # Errors
    /// The error that closes the channel.
    pub fn check(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        publish: &PublishRequest,
        lease: LeaseStatus,
    ) -> Result<bool, BrokerError> {
        let Some(route) = io.context.route_under(lease, &MessageRef::from(publish))? else {
            return Ok(false);
        };
        if let Some(index) = publish.confirm {
            let routes = self.routes.entry(channel).or_default();
            // A transaction that was rolled back may have left some.
            routes.truncate(usize::try_from(index).unwrap_or(usize::MAX));
            routes.push(route);
        }
        io.frontend.answer_channel(channel, ChannelAnswer::Done);
        Ok(true)
    }

    /// Routes the publishes that have not been checked, and returns the routes of all, or the reason why they must wait.
    ///
    /// # Errors
    /// An unchecked publish is not allowed, or is mandatory and has no queue.
    pub fn place(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        publishes: &[PublishRequest],
        lease: LeaseStatus,
    ) -> Result<Result<PlacedRoutes, PublishWait>, BrokerError> {
        let routes = self.routes.entry(channel).or_default();
        routes.truncate(publishes.len());
        for publish in &publishes[routes.len()..] {
            let message = MessageRef::from(publish);
            let Some(route) = io.context.route_under(lease, &message)? else {
                return Ok(Err(PublishWait::Lease));
            };
            if publish.mandatory && route.unroutable && !message.is_reply() {
                return Err(BrokerError::new(
                    ErrorCode::NotFound,
                    "the queue of a message does not exist",
                ));
            }
            routes.push(route);
        }
        // Consecutive messages usually have the same route.
        let runs = routes.chunk_by(Arc::ptr_eq);
        let placed: PlacedRoutes = runs
            .map(|run| (run[0].with_current_placement(&io.node), run.len()))
            .collect();
        let wait = placed
            .iter()
            .find_map(|(route, _)| PublishWait::of(&io.node, route));
        Ok(wait.map_or(Ok(placed), Err))
    }

    /// Runs one step of a channel's commit.
    fn run_step(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        stage: CommitStage,
        step: impl Future<Output = CommitProgress> + Send + 'static,
    ) {
        io.tasks.wait_for(self.begin_step(channel, stage, step));
    }

    /// Returns the work of a step, which ends early if the channel closes.
    fn begin_step<F: Future<Output = CommitProgress> + Send + 'static>(
        &mut self,
        channel: ChannelId,
        stage: CommitStage,
        step: F,
    ) -> impl Future<Output = Option<Posted>> + Send + use<F> {
        self.last_number += 1;
        let (number, (waiting, ended)) = (self.last_number, oneshot::channel());
        self.commits.insert(
            channel,
            PendingCommit {
                number,
                stage,
                _waiting: waiting,
            },
        );
        async move {
            tokio::select! {
                biased;
                _ = ended => None,
                progress = step => Some(Posted::Commit(channel, number, progress)),
            }
        }
    }

    /// Forgets a channel's transaction. If its commit has been decided, the forwarder completes it.
    pub fn forget(&mut self, channel: ChannelId) {
        self.routes.remove(&channel);
        self.commits.remove(&channel);
    }

    pub fn forget_all(&mut self) {
        self.routes.clear();
        self.commits.clear();
    }
}
