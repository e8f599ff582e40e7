//! Counts recent failed logins, to slow down the guessing of passwords. Failures expire one at a time.
//!
//! A client that repeats an old password guesses nothing, and may share its address with every other client. Its repeats therefore count
//! only against that password.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

use parking_lot::Mutex;

use leveret_base::{HashMap, Millis, Timestamp};

/// One failure expires per interval.
const DECAY_INTERVAL: Millis = Millis(1_000);

/// A wrong password is remembered for this long, which covers clients that poll.
const REPEAT_WITHIN: Millis = Millis(3_600_000);

/// Beyond this many counts, the lowest is evicted.
const COUNTS_MAX: usize = 4_096;

/// A value for an address, for one user at that address, and for one of that user's passwords.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByScope<T> {
    pub address: T,
    pub user: T,
    pub password: T,
}

/// The number of recent failures and the time of the last one, by a keyed hash of their scope.
#[derive(Debug, Default)]
pub struct LoginFailures(Mutex<HashMap<u64, (u32, Timestamp)>>, RandomState);

fn remaining(&(count, since): &(u32, Timestamp), now: Timestamp) -> u32 {
    let expired = now.since(since).0 / DECAY_INTERVAL.0;
    count.saturating_sub(u32::try_from(expired).unwrap_or(u32::MAX))
}

impl LoginFailures {
    /// Returns the scopes of a login. A directory ignores the case and the spaces of a name.
    pub fn scopes(&self, address: IpAddr, user: &str, password: &str) -> ByScope<u64> {
        let name: String = user.to_lowercase().split_whitespace().collect();
        ByScope {
            address: self.1.hash_one(address),
            user: self.1.hash_one((address, name)),
            password: self.1.hash_one((address, user, password)),
        }
    }

    pub fn counts(&self, scopes: ByScope<u64>, now: Timestamp) -> ByScope<u32> {
        let all = self.0.lock();
        let [address, user, password] = [scopes.address, scopes.user, scopes.password]
            .map(|scope| all.get(&scope).map_or(0, |one| remaining(one, now)));
        ByScope {
            address,
            user,
            password,
        }
    }

    pub fn record_failure(&self, scopes: ByScope<u64>, now: Timestamp) {
        let mut all = self.0.lock();
        let is_repeat = all
            .get(&scopes.password)
            .is_some_and(|(_, at)| now.since(*at) < REPEAT_WITHIN);
        let counted = if is_repeat { 1 } else { 3 };
        for scope in [scopes.password, scopes.user, scopes.address]
            .into_iter()
            .take(counted)
        {
            if all.len() >= COUNTS_MAX && !all.contains_key(&scope) {
                let lowest = all
                    .iter()
                    .map(|(scope, one)| (remaining(one, now), one.1, *scope))
                    .min();
                lowest.map(|(.., scope)| all.remove(&scope));
            }
            let one = all.entry(scope).or_insert((0, now));
            *one = (remaining(one, now) + 1, now);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const PROXY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 7));

    #[test]
    fn a_repeated_password_counts_only_against_itself_and_failures_expire() {
        let failures = LoginFailures::default();
        for password in ["old", "old", "old", "guess"] {
            failures.record_failure(failures.scopes(PROXY, "Ann", password), Timestamp(0));
        }
        for (user, password, at, expected) in [
            ("Ann", "old", 999, [2, 2, 3]),
            ("Ann", "old", 1000, [1, 1, 2]),
            (" ann", "new", 0, [2, 2, 0]),
            ("bob", "old", 0, [2, 0, 0]),
        ] {
            let counts = failures.counts(failures.scopes(PROXY, user, password), Timestamp(at));
            assert_eq!([counts.address, counts.user, counts.password], expected);
        }
    }

    #[test]
    fn a_client_that_polls_slowly_with_an_old_password_counts_only_once() {
        let failures = LoginFailures::default();
        let scopes = failures.scopes(PROXY, "exporter", "old");
        [0, 60_000]
            .into_iter()
            .for_each(|at| failures.record_failure(scopes, Timestamp(at)));
        assert_eq!(failures.counts(scopes, Timestamp(60_000)).address, 0);
    }

    #[test]
    fn a_flood_of_other_names_does_not_evict_the_count_of_a_guessed_user() {
        let failures = LoginFailures::default();
        for n in 0..COUNTS_MAX {
            let user = if n < 30 {
                "ann".to_owned()
            } else {
                n.to_string()
            };
            failures.record_failure(failures.scopes(PROXY, &user, &n.to_string()), Timestamp(0));
        }
        assert_eq!(failures.0.lock().len(), COUNTS_MAX);
        assert_eq!(
            failures
                .counts(failures.scopes(PROXY, "ann", ""), Timestamp(0))
                .user,
            30
        );
    }
}
