//! Access keys: list, create, import and delete. Administrators manage all keys, and other users manage their own.
//!
//! A secret is returned only once, in the response to the request that created it. `leveret_control` encrypts secrets.

use std::sync::Arc;

use rand::RngExt;
use rand::distr::{Alphanumeric, SampleString};
use serde_json::{Value, json};

use super::users::check_protected;
use crate::api::web::error::ApiError;
use crate::api::web::list;
use crate::api::web::request::JsonBody;
use crate::api::{Api, ApiResponse, ApiUser, Context, HandlerResult, put_response};
use leveret_api_types::keys::{AccessKeyRow, CreatedAccessKey};
use leveret_topology::{AccessKey, KeyCommand, TopologyCommand};

/// Tencent's servers require this ID prefix, and AWS clients accept it.
const ID_PREFIX: &str = "AKID";
const ID_LETTERS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";
const ID_RANDOM_CHARS: usize = 16;
const SECRET_CHARS: usize = 40;
/// Limit for the IDs of imported keys.
const ID_BYTES_MAX: usize = 128;
const SECRET_BYTES_MAX: usize = 256;
const NOTE_BYTES_MAX: usize = 256;

pub async fn get(context: &Context, id: &str) -> HandlerResult {
    context.object_response(json!(row(&find_key(context, id)?)))
}

pub async fn delete(context: &Context, id: &str) -> HandlerResult {
    let key = find_key(context, id)?;
    check_protected(context, &key.user)?;
    let command = KeyCommand::Delete { id: key.id };
    context
        .change_topology(TopologyCommand::Keys(command))
        .await?;
    Ok(ApiResponse::NoContent)
}

fn row(key: &AccessKey) -> AccessKeyRow {
    AccessKeyRow {
        id: key.id.clone(),
        user: key.user.clone(),
        vhost: key.vhost.clone(),
        created_at: key.created.0,
        note: key.note.clone(),
    }
}

fn may_manage(context: &Context, user: &str) -> bool {
    context.caller.is_administrator() || context.caller.is_internal_user(user)
}

pub async fn list_all(context: &Context) -> HandlerResult {
    let rows: Vec<Value> = context.read_topology(|topology| {
        let keys = topology
            .user_table()
            .keys()
            .filter(|key| may_manage(context, &key.user));
        keys.map(|key| json!(row(key))).collect()
    });
    let name: fn(&Value) -> (&str, &str) = |row| {
        let text = |key: &str| row.get(key).and_then(Value::as_str).unwrap_or_default();
        (text("vhost"), text("id"))
    };
    list::paged(&context.request, rows, name, |row| row).await
}

/// Finds a key that the caller may manage.
fn find_key(context: &Context, id: &str) -> Result<AccessKey, ApiError> {
    let key = context.read_topology(|topology| topology.user_table().key(id).cloned());
    key.filter(|key| may_manage(context, &key.user))
        .ok_or_else(ApiError::not_found)
}

/// Validates and returns a new key's user, virtual host and note.
fn owner(context: &Context, body: &JsonBody) -> Result<(String, String, String), ApiError> {
    let user = match body.text("user")? {
        Some(user) => user,
        None if context.caller.operator => return Err(ApiError::keys_missing(&["user"])),
        None => context.caller.name.clone(),
    };
    let vhost = body.text("vhost")?.unwrap_or_else(|| "/".to_owned());
    let note = body.text("note")?.unwrap_or_default();
    if !may_manage(context, &user) {
        return Err(ApiError::not_authorised("Not administrator user"));
    }
    if !context.caller.is_administrator() && !context.has_vhost_access(&vhost) {
        let reason = "User not authorised to access virtual host";
        return Err(ApiError::not_authorised(reason));
    }
    if note.len() > NOTE_BYTES_MAX || note.contains(char::is_control) {
        let reason = format!("the note must be one line of at most {NOTE_BYTES_MAX} bytes");
        return Err(ApiError::bad_request(reason));
    }
    check_protected(context, &user)?;
    match context.has_user(&user) {
        true => Ok((user, vhost, note)),
        false => Err(ApiError::bad_request(format!("no such user: '{user}'"))),
    }
}

async fn store_key(
    context: &Context,
    id: &str,
    secret: &str,
    (user, vhost, note): (String, String, String),
) -> Result<(), ApiError> {
    let sealed = context.node().cluster.secrets().seal_secret(id, secret);
    let command = KeyCommand::Put {
        id: id.to_owned(),
        user,
        vhost,
        sealed: sealed.ok_or_else(|| ApiError::unavailable("could not encrypt the secret"))?,
        note,
    };
    context
        .change_topology(TopologyCommand::Keys(command))
        .await
}

pub async fn create(context: &Context) -> HandlerResult {
    let owner = owner(context, &context.request.object()?)?;
    let (id, secret) = generate_credentials();
    store_key(context, &id, &secret, owner).await?;
    let key = row(&find_key(context, &id)?);
    Ok(ApiResponse::Json(json!(CreatedAccessKey { key, secret })))
}

/// Generates a random key ID and secret.
fn generate_credentials() -> (String, String) {
    let mut rng = rand::rng();
    let letters = (0..ID_RANDOM_CHARS).map(|_| ID_LETTERS[rng.random_range(0..ID_LETTERS.len())]);
    let id = letters.map(char::from).collect::<String>();
    let secret = Alphanumeric.sample_string(&mut rng, SECRET_CHARS);
    (format!("{ID_PREFIX}{id}"), secret)
}

/// The form that an invalid key ID or secret must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyFormat {
    /// The form of an ID.
    #[error("1 to {ID_BYTES_MAX} letters, digits, '-', '_' and '.'")]
    Id,
    /// The form of a secret.
    #[error("one line of 1 to {SECRET_BYTES_MAX} bytes")]
    Secret,
}

/// Checks that an ID can appear in a signature's credential scope.
///
/// # Errors
/// The required form.
pub fn check_key_id(id: &str) -> Result<(), KeyFormat> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let valid = (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(is_allowed);
    valid.then_some(()).ok_or(KeyFormat::Id)
}

/// Checks the secret of an imported key.
///
/// # Errors
/// The required form.
pub fn check_key_secret(secret: &str) -> Result<(), KeyFormat> {
    let valid =
        (1..=SECRET_BYTES_MAX).contains(&secret.len()) && !secret.contains(char::is_control);
    valid.then_some(()).ok_or(KeyFormat::Secret)
}

/// An access key in the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfiguredAccessKey {
    /// Its ID.
    pub id: String,
    /// Its secret.
    pub secret: String,
    /// The user whose permissions it has.
    pub user: String,
    /// Its virtual host.
    pub vhost: String,
}

/// Stores a key from the configuration, unless it is already stored with the same secret and owner.
///
/// # Errors
/// The user or the virtual host does not exist, or the cluster is unavailable.
pub async fn store_configured_key(
    api: &Arc<Api>,
    key: &ConfiguredAccessKey,
) -> Result<(), ApiError> {
    let stored = api.node.access_key(&key.id);
    if stored.is_some_and(|stored| {
        stored.secret == key.secret && stored.user == key.user && stored.vhost == key.vhost
    }) {
        return Ok(());
    }
    let context = crate::api::internal::context(api, ApiUser::operator());
    let owner = (
        key.user.clone(),
        key.vhost.clone(),
        "from the configuration".to_owned(),
    );
    store_key(&context, &key.id, &key.secret, owner).await
}

pub async fn import(context: &Context, id: &str) -> HandlerResult {
    let body = context.request.object()?;
    let secret = body.text("secret")?;
    let secret = secret.ok_or_else(|| ApiError::keys_missing(&["secret"]))?;
    check_key_id(id)
        .map_err(|expected| ApiError::bad_request(format!("the key ID must have {expected}")))?;
    check_key_secret(&secret)
        .map_err(|expected| ApiError::bad_request(format!("the secret must be {expected}")))?;
    let owner = owner(context, &body)?;
    let existed = context.read_topology(|topology| topology.user_table().key(id).is_some());
    store_key(context, id, &secret, owner).await?;
    put_response(existed)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn generated_credentials_suit_aws_and_tencent_clients() {
        let (id, secret) = generate_credentials();
        assert!(check_key_id(&id).is_ok() && id.len() == 20 && id.starts_with("AKID"));
        assert!(id.bytes().all(|byte| ID_LETTERS.contains(&byte)), "{id}");
        assert_eq!(secret.len(), 40);
        assert_ne!(generate_credentials(), (id, secret));
        for (id, valid) in [("x", true), ("", false), ("a/b", false), ("ä", false)] {
            assert_eq!(check_key_id(id).is_ok(), valid, "{id}");
        }
    }
}
