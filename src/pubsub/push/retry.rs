//! When a delivery that failed is tried again, and when it is given up: CMQ's two strategies, SNS's delivery policies.
//!
//! Shape: pure functions of how often a message was tried; the time until the next try is that of its lease, so nothing here is
//! remembered. Limits: what SNS allows: 100 retries, an hour in all.

use std::time::Duration;

use serde_json::{Map, Value};

/// Retries of an endpoint over HTTP, and what they take together, in seconds.
const RETRIES_MAX: u64 = 100;
const TOGETHER_S_MAX: u64 = 3_600;

/// See the module's head.
#[derive(Clone, Debug, PartialEq)]
pub enum Schedule {
    /// Three times, each after 10 to 20 s.
    Backoff,
    /// After 1, 2, 4 … 512 s, then every 512 s, 176 times: for a day.
    Decay,
    /// As a delivery policy says.
    Phases(Phases),
    /// To queues of this broker: for 23 days.
    Queue,
}

/// SNS's four phases: at once, at the least distance, growing, at the greatest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Phases {
    /// Seconds.
    pub min_delay: u64,
    /// Seconds.
    pub max_delay: u64,
    /// Of all phases.
    pub retries: u64,
    /// At once.
    pub no_delay: u64,
    /// At `min_delay`.
    pub at_min: u64,
    /// At `max_delay`.
    pub at_max: u64,
    /// Grows by equal factors, not by equal steps.
    pub by_factors: bool,
}

impl Default for Phases {
    fn default() -> Self {
        Self {
            min_delay: 20,
            max_delay: 20,
            retries: 3,
            no_delay: 0,
            at_min: 0,
            at_max: 0,
            by_factors: false,
        }
    }
}

/// The place `at` of `count` steps from `least` to `most`.
fn grown(least: u64, most: u64, (at, count): (u64, u64), by_factors: bool) -> Duration {
    let (least, most) = (least as f64, most as f64);
    let part = match count {
        0 | 1 => 0.0,
        _ => at as f64 / (count - 1) as f64,
    };
    Duration::from_secs_f64(match by_factors {
        true => least * (most / least).powf(part),
        false => least + (most - least) * part,
    })
}

impl Phases {
    /// Of e-mail, where SNS has no policies: for six hours.
    pub const MAIL: Self = Self {
        min_delay: 10,
        max_delay: 600,
        retries: 50,
        no_delay: 0,
        at_min: 2,
        at_max: 38,
        by_factors: true,
    };

    fn growing(&self) -> u64 {
        let others = self.no_delay + self.at_min + self.at_max;
        self.retries.saturating_sub(others)
    }

    /// Before the retry of this number, from 0.
    fn delay(&self, retry: u64) -> Option<Duration> {
        let from_min = self.no_delay + self.at_min;
        let from_max = from_min + self.growing();
        Some(match retry {
            retry if retry >= self.retries => return None,
            retry if retry < self.no_delay => Duration::ZERO,
            retry if retry < from_min => Duration::from_secs(self.min_delay),
            retry if retry < from_max => {
                let place = (retry - from_min, self.growing());
                grown(self.min_delay, self.max_delay, place, self.by_factors)
            }
            _ => Duration::from_secs(self.max_delay),
        })
    }

    /// Reads `healthyRetryPolicy`, in which each member may be missing.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn read(policy: &Map<String, Value>) -> Result<Self, String> {
        let usual = Self::default();
        let number = |name: &str, usual: u64| match policy.get(name) {
            None | Some(Value::Null) => Ok(usual),
            Some(value) => value
                .as_u64()
                .ok_or_else(|| format!("{name} must be a whole number")),
        };
        let by_factors = match policy.get("backoffFunction").map(Value::as_str) {
            None | Some(Some("linear" | "arithmetic")) => false,
            Some(Some("geometric" | "exponential")) => true,
            Some(_) => {
                return Err(
                    "backoffFunction must be linear, arithmetic, geometric or exponential"
                        .to_owned(),
                );
            }
        };
        let min_delay = number("minDelayTarget", usual.min_delay)?;
        let phases = Self {
            min_delay,
            max_delay: number("maxDelayTarget", usual.max_delay.max(min_delay))?,
            retries: number("numRetries", usual.retries)?,
            no_delay: number("numNoDelayRetries", 0)?,
            at_min: number("numMinDelayRetries", 0)?,
            at_max: number("numMaxDelayRetries", 0)?,
            by_factors,
        };
        phases.check().map(|()| phases)
    }

    fn check(&self) -> Result<(), String> {
        if !(1..=self.max_delay).contains(&self.min_delay) || self.max_delay > TOGETHER_S_MAX {
            return Err(format!(
                "1 <= minDelayTarget <= maxDelayTarget <= {TOGETHER_S_MAX} must hold"
            ));
        }
        if self.retries > RETRIES_MAX {
            return Err(format!("numRetries must be at most {RETRIES_MAX}"));
        }
        let phases = [self.no_delay, self.at_min, self.at_max];
        let phases = phases.into_iter().try_fold(0_u64, u64::checked_add);
        if phases.is_none_or(|phases| phases > self.retries) {
            return Err("numRetries must be at least the retries of its phases".to_owned());
        }
        let together: Duration = (0..self.retries)
            .filter_map(|retry| self.delay(retry))
            .sum();
        match together.as_secs() <= TOGETHER_S_MAX {
            true => Ok(()),
            false => Err(format!(
                "all retries together must not take longer than {TOGETHER_S_MAX} s"
            )),
        }
    }
}

impl Schedule {
    /// How long to wait after `tries` that failed; `None`: it is given up.
    #[must_use]
    pub fn after(&self, tries: u32) -> Option<Duration> {
        let retry = u64::from(tries.saturating_sub(1));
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
                5..15 => Some(grown(1, 20, (retry - 5, 10), true)),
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

    fn seconds(schedule: &Schedule) -> Vec<u64> {
        let waits = (1..).map_while(|tries| schedule.after(tries));
        waits.map(|wait| wait.as_secs()).collect()
    }

    fn read(policy: Value) -> Result<Schedule, String> {
        Phases::read(policy.as_object().unwrap()).map(Schedule::Phases)
    }

    #[test]
    fn the_strategies_of_cmq_are_those_of_its_manual() {
        let backoff = seconds(&Schedule::Backoff);
        assert_eq!(backoff.len(), 3);
        assert!(backoff.iter().all(|wait| (10..=20).contains(wait)));
        let decay = seconds(&Schedule::Decay);
        assert_eq!(decay[..11], [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 512]);
        assert_eq!(decay.len(), 176);
        let day = 86_400;
        assert!(decay.iter().sum::<u64>().abs_diff(day) < 600);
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
    fn a_policy_that_cannot_be_is_refused() {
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
        let waits = seconds(&Schedule::Queue);
        assert_eq!(waits[..6], [0, 0, 0, 1, 1, 1]);
        assert_eq!((waits[14], waits.len()), (20, 100_015));
    }

    #[test]
    fn an_endpoint_that_is_back_after_an_hour_gets_what_waited() {
        let (mut at, mut tries) = (0, 1);
        while at < 3600 {
            at += Schedule::Decay.after(tries).unwrap().as_secs();
            tries += 1;
        }
        assert_eq!((at, tries), (4095, 17));
    }
}
