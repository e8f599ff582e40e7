//! Applies commands, which are the only way to change the topology.
//!
//! Replicas that apply the same commands have the same topology. A command that fails changes nothing.

use super::access::Permissions;
use super::command::{InitialDefinitions, Removed, TopologyCommand, TopologyReply};
use super::{Topology, Vhost};
use crate::access::password::Hashing;
use crate::vhost::exchanges::check_alternate_type;
use crate::{DeclareExchange, QueueRecord, VhostSettings, precondition};
use leveret_base::{BrokerError, Feature, NodeId, QueueId, Timestamp};
use leveret_queue::Meta;

impl Topology {
    /// Applies one command. Only the time in `meta` is used, for creation and modification timestamps.
    pub fn apply(&mut self, meta: Meta, command: TopologyCommand) -> TopologyReply {
        self.now = meta.now;
        self.dispatch(meta.now, command)
            .unwrap_or_else(TopologyReply::Failed)
    }

    /// Checks that a command may be proposed at the cluster's feature level.
    ///
    /// # Errors
    /// 406 if a node may be unable to decode it, or would create a queue without its message groups, which cannot be enabled later.
    pub fn check_supported(&self, command: &TopologyCommand) -> Result<(), BrokerError> {
        if command.required_level() > self.level {
            let text = "this operation is unavailable until every node has been upgraded to a release that supports it";
            return Err(precondition(text.to_owned()));
        }
        match command {
            TopologyCommand::DeclareQueue(declare)
                if !self.has(Feature::MessageGroups)
                    && QueueRecord::requests_groups(&declare.arguments)
                    && self.queue(&declare.vhost, &declare.name).is_none() =>
            {
                Err(precondition(format!(
                    "queue '{}' cannot have x-message-groups yet: every node must first be upgraded to a release that supports them; \
                     try again then",
                    declare.name
                )))
            }
            _ => Ok(()),
        }
    }

    fn dispatch(
        &mut self,
        now: Timestamp,
        command: TopologyCommand,
    ) -> Result<TopologyReply, BrokerError> {
        match command {
            TopologyCommand::OpenNode {
                node,
                incarnation,
                first,
            } => Ok(self.open_node(node, incarnation, first)),
            TopologyCommand::DeclareExchange(declare) => self.declare_exchange(declare),
            TopologyCommand::DeleteExchange {
                vhost,
                name,
                if_unused,
            } => {
                let vhost = self.vhosts.require_mut(&vhost)?;
                let mut removed = Removed::default();
                let existed = vhost.delete_exchange(&name, if_unused, self.level, &mut removed)?;
                self.bump_version_if(existed);
                Ok(TopologyReply::Removed(removed))
            }
            TopologyCommand::Bind(bind) => {
                let vhost = self.vhosts.require_mut(&bind.vhost)?;
                let is_new = vhost.bind(bind, &self.queues)?;
                self.bump_version_if(is_new);
                Ok(TopologyReply::Done)
            }
            TopologyCommand::Unbind(bind) => {
                let vhost = self.vhosts.require_mut(&bind.vhost)?;
                let mut removed = Removed::default();
                let existed = vhost.unbind(&bind, &self.queues, &mut removed)?;
                self.bump_version_if(existed);
                Ok(TopologyReply::Removed(removed))
            }
            TopologyCommand::DeclareQueue(declare) => self.declare_queue(now, declare),
            TopologyCommand::DeleteQueue { id } | TopologyCommand::CompleteDeletion { id, .. } => {
                if let Some(queue) = self.queue_by_id(id) {
                    if matches!(&command, TopologyCommand::CompleteDeletion { sets, .. } if queue.continues_without(sets))
                    {
                        return Ok(TopologyReply::Queue {
                            record: Box::new(queue.clone()),
                            created: false,
                        });
                    }
                    self.check_queue_deletable(queue)?;
                }
                let mut removed = Removed::default();
                self.remove_queue(id, &mut removed);
                Ok(TopologyReply::Removed(removed))
            }
            TopologyCommand::ForgetDeletedQueues { set, queues } => {
                self.deleted.forget(set, &queues);
                Ok(TopologyReply::Done)
            }
            TopologyCommand::AddVhost {
                name,
                default_queue_type,
            } => {
                self.add_vhost(&name, default_queue_type);
                Ok(TopologyReply::Done)
            }
            TopologyCommand::DeleteVhost { name } => self.delete_vhost(&name),
            TopologyCommand::PutUser {
                name,
                password_hash,
                tags,
            } => {
                self.users.put_user(
                    name,
                    password_hash,
                    Hashing::Sha256,
                    tags,
                    &mut self.version,
                );
                self.version.bump();
                Ok(TopologyReply::Done)
            }
            TopologyCommand::DeleteUser { name } => {
                if self.users.delete_user(&name) {
                    self.version.bump_access();
                    self.version.bump();
                }
                Ok(TopologyReply::Done)
            }
            TopologyCommand::Settings(command) => self.change_settings(command),
            TopologyCommand::Keys(command) => {
                self.users
                    .change_keys(now, command, |vhost| self.vhosts.get(vhost).is_some())?;
                self.version.bump();
                Ok(TopologyReply::Done)
            }
            TopologyCommand::UpdateQueue(command) => {
                self.queues.update(&mut self.version, now, command)
            }
            TopologyCommand::PauseQueue(command) => {
                Ok(self.queues.pause(&mut self.version, command))
            }
            TopologyCommand::Transfer(change) => self.change_transfer(change),
            TopologyCommand::Scheduling(command) => {
                Ok(self
                    .scheduling
                    .change(&mut self.version, &self.members, &self.queues, command))
            }
            TopologyCommand::Mqtt(command) => self.change_mqtt(command),
            TopologyCommand::SetAccount { vhost, account } => {
                let has_changed = self.vhosts.set_account(&vhost, account)?;
                self.bump_version_if(has_changed);
                Ok(TopologyReply::Done)
            }
            TopologyCommand::SetPermissions {
                user,
                vhost,
                configure,
                write,
                read,
            } => self.set_permissions(&user, vhost, Permissions::new(configure, write, read)),
            TopologyCommand::Members(command) => {
                let before = self.level;
                let reply = self.change_members(command);
                self.members.update_layout();
                self.finish_level_change(before);
                reply
            }
            TopologyCommand::ClearPermissions { user, vhost } => {
                let user = self.users.user_mut(&user);
                if user.is_ok_and(|user| user.permissions.remove(&vhost).is_some()) {
                    self.version.bump_access();
                    self.version.bump();
                }
                Ok(TopologyReply::Done)
            }
        }
    }

    fn open_node(
        &mut self,
        node: NodeId,
        incarnation: u64,
        first: Option<InitialDefinitions>,
    ) -> TopologyReply {
        if self.has(Feature::DepartedNodesStayOut) && self.members.has_left(node) {
            return TopologyReply::Removed(Removed::default());
        }
        if let Some(seed) =
            first.filter(|_| self.vhosts.all().len() == 0 && self.users.users().len() == 0)
        {
            self.seed(seed);
        }
        if !self.members.open_node(node, incarnation) {
            return TopologyReply::Removed(Removed::default());
        }
        let removed = self.close_node(node, incarnation - 1);
        self.version.bump();
        TopologyReply::Removed(removed)
    }

    fn seed(&mut self, seed: InitialDefinitions) {
        self.add_vhost(&seed.vhost, seed.default_queue_type);
        let name = seed.user;
        self.users.put_user(
            name.clone(),
            seed.password_hash,
            Hashing::Sha256,
            seed.tags,
            &mut self.version,
        );
        let [configure, write, read] = seed.permissions;
        if let Ok(user) = self.users.user_mut(&name) {
            let permissions = Permissions::new(configure, write, read);
            user.permissions.insert(seed.vhost, permissions);
        }
        self.version.bump();
    }

    pub(super) fn add_vhost(&mut self, name: &str, default_queue_type: String) {
        if let Some(vhost) = self.vhosts.get_mut(name) {
            vhost.settings_mut().default_queue_type = default_queue_type;
        } else {
            let settings = VhostSettings {
                default_queue_type,
                created_version: self.version.all(),
                ..VhostSettings::default()
            };
            self.vhosts.insert(Vhost::new(name, settings));
            self.assign_missing_accounts();
        }
        self.version.bump();
    }

    fn delete_vhost(&mut self, name: &str) -> Result<TopologyReply, BrokerError> {
        let vhost_name = self.vhosts.require(name)?.name().clone();
        let mut removed = Removed::default();
        let queues = self.queues.all().filter(|queue| queue.vhost == vhost_name);
        let queues: Vec<QueueId> = queues.map(|queue| queue.id).collect();
        for id in queues {
            self.remove_queue(id, &mut removed);
        }
        self.deleted.remove_where(|queue| queue.vhost == vhost_name);
        self.vhosts.remove(name, &mut removed);
        self.users.forget_vhost(name);
        self.parameters.forget_vhost(name);
        self.mqtt.remove_vhost(name);
        self.version.bump_access();
        self.version.bump();
        Ok(TopologyReply::Removed(removed))
    }

    fn set_permissions(
        &mut self,
        user: &str,
        vhost: String,
        permissions: Permissions,
    ) -> Result<TopologyReply, BrokerError> {
        self.vhosts.require(&vhost)?;
        let user = self.users.user_mut(user)?;
        if user.permissions.insert(vhost, permissions).is_some() {
            self.version.bump_access();
        }
        self.version.bump();
        Ok(TopologyReply::Done)
    }

    fn bump_version_if(&mut self, has_changed: bool) {
        if has_changed {
            self.version.bump();
        }
    }

    fn declare_exchange(&mut self, declare: DeclareExchange) -> Result<TopologyReply, BrokerError> {
        if self
            .vhosts
            .require(&declare.vhost)?
            .has_equivalent_exchange(&declare, self.level)?
        {
            return Ok(TopologyReply::Done);
        }
        check_alternate_type(&declare)?;
        if let Some(user) = crate::legacy::declaring_user(&declare.user) {
            self.access(&user).check_alternate_permissions(&declare)?;
        }
        self.vhosts
            .require_mut(&declare.vhost)?
            .add_exchange(declare, self.level, || self.queues.allocate_id().0)?;
        self.version.bump();
        Ok(TopologyReply::Done)
    }

    /// Restarts the timers of the MQTT sessions without an owner. It is called for a [`resumption`](leveret_queue::batch::resumption).
    pub fn resume(&mut self, now: Timestamp) {
        if self.has(Feature::ExpiryIgnoresOutages) {
            self.mqtt.legacy.resume(now);
        }
    }

    pub(super) fn assign_missing_accounts(&mut self) {
        if self.has(Feature::Accounts) {
            self.vhosts.assign_missing_accounts();
        }
    }

    /// Matches every policy against every queue and exchange of its vhost.
    pub(super) fn match_all_policies(&mut self) {
        for vhost in self
            .vhosts
            .all_mut()
            .filter(|vhost| !vhost.policies().is_empty())
        {
            vhost.match_policies(None, self.level, &mut self.queues);
            self.version.bump_policies();
        }
    }
}
