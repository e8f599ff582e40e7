//! SNS filter policies, which select messages by their attributes or by their JSON body.
//!
//! A policy is parsed once into rules. Attributes are converted to a JSON object, so that both scopes use the same matcher. Every key must
//! match at least one of its conditions, and a list matches if any of its elements does.
//!
//! A policy is limited to 5 keys, 150 combinations, and numbers up to 1e9 with five decimals. Errors use SNS's wording, and the caller
//! prefixes them with "Invalid parameter: ".

use serde_json::{Map, Number, Value};

use leveret_amqp::attributes::Attributes;
use leveret_base::network::Network;

const KEYS_MAX: usize = 5;
const COMBINATIONS_MAX: usize = 150;
const NUMBER_MAX: f64 = 1e9;
/// Numbers are compared to five decimal places.
const PRECISION_SCALE: f64 = 1e5;
const OR_KEY: &str = "$or";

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

fn is_equal(a: f64, b: f64) -> bool {
    (a * PRECISION_SCALE).round() == (b * PRECISION_SCALE).round()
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
    None(Vec<Condition>),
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

struct PolicyParser {
    body_scope: bool,
    combinations: usize,
}

impl PolicyParser {
    fn rules(&mut self, policy: &Map<Text, Value>, depth: usize) -> Result<Vec<Rule>, Text> {
        let mut rules = Vec::with_capacity(policy.len());
        for (key, value) in policy {
            rules.push(match value {
                Value::Object(inside) if self.body_scope => {
                    Rule::Nested(key.clone(), self.rules(inside, depth + 1)?)
                }
                Value::Object(_) => {
                    return Err("Filter policy scope MessageAttributes does not support nested filter policy".to_owned());
                }
                Value::Array(items) => {
                    self.count_combinations(items.len() * depth)?;
                    match key == OR_KEY && items.iter().all(Value::is_object) && items.len() > 1 {
                        true => {
                            let objects = items.iter().filter_map(Value::as_object);
                            let either = objects.map(|policy| self.rules(policy, depth + 1));
                            Rule::AnyOf(either.collect::<Result<_, _>>()?)
                        }
                        false => {
                            let conditions = items.iter().map(condition);
                            Rule::Field(key.clone(), conditions.collect::<Result<_, _>>()?)
                        }
                    }
                }
                _ => {
                    return Err(format!(
                        "FilterPolicy: \"{key}\" must be an object or an array"
                    ));
                }
            });
        }
        Ok(rules)
    }

    fn count_combinations(&mut self, values: usize) -> Result<(), Text> {
        self.combinations = self.combinations.saturating_mul(values);
        match self.combinations <= COMBINATIONS_MAX {
            true => Ok(()),
            false => Err("FilterPolicy: Filter policy is too complex".to_owned()),
        }
    }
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
        "anything-but" => Condition::None(match value {
            Value::Array(items) => items.iter().map(condition).collect::<Result<_, _>>()?,
            one => vec![condition(one)?],
        }),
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
        let Some(at) = rest.find(part.as_str()) else {
            return false;
        };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last.as_str())
}

impl Condition {
    /// Returns whether a value that is present satisfies the condition.
    fn matches(&self, value: &Value) -> bool {
        let text = value.as_str();
        match self {
            Self::Equals(expected) => match (expected.as_f64(), value.as_f64()) {
                (Some(expected), Some(value)) => is_equal(expected, value),
                _ => expected == value,
            },
            Self::Exists(expected) => *expected,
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
            Self::None(others) => !others.iter().any(|other| other.matches(value)),
        }
    }
}

/// Collects the scalar values under a key, flattening lists.
fn flatten_values<'a>(value: &'a Value, out: &mut Vec<&'a Value>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| flatten_values(item, out)),
        Value::Object(_) => {}
        value => out.push(value),
    }
}

impl Rule {
    fn matches(&self, object: &Map<Text, Value>) -> bool {
        match self {
            Self::Field(key, conditions) => {
                let Some(value) = object.get(key) else {
                    return conditions.contains(&Condition::Exists(false));
                };
                let mut found = Vec::new();
                flatten_values(value, &mut found);
                conditions.iter().any(|condition| match condition {
                    Condition::Exists(expected) => *expected,
                    condition => found.iter().any(|value| condition.matches(value)),
                })
            }
            Self::Nested(key, rules) => match object.get(key) {
                Some(value) => matches_rules(rules, value),
                // An `exists: false` condition also matches if the enclosing object is missing.
                None => matches_rules(rules, &Value::Object(Map::new())),
            },
            Self::AnyOf(all) => all
                .iter()
                .any(|rules| rules.iter().all(|rule| rule.matches(object))),
        }
    }
}

fn matches_rules(rules: &[Rule], value: &Value) -> bool {
    match value {
        Value::Object(object) => rules.iter().all(|rule| rule.matches(object)),
        Value::Array(items) => items.iter().any(|item| matches_rules(rules, item)),
        _ => false,
    }
}

/// Converts attributes to a JSON object, leaving out binary ones.
fn attributes_to_json(attributes: &Attributes) -> Map<Text, Value> {
    let value = |kind: &str, text: &str| match kind {
        "Number" => {
            let number = text.parse().ok().and_then(Number::from_f64);
            number.map_or(Value::Null, Value::Number)
        }
        "String.Array" => serde_json::from_str(text).unwrap_or_else(|_| Value::from(text)),
        _ => Value::from(text),
    };
    let texts = attributes.iter().filter(|(_, attribute)| !attribute.binary);
    let texts = texts.map(|(name, attribute)| {
        let text = String::from_utf8_lossy(&attribute.value);
        (name.clone(), value(&attribute.kind, &text))
    });
    texts.collect()
}

/// A filter policy is invalid. The message is the one that SNS gives.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidFilterPolicy(Text);

impl FilterPolicy {
    /// Parses a policy. `body_scope` is set if its scope is `MessageBody`.
    ///
    /// # Errors
    /// The policy is invalid.
    pub fn read(text: &str, body_scope: bool) -> Result<Self, InvalidFilterPolicy> {
        Self::parse(text, body_scope).map_err(InvalidFilterPolicy)
    }

    fn parse(text: &str, body_scope: bool) -> Result<Self, Text> {
        let Ok(Value::Object(policy)) = serde_json::from_str(text) else {
            return Err("FilterPolicy: failed to parse JSON.".to_owned());
        };
        if policy.len() > KEYS_MAX {
            return Err("FilterPolicy: Filter policy can not have more than 5 keys".to_owned());
        }
        let mut parser = PolicyParser {
            body_scope,
            combinations: 1,
        };
        let rules = parser.rules(&policy, 1)?;
        Ok(Self { rules, body_scope })
    }

    /// Returns whether a message matches the policy. `attributes` is called only if the policy applies to them.
    pub fn accepts(&self, attributes: impl FnOnce() -> Attributes, body: &[u8]) -> bool {
        match self.body_scope {
            true => {
                serde_json::from_slice(body).is_ok_and(|body| matches_rules(&self.rules, &body))
            }
            false => matches_rules(
                &self.rules,
                &Value::Object(attributes_to_json(&attributes())),
            ),
        }
    }
}

#[cfg(test)]
mod test {
    use serde_json::json;

    use super::*;
    use leveret_amqp::attributes::Attribute;

    fn attributes(all: &[(&str, &str, &str)]) -> Attributes {
        let one = |(name, kind, value): &(&str, &str, &str)| {
            let attribute = Attribute {
                kind: (*kind).to_owned(),
                binary: *kind == "Binary",
                value: value.as_bytes().to_vec(),
            };
            ((*name).to_owned(), attribute)
        };
        all.iter().map(one).collect()
    }

    fn accepts(policy: Value, sent: &[(&str, &str, &str)]) -> bool {
        let policy = FilterPolicy::read(&policy.to_string(), false).unwrap();
        policy.accepts(|| attributes(sent), b"")
    }

    #[test]
    fn every_key_must_match_one_of_its_conditions() {
        let shop = [
            ("store", "String", "example_corp"),
            ("event", "String", "order_cancelled"),
            ("interests", "String.Array", "[\"rugby\", \"football\", 3]"),
            ("price", "Number", "100.50"),
            ("ip", "String", "10.0.0.7"),
            ("bytes", "Binary", "x"),
        ];
        for (policy, expected) in [
            (json!({}), true),
            (json!({"store": ["example_corp"]}), true),
            (
                json!({"store": ["other", "example_corp"], "event": ["x"]}),
                false,
            ),
            (
                json!({"store": [{"prefix": "example"}], "event": [{"suffix": "led"}]}),
                true,
            ),
            (
                json!({"store": [{"equals-ignore-case": "EXAMPLE_Corp"}]}),
                true,
            ),
            (json!({"store": [{"wildcard": "ex*_c*p"}]}), true),
            (json!({"store": [{"wildcard": "ex*x"}]}), false),
            (json!({"store": [{"anything-but": ["other"]}]}), true),
            (
                json!({"store": [{"anything-but": {"prefix": "ex"}}]}),
                false,
            ),
            (json!({"none": [{"anything-but": ["other"]}]}), false),
            (json!({"interests": ["rugby"]}), true),
            (json!({"interests": [3]}), true),
            (json!({"interests": ["baseball", {"exists": false}]}), false),
            (json!({"interests": [{"anything-but": ["rugby"]}]}), true),
            (json!({"price": [100.5]}), true),
            (json!({"price": ["100.50"]}), false),
            (json!({"price": [{"numeric": [">", 0, "<=", 100.5]}]}), true),
            (json!({"price": [{"numeric": ["<", 100.5]}]}), false),
            (json!({"ip": [{"cidr": "10.0.0.0/8"}]}), true),
            (
                json!({"none": [{"exists": false}], "store": [{"exists": true}]}),
                true,
            ),
            (json!({"bytes": [{"exists": true}]}), false),
            (
                json!({"$or": [{"store": ["x"]}, {"price": [{"numeric": ["=", 100.5]}]}]}),
                true,
            ),
            (json!({"$or": [{"store": ["x"]}, {"price": [1]}]}), false),
        ] {
            assert_eq!(accepts(policy.clone(), &shop), expected, "{policy}");
        }
    }

    #[test]
    fn body_policy_matches_nested_fields() {
        let body = json!({"order": {"items": [{"sku": "a", "n": 1}, {"sku": "b", "n": 2}], "paid": true}, "note": null});
        for (policy, expected) in [
            (json!({"order": {"items": {"sku": ["b"]}}}), true),
            (json!({"order": {"items": {"sku": ["a"], "n": [2]}}}), false),
            (json!({"order": {"paid": [true]}, "note": [null]}), true),
            (json!({"order": {"refund": [{"exists": false}]}}), true),
            (json!({"customer": {"id": [{"exists": false}]}}), true),
            (json!({"customer": {"id": [1]}}), false),
        ] {
            let read = FilterPolicy::read(&policy.to_string(), true).unwrap();
            let sent = body.to_string();
            assert_eq!(
                read.accepts(Attributes::new, sent.as_bytes()),
                expected,
                "{policy}"
            );
            assert!(!read.accepts(Attributes::new, b"no JSON"));
        }
    }

    #[test]
    fn invalid_policy_is_refused_with_a_reason() {
        let many: Vec<u32> = (0..151).collect();
        for (policy, reason) in [
            (json!([]), "failed to parse"),
            (json!({"a": "b"}), "must be an object or an array"),
            (json!({"a": {"b": ["c"]}}), "does not support nested"),
            (json!({"a": many}), "too complex"),
            (json!({"a": [["b"]]}), "Match value must be"),
            (json!({"a": [{"exists": null}]}), "either true or false"),
            (
                json!({"a": [{"like": "b"}]}),
                "Unrecognized match type like",
            ),
            (json!({"a": [1_000_000_001]}), "between"),
            (
                json!({"a": [{"numeric": []}]}),
                "Invalid member in numeric match: ]",
            ),
            (
                json!({"a": [{"numeric": ["<", "1"]}]}),
                "Value of < must be numeric",
            ),
            (
                json!({"a": [{"numeric": ["<", 20, ">", 1]}]}),
                "Too many elements",
            ),
            (
                json!({"a": [{"numeric": [">", 20, ">", 1]}]}),
                "Bad numeric range operator: >",
            ),
            (
                json!({"a": [{"numeric": [">", 20, "<", 1]}]}),
                "Bottom must be less",
            ),
            (json!({"a": [{"cidr": "10"}]}), "Malformed"),
            (
                json!({"a": [], "b": [], "c": [], "d": [], "e": [], "f": []}),
                "more than 5 keys",
            ),
        ] {
            let read = FilterPolicy::read(&policy.to_string(), false);
            assert!(
                read.clone()
                    .is_err_and(|error| error.to_string().contains(reason)),
                "{policy}: {read:?}"
            );
        }
        // 3 x 4 x 2 x 3 x 3 combinations.
        let nested =
            json!({"a": {"b": {"c": [1, 2, 3, 4]}}, "d": {"e": [1, 2, 3]}, "f": [1, 2, 3]});
        assert!(FilterPolicy::read(&nested.to_string(), true).is_err());
    }
}
