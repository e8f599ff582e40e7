//! Applies commands, which are the only way to change the topology.
//!
//! Replicas that apply the same commands have the same topology. A command that fails changes nothing.

use super::access::Permissions;
use super::command::{InitialDefinitions, Removed, TopologyCommand, TopologyReply};
use super::{Topology, Vhost, no_vhost};
use crate::access::password::Hashing;
use crate::command::settings::VhostSettings;
use crate::legacy::TopologyRule;
use leveret_base::{BrokerError, Millis, NodeId, QueueId};
use leveret_queue::Meta;

impl Topology {
    /// Applies one command. Only the time in `meta` is used, for creation and modification timestamps.
    pub fn apply(&mut self, meta: Meta, command: TopologyCommand) -> TopologyReply {
        self.mqtt.now = meta.now;
        self.dispatch(meta.now, command)
            .unwrap_or_else(TopologyReply::Failed)
    }

    fn dispatch(
        &mut self,
        now: Millis,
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
            } => self.delete_exchange(&vhost, &name, if_unused),
            TopologyCommand::Bind(bind) => self.bind(bind),
            TopologyCommand::Unbind(bind) => self.unbind(&bind),
            TopologyCommand::DeclareQueue(declare) => self.declare_queue(now, declare),
            TopologyCommand::DeleteQueue { id } => {
                if let Some(queue) = self.queue_by_id(id) {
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
                self.users
                    .put_user(name, password_hash, Hashing::Sha256, tags, self.version.0);
                self.bump_version();
                Ok(TopologyReply::Done)
            }
            TopologyCommand::DeleteUser { name } => {
                if self.users.delete_user(&name) {
                    self.access_version = self.access_version.wrapping_add(1);
                    self.bump_version();
                }
                Ok(TopologyReply::Done)
            }
            TopologyCommand::Settings(command) => self.change_settings(command),
            TopologyCommand::Keys(command) => {
                self.users
                    .change_keys(now, command, |vhost| self.vhosts.contains_key(vhost))?;
                self.bump_version();
                Ok(TopologyReply::Done)
            }
            TopologyCommand::UpdateQueue(command) => self.update_queue(now, command),
            TopologyCommand::PauseQueue(command) => Ok(self.pause_queue(command)),
            TopologyCommand::Scheduling(command) => Ok(self.change_scheduling(command)),
            TopologyCommand::Mqtt(command) => self.change_mqtt(command),
            TopologyCommand::SetAccount { vhost, account } => self.set_account(vhost, account),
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
                    self.bump_version();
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
        if self.follows(TopologyRule::DepartedNodesStayOut) && self.members.has_left(node) {
            return TopologyReply::Removed(Removed::default());
        }
        if let Some(seed) =
            first.filter(|_| self.vhosts.is_empty() && self.users.users().len() == 0)
        {
            self.seed(seed);
        }
        if !self.members.open_node(node, incarnation) {
            return TopologyReply::Removed(Removed::default());
        }
        let removed = self.close_node(node, incarnation - 1);
        self.bump_version();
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
            self.version.0,
        );
        let [configure, write, read] = seed.permissions;
        if let Ok(user) = self.users.user_mut(&name) {
            let permissions = Permissions::new(configure, write, read);
            user.permissions.insert(seed.vhost, permissions);
        }
        self.bump_version();
    }

    pub(super) fn add_vhost(&mut self, name: &str, default_queue_type: String) {
        if let Some(vhost) = self.vhosts.get_mut(name) {
            vhost.settings.default_queue_type = default_queue_type;
        } else {
            let settings = VhostSettings {
                default_queue_type,
                created_version: self.version.0,
                ..VhostSettings::default()
            };
            let vhost = Vhost::new(name, settings);
            self.vhosts.insert(name.to_owned(), vhost);
            self.assign_missing_accounts();
        }
        self.bump_version();
    }

    fn delete_vhost(&mut self, name: &str) -> Result<TopologyReply, BrokerError> {
        let vhost = self.vhosts.get(name).ok_or_else(|| no_vhost(name))?;
        let vhost_name = vhost.name.clone();
        let mut removed = Removed::default();
        let queues = self
            .queues
            .values()
            .filter(|queue| queue.vhost == vhost_name);
        let queues: Vec<QueueId> = queues.map(|queue| queue.id).collect();
        for id in queues {
            self.remove_queue(id, &mut removed);
        }
        self.deleted.remove_where(|queue| queue.vhost == vhost_name);
        if let Some(mut vhost) = self.vhosts.remove(name) {
            for exchange in vhost.exchanges.names_where(|_| true) {
                vhost.exchanges.remove(&exchange, &mut removed.exchanges);
            }
        }
        self.users.forget_vhost(name);
        self.parameters.forget_vhost(name);
        self.mqtt.remove_vhost(name);
        self.release_account(name);
        self.access_version = self.access_version.wrapping_add(1);
        self.bump_version();
        Ok(TopologyReply::Removed(removed))
    }

    fn set_permissions(
        &mut self,
        user: &str,
        vhost: String,
        permissions: Permissions,
    ) -> Result<TopologyReply, BrokerError> {
        if !self.vhosts.contains_key(&vhost) {
            return Err(no_vhost(&vhost));
        }
        let user = self.users.user_mut(user)?;
        user.permissions.insert(vhost, permissions);
        self.bump_version();
        Ok(TopologyReply::Done)
    }
}
