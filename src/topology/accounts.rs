//! Account numbers: how the names and addresses of the HTTP APIs call a vhost.
//!
//! Shape: twelve digits for each vhost, by the map both ways. Invariants: no two vhosts have the same; `/` has 0 unless it was
//! given another; the others draw theirs from their name, so it is the same again in another cluster. From
//! [`ClusterLevel::FOURTH`] on.

use super::command::TopologyReply;
use super::{Topology, no_vhost, precondition};
use leveret_amqp::ProtocolError;
use leveret_base::{ClusterLevel, Digest};

/// Digits of an account.
pub const ACCOUNT_DIGITS: usize = 12;
/// How many there are.
const ACCOUNTS: u64 = 1_000_000_000_000;

impl Topology {
    /// The vhost of an account.
    #[must_use]
    pub fn vhost_of_account(&self, account: u64) -> Option<&str> {
        self.accounts.get(&account).map(String::as_str)
    }

    /// Answer: `Done`; 530 without the vhost, 406 if it is no such number or another vhost's.
    pub(super) fn set_account(
        &mut self,
        vhost: String,
        account: u64,
    ) -> Result<TopologyReply, ProtocolError> {
        if !self.vhosts.contains_key(&vhost) {
            return Err(no_vhost(&vhost));
        }
        if account >= ACCOUNTS {
            return Err(precondition(format!("{account} has more than 12 digits")));
        }
        match self.accounts.get(&account) {
            Some(known) if *known == vhost => return Ok(TopologyReply::Done),
            Some(known) => {
                let text = format!("account {account:012} is that of vhost '{known}'");
                return Err(precondition(text));
            }
            None => {}
        }
        self.forget_account(&vhost);
        self.give_account(&vhost, account);
        self.changed();
        Ok(TopologyReply::Done)
    }

    pub(super) fn give_account(&mut self, vhost: &str, account: u64) {
        if let Some(known) = self.vhosts.get_mut(vhost) {
            known.settings.account = Some(account);
            self.accounts.insert(account, vhost.to_owned());
        }
    }

    pub(super) fn forget_account(&mut self, vhost: &str) {
        self.accounts.retain(|_, known| known.as_str() != vhost);
    }

    /// Gives a number to each vhost that has none.
    pub(super) fn number_vhosts(&mut self) {
        if self.level < ClusterLevel::FOURTH {
            return;
        }
        let without = self.vhosts.iter();
        let without = without.filter(|(_, vhost)| vhost.settings.account.is_none());
        let without: Vec<String> = without.map(|(name, _)| name.clone()).collect();
        for vhost in without {
            let account = self.free_account(&vhost);
            self.give_account(&vhost, account);
        }
    }

    fn free_account(&self, vhost: &str) -> u64 {
        let mut account = drawn_account(vhost);
        while (account == 0 && vhost != "/") || self.accounts.contains_key(&account) {
            account = (account + 1) % ACCOUNTS;
        }
        account
    }
}

/// A number as the APIs write it.
#[must_use]
pub fn account_text(account: u64) -> String {
    format!("{account:012}")
}

/// The number that was written so; `None` if it is none.
#[must_use]
pub fn account_of(text: &str) -> Option<u64> {
    let digits = text.len() == ACCOUNT_DIGITS && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| digits)
}

/// The number a vhost has unless it was given another, or another vhost has it.
#[must_use]
pub fn drawn_account(vhost: &str) -> u64 {
    if vhost == "/" {
        return 0;
    }
    let mut digest = Digest::default();
    digest.bytes(vhost.as_bytes());
    digest.value() % ACCOUNTS
}
