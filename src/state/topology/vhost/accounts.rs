//! Account numbers, which identify a vhost in the names and URLs of the HTTP queue APIs.
//!
//! Each vhost has a unique twelve-digit number, from feature level 4 on. Unless one is set explicitly, `/` has 0 and any other
//! vhost derives its number from its name, so it is the same in every cluster.

use std::collections::BTreeMap;

use crate::precondition;
use leveret_base::{BrokerError, Digest};

/// Number of digits in an account number.
pub const ACCOUNT_DIGITS: usize = 12;
/// Number of possible account numbers.
const ACCOUNTS: u64 = 1_000_000_000_000;

/// The vhosts by account number.
#[derive(Debug, Default)]
pub(super) struct Accounts(BTreeMap<u64, String>);

impl Accounts {
    pub fn vhost_of(&self, account: u64) -> Option<&str> {
        self.0.get(&account).map(String::as_str)
    }

    pub fn all(&self) -> impl ExactSizeIterator<Item = (u64, &str)> {
        self.0
            .iter()
            .map(|(account, vhost)| (*account, vhost.as_str()))
    }

    /// Fails with 406 if the number is too long or belongs to a vhost.
    pub fn check_free(&self, account: u64) -> Result<(), BrokerError> {
        if account >= ACCOUNTS {
            return Err(precondition(format!("{account} has more than 12 digits")));
        }
        match self.vhost_of(account) {
            Some(known) => Err(precondition(format!(
                "account {account:012} already belongs to vhost '{known}'"
            ))),
            None => Ok(()),
        }
    }

    /// Returns a vhost's default number, or else the next free one.
    pub fn free_for(&self, vhost: &str) -> u64 {
        let mut account = default_account(vhost);
        while (account == 0 && vhost != "/") || self.0.contains_key(&account) {
            account = (account + 1) % ACCOUNTS;
        }
        account
    }

    pub fn assign(&mut self, vhost: &str, account: u64) {
        self.0.insert(account, vhost.to_owned());
    }

    pub fn release(&mut self, vhost: &str) {
        self.0.retain(|_, known| known != vhost);
    }
}

/// Formats an account number as the APIs write it.
#[must_use]
pub fn format_account(account: u64) -> String {
    format!("{account:012}")
}

/// Parses an account number of exactly twelve digits.
#[must_use]
pub fn parse_account(text: &str) -> Option<u64> {
    let digits = text.len() == ACCOUNT_DIGITS && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| digits)
}

/// The account number that a vhost gets by default, if no other vhost has it.
#[must_use]
pub fn default_account(vhost: &str) -> u64 {
    if vhost == "/" {
        return 0;
    }
    let mut digest = Digest::default();
    digest.bytes(vhost.as_bytes());
    digest.value() % ACCOUNTS
}
