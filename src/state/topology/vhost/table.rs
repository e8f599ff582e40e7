//! The table of all vhosts, by name and by account number.
//!
//! Invariant: a vhost's settings have the account number under which it is listed.

use std::collections::BTreeMap;

use crate::graph::ExchangeState;
use crate::vhost::Vhost;
use crate::vhost::accounts::Accounts;
use crate::{Exchange, Policy, PolicyScope, Removed, VhostSettings, no_vhost};
use leveret_base::BrokerError;
use leveret_base::coding::{CodecError, Reader, Writer};

/// All vhosts.
#[derive(Debug, Default)]
pub struct VhostTable {
    vhosts: BTreeMap<String, Vhost>,
    accounts: Accounts,
}

impl VhostTable {
    /// Vhost names in byte order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.vhosts.keys().map(String::as_str)
    }

    /// Returns the settings of a vhost.
    #[must_use]
    pub fn settings(&self, vhost: &str) -> Option<&VhostSettings> {
        self.get(vhost).map(Vhost::settings)
    }

    /// The vhost of an account.
    #[must_use]
    pub fn of_account(&self, account: u64) -> Option<&str> {
        self.accounts.vhost_of(account)
    }

    pub(crate) fn exchange(&self, vhost: &str, name: &str) -> Option<&Exchange> {
        self.get(vhost)?
            .exchanges()
            .get(name)
            .map(ExchangeState::record)
    }

    /// Number of exchanges in all vhosts, including the predeclared ones.
    #[must_use]
    pub fn exchange_count(&self) -> u64 {
        let all = self.all();
        all.map(|vhost| vhost.exchanges().len() as u64).sum()
    }

    /// All exchanges, by vhost and name.
    pub fn exchanges(&self) -> impl Iterator<Item = &Exchange> {
        let states = self.all().flat_map(|vhost| vhost.exchanges().iter());
        states.map(ExchangeState::record)
    }

    /// Policies of one scope, by vhost and name.
    pub fn policies(&self, scope: PolicyScope) -> impl Iterator<Item = &Policy> {
        let vhosts = self.all();
        vhosts.flat_map(move |vhost| {
            vhost
                .policies()
                .in_scope(scope)
                .values()
                .map(|policy| &**policy)
        })
    }

    /// A policy.
    #[must_use]
    pub fn policy(&self, scope: PolicyScope, vhost: &str, name: &str) -> Option<&Policy> {
        let policies = self.get(vhost)?.policies().in_scope(scope);
        policies.get(name).map(|policy| &**policy)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Vhost> {
        self.vhosts.get(name)
    }

    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut Vhost> {
        self.vhosts.get_mut(name)
    }

    /// Fails with 530 if the vhost does not exist.
    pub(crate) fn require(&self, name: &str) -> Result<&Vhost, BrokerError> {
        self.get(name).ok_or_else(|| no_vhost(name))
    }

    pub(crate) fn require_mut(&mut self, name: &str) -> Result<&mut Vhost, BrokerError> {
        self.get_mut(name).ok_or_else(|| no_vhost(name))
    }

    pub(crate) fn all(&self) -> impl ExactSizeIterator<Item = &Vhost> {
        self.vhosts.values()
    }

    pub(crate) fn all_mut(&mut self) -> impl Iterator<Item = &mut Vhost> {
        self.vhosts.values_mut()
    }

    pub(crate) fn insert(&mut self, vhost: Vhost) {
        self.vhosts.insert(vhost.name().to_string(), vhost);
    }

    /// Removes a vhost whose queues have been removed.
    pub(crate) fn remove(&mut self, name: &str, removed: &mut Removed) {
        if let Some(mut vhost) = self.vhosts.remove(name) {
            vhost.remove_exchanges_where(|_| true, removed);
        }
        self.accounts.release(name);
    }

    /// Sets a vhost's account number, and returns whether it has changed.
    pub(crate) fn set_account(&mut self, vhost: &str, account: u64) -> Result<bool, BrokerError> {
        self.require(vhost)?;
        if self.of_account(account) == Some(vhost) {
            return Ok(false);
        }
        self.accounts.check_free(account)?;
        self.accounts.release(vhost);
        self.assign_account(vhost, account);
        Ok(true)
    }

    fn assign_account(&mut self, vhost: &str, account: u64) {
        if let Some(known) = self.vhosts.get_mut(vhost) {
            known.settings_mut().account = Some(account);
            self.accounts.assign(vhost, account);
        }
    }

    /// Gives a number to each vhost that has none.
    pub(crate) fn assign_missing_accounts(&mut self) {
        let without = self
            .all()
            .filter(|vhost| vhost.settings().account.is_none());
        for vhost in without
            .map(|vhost| vhost.name().clone())
            .collect::<Vec<_>>()
        {
            self.assign_account(&vhost, self.accounts.free_for(&vhost));
        }
    }

    pub(crate) fn encode_accounts(&self, out: &mut Vec<u8>) {
        out.put_varint(self.accounts.all().len() as u64);
        for (account, vhost) in self.accounts.all() {
            out.put_varint(account);
            out.put_blob(vhost.as_bytes());
        }
    }

    pub(crate) fn decode_accounts(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        for _ in 0..reader.varint()? {
            let account = reader.varint()?;
            self.assign_account(&reader.text()?, account);
        }
        Ok(())
    }
}
