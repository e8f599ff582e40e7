//! The table of the internal users, with their permissions and access keys.
//!
//! Invariant: the user of every access key exists.

use std::collections::BTreeMap;

use crate::version::Version;
use crate::{AccessKey, Hashing, KeyCommand, OPERATOR, User, no_vhost, precondition};
use leveret_base::coding::{CodecError, Reader, Stored, put_all};
use leveret_base::limits::KEYS_PER_USER_MAX;
use leveret_base::{BrokerError, ErrorCode, Timestamp};

/// The internal users and their access keys.
#[derive(Debug, Default)]
pub struct UserTable {
    users: BTreeMap<String, User>,
    /// Access keys by id.
    keys: BTreeMap<String, AccessKey>,
}

impl FromIterator<User> for UserTable {
    fn from_iter<Users: IntoIterator<Item = User>>(users: Users) -> Self {
        let users = users.into_iter().map(|user| (user.name.clone(), user));
        Self {
            users: users.collect(),
            keys: BTreeMap::new(),
        }
    }
}

impl UserTable {
    /// Returns the user if the password is correct. An empty password or an empty hash never matches.
    #[must_use]
    pub fn authenticate(&self, user: &str, password: &str) -> Option<&User> {
        let user = self.users.get(user);
        let hashing = user.map(|user| user.hashing).unwrap_or_default();
        let verified = hashing.verify(user.map(|user| &*user.password_hash), password);
        user.filter(|_| verified)
    }

    /// A user by name.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// Users in order of name.
    pub fn users(&self) -> impl ExactSizeIterator<Item = &User> {
        self.users.values()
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

    fn check_key(
        &self,
        id: &str,
        user: &str,
        vhost: &str,
        has_vhost: bool,
    ) -> Result<(), BrokerError> {
        if !self.users.contains_key(user) {
            let text = format!("no such user: '{user}'");
            return Err(BrokerError::new(ErrorCode::NotFound, text));
        }
        if !has_vhost {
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

    pub(crate) fn change_keys(
        &mut self,
        now: Timestamp,
        command: KeyCommand,
        has_vhost: impl Fn(&str) -> bool,
    ) -> Result<(), BrokerError> {
        match command {
            KeyCommand::Put {
                id,
                user,
                vhost,
                sealed,
                note,
            } => {
                self.check_key(&id, &user, &vhost, has_vhost(&vhost))?;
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
        Ok(())
    }

    pub(crate) fn put_user(
        &mut self,
        name: String,
        password_hash: String,
        hashing: Hashing,
        tags: Vec<String>,
        version: &mut Version,
    ) {
        if name == OPERATOR {
            return;
        }
        if self.users.contains_key(&name) {
            version.bump_access();
        }
        let user = self.users.entry(name).or_insert_with_key(|name| User {
            name: name.clone(),
            created_version: version.all(),
            ..User::default()
        });
        user.password_hash = password_hash;
        user.hashing = hashing;
        user.tags = tags;
    }

    pub(crate) fn user_mut(&mut self, name: &str) -> Result<&mut User, BrokerError> {
        let user = self.users.get_mut(name);
        user.ok_or_else(|| {
            let text = format!("no such user: '{name}'");
            BrokerError::new(ErrorCode::NotFound, text)
        })
    }

    /// Deletes a user with its access keys, and returns whether it existed.
    pub(crate) fn delete_user(&mut self, name: &str) -> bool {
        self.keys.retain(|_, key| key.user != name);
        self.users.remove(name).is_some()
    }

    /// Deletes the permissions and access keys for a vhost.
    pub(crate) fn forget_vhost(&mut self, name: &str) {
        for user in self.users.values_mut() {
            user.permissions.remove(name);
            user.topic_permissions.retain(|(vhost, _), _| vhost != name);
        }
        self.keys.retain(|_, key| key.vhost != name);
    }

    pub(crate) fn encode_keys(&self, out: &mut Vec<u8>) {
        put_all(out, self.keys.values());
    }

    pub(crate) fn decode_keys(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        let keys = Vec::<AccessKey>::get(reader)?.into_iter();
        self.keys = keys.map(|key| (key.id.clone(), key)).collect();
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn access_key_goes_with_its_user_or_its_vhost() {
        let mut table = UserTable::default();
        for (id, user, vhost) in [("1", "ann", "a"), ("2", "bob", "a"), ("3", "bob", "b")] {
            table.put_user(
                user.into(),
                String::new(),
                Hashing::Sha256,
                Vec::new(),
                &mut Version::default(),
            );
            let put = KeyCommand::Put {
                id: id.into(),
                user: user.into(),
                vhost: vhost.into(),
                sealed: Vec::new(),
                note: String::new(),
            };
            table.change_keys(Timestamp(0), put, |_| true).unwrap();
        }
        assert!(table.delete_user("ann") && !table.delete_user("ann"));
        table.forget_vhost("b");
        assert!(table.keys().map(|key| &key.id).eq(["2"]));
    }
}
