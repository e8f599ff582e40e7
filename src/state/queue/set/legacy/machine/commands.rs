//! The effect of a command at a feature level that does not have it yet, or that lacks some of its options.

use std::ops::ControlFlow;

use crate::set::machine::SetMachine;
use crate::set::model::LateReason;
use crate::set::model::{
    Command, ConsumerConfig, Effect, Effects, KeyMode, PartChange, PauseState, QueueConfig, Reply,
    Source,
};
use leveret_base::{ClusterLevel, ConsumerId, QueueId};

impl SetMachine {
    /// Rewrites a command to one that the state machine's level has, or breaks after it has produced the command's whole effect.
    #[inline]
    pub(crate) fn adapt_to_level(
        &mut self,
        source: Source,
        command: &mut Command,
        effects: &mut Effects,
    ) -> ControlFlow<()> {
        if self.level() >= ClusterLevel::NINTH {
            return ControlFlow::Continue(());
        }
        if let Some(level) = implied_level(command) {
            // The sender knows that all nodes support that level, and this set may not have been told yet.
            self.enable_level(level);
        }
        if self.level() >= ClusterLevel::EIGHTH {
            return ControlFlow::Continue(());
        }
        remove_later_options(command, self.level());
        self.answer_later_command(source, command)
            .map_break(|effect| effects.extend(effect))
    }

    pub(crate) fn supports_transfers(&self) -> bool {
        self.level() >= ClusterLevel::SEVENTH
    }

    /// Breaks with the command's only effect, if it has one, when the level is too low for the command.
    fn answer_later_command(
        &self,
        source: Source,
        command: &Command,
    ) -> ControlFlow<Option<Effect>> {
        let is_below = |level| self.level() < level;
        let reply = match command {
            Command::Subscribe {
                consumer,
                queue,
                config,
            } if is_below(ClusterLevel::THIRD) && self.needs_level_3(*consumer, *queue, config) => {
                // As an ordinary consumer, it would remove messages that it should only read.
                Reply::Late(LateReason::LevelTooLow)
            }
            Command::Receive { .. } | Command::Pick { .. } if is_below(ClusterLevel::FOURTH) => {
                Reply::Late(LateReason::LevelTooLow)
            }
            Command::ReadAhead { .. } | Command::Recall { .. } if is_below(ClusterLevel::FIFTH) => {
                return ControlFlow::Break(None);
            }
            Command::Annotate { .. } | Command::Claim { .. } if is_below(ClusterLevel::SIXTH) => {
                return ControlFlow::Break(None);
            }
            Command::OpenPool { pool, .. } if is_below(ClusterLevel::SIXTH) => {
                return ControlFlow::Break(Some(Effect::Cancelled(*pool)));
            }
            Command::SetCredit { .. } if is_below(ClusterLevel::SIXTH) => Reply::NoQueue,
            Command::Transfer(..)
            | Command::PurgeWaiting { .. }
            | Command::ChangePart {
                change:
                    PartChange::CountOthers { .. }
                    | PartChange::HoldNew
                    | PartChange::ReleaseUpTo { .. }
                    | PartChange::AwaitGroups(_)
                    | PartChange::Abandon
                    | PartChange::ExportKeys(_)
                    | PartChange::ImportKeys { .. }
                    | PartChange::Survey { .. },
                ..
            } if is_below(ClusterLevel::SEVENTH) => Reply::Late(LateReason::LevelTooLow),
            Command::Mqtt(..) if is_below(ClusterLevel::SEVENTH) => Reply::NoQueue,
            Command::TrackStream { .. } if is_below(ClusterLevel::SIXTH) => {
                Reply::Late(LateReason::LevelTooLow)
            }
            Command::ChangePart { queue, .. }
                if is_below(ClusterLevel::SIXTH) && self.has_queue(*queue) =>
            {
                Reply::Late(LateReason::LevelTooLow)
            }
            Command::RequireEpoch { .. }
            | Command::ShareIndexBudget { .. }
            | Command::Expire { .. }
                if is_below(ClusterLevel::SEVENTH) =>
            {
                Reply::Done
            }
            Command::Detach { .. }
            | Command::DelayRequeue { .. }
            | Command::NodeFailed { .. }
            | Command::DeadLetterAccepted { .. }
                if is_below(ClusterLevel::SEVENTH) =>
            {
                return ControlFlow::Break(None);
            }
            Command::AnnounceSend { consumer, .. }
                if is_below(ClusterLevel::SEVENTH)
                    && self.context.consumers.contains_key(consumer) =>
            {
                Reply::Done
            }
            _ => return ControlFlow::Continue(()),
        };
        ControlFlow::Break(Some(Effect::Reply(source, reply)))
    }

    /// Whether the subscription would create a read-only consumer, or one whose leases outlive it.
    fn needs_level_3(&self, consumer: ConsumerId, queue: QueueId, config: &ConsumerConfig) -> bool {
        let is_new = !self.context.consumers.contains_key(&consumer);
        self.queues.get(&queue).is_some_and(|queue| {
            is_new && (config.keep_leases || (config.read_only && queue.as_stream().is_none()))
        })
    }
}

/// `level` is below 8.
fn remove_later_options(command: &mut Command, level: ClusterLevel) {
    match command {
        Command::Subscribe { config, .. } => config.is_mover = false,
        Command::ChangeByKey(.., from) => *from = None,
        Command::Create { config, .. }
        | Command::Declare { config, .. }
        | Command::Configure { config, .. }
        | Command::ConfigureAt { config, .. } => {
            config.keys = config.keys.map(KeyMode::without_refusals);
        }
        _ => {}
    }
    if let Command::EnqueueDeduplicated(publish) = command
        && level < ClusterLevel::SEVENTH
    {
        let identity = &mut publish.1;
        identity
            .sequence
            .take_if(|_| identity.key.is_some() || level < ClusterLevel::SIXTH);
        identity.cached = None;
    }
    if let Command::Create { config, .. }
    | Command::Declare { config, .. }
    | Command::Configure { config, .. } = command
        && level < ClusterLevel::SEVENTH
    {
        (config.limits, config.keys) = Default::default();
    }
    if level >= ClusterLevel::SIXTH {
        return;
    }
    match command {
        Command::Create { config, .. }
        | Command::Declare { config, .. }
        | Command::Configure { config, .. } => {
            remove_later_settings(config, level);
        }
        Command::Enqueue(run) => run.fair = false,
        Command::EnqueueDeduplicated(publish) => {
            let (run, identity) = &mut **publish;
            run.fair = false;
            if let Some(key) = identity
                .key
                .as_mut()
                .filter(|_| level < ClusterLevel::FIFTH)
            {
                key.first = None;
            }
        }
        Command::PurgeAll { queue } => *command = Command::Purge { queue: *queue },
        _ => {}
    }
}

/// Removes the settings that a level below 6 lacks. The queue is configured again once their level is enabled.
fn remove_later_settings(config: &mut QueueConfig, level: ClusterLevel) {
    if level < ClusterLevel::SECOND {
        config.retain = None;
        config.deduplication = None;
    }
    if level < ClusterLevel::FOURTH {
        config.receive_limit = None;
    }
    if level < ClusterLevel::FIFTH {
        config.groups = false;
    }
    config.pause = PauseState::INITIAL;
    config.fair = false;
}

/// Returns the feature level that a configuration, or a command of the forwarder or of a transaction, needs.
fn implied_level(command: &Command) -> Option<ClusterLevel> {
    let needs_level_8 = match command {
        Command::Forward(_)
        | Command::FindUnfinished { .. }
        | Command::ForgetSources(_)
        | Command::Decide(_)
        | Command::Prepare(_)
        | Command::AskDecision(_)
        | Command::ChangePart {
            change: PartChange::ImportSources(_),
            ..
        } => return Some(ClusterLevel::NINTH),
        Command::Create { config, .. }
        | Command::Declare { config, .. }
        | Command::Configure { config, .. }
        | Command::ConfigureAt { config, .. } => {
            return config.backs_off.then_some(ClusterLevel::NINTH);
        }
        Command::Stage(_) | Command::Commit(_) => true,
        Command::EnqueueDeduplicated(publish) => publish.1.forwarding.is_some(),
        Command::ChangePart {
            change: PartChange::ImportForwarded(entries),
            ..
        } => entries.iter().any(|entry| !entry.gaps.is_empty()),
        _ => false,
    };
    needs_level_8.then_some(ClusterLevel::EIGHTH)
}
