//! The encoding of topology commands in the log.
//!
//! Every replica must decode the same command, even one written by an older release. A command is a version byte, a tag byte, and its
//! fields in order.

use super::settings::{LimitKind, SettingsCommand};
use super::{
    Bind, DeclareExchange, DeclareQueue, Destination, InitialDefinitions, TopologyCommand,
};
use crate::MembersCommand;
use crate::legacy::codec as legacy;
use crate::pattern::Pattern;
use crate::table::{Table, TableValue};
use leveret_base::ClusterLevel;
use leveret_base::coding::{Bits, CodecError, Fixed, List, Maybe, Reader, Stored};
use leveret_base::{fields, stored_as, variants};

/// First byte of every encoded command.
const VERSION: u8 = 1;

variants!(TopologyCommand {
    2 => DeclareExchange(declare),
    3 => DeleteExchange { vhost, name, if_unused },
    4 => Bind(bind),
    5 => Unbind(bind),
    6 => DeclareQueue(declare),
    7 => DeleteQueue { id },
    8 => AddVhost { name, default_queue_type },
    9 => DeleteVhost { name },
    10 => PutUser { name, password_hash, tags },
    11 => DeleteUser { name },
    12 => SetPermissions { user, vhost, configure, write, read },
    13 => ClearPermissions { user, vhost },
    14 => Members(command),
    15 => Settings(command),
    16 => OpenNode { node, incarnation, first },
    17 => Keys(command),
    18 => UpdateQueue(command),
    19 => SetAccount { vhost, account },
    20 => PauseQueue(command),
    80 => Scheduling(command),
    81 => Mqtt(command),
    82 => ForgetDeletedQueues { set as Fixed, queues },
    83 => CompleteDeletion { id, sets as List<Fixed> },
    84 => Transfer(change),
});
fields!(InitialDefinitions {
    user,
    password_hash,
    tags,
    vhost,
    permissions,
    default_queue_type
});
fields!(DeclareExchange { vhost, name, kind, durable + auto_delete + internal as Bits, arguments as Table, user, node, incarnation });
fields!(DeclareQueue {
    vhost,
    name,
    server_named + durable + exclusive + auto_delete + relaxed + is_client_local as Bits,
    arguments as Table,
    session,
    node,
    incarnation,
    sets as List<Fixed>,
    user,
});
fields!(Bind { vhost, source, destination, routing_key, arguments as Table, session });
variants!(Destination { 0 => Queue(name), 1 => Exchange(name) });
variants!(SettingsCommand {
    1 => PutUser { name, password_hash, hashing, tags },
    2 => SetTopicPermissions { user, vhost, exchange, write, read },
    3 => ClearTopicPermissions { user, vhost, exchange },
    4 => SetUserLimit { user, limit, value as Maybe<Fixed> },
    5 => PutVhost { name, description, tags, default_queue_type, tracing, protected },
    6 => SetVhostLimit { vhost, limit, value as Maybe<Fixed> },
    7 => PutPolicy { scope, policy },
    8 => DeletePolicy { scope, vhost, name },
    9 => PutParameter { component, vhost, name, value as TableValue },
    10 => DeleteParameter { component, vhost, name },
    11 => PutGlobal { name, value as TableValue },
    12 => DeleteGlobal { name },
});
variants!(LimitKind { 0 => Connections, 1 => Queues, 2 => Channels });

impl TopologyCommand {
    /// Appends the version and the command.
    pub fn encode(&self, out: &mut impl bytes::BufMut) {
        out.put_u8(VERSION);
        out.put_slice(&self.to_bytes());
    }

    /// Decodes one command, leaving the bytes after it unread.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are not a command.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let version = reader.u8()?;
        if version != VERSION {
            return Err(CodecError::UnknownVersion(version));
        }
        match reader.rest() {
            [legacy::OPEN_NODE_WITHOUT_PERMISSIONS, ..] => legacy::get_open_node(reader),
            _ => Self::get(reader),
        }
    }

    /// The feature level from which the command may be sent. Nodes of earlier releases cannot decode it.
    #[must_use]
    pub fn required_level(&self) -> ClusterLevel {
        match self {
            Self::Keys(_) | Self::UpdateQueue(_) | Self::SetAccount { .. } => ClusterLevel::FOURTH,
            Self::Members(MembersCommand::SetProfile { .. }) => ClusterLevel::SIXTH,
            Self::PauseQueue(_) | Self::Scheduling(_) | Self::Mqtt(_) => ClusterLevel::SIXTH,
            Self::DeclareExchange(declare) if declare.name == crate::EVENT_EXCHANGE => {
                ClusterLevel::SIXTH
            }
            Self::ForgetDeletedQueues { .. }
            | Self::CompleteDeletion { .. }
            | Self::Transfer(_) => ClusterLevel::SEVENTH,
            Self::Members(MembersCommand::PutSet(set))
                if set.rank > 0 || set.home_zone.is_some() =>
            {
                ClusterLevel::EIGHTH
            }
            Self::Members(MembersCommand::SetZoneSettings { .. }) => ClusterLevel::EIGHTH,
            Self::DeclareQueue(declare) if declare.is_client_local => ClusterLevel::EIGHTH,
            _ => ClusterLevel::FIRST,
        }
    }
}

stored_as!(
    Pattern as String,
    |pattern| pattern.source().to_owned(),
    Self::new
);
