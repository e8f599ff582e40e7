//! Time series of statistics. Responses always include a rate, and include samples if the request specifies a window.
//!
//! There is one ring buffer per resolution, and a query uses the finest one that covers its window. Samples are taken when the wall clock
//! is a multiple of their step, so that samples from different nodes can be summed. A history's [`Tier`]s bound its memory.

use std::collections::VecDeque;

use serde_json::{Map, Value, json};

use crate::api::web::error::ApiError;
use crate::api::web::request::ApiRequest;

/// Seconds between samples.
pub const SAMPLE_INTERVAL_S: u64 = 5;
const POINTS_MAX: u64 = 500;

/// A sample resolution, and the number of samples retained at it.
#[derive(Clone, Copy, Debug)]
pub struct Tier {
    step_s: u64,
    capacity: usize,
}

impl Tier {
    /// Whether the tier has the sample taken at `at` when the time is `now`. Both are in milliseconds.
    pub fn retains(&self, at: u64, now: u64) -> bool {
        let step = self.step_s * 1000;
        at.is_multiple_of(step) && now.saturating_sub(at) < step * self.capacity as u64
    }
}

const fn tier(age_s: u64, step_s: u64) -> Tier {
    Tier {
        step_s,
        capacity: (age_s / step_s) as usize,
    }
}

/// RabbitMQ's retention policy for totals, extended to a week.
pub const GLOBAL: &[Tier] = &[
    tier(605, 5),
    tier(3_660, 60),
    tier(29_400, 600),
    tier(604_800, 1_800),
];
/// RabbitMQ's retention policy for individual objects, extended to a day.
pub const BASIC: &[Tier] = &[
    tier(605, 5),
    tier(3_600, 60),
    tier(29_400, 600),
    tier(86_400, 1_800),
];

#[derive(Debug)]
struct Sample {
    /// Milliseconds since the epoch.
    at: u64,
    values: Box<[u64]>,
}

/// Samples of several counters.
#[derive(Debug)]
pub struct SampleHistory {
    tiers: &'static [Tier],
    rings: Vec<VecDeque<Sample>>,
}

impl SampleHistory {
    /// Creates an empty history.
    pub fn new(tiers: &'static [Tier]) -> Self {
        let rings = tiers.iter().map(|_| VecDeque::new()).collect();
        Self { tiers, rings }
    }

    /// Records a sample. `at` is in milliseconds, and is a multiple of [`SAMPLE_INTERVAL_S`] seconds.
    pub fn push(&mut self, at: u64, values: &[u64]) {
        for (tier, ring) in self.tiers.iter().zip(&mut self.rings) {
            if !at.is_multiple_of(tier.step_s * 1000) {
                continue;
            }
            if ring.len() >= tier.capacity {
                ring.pop_front();
            }
            ring.push_back(Sample {
                at,
                values: values.into(),
            });
        }
    }

    /// Samples of one counter in a window, newest first.
    fn window(&self, column: usize, range: SampleRange) -> Vec<(u64, u64)> {
        let rows = self.rows(range).into_iter();
        rows.filter_map(|(at, values)| Some((at, *values.get(column)?)))
            .collect()
    }

    /// Returns the times and the values of the samples in a window, newest first.
    pub fn rows(&self, range: SampleRange) -> Vec<(u64, &[u64])> {
        let covers_range = |tier: &Tier| tier.step_s * tier.capacity as u64 >= range.age;
        let at = self.tiers.iter().position(covers_range);
        let at = at.unwrap_or(self.tiers.len().saturating_sub(1));
        let Some(ring) = self.rings.get(at) else {
            return Vec::new();
        };
        let step = range.incr.next_multiple_of(self.tiers[at].step_s) * 1000;
        let oldest = ring
            .back()
            .map_or(0, |newest| newest.at.saturating_sub(range.age * 1000));
        let samples = ring.iter().rev();
        let samples = samples.take_while(|sample| sample.at >= oldest);
        let samples = samples.filter(|sample| sample.at.is_multiple_of(step));
        samples.map(|sample| (sample.at, &*sample.values)).collect()
    }
}

/// A requested window of samples: its age and increment, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SampleRange {
    age: u64,
    incr: u64,
}

/// The windows that a request specifies, for each kind of statistic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(from = "Value", into = "Value")]
pub struct SampleRanges {
    /// Queue lengths.
    pub lengths: Option<SampleRange>,
    /// Message rates.
    pub msg_rates: Option<SampleRange>,
    /// Byte rates.
    pub data_rates: Option<SampleRange>,
    /// Node statistics.
    pub node_stats: Option<SampleRange>,
}

impl SampleRange {
    fn from_request(request: &ApiRequest, name: &str) -> Result<Option<Self>, ApiError> {
        let part = |end: &str| request.parameter(&format!("{name}_{end}"));
        let (Some(age), Some(incr)) = (part("age"), part("incr")) else {
            return Ok(None);
        };
        let invalid =
            || ApiError::bad_request(format!("Invalid range parameters: age {age}, incr {incr}"));
        let number = |text: &str| text.parse::<u64>().ok().filter(|number| *number > 0);
        let age_s = number(age).ok_or_else(invalid)?;
        let incr_s = number(incr).ok_or_else(invalid)?;
        match age_s / incr_s <= POINTS_MAX && age_s <= u64::from(u32::MAX) {
            true => Ok(Some(Self {
                age: age_s,
                incr: incr_s.min(u64::from(u32::MAX)),
            })),
            false => Err(invalid()),
        }
    }

    fn to_json(range: Option<Self>) -> Value {
        range.map_or(Value::Null, |range| json!([range.age, range.incr]))
    }

    fn from_json(value: &Value) -> Option<Self> {
        let number = |at: usize| value.get(at)?.as_u64().filter(|number| *number > 0);
        Some(Self {
            age: number(0)?,
            incr: number(1)?,
        })
    }
}

impl SampleRanges {
    /// Parses the window parameters of a request.
    ///
    /// # Errors
    /// 400 if a window is invalid.
    pub fn from_request(request: &ApiRequest) -> Result<Self, ApiError> {
        Ok(Self {
            lengths: SampleRange::from_request(request, "lengths")?,
            msg_rates: SampleRange::from_request(request, "msg_rates")?,
            data_rates: SampleRange::from_request(request, "data_rates")?,
            node_stats: SampleRange::from_request(request, "node_stats")?,
        })
    }
}

/// The encoding in a request to another node.
impl From<SampleRanges> for Value {
    fn from(ranges: SampleRanges) -> Self {
        [
            ranges.lengths,
            ranges.msg_rates,
            ranges.data_rates,
            ranges.node_stats,
        ]
        .map(SampleRange::to_json)
        .to_vec()
        .into()
    }
}

impl From<Value> for SampleRanges {
    fn from(value: Value) -> Self {
        let [lengths, msg_rates, data_rates, node_stats] =
            [0, 1, 2, 3].map(|at| value.get(at).and_then(SampleRange::from_json));
        Self {
            lengths,
            msg_rates,
            data_rates,
            node_stats,
        }
    }
}

fn per_second(new: (u64, u64), old: (u64, u64)) -> f64 {
    let ms = new.0.saturating_sub(old.0).max(1);
    (new.1 as f64 - old.1 as f64) * 1000.0 / ms as f64
}

/// Builds an `X_details` object: the rate and, if a window is specified, its samples. If there are no samples yet, `now` (time in ms,
/// value) is used as the only one, because clients read the newest sample without checking that it exists.
pub fn details(
    rate: f64,
    history: Option<(&SampleHistory, usize)>,
    range: Option<SampleRange>,
    now: (u64, u64),
) -> Value {
    let mut details = json!({"rate": rate});
    let Some(range) = range else {
        return details;
    };
    let mut points =
        history.map_or_else(Vec::new, |(history, column)| history.window(column, range));
    if points.is_empty() {
        points.push((
            now.0 - now.0 % (range.incr.max(SAMPLE_INTERVAL_S) * 1000),
            now.1,
        ));
    }
    set_samples(&mut details, &points);
    details
}

/// Sets the samples of an `X_details` object, and their averages. `points` has times in ms and values, newest first, and is not empty.
pub fn set_samples(details: &mut Value, points: &[(u64, u64)]) {
    let sum: u64 = points.iter().map(|(_, value)| value).sum();
    details["avg"] = json!(sum as f64 / points.len() as f64);
    details["avg_rate"] = match (points.first(), points.last()) {
        (Some(new), Some(old)) if points.len() > 1 => json!(per_second(*new, *old)),
        _ => json!(0.0),
    };
    details["samples"] = points
        .iter()
        .map(|(at, value)| json!({"timestamp": at, "sample": value}))
        .collect();
}

/// Adds another node's statistics to `sum`. Numbers are added, objects are merged by key, and samples by timestamp.
pub fn add(sum: &mut Value, other: &Value) {
    match (sum, other) {
        (Value::Object(sum), Value::Object(other)) => add_table(sum, other),
        (Value::Array(sum), Value::Array(other)) => add_samples(sum, other),
        (sum @ Value::Number(_), Value::Number(_)) => {
            *sum = match (sum.as_u64(), other.as_u64()) {
                (Some(a), Some(b)) => json!(a.saturating_add(b)),
                _ => json!(sum.as_f64().unwrap_or(0.0) + other.as_f64().unwrap_or(0.0)),
            };
        }
        _ => {}
    }
}

/// Like [`add`], for counters by name.
pub fn add_table(sum: &mut Map<String, Value>, other: &Map<String, Value>) {
    for (key, value) in other {
        let entry = sum.entry(key).and_modify(|existing| add(existing, value));
        entry.or_insert_with(|| value.clone());
    }
}

fn add_samples(sum: &mut [Value], other: &[Value]) {
    for sample in other {
        let same = |existing: &&mut Value| existing["timestamp"] == sample["timestamp"];
        if let Some(existing) = sum.iter_mut().find(same) {
            let both = [&existing["sample"], &sample["sample"]].map(|value| value.as_u64());
            existing["sample"] = json!(both.into_iter().flatten().sum::<u64>());
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn filled(seconds: u64) -> SampleHistory {
        let mut history = SampleHistory::new(GLOBAL);
        for at in (0..seconds).step_by(5) {
            history.push(at * 1000, &[at, at * 10]);
        }
        history
    }

    #[test]
    fn window_lists_samples_newest_first_at_the_requested_step() {
        let history = filled(1_000);
        let window = history.window(1, SampleRange { age: 60, incr: 15 });
        let times: Vec<u64> = window.iter().map(|(at, _)| *at / 1000).collect();
        assert_eq!(times, [990, 975, 960, 945]);
        assert!(window.iter().all(|(at, value)| at / 100 == *value));
    }

    #[test]
    fn long_window_uses_a_coarser_ring_and_memory_is_bounded() {
        let history = filled(100_000);
        let hour = history.window(
            0,
            SampleRange {
                age: 3_600,
                incr: 60,
            },
        );
        assert!((59..=61).contains(&hour.len()), "{}", hour.len());
        let day = history.window(
            0,
            SampleRange {
                age: 86_400,
                incr: 1_800,
            },
        );
        assert!((47..=49).contains(&day.len()), "{}", day.len());
        let stored: usize = history.rings.iter().map(VecDeque::len).sum();
        assert!(stored <= 121 + 61 + 49 + 336, "{stored}");
    }

    #[test]
    fn empty_window_shows_the_current_value() {
        let (range, empty) = (SampleRange { age: 60, incr: 30 }, SampleHistory::new(BASIC));
        for history in [None, Some((&empty, 0))] {
            let rendered = details(0.0, history, Some(range), (100_700, 7));
            assert_eq!(
                rendered["samples"],
                json!([{"timestamp": 90_000, "sample": 7}])
            );
            assert_eq!(rendered["avg"], 7.0);
        }
        let filled = filled(1_000);
        let rendered = details(0.0, Some((&filled, 1)), Some(range), (1_000_000, 7));
        assert_eq!(
            rendered["samples"][0],
            json!({"timestamp": 990_000, "sample": 9_900})
        );
    }

    #[test]
    fn statistics_and_samples_of_two_nodes_add_up() {
        let node = |value: u64, at: u64| {
            json!({"publish": value, "publish_details": {"rate": 1.5, "samples": [
                {"timestamp": at, "sample": value}, {"timestamp": at - 5, "sample": value - 1}]}})
        };
        let mut sum = node(10, 100);
        add(&mut sum, &node(5, 100));
        assert_eq!(sum["publish"], 15);
        assert_eq!(sum["publish_details"]["rate"], 3.0);
        assert_eq!(sum["publish_details"]["samples"][1]["sample"], 13);
        add(&mut sum, &node(7, 105));
        assert_eq!(sum["publish_details"]["samples"][0]["sample"], 15 + 6);
    }

    #[test]
    fn ranges_round_trip_through_json() {
        let ranges = SampleRanges {
            lengths: Some(SampleRange { age: 60, incr: 5 }),
            node_stats: Some(SampleRange { age: 3, incr: 1 }),
            ..SampleRanges::default()
        };
        assert_eq!(SampleRanges::from(Value::from(ranges)), ranges);
        assert_eq!(
            SampleRanges::from(json!("nonsense")),
            SampleRanges::default()
        );
    }
}
