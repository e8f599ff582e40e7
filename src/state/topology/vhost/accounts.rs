//! Account numbers, which identify a vhost in the names and URLs of the HTTP queue APIs.
//!
//! Each vhost has a unique twelve-digit number, from feature level 4 on. Unless one is set explicitly, `/` has 0 and any other
//! vhost derives its number from its name, so it is the same in every cluster.

use crate::command::TopologyReply;
use crate::legacy::TopologyRule;
use crate::{Topology, no_vhost, precondition};
use leveret_base::{BrokerError, Digest};

/// Number of digits in an account number.
pub const ACCOUNT_DIGITS: usize = 12;
/// Number of possible account numbers.
const ACCOUNTS: u64 = 1_000_000_000_000;

impl Topology {
    /// The vhost of an account.
    #[must_use]
    pub fn vhost_of_account(&self, account: u64) -> Option<&str> {
        self.accounts.get(&account).map(String::as_str)
    }

    /// Sets a vhost's account number. Fails with 530 if the vhost does not exist, and with 406 if the number is too long or belongs to
    /// another vhost.
    pub(crate) fn set_account(
        &mut self,
        vhost: String,
        account: u64,
    ) -> Result<TopologyReply, BrokerError> {
        if !self.vhosts.contains_key(&vhost) {
            return Err(no_vhost(&vhost));
        }
        if account >= ACCOUNTS {
            return Err(precondition(format!("{account} has more than 12 digits")));
        }
        match self.accounts.get(&account) {
            Some(known) if *known == vhost => return Ok(TopologyReply::Done),
            Some(known) => {
                let text = format!("account {account:012} already belongs to vhost '{known}'");
                return Err(precondition(text));
            }
            None => {}
        }
        self.release_account(&vhost);
        self.assign_account(&vhost, account);
        self.bump_version();
        Ok(TopologyReply::Done)
    }

    pub(crate) fn assign_account(&mut self, vhost: &str, account: u64) {
        if let Some(known) = self.vhosts.get_mut(vhost) {
            known.settings.account = Some(account);
            self.accounts.insert(account, vhost.to_owned());
        }
    }

    pub(crate) fn release_account(&mut self, vhost: &str) {
        self.accounts.retain(|_, known| known.as_str() != vhost);
    }

    /// Gives a number to each vhost that has none.
    pub(crate) fn assign_missing_accounts(&mut self) {
        if !self.follows(TopologyRule::Accounts) {
            return;
        }
        let without = self.vhosts.iter();
        let without = without.filter(|(_, vhost)| vhost.settings.account.is_none());
        let without: Vec<String> = without.map(|(name, _)| name.clone()).collect();
        for vhost in without {
            let account = self.free_account(&vhost);
            self.assign_account(&vhost, account);
        }
    }

    fn free_account(&self, vhost: &str) -> u64 {
        let mut account = default_account(vhost);
        while (account == 0 && vhost != "/") || self.accounts.contains_key(&account) {
            account = (account + 1) % ACCOUNTS;
        }
        account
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
