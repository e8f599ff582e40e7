//! Access keys, with which programs sign requests instead of sending a password.
//!
//! Verifying a signature needs the secret itself, so it cannot be stored as a hash. Each record belongs to one user in one vhost, and holds
//! the secret as sealed by the sender of the command. A key is deleted with its user or its vhost, and its ID never passes to another user.
//! A user has at most [`leveret_base::limits::KEYS_PER_USER_MAX`] keys.
//!
//! Secrets are sealed and opened in `leveret_cluster`.

use std::collections::BTreeMap;

use bytes::BufMut;

use crate::command::CodecError;
use leveret_base::Millis;
use leveret_base::coding::{Reader, Writer};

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

impl KeyCommand {
    pub(crate) fn encode(&self, out: &mut impl BufMut) {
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

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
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
pub(crate) fn put_keys(out: &mut Vec<u8>, keys: &BTreeMap<String, AccessKey>) {
    out.put_varint(keys.len() as u64);
    for key in keys.values() {
        for text in [&key.id, &key.user, &key.vhost, &key.note] {
            out.put_blob(text.as_bytes());
        }
        out.put_blob(&key.sealed);
        out.put_varint(key.created.0);
    }
}

pub(crate) fn get_keys(reader: &mut Reader<'_>) -> Result<BTreeMap<String, AccessKey>, CodecError> {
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
