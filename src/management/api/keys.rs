//! Access keys: listed, made, imported and ended; administrators for everybody, each user for themselves.
//!
//! Invariant: a secret leaves once, in the answer that made it. Not here: what seals it ([`leveret_cluster`]).

use rand::Rng;
use rand::distr::{Alphanumeric, SampleString};
use serde_json::{Value, json};

use super::error::ApiError;
use super::request::JsonBody;
use super::users::check_protected;
use super::{ApiResponse, Context, Handled, list, put};
use leveret_topology::{AccessKey, KeyCommand, TopologyCommand};

/// What Tencent's servers ask of an id, and Amazon's clients take.
const ID_PREFIX: &str = "AKID";
const ID_LETTERS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";
const ID_DRAWN: usize = 16;
const SECRET_CHARS: usize = 40;
/// Of what is imported.
const ID_BYTES_MAX: usize = 128;
const SECRET_BYTES_MAX: usize = 256;
const NOTE_BYTES_MAX: usize = 256;

pub async fn one(context: &Context, id: &str) -> Handled {
    context.one(row(&found(context, id)?))
}

pub async fn end(context: &Context, id: &str) -> Handled {
    let key = found(context, id)?;
    check_protected(context, &key.user)?;
    let command = KeyCommand::Delete { id: key.id };
    context.change(TopologyCommand::Keys(command)).await?;
    Ok(ApiResponse::Done)
}

fn row(key: &AccessKey) -> Value {
    json!({
        "id": key.id,
        "user": key.user,
        "vhost": key.vhost,
        "created_at": key.created.0,
        "note": key.note,
    })
}

fn may_have(context: &Context, user: &str) -> bool {
    context.who.is_administrator() || context.who.name == user
}

pub async fn all(context: &Context) -> Handled {
    let topology = &context.node().cluster.topology;
    let rows: Vec<Value> = topology.read(|topology| {
        let keys = topology.keys().filter(|key| may_have(context, &key.user));
        keys.map(row).collect()
    });
    let name: fn(&Value) -> (&str, &str) = |row| {
        let text = |key: &str| row.get(key).and_then(Value::as_str).unwrap_or_default();
        (text("vhost"), text("id"))
    };
    let chosen = list::choose(&context.request, rows, name)?;
    let rows = chosen.rest.finish(&context.request, chosen.rows)?;
    Ok(ApiResponse::Json(rows))
}

/// A key that whoever asks may know of.
fn found(context: &Context, id: &str) -> Result<AccessKey, ApiError> {
    let topology = &context.node().cluster.topology;
    let key = topology.read(|topology| topology.key(id).cloned());
    key.filter(|key| may_have(context, &key.user))
        .ok_or_else(ApiError::not_found)
}

/// Whose key, where, and the note.
fn owner(context: &Context, body: &JsonBody) -> Result<(String, String, String), ApiError> {
    let user = match body.text("user")? {
        Some(user) => user,
        None if context.who.operator => return Err(ApiError::keys_missing(&["user"])),
        None => context.who.name.clone(),
    };
    let vhost = body.text("vhost")?.unwrap_or_else(|| "/".to_owned());
    let note = body.text("note")?.unwrap_or_default();
    if !may_have(context, &user) {
        return Err(ApiError::not_authorised("Not administrator user"));
    }
    if !context.who.is_administrator() && !context.may_use(&vhost) {
        let reason = "User not authorised to access virtual host";
        return Err(ApiError::not_authorised(reason));
    }
    if note.len() > NOTE_BYTES_MAX || note.contains(char::is_control) {
        let reason = format!("the note must be one line of at most {NOTE_BYTES_MAX} bytes");
        return Err(ApiError::bad_request(reason));
    }
    check_protected(context, &user)?;
    let topology = &context.node().cluster.topology;
    match topology.read(|topology| topology.user(&user).is_some()) {
        true => Ok((user, vhost, note)),
        false => Err(ApiError::bad_request(format!("no such user: '{user}'"))),
    }
}

async fn write(
    context: &Context,
    id: &str,
    secret: &str,
    (user, vhost, note): (String, String, String),
) -> Result<(), ApiError> {
    let sealed = context.node().cluster.seal_secret(id, secret);
    let command = KeyCommand::Put {
        id: id.to_owned(),
        user,
        vhost,
        sealed: sealed.ok_or_else(|| ApiError::unavailable("could not encrypt the secret"))?,
        note,
    };
    context.change(TopologyCommand::Keys(command)).await
}

pub async fn make(context: &Context) -> Handled {
    let owner = owner(context, &context.request.object()?)?;
    let (id, secret) = drawn();
    write(context, &id, &secret, owner).await?;
    let mut made = row(&found(context, &id)?);
    made["secret"] = json!(secret);
    Ok(ApiResponse::Json(made))
}

/// An id and a secret that nobody else has.
fn drawn() -> (String, String) {
    let mut dice = rand::rng();
    let letters = (0..ID_DRAWN).map(|_| ID_LETTERS[dice.random_range(0..ID_LETTERS.len())]);
    let id = letters.map(char::from).collect::<String>();
    let secret = Alphanumeric.sample_string(&mut dice, SECRET_CHARS);
    (format!("{ID_PREFIX}{id}"), secret)
}

/// What signatures and their scopes can name.
fn is_id(id: &str) -> bool {
    let known = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(known)
}

pub async fn import(context: &Context, id: &str) -> Handled {
    let body = context.request.object()?;
    let secret = body.text("secret")?;
    let secret = secret.ok_or_else(|| ApiError::keys_missing(&["secret"]))?;
    if !is_id(id) {
        let reason =
            format!("the key ID must have 1 to {ID_BYTES_MAX} letters, digits, '-', '_' and '.'");
        return Err(ApiError::bad_request(reason));
    }
    let length = 1..=SECRET_BYTES_MAX;
    if !length.contains(&secret.len()) || secret.contains(char::is_control) {
        let reason = format!("a secret is one line of 1 to {SECRET_BYTES_MAX} bytes");
        return Err(ApiError::bad_request(reason));
    }
    let owner = owner(context, &body)?;
    let topology = &context.node().cluster.topology;
    let existed = topology.read(|topology| topology.key(id).is_some());
    write(context, id, &secret, owner).await?;
    put(existed)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn ids_and_secrets_are_what_both_worlds_clients_take() {
        let (id, secret) = drawn();
        assert!(is_id(&id) && id.len() == 20 && id.starts_with("AKID"));
        assert!(id.bytes().all(|byte| ID_LETTERS.contains(&byte)), "{id}");
        assert_eq!(secret.len(), 40);
        assert_ne!(drawn(), (id, secret));
        for (id, good) in [("x", true), ("", false), ("a/b", false), ("ä", false)] {
            assert_eq!(is_id(id), good, "{id}");
        }
    }
}
