//! Access keys, with which programs sign requests instead of sending a password.
//!
//! Verifying a signature needs the secret itself, so it cannot be stored as a hash. Each record belongs to one user in one vhost, and holds
//! the secret as sealed by the sender of the command. A key is deleted with its user or its vhost, and its ID never passes to another user.
//! A user has at most [`leveret_base::limits::KEYS_PER_USER_MAX`] keys.
//!
//! Secrets are sealed and opened in `leveret_control`.

use leveret_base::Timestamp;
use leveret_base::coding::Raw;
use leveret_base::{fields, variants};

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
    pub created: Timestamp,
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

variants!(KeyCommand {
    1 => Put { id, user, vhost, note, sealed as Raw },
    2 => Reseal { id, from as Raw, to as Raw },
    3 => Delete { id },
});
fields!(AccessKey { id, user, vhost, note, sealed as Raw, created });
