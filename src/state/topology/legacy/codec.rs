//! The encodings that no node writes any more.

use crate::access::User;
use crate::{InitialDefinitions, TopologyCommand};
use leveret_base::coding::{CodecError, Format, Maybe, Reader, Stored};
use leveret_base::fields;

/// The tag of an `OpenNode` whose definitions have no permissions and no default queue type.
pub(crate) const OPEN_NODE_WITHOUT_PERMISSIONS: u8 = 1;

struct WithoutPermissions;

fields!(WithoutPermissions for InitialDefinitions { user, password_hash, tags, vhost } + {
    permissions = [".*"; 3].map(str::to_owned),
    default_queue_type,
});

/// Decodes a command that has the tag [`OPEN_NODE_WITHOUT_PERMISSIONS`].
pub(crate) fn get_open_node(reader: &mut Reader<'_>) -> Result<TopologyCommand, CodecError> {
    let (_, node, incarnation): (u8, _, _) = Stored::get(reader)?;
    let first = Maybe::<WithoutPermissions>::get(reader)?;
    Ok(TopologyCommand::OpenNode {
        node,
        incarnation,
        first,
    })
}

/// A user in a snapshot of version 2.
pub(crate) struct WithoutSettings;

fields!(WithoutSettings for User { name, password_hash, tags, permissions }
    + { hashing, topic_permissions, max_connections, max_channels, created_version });
