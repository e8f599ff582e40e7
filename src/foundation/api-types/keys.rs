//! The responses of `/api/leveret/keys`.

use serde::{Deserialize, Serialize};

/// An access key, without its secret.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct AccessKeyRow {
    /// The access key ID.
    pub id: String,
    /// The user whose permissions the key has.
    pub user: String,
    /// The virtual host that it gives access to.
    pub vhost: String,
    /// Its creation time, in milliseconds since the Unix epoch.
    pub created_at: u64,
    /// Its description.
    pub note: String,
}

/// The response that creates an access key. No other response contains the secret.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct CreatedAccessKey {
    /// The new key.
    #[serde(flatten)]
    pub key: AccessKeyRow,
    /// Its secret.
    pub secret: String,
}
