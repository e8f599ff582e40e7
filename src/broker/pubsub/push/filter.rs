//! SNS filter policies, which select messages by their attributes or by their JSON body.
//!
//! A policy is parsed once into rules. Attributes are converted to a JSON object, so that both scopes use the same matcher. Every key must
//! match at least one of its conditions, and a list matches if any of its elements does. In a body and in its policy, a key with dots means
//! the same as nested objects.
//!
//! A policy is limited to 5 keys, 150 combinations, and numbers up to 1e9 with five decimals. Errors use SNS's wording, and the caller
//! prefixes them with "Invalid parameter: ".

mod matching;

use std::collections::BTreeSet;

use serde_json::{Map, Number, Value};

use leveret_amqp::attributes::Attributes;
use leveret_base::json_limit::has_too_many_values;
use leveret_base::network::Network;

const KEYS_MAX: usize = 5;
const COMBINATIONS_MAX: usize = 150;
/// The limit on the comparisons for one value of a message, which bounds the time for a long list of values. The strings and numbers of
/// `anything-but` are looked up, so only the size of the policy limits their number.
const COMPARISONS_MAX: usize = 5000;
const NUMBER_MAX: f64 = 1e9;
/// Numbers are compared to five decimal places.
const PRECISION_SCALE: f64 = 1e5;
const TOO_COMPLEX: &str = "FilterPolicy: Filter policy is too complex";
const OR_KEY: &str = "$or";
/// Dots in a key are not expanded beyond this depth, which bounds the recursion.
const DOTTED_DEPTH_MAX: usize = 32;

type Text = String;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Comparison {
    Less,
    LessOrEqual,
    Equal,
    Greater,
    GreaterOrEqual,
}

impl Comparison {
    fn read(word: &str) -> Option<Self> {
        Some(match word {
            "<" => Self::Less,
            "<=" => Self::LessOrEqual,
            "=" => Self::Equal,
            ">" => Self::Greater,
            ">=" => Self::GreaterOrEqual,
            _ => return None,
        })
    }

    fn matches(self, value: f64, bound: f64) -> bool {
        let is_equal = is_equal(value, bound);
        match self {
            Self::Less => value < bound && !is_equal,
            Self::LessOrEqual => value <= bound || is_equal,
            Self::Equal => is_equal,
            Self::Greater => value > bound && !is_equal,
            Self::GreaterOrEqual => value >= bound || is_equal,
        }
    }
}

/// Returns a number in units of its last significant decimal place.
fn scaled(number: f64) -> f64 {
    (number * PRECISION_SCALE).round()
}

fn is_equal(a: f64, b: f64) -> bool {
    scaled(a) == scaled(b)
}

/// The values that `anything-but` excludes.
#[derive(Clone, Debug, Default, PartialEq)]
struct Exclusions {
    texts: BTreeSet<Text>,
    /// The [`scaled`] numbers. They are at most [`NUMBER_MAX`], so a message's number that saturates equals none of them.
    numbers: BTreeSet<i64>,
    /// The conditions that cannot be looked up, such as `prefix`.
    others: Vec<Condition>,
}

impl Exclusions {
    fn read(items: &[Value]) -> Result<Self, Text> {
        let mut all = Self::default();
        for item in items {
            match (condition(item)?, item.as_f64()) {
                (Condition::Equals(Value::String(text)), _) => _ = all.texts.insert(text),
                (_, Some(number)) => _ = all.numbers.insert(scaled(number) as i64),
                (other, None) => all.others.push(other),
            }
        }
        Ok(all)
    }

    fn contains(&self, value: &Value) -> bool {
        let has_number = |number| self.numbers.contains(&(scaled(number) as i64));
        value.as_str().is_some_and(|text| self.texts.contains(text))
            || value.as_f64().is_some_and(has_number)
            || self.others.iter().any(|other| other.matches(value))
    }

    fn comparisons(&self) -> usize {
        let lookup = (self.texts.len() + self.numbers.len() + 1).ilog2() as usize;
        1 + lookup
            + self
                .others
                .iter()
                .map(Condition::comparisons)
                .sum::<usize>()
    }
}

/// A condition on one value.
#[derive(Clone, Debug, PartialEq)]
enum Condition {
    Equals(Value),
    Exists(bool),
    Prefix(Text),
    Suffix(Text),
    IgnoringCase(Text),
    /// The literal parts between the `*` wildcards.
    Wildcard(Vec<Text>),
    Numeric(Vec<(Comparison, f64)>),
    Cidr(Network),
    AnythingBut(Exclusions),
}

#[derive(Clone, Debug, PartialEq)]
enum Rule {
    Field(Text, Vec<Condition>),
    Nested(Text, Vec<Rule>),
    AnyOf(Vec<Vec<Rule>>),
}

/// A parsed SNS filter policy.
#[derive(Clone, Debug, PartialEq)]
pub struct FilterPolicy {
    rules: Vec<Rule>,
    body_scope: bool,
}

fn parse_rules(
    policy: &Map<Text, Value>,
    body_scope: bool,
    depth: usize,
) -> Result<Vec<Rule>, Text> {
    let rules = policy
        .iter()
        .map(|(key, value)| parse_rule(key, value, body_scope, depth));
    rules.collect()
}

fn parse_rule(key: &str, value: &Value, body_scope: bool, depth: usize) -> Result<Rule, Text> {
    if let Some((outer, inner)) = key
        .split_once('.')
        .filter(|_| body_scope && depth < DOTTED_DEPTH_MAX)
    {
        return Ok(Rule::Nested(
            outer.to_owned(),
            vec![parse_rule(inner, value, body_scope, depth + 1)?],
        ));
    }
    match value {
        Value::Object(inside) if body_scope => Ok(Rule::Nested(
            key.to_owned(),
            parse_rules(inside, body_scope, depth + 1)?,
        )),
        Value::Object(_) => Err(
            "Filter policy scope MessageAttributes does not support nested filter policy"
                .to_owned(),
        ),
        Value::Array(items)
            if key == OR_KEY && items.len() > 1 && items.iter().all(Value::is_object) =>
        {
            let branches = items.iter().filter_map(Value::as_object);
            let branches = branches.map(|branch| parse_rules(branch, body_scope, depth));
            Ok(Rule::AnyOf(branches.collect::<Result<_, _>>()?))
        }
        Value::Array(items) => {
            let conditions = items.iter().map(condition);
            Ok(Rule::Field(
                key.to_owned(),
                conditions.collect::<Result<_, _>>()?,
            ))
        }
        _ => Err(format!(
            "FilterPolicy: \"{key}\" must be an object or an array"
        )),
    }
}

/// Counts combinations as SNS does. Each list counts its length times its depth. Keys multiply, and the branches of `$or` add up.
///
/// # Errors
/// A list is empty.
fn combinations(rules: &[Rule], depth: usize) -> Result<usize, Text> {
    rules.iter().try_fold(1_usize, |product, rule| {
        let count = match rule {
            Rule::Field(_, conditions) if conditions.is_empty() => {
                return Err("FilterPolicy: Empty arrays are not allowed".to_owned());
            }
            Rule::Field(_, conditions) => conditions.len() * depth,
            Rule::Nested(_, rules) => combinations(rules, depth + 1)?,
            Rule::AnyOf(branches) => branches.iter().try_fold(0_usize, |sum, rules| {
                combinations(rules, depth).map(|count| sum.saturating_add(count))
            })?,
        };
        Ok(product.saturating_mul(count))
    })
}

fn count_comparisons(rules: &[Rule]) -> usize {
    let count = |rule: &Rule| match rule {
        Rule::Field(_, conditions) => conditions.iter().map(Condition::comparisons).sum(),
        Rule::Nested(_, rules) => 1 + count_comparisons(rules),
        Rule::AnyOf(branches) => branches.iter().map(|rules| count_comparisons(rules)).sum(),
    };
    rules.iter().map(count).sum()
}

fn condition(value: &Value) -> Result<Condition, Text> {
    match value {
        Value::Number(number) => {
            let number = number.as_f64().unwrap_or(f64::INFINITY);
            match number.abs() <= NUMBER_MAX {
                true => Ok(Condition::Equals(value.clone())),
                false => Err(format!(
                    "FilterPolicy: Value must be between -1e9 and 1e9: {value}"
                )),
            }
        }
        Value::String(_) | Value::Bool(_) | Value::Null => Ok(Condition::Equals(value.clone())),
        Value::Object(one) => match one.iter().next() {
            Some((word, value)) if one.len() == 1 => keyword(word, value),
            _ => Err("FilterPolicy: Only one key allowed in match expression".to_owned()),
        },
        Value::Array(_) => {
            Err("FilterPolicy: Match value must be String, number, true, false, or null".to_owned())
        }
    }
}

fn keyword(word: &str, value: &Value) -> Result<Condition, Text> {
    let text = || {
        let text = value.as_str().map(str::to_owned);
        text.ok_or_else(|| format!("FilterPolicy: {word} match pattern must be a string"))
    };
    Ok(match word {
        "exists" => match value {
            Value::Bool(expected) => Condition::Exists(*expected),
            _ => {
                return Err(
                    "FilterPolicy: exists match pattern must be either true or false.".to_owned(),
                );
            }
        },
        "prefix" => Condition::Prefix(text()?),
        "suffix" => Condition::Suffix(text()?),
        "equals-ignore-case" => Condition::IgnoringCase(text()?.to_lowercase()),
        "wildcard" => Condition::Wildcard(text()?.split('*').map(str::to_owned).collect()),
        "cidr" => {
            let network = text()?.parse();
            let malformed = |()| "FilterPolicy: Malformed CIDR".to_owned();
            Condition::Cidr(network.map_err(malformed)?)
        }
        "anything-but" => Condition::AnythingBut(Exclusions::read(match value {
            Value::Array(items) => items,
            one => std::slice::from_ref(one),
        })?),
        "numeric" => numeric(value)?,
        _ => return Err(format!("FilterPolicy: Unrecognized match type {word}")),
    })
}

fn numeric(value: &Value) -> Result<Condition, Text> {
    let invalid = |reason: Text| {
        Err(format!(
            "Attributes Reason: FilterPolicy: {reason}\n at ..."
        ))
    };
    let items = value.as_array().map_or(&[][..], Vec::as_slice);
    let mut ranges: Vec<(Comparison, f64)> = Vec::new();
    if items.is_empty() {
        return invalid("Invalid member in numeric match: ]".to_owned());
    }
    for pair in items.chunks(2) {
        let Some(word) = pair[0].as_str() else {
            return invalid(format!("Invalid member in numeric match: {}", pair[0]));
        };
        let comparison = Comparison::read(word);
        let lower = matches!(
            ranges.first(),
            Some((Comparison::Greater | Comparison::GreaterOrEqual, _))
        );
        let comparison = match (comparison, ranges.len()) {
            (None, 0) => return invalid(format!("Unrecognized numeric range operator: {word}")),
            (Some(comparison), 0) => comparison,
            (Some(comparison @ (Comparison::Less | Comparison::LessOrEqual)), 1) if lower => {
                comparison
            }
            (_, 1) if lower => return invalid(format!("Bad numeric range operator: {word}")),
            _ => return invalid("Too many elements in numeric expression".to_owned()),
        };
        let Some(bound) = pair.get(1).and_then(Value::as_f64) else {
            return invalid(format!("Value of {word} must be numeric"));
        };
        if ranges.first().is_some_and(|(_, bottom)| bound <= *bottom) {
            return invalid("Bottom must be less than top".to_owned());
        }
        ranges.push((comparison, bound));
    }
    Ok(Condition::Numeric(ranges))
}

fn matches_wildcard(parts: &[Text], text: &str) -> bool {
    let [first, middle @ .., last] = parts else {
        return parts.first().is_some_and(|only| only == text);
    };
    let Some(mut rest) = text.strip_prefix(first.as_str()) else {
        return false;
    };
    for part in middle {
        // A search first reads the whole pattern, however short the text is.
        if part.len() > rest.len() {
            return false;
        }
        let Some(at) = rest.find(part.as_str()) else {
            return false;
        };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last.as_str())
}

impl Condition {
    /// Returns the number of comparisons that it can take.
    fn comparisons(&self) -> usize {
        match self {
            Self::AnythingBut(excluded) => excluded.comparisons(),
            Self::Wildcard(parts) => parts.len(),
            _ => 1,
        }
    }

    /// Returns whether a value that is present satisfies the condition.
    fn matches(&self, value: &Value) -> bool {
        let text = value.as_str();
        match self {
            Self::Equals(expected) => match (expected.as_f64(), value.as_f64()) {
                (Some(expected), Some(value)) => is_equal(expected, value),
                _ => expected == value,
            },
            Self::Exists(expected) => *expected && !value.is_null() && text != Some(""),
            Self::Prefix(begin) => text.is_some_and(|text| text.starts_with(begin.as_str())),
            Self::Suffix(end) => text.is_some_and(|text| text.ends_with(end.as_str())),
            Self::IgnoringCase(lower) => text.is_some_and(|text| text.to_lowercase() == *lower),
            Self::Wildcard(parts) => text.is_some_and(|text| matches_wildcard(parts, text)),
            Self::Cidr(network) => {
                let address = text.and_then(|text| text.parse().ok());
                address.is_some_and(|address| network.contains(address))
            }
            Self::Numeric(ranges) => value.as_f64().is_some_and(|value| {
                let mut ranges = ranges.iter();
                ranges.all(|(comparison, bound)| comparison.matches(value, *bound))
            }),
            Self::AnythingBut(excluded) => !excluded.contains(value),
        }
    }
}

/// Converts attributes to the text of a JSON object, leaving out binary ones.
fn attributes_to_json(attributes: &Attributes) -> Text {
    let value = |kind: &str, text: &str| match kind {
        _ if kind.split('.').next() == Some("Number") => {
            let number = text.parse().ok().and_then(Number::from_f64);
            number.map_or(Value::Null, Value::Number).to_string()
        }
        // The second check counts the level of the enclosing object.
        "String.Array" if matching::is_valid(text) && matching::is_valid(&format!("[{text}]")) => {
            text.to_owned()
        }
        _ => Value::from(text).to_string(),
    };
    let texts = attributes.iter().filter(|(_, attribute)| !attribute.binary);
    let fields = texts.map(|(name, attribute)| {
        let text = String::from_utf8_lossy(&attribute.value);
        format!(
            "{}:{}",
            Value::from(name.as_str()),
            value(&attribute.kind, &text)
        )
    });
    format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
}

/// A filter policy is invalid. The message is the one that SNS gives.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidFilterPolicy(Text);

impl FilterPolicy {
    /// Checks a policy that a client wants to set. `body_scope` is set if its scope is `MessageBody`.
    ///
    /// # Errors
    /// The policy is invalid, or exceeds a limit.
    pub fn check(text: &str, body_scope: bool) -> Result<(), InvalidFilterPolicy> {
        if has_too_many_values(text.as_bytes()) {
            return Err(InvalidFilterPolicy(TOO_COMPLEX.to_owned()));
        }
        let rules = Self::read(text, body_scope)?.rules;
        let reason = match combinations(&rules, 1) {
            _ if rules.len() > KEYS_MAX => {
                "FilterPolicy: Filter policy can not have more than 5 keys".to_owned()
            }
            Ok(..=COMBINATIONS_MAX) if count_comparisons(&rules) <= COMPARISONS_MAX => {
                return Ok(());
            }
            Ok(_) => TOO_COMPLEX.to_owned(),
            Err(reason) => reason,
        };
        Err(InvalidFilterPolicy(reason))
    }

    /// Parses a stored policy. The limits of [`Self::check`] do not apply, because earlier releases counted differently.
    ///
    /// # Errors
    /// The policy is invalid.
    pub fn read(text: &str, body_scope: bool) -> Result<Self, InvalidFilterPolicy> {
        let rules = match serde_json::from_str(text) {
            Ok(Value::Object(policy)) => parse_rules(&policy, body_scope, 1),
            _ => Err("FilterPolicy: failed to parse JSON.".to_owned()),
        };
        let rules = rules.map_err(InvalidFilterPolicy)?;
        Ok(Self { rules, body_scope })
    }

    /// Estimates the time of [`Self::accepts`] from the sizes of a message's properties and body. A unit takes about a nanosecond.
    #[must_use]
    pub fn cost(&self, property_bytes: usize, body_bytes: usize) -> usize {
        const PARSING: usize = 16;
        let bytes = if self.body_scope {
            body_bytes
        } else {
            property_bytes
        };
        bytes.saturating_mul(PARSING + count_comparisons(&self.rules))
    }

    /// Returns whether a message matches the policy. `attributes` is called only if the policy applies to them.
    pub fn accepts(&self, attributes: impl FnOnce() -> Attributes, body: &[u8]) -> bool {
        if self.body_scope {
            return str::from_utf8(body).is_ok_and(|body| matching::matches(&self.rules, body));
        }
        let attributes = attributes();
        // In SNS, a message without attributes does not even match `exists: false`.
        self.rules.is_empty()
            || !attributes.is_empty()
                && matching::matches(&self.rules, &attributes_to_json(&attributes))
    }
}

#[cfg(test)]
mod test;
