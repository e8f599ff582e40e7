//! Access keys, with which programs sign requests instead of sending a password.
//!
//! Verifying a signature needs the secret itself, so it cannot be stored as a hash. Each record belongs to one user in one vhost, and holds
//! the secret as sealed by the sender of the command. A key is deleted with its user or its vhost, and its ID never passes to another user.
//! A user has at most [`KEYS_PER_USER_MAX`] keys.
//!
//! Secrets are sealed and opened in `leveret_cluster`.

use std::collections::BTreeMap;

use bytes::BufMut;

use super::command::{CodecError, TopologyReply};
use super::{Topology, no_vhost, precondition};
use leveret_base::coding::{Reader, Writer};
use leveret_base::limits::KEYS_PER_USER_MAX;
use leveret_base::{BrokerError, ErrorCode, Millis};

/// An access key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessKey {
    /// Its id, which requests name.
    pub id: String,
    /// The user whose permissions it has.
    pub user: String,
    /// The vhost in which it is valid.
    pub vhost: String,
    /// Its secret, sealed.
    pub sealed: Vec<u8>,
    /// When it was created or last imported.
    pub created: Millis,
    /// A free-form description.
    pub note: String,
}

/// A change to the access keys, from [`ClusterLevel::FOURTH`](leveret_base::ClusterLevel::FOURTH) on. The reply is `Done` or `Failed`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyCommand {
    /// Creates a key, or replaces one of the same user. Fails with 404 for an unknown user, 530 for an unknown vhost, and 406 if the ID
    /// belongs to another user or the user has reached the key limit.
    Put {
        id: String,
        user: String,
        vhost: String,
        sealed: Vec<u8>,
        note: String,
    },
    /// Replaces the sealed secret with a newly sealed copy, if it still equals `from`.
    Reseal {
        id: String,
        from: Vec<u8>,
        to: Vec<u8>,
    },
    /// Succeeds even if the key does not exist.
    Delete { id: String },
}

impl Topology {
    pub(super) fn change_keys(
        &mut self,
        now: Millis,
        command: KeyCommand,
    ) -> Result<TopologyReply, BrokerError> {
        match command {
            KeyCommand::Put {
                id,
                user,
                vhost,
                sealed,
                note,
            } => {
                self.check_key(&id, &user, &vhost)?;
                let key = AccessKey {
                    id: id.clone(),
                    user,
                    vhost,
                    sealed,
                    created: now,
                    note,
                };
                self.keys.insert(id, key);
            }
            KeyCommand::Reseal { id, from, to } => {
                if let Some(key) = self.keys.get_mut(&id).filter(|key| key.sealed == from) {
                    key.sealed = to;
                }
            }
            KeyCommand::Delete { id } => drop(self.keys.remove(&id)),
        }
        self.bump_version();
        Ok(TopologyReply::Done)
    }

    fn check_key(&self, id: &str, user: &str, vhost: &str) -> Result<(), BrokerError> {
        if !self.users.contains_key(user) {
            let text = format!("no such user: '{user}'");
            return Err(BrokerError::new(ErrorCode::NotFound, text));
        }
        if !self.vhosts.contains_key(vhost) {
            return Err(no_vhost(vhost));
        }
        match self.keys.get(id) {
            Some(known) if known.user == user => return Ok(()),
            Some(_) => {
                let text = format!("access key '{id}' belongs to another user");
                return Err(precondition(text));
            }
            None => {}
        }
        let own = self.keys.values().filter(|key| key.user == user).count();
        match own < KEYS_PER_USER_MAX {
            true => Ok(()),
            false => Err(precondition(format!(
                "user '{user}' has {own} access keys, which is the maximum"
            ))),
        }
    }

    /// An access key by its id.
    #[must_use]
    pub fn key(&self, id: &str) -> Option<&AccessKey> {
        self.keys.get(id)
    }

    /// Access keys, by id.
    pub fn keys(&self) -> impl Iterator<Item = &AccessKey> {
        self.keys.values()
    }
}

impl KeyCommand {
    pub(super) fn encode(&self, out: &mut impl BufMut) {
        match self {
            Self::Put {
                id,
                user,
                vhost,
                sealed,
                note,
            } => {
                out.put_u8(1);
                for text in [id, user, vhost, note] {
                    out.put_blob(text.as_bytes());
                }
                out.put_blob(sealed);
            }
            Self::Reseal { id, from, to } => {
                out.put_u8(2);
                for bytes in [id.as_bytes(), from, to] {
                    out.put_blob(bytes);
                }
            }
            Self::Delete { id } => {
                out.put_u8(3);
                out.put_blob(id.as_bytes());
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match reader.u8()? {
            1 => Self::Put {
                id: reader.text()?,
                user: reader.text()?,
                vhost: reader.text()?,
                note: reader.text()?,
                sealed: reader.blob()?.to_vec(),
            },
            2 => Self::Reseal {
                id: reader.text()?,
                from: reader.blob()?.to_vec(),
                to: reader.blob()?.to_vec(),
            },
            3 => Self::Delete { id: reader.text()? },
            other => return Err(CodecError::UnknownTag(other)),
        })
    }
}

/// All keys, for a snapshot.
pub(super) fn put_keys(out: &mut Vec<u8>, keys: &BTreeMap<String, AccessKey>) {
    out.put_varint(keys.len() as u64);
    for key in keys.values() {
        for text in [&key.id, &key.user, &key.vhost, &key.note] {
            out.put_blob(text.as_bytes());
        }
        out.put_blob(&key.sealed);
        out.put_varint(key.created.0);
    }
}

pub(super) fn get_keys(reader: &mut Reader<'_>) -> Result<BTreeMap<String, AccessKey>, CodecError> {
    let mut keys = BTreeMap::new();
    for _ in 0..reader.varint()? {
        let (id, user) = (reader.text()?, reader.text()?);
        let (vhost, note) = (reader.text()?, reader.text()?);
        let key = AccessKey {
            id: id.clone(),
            user,
            vhost,
            sealed: reader.blob()?.to_vec(),
            created: Millis(reader.varint()?),
            note,
        };
        keys.insert(id, key);
    }
    Ok(keys)
}
