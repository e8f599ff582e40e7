//! Retry schedules for failed deliveries: CMQ's two strategies and SNS's delivery policies.
//!
//! A schedule depends only on the number of attempts. The delay until the next attempt becomes the message's lease, so no state is kept
//! here. As in SNS, a policy is limited to 100 retries and one hour in total.

use std::time::Duration;

use serde_json::{Map, Value};

/// The maximum number of retries for an HTTP endpoint, and their maximum total delay in seconds.
const RETRIES_MAX: u64 = 100;
const TOTAL_SECONDS_MAX: u64 = 3_600;

/// The delays between the attempts to deliver a message.
#[derive(Clone, Debug, PartialEq)]
pub enum RetrySchedule {
    /// Three times, each after 10 to 20 s.
    Backoff,
    /// After 1, 2, 4 … 512 s and then every 512 s, for 176 retries in total, which is about a day.
    Decay,
    /// As specified by an SNS delivery policy.
    Phases(RetryPhases),
    /// For queue endpoints: retries for 23 days.
    Queue,
}

/// SNS's four retry phases: no delay, the minimum delay, a growing delay, and the maximum delay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryPhases {
    /// The minimum delay in seconds.
    pub min_delay: u64,
    /// The maximum delay in seconds.
    pub max_delay: u64,
    /// The total number of retries in all phases.
    pub retries: u64,
    /// The number of immediate retries.
    pub no_delay_retries: u64,
    /// The number of retries after `min_delay`.
    pub min_delay_retries: u64,
    /// The number of retries after `max_delay`.
    pub max_delay_retries: u64,
    /// Whether the delay grows geometrically instead of linearly.
    pub geometric: bool,
}

impl Default for RetryPhases {
    fn default() -> Self {
        Self {
            min_delay: 20,
            max_delay: 20,
            retries: 3,
            no_delay_retries: 0,
            min_delay_retries: 0,
            max_delay_retries: 0,
            geometric: false,
        }
    }
}

/// Returns the delay for step `at` of `count` steps from `min` to `max` seconds.
fn interpolate_delay(min: u64, max: u64, (at, count): (u64, u64), geometric: bool) -> Duration {
    let (min, max) = (min as f64, max as f64);
    let part = match count {
        0 | 1 => 0.0,
        _ => at as f64 / (count - 1) as f64,
    };
    Duration::from_secs_f64(match geometric {
        true => min * (max / min).powf(part),
        false => min + (max - min) * part,
    })
}

/// The reason why a retry policy is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RetryPolicyError {
    /// The field with this name is not a whole number.
    #[error("{0} must be a whole number")]
    NotANumber(String),
    /// The backoff function is unknown.
    #[error("backoffFunction must be linear, arithmetic, geometric or exponential")]
    BackoffFunction,
    /// The delays are out of range or out of order.
    #[error("1 <= minDelayTarget <= maxDelayTarget <= {TOTAL_SECONDS_MAX} must hold")]
    Delays,
    /// There are too many retries.
    #[error("numRetries must be at most {RETRIES_MAX}")]
    TooManyRetries,
    /// The phases have more retries than the whole policy.
    #[error("numRetries must be at least the retries of its phases")]
    PhasesExceedRetries,
    /// The retries take too long.
    #[error("all retries together must not take longer than {TOTAL_SECONDS_MAX} s")]
    TooLong,
}

impl RetryPhases {
    /// The schedule for e-mail, which has no delivery policy in SNS. It lasts about six hours.
    pub const MAIL: Self = Self {
        min_delay: 10,
        max_delay: 600,
        retries: 50,
        no_delay_retries: 0,
        min_delay_retries: 2,
        max_delay_retries: 38,
        geometric: true,
    };

    /// The same schedule without an end, for e-mail that no dead-letter queue would keep.
    pub const ENDLESS_MAIL: Self = Self {
        retries: u64::MAX,
        max_delay_retries: u64::MAX - (Self::MAIL.retries - Self::MAIL.max_delay_retries),
        ..Self::MAIL
    };

    fn backoff_retries(&self) -> u64 {
        let others = self.no_delay_retries + self.min_delay_retries + self.max_delay_retries;
        self.retries.saturating_sub(others)
    }

    /// Returns the delay before the retry with this zero-based number.
    fn delay(&self, retry: u64) -> Option<Duration> {
        let from_min = self.no_delay_retries + self.min_delay_retries;
        let from_max = from_min + self.backoff_retries();
        Some(match retry {
            retry if retry >= self.retries => return None,
            retry if retry < self.no_delay_retries => Duration::ZERO,
            retry if retry < from_min => Duration::from_secs(self.min_delay),
            retry if retry < from_max => {
                let step = (retry - from_min, self.backoff_retries());
                interpolate_delay(self.min_delay, self.max_delay, step, self.geometric)
            }
            _ => Duration::from_secs(self.max_delay),
        })
    }

    /// Parses `healthyRetryPolicy`, in which every field is optional.
    ///
    /// # Errors
    /// The policy is invalid.
    pub fn read(policy: &Map<String, Value>) -> Result<Self, RetryPolicyError> {
        let default = Self::default();
        let number = |name: &str, default: u64| match policy.get(name) {
            None | Some(Value::Null) => Ok(default),
            Some(value) => value
                .as_u64()
                .ok_or_else(|| RetryPolicyError::NotANumber(name.to_owned())),
        };
        let geometric = match policy.get("backoffFunction").map(Value::as_str) {
            None | Some(Some("linear" | "arithmetic")) => false,
            Some(Some("geometric" | "exponential")) => true,
            Some(_) => {
                return Err(RetryPolicyError::BackoffFunction);
            }
        };
        let min_delay = number("minDelayTarget", default.min_delay)?;
        let phases = Self {
            min_delay,
            max_delay: number("maxDelayTarget", default.max_delay.max(min_delay))?,
            retries: number("numRetries", default.retries)?,
            no_delay_retries: number("numNoDelayRetries", 0)?,
            min_delay_retries: number("numMinDelayRetries", 0)?,
            max_delay_retries: number("numMaxDelayRetries", 0)?,
            geometric,
        };
        phases.check().map(|()| phases)
    }

    fn check(&self) -> Result<(), RetryPolicyError> {
        if !(1..=self.max_delay).contains(&self.min_delay) || self.max_delay > TOTAL_SECONDS_MAX {
            return Err(RetryPolicyError::Delays);
        }
        if self.retries > RETRIES_MAX {
            return Err(RetryPolicyError::TooManyRetries);
        }
        let phases = [
            self.no_delay_retries,
            self.min_delay_retries,
            self.max_delay_retries,
        ];
        let phases = phases.into_iter().try_fold(0_u64, u64::checked_add);
        if phases.is_none_or(|phases| phases > self.retries) {
            return Err(RetryPolicyError::PhasesExceedRetries);
        }
        let total: Duration = (0..self.retries)
            .filter_map(|retry| self.delay(retry))
            .sum();
        match total.as_secs() <= TOTAL_SECONDS_MAX {
            true => Ok(()),
            false => Err(RetryPolicyError::TooLong),
        }
    }
}

impl RetrySchedule {
    /// Returns the delay after this many failed attempts, or `None` to give up.
    #[must_use]
    pub fn delay_after(&self, attempts: u32) -> Option<Duration> {
        let retry = u64::from(attempts.saturating_sub(1));
        match self {
            Self::Backoff => {
                let wait = Duration::from_millis(rand::random_range(10_000..=20_000));
                (retry < 3).then_some(wait)
            }
            Self::Decay => (retry < 176).then(|| Duration::from_secs(1 << retry.min(9))),
            Self::Phases(phases) => phases.delay(retry),
            Self::Queue => match retry {
                0..3 => Some(Duration::ZERO),
                3..5 => Some(Duration::from_secs(1)),
                5..15 => Some(interpolate_delay(1, 20, (retry - 5, 10), true)),
                15..100_015 => Some(Duration::from_secs(20)),
                _ => None,
            },
        }
    }
}

#[cfg(test)]
mod test {
    use serde_json::json;

    use super::*;

    fn seconds(schedule: &RetrySchedule) -> Vec<u64> {
        let waits = (1..).map_while(|attempts| schedule.delay_after(attempts));
        waits.map(|wait| wait.as_secs()).collect()
    }

    fn read(policy: Value) -> Result<RetrySchedule, RetryPolicyError> {
        RetryPhases::read(policy.as_object().unwrap()).map(RetrySchedule::Phases)
    }

    #[test]
    fn cmq_strategies_match_its_documentation() {
        let backoff = seconds(&RetrySchedule::Backoff);
        assert_eq!(backoff.len(), 3);
        assert!(backoff.iter().all(|wait| (10..=20).contains(wait)));
        let decay = seconds(&RetrySchedule::Decay);
        assert_eq!(decay[..11], [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 512]);
        assert_eq!(decay.len(), 176);
        let day = 86_400;
        assert!(decay.iter().sum::<u64>().abs_diff(day) < 600);
    }

    #[test]
    fn endless_mail_begins_like_other_mail_and_is_never_given_up() {
        let endless = RetrySchedule::Phases(RetryPhases::ENDLESS_MAIL);
        let limited = seconds(&RetrySchedule::Phases(RetryPhases::MAIL));
        let wait = |attempts| endless.delay_after(attempts).unwrap().as_secs();
        assert_eq!((1..=50).map(wait).collect::<Vec<_>>(), limited);
        assert_eq!([51, u32::MAX].map(wait), [600, 600]);
    }

    #[test]
    fn a_delivery_policy_has_four_phases() {
        assert_eq!(seconds(&read(json!({})).unwrap()), [20, 20, 20]);
        let policy = json!({
            "minDelayTarget": 10, "maxDelayTarget": 100, "numRetries": 10, "numNoDelayRetries": 2, "numMinDelayRetries": 1,
            "numMaxDelayRetries": 3,
        });
        let linear = [0, 0, 10, 10, 40, 70, 100, 100, 100, 100];
        assert_eq!(seconds(&read(policy.clone()).unwrap()), linear);
        let mut policy = policy;
        policy["backoffFunction"] = json!("exponential");
        let exponential = seconds(&read(policy).unwrap());
        assert_eq!(exponential, [0, 0, 10, 10, 21, 46, 100, 100, 100, 100]);
    }

    #[test]
    fn invalid_policy_is_refused() {
        for wrong in [
            json!({"minDelayTarget": 0}),
            json!({"minDelayTarget": 21, "maxDelayTarget": 20}),
            json!({"maxDelayTarget": 3601}),
            json!({"numRetries": 101}),
            json!({"numRetries": -1}),
            json!({"numRetries": "three"}),
            json!({"numNoDelayRetries": 4}),
            json!({"numNoDelayRetries": u64::MAX, "numMinDelayRetries": 2}),
            json!({"numRetries": 100, "minDelayTarget": 40}),
            json!({"backoffFunction": "cubic"}),
        ] {
            assert!(read(wrong.clone()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn queues_are_tried_for_three_weeks() {
        let waits = seconds(&RetrySchedule::Queue);
        assert_eq!(waits[..6], [0, 0, 0, 1, 1, 1]);
        assert_eq!((waits[14], waits.len()), (20, 100_015));
    }

    #[test]
    fn decay_retries_soon_after_an_hour_long_outage() {
        let (mut at, mut attempts) = (0, 1);
        while at < 3600 {
            at += RetrySchedule::Decay
                .delay_after(attempts)
                .unwrap()
                .as_secs();
            attempts += 1;
        }
        assert_eq!((at, attempts), (4095, 17));
    }
}
