//! The arguments and policy keys for delivery limits and message keys. Of an argument and a policy, the stricter limit applies.

use crate::queue::record::QueueRecord;
use crate::table::{integer, lookup, text};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::Millis;
use leveret_base::limits::{DELIVERY_LIMIT_MAX, DELIVERY_PERIOD_MS_MAX};
use leveret_queue::set::{DeliveryLimit, DeliveryLimits, DeliveryRate, KeyMode};

/// The queue argument and policy key of RabbitMQ's deduplication plugin.
pub(crate) const PLUGIN_SWITCH: &str = "x-message-deduplication";
/// The default burst is the deliveries of this time, so that the latency of a commit does not lower the rate.
const DEFAULT_BURST_MS: u64 = 100;

/// The kind of a setting's value.
#[derive(Clone, Copy)]
pub(crate) enum LimitValue {
    Count,
    Rate,
    Burst,
    KeyMode,
    Switch,
}

impl LimitValue {
    /// Checks the setting `name` among the `others` of its declaration or policy. Returns what is allowed instead.
    pub fn check(self, name: &str, value: &AMQPValue, others: &FieldTable) -> Result<(), String> {
        let (range, rate) = (
            format!("an integer from 1 to {DELIVERY_LIMIT_MAX}"),
            name.replace("delivery-burst", "max-delivery-rate"),
        );
        Err(match self {
            Self::Count | Self::Burst if count_of(value).is_none() => format!("must be {range}"),
            Self::Burst if lookup(others, &rate).is_none() => format!("needs {rate}"),
            Self::Rate if rate_of(value).is_none() => format!(
                "must be {range} for each second, or a text such as 100/m or 5/10s, with a period from 1ms to 1d"
            ),
            Self::KeyMode if key_mode_of(value).is_none() => {
                "must be keep-first, keep-latest or keep-all".to_owned()
            }
            Self::Switch if switch_of(value).is_none() => "must be true or false".to_owned(),
            _ => return Ok(()),
        })
    }
}

fn in_range(count: i64) -> Option<u32> {
    u32::try_from(count)
        .ok()
        .filter(|count| (1..=DELIVERY_LIMIT_MAX).contains(&u64::from(*count)))
}

fn count_of(value: &AMQPValue) -> Option<u32> {
    in_range(integer(value)?)
}

/// Returns the rate with its default burst.
fn rate_of(value: &AMQPValue) -> Option<DeliveryRate> {
    let (count, period) = match text(value) {
        None => (count_of(value)?, 1000),
        Some(rate) => {
            let rate = std::str::from_utf8(rate).ok()?;
            let (count, period) = rate.split_once('/').unwrap_or((rate, "s"));
            (
                in_range(count.trim().parse().ok()?)?,
                period_ms(period.trim())?,
            )
        }
    };
    Some(DeliveryRate {
        count,
        period: Millis(period),
        burst: (u64::from(count) * DEFAULT_BURST_MS)
            .div_ceil(period)
            .min(count.into()) as u32,
    })
}

fn period_ms(period: &str) -> Option<u64> {
    let one = if period.starts_with(char::is_alphabetic) {
        "1"
    } else {
        ""
    };
    leveret_base::text::parse_duration_ms(&format!("{one}{period}"))
        .filter(|_| period.ends_with(char::is_alphabetic))
        .filter(|period| (1..=DELIVERY_PERIOD_MS_MAX).contains(period))
}

/// Returns the lower of two rates, or `other` if `one` is invalid.
pub(crate) fn lower_rate<'a>(one: &'a AMQPValue, other: &'a AMQPValue) -> &'a AMQPValue {
    let is_lower = |(one, other): (DeliveryRate, DeliveryRate)| {
        u64::from(one.count) * other.period.0 < u64::from(other.count) * one.period.0
    };
    if rate_of(one).zip(rate_of(other)).is_some_and(is_lower) {
        one
    } else {
        other
    }
}

/// Returns the lowest burst of some rates. A rate without a burst has the default one, which another must not raise.
fn lowest_burst(rates: [Option<&AMQPValue>; 2], bursts: [Option<&AMQPValue>; 2]) -> Option<u32> {
    rates
        .into_iter()
        .zip(bursts)
        .filter_map(|(rate, burst)| burst.and_then(count_of).or(Some(rate_of(rate?)?.burst)))
        .min()
}

/// Corrects the bursts in the `merged` definition of two policies.
pub(crate) fn merge_bursts(policies: [&FieldTable; 2], merged: &mut FieldTable) {
    for keys @ [_, key] in [
        ["max-delivery-rate", "delivery-burst"],
        ["max-delivery-rate-per-group", "delivery-burst-per-group"],
    ] {
        let [rates, bursts] = keys.map(|key| policies.map(|policy| lookup(policy, key)));
        if let Some(burst) = lowest_burst(rates, bursts).filter(|_| merged.contains_key(key)) {
            merged.insert(key.into(), AMQPValue::LongLongInt(burst.into()));
        }
    }
}

fn key_mode_of(value: &AMQPValue) -> Option<KeyMode> {
    match text(value)? {
        b"keep-first" => Some(KeyMode::KeepFirst),
        b"keep-latest" => Some(KeyMode::KeepLatest),
        b"keep-all" => Some(KeyMode::KeepAll),
        _ => None,
    }
}

/// The plugin does not check the type, so its users also pass texts and numbers.
fn switch_of(value: &AMQPValue) -> Option<bool> {
    match (value, text(value)) {
        (AMQPValue::Boolean(is_on), _) => Some(*is_on),
        (_, Some(word)) => String::from_utf8_lossy(word).to_lowercase().parse().ok(),
        _ => integer(value).map(|number| number != 0),
    }
}

impl QueueRecord {
    /// `names` are those of the arguments for the leases, the rate and the burst.
    fn delivery_limit_of(&self, names: [&str; 3]) -> DeliveryLimit {
        let [in_flight, rates, bursts] =
            names.map(|name| [lookup(&self.arguments, name), self.policy(&name[2..])]);
        let burst = lowest_burst(rates, bursts);
        let rate = rates
            .into_iter()
            .flatten()
            .reduce(lower_rate)
            .and_then(rate_of);
        DeliveryLimit {
            in_flight: in_flight.into_iter().flatten().filter_map(count_of).min(),
            rate: rate
                .zip(burst)
                .map(|(rate, burst)| DeliveryRate { burst, ..rate }),
        }
    }

    pub(crate) fn delivery_limits(&self) -> DeliveryLimits {
        DeliveryLimits {
            queue: self.delivery_limit_of([
                "x-max-in-flight",
                "x-max-delivery-rate",
                "x-delivery-burst",
            ]),
            group: self.delivery_limit_of([
                "x-max-in-flight-per-group",
                "x-max-delivery-rate-per-group",
                "x-delivery-burst-per-group",
            ]),
        }
    }

    /// Reduces limits to the share of one partition. A policy can limit a queue that has several.
    pub(crate) fn divide_limits(&self, limits: &mut DeliveryLimits) {
        let parts = self.parts.len().max(1) as u32;
        for limit in [
            Some(&mut limits.queue),
            (!self.has_groups()).then_some(&mut limits.group),
        ]
        .into_iter()
        .flatten()
        {
            limit.in_flight = limit.in_flight.map(|max| (max / parts).max(1));
            limit.rate = limit.rate.map(|rate| DeliveryRate {
                period: Millis(rate.period.0 * u64::from(parts)),
                burst: (rate.burst / parts).max(1),
                ..rate
            });
        }
    }

    /// An argument overrides a policy. The messages that wait in a delayed exchange can always be found by their keys.
    pub(crate) fn key_mode(&self) -> Option<KeyMode> {
        let mode = |own: Option<&AMQPValue>, plugin: Option<&AMQPValue>| {
            own.and_then(key_mode_of)
                .map(Some)
                .or_else(|| Some(switch_of(plugin?)?.then_some(KeyMode::RefuseDuplicates)))
        };
        let by_policy = mode(self.policy("message-keys"), self.policy(PLUGIN_SWITCH));
        let selected = mode(
            lookup(&self.arguments, "x-message-keys"),
            lookup(&self.arguments, PLUGIN_SWITCH),
        )
        .or(by_policy)
        .unwrap_or(self.is_delayed_queue().then_some(KeyMode::KeepAll));
        // An operator can thus confirm duplicates without declaring the queue again.
        let confirms = by_policy == Some(Some(KeyMode::KeepFirst));
        selected.map(|mode| {
            if confirms {
                mode.without_refusals()
            } else {
                mode
            }
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_amqp::value::long_string;

    #[test]
    fn a_rate_has_a_count_a_period_and_a_default_burst() {
        let parse =
            |text| rate_of(&long_string(text)).map(|rate| (rate.count, rate.period.0, rate.burst));
        assert_eq!(parse("250"), Some((250, 1000, 25)));
        assert_eq!(parse("100 / m"), Some((100, 60_000, 1)));
        assert_eq!(parse("5/10ms"), Some((5, 10, 5)));
        for invalid in [
            "",
            "0/s",
            "1/0s",
            "1/2d",
            "1/10",
            "1.5/s",
            "-1",
            "1000000001",
            "1/é",
        ] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
        assert_eq!(
            lower_rate(&long_string("100/m"), &long_string("2")),
            &long_string("100/m")
        );
    }
}
