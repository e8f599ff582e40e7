//! Row filters in a list's `filter` parameter, such as `messages_ready>1000 consumers=0 name~orders`.
//!
//! Filtering on the server lets a client find a few queues among a hundred thousand. A condition names a field as `sort` and `columns` do,
//! and all conditions must hold. A condition on several fields, such as `name,policy~orders`, holds if one of them satisfies it. A missing
//! field counts as an empty string and as 0. [`LENGTH_MAX`], [`COUNT_MAX`] and [`FIELDS_MAX`] limit a filter's size. Each list decides
//! which fields it can evaluate before rendering.

use serde_json::Value;

use super::error::ApiError;
use super::list::field;
use super::request::ApiRequest;

const LENGTH_MAX: usize = 1024;
const COUNT_MAX: usize = 16;
/// The most fields in all conditions together. Each field is read in every row.
const FIELDS_MAX: usize = 64;
/// Longer operators come first, because the first match wins.
const OPERATORS: &[(&str, Operator)] = &[
    ("!=", Operator::NotEqual),
    (">=", Operator::AtLeast),
    ("<=", Operator::AtMost),
    ("!~", Operator::NotContains),
    ("=", Operator::Equal),
    (":", Operator::Equal),
    (">", Operator::Greater),
    ("<", Operator::Less),
    ("~", Operator::Contains),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    Equal,
    NotEqual,
    Greater,
    Less,
    AtLeast,
    AtMost,
    /// The value contains the text.
    Contains,
    NotContains,
}

/// One condition of a filter.
#[derive(Clone, Debug, PartialEq)]
pub struct Condition {
    /// The dotted paths of the fields.
    pub fields: Vec<String>,
    operator: Operator,
    /// The operand, in lower case.
    text: String,
    number: Option<f64>,
}

/// Parses a number such as `1500`, `1.5k` or `2M`.
fn parse_number(text: &str) -> Option<f64> {
    let (digits, unit) = match text.char_indices().next_back()? {
        (at, 'k' | 'K') => (&text[..at], 1e3),
        (at, 'm' | 'M') => (&text[..at], 1e6),
        (at, 'g' | 'G') => (&text[..at], 1e9),
        _ => (text, 1.0),
    };
    let plain = digits
        .bytes()
        .all(|byte| matches!(byte, b'0'..=b'9' | b'.'));
    let number = digits.parse::<f64>().ok().filter(|_| plain)?;
    Some(number * unit)
}

impl Condition {
    fn parse(word: &str) -> Result<Self, ApiError> {
        let refuse = |problem: &str| {
            let reason = format!("'{word}' {problem}: write conditions as messages_ready>1000");
            ApiError::bad_request(reason)
        };
        let is_name_char =
            |letter: char| letter.is_alphanumeric() || matches!(letter, '_' | '-' | '.' | ',');
        let end = word
            .find(|letter| !is_name_char(letter))
            .unwrap_or(word.len());
        let (fields, rest) = word.split_at(end);
        let fields: Vec<String> = fields.split(',').map(str::to_owned).collect();
        let operator = OPERATORS.iter().find(|(text, _)| rest.starts_with(text));
        let Some((text, operator)) = operator.filter(|_| !fields.contains(&String::new())) else {
            return Err(refuse("is not a condition"));
        };
        let value = &rest[text.len()..];
        let number = parse_number(value);
        let numeric_operators = [
            Operator::Greater,
            Operator::Less,
            Operator::AtLeast,
            Operator::AtMost,
        ];
        if number.is_none() && numeric_operators.contains(operator) {
            return Err(refuse("does not compare with a number"));
        }
        Ok(Self {
            fields,
            operator: *operator,
            text: value.to_lowercase(),
            number,
        })
    }

    /// Whether a field's value satisfies the condition.
    pub fn is_satisfied_by(&self, value: Option<&Value>) -> bool {
        let value = value.filter(|value| !value.is_null());
        let limit = self.number.unwrap_or(f64::NAN);
        let numeric = || match value {
            None => 0.0,
            Some(Value::Bool(flag)) => f64::from(u8::from(*flag)),
            Some(Value::String(text)) => text.parse().unwrap_or(f64::NAN),
            Some(value) => value.as_f64().unwrap_or(f64::NAN),
        };
        let text = || match value {
            None => String::new(),
            Some(Value::String(text)) => text.to_lowercase(),
            Some(value) => value.to_string().to_lowercase(),
        };
        let equal = || {
            let is_number = value.is_none_or(Value::is_number);
            (is_number && numeric() == limit) || text() == self.text
        };
        match self.operator {
            Operator::Equal => equal(),
            Operator::NotEqual => !equal(),
            Operator::Greater => numeric() > limit,
            Operator::Less => numeric() < limit,
            Operator::AtLeast => numeric() >= limit,
            Operator::AtMost => numeric() <= limit,
            Operator::Contains => text().contains(&self.text),
            Operator::NotContains => !text().contains(&self.text),
        }
    }
}

/// Parses a request's `filter` parameter.
///
/// # Errors
/// 400 if a condition is malformed or there are too many.
pub fn from_request(request: &ApiRequest) -> Result<Vec<Condition>, ApiError> {
    let text = request.parameter("filter").unwrap_or_default();
    if text.len() > LENGTH_MAX || text.split_whitespace().count() > COUNT_MAX {
        let reason =
            format!("a filter may have at most {COUNT_MAX} conditions and {LENGTH_MAX} characters");
        return Err(ApiError::bad_request(reason));
    }
    let conditions = text.split_whitespace().map(Condition::parse);
    let conditions: Vec<Condition> = conditions.collect::<Result<_, _>>()?;
    let fields = conditions.iter().flat_map(|condition| &condition.fields);
    if fields.count() > FIELDS_MAX {
        let reason = format!("a filter may name at most {FIELDS_MAX} fields");
        return Err(ApiError::bad_request(reason));
    }
    Ok(conditions)
}

/// Whether a rendered row satisfies all conditions.
pub fn matches_all(conditions: &[Condition], row: &Value) -> bool {
    conditions.iter().all(|condition| {
        let mut values = condition.fields.iter().map(|dotted| field(row, dotted));
        values.any(|value| condition.is_satisfied_by(value))
    })
}

#[cfg(test)]
mod test {
    use super::*;
    use serde_json::json;

    fn parse_all(text: &str) -> Vec<Condition> {
        text.split_whitespace()
            .map(|word| Condition::parse(word).unwrap())
            .collect()
    }

    #[test]
    fn conditions_match_numbers_strings_and_missing_fields() {
        let row = json!({
            "name": "Orders:eu", "consumers": 0, "messages_ready": 1500, "durable": true, "policy": null,
            "message_stats": {"publish_details": {"rate": 2.5}}, "arguments": {"x-queue-type": "quorum"},
        });
        for matching in [
            "name~orders name~:EU name!~us",
            "messages_ready>1.4k messages_ready<=1500 messages_ready=1.5k",
            "consumers=0 consumers<1",
            "nothing=0 nothing!=1 policy= nothing<1",
            "message_stats.publish_details.rate>=2.5",
            "arguments.x-queue-type:QUORUM durable=true",
            "policy,name~orders name,arguments~quorum",
        ] {
            assert!(matches_all(&parse_all(matching), &row), "{matching}");
        }
        for not_matching in [
            "name=orders",
            "messages_ready>1500",
            "consumers!=0",
            "policy=x",
            "name>1",
            "durable=false",
            "policy,name~quorum",
        ] {
            assert!(
                !matches_all(&parse_all(not_matching), &row),
                "{not_matching}"
            );
        }
    }

    #[test]
    fn malformed_condition_is_refused() {
        for word in [
            "orders",
            ">5",
            "ready>many",
            "ready>",
            "a b",
            "ready>1e3",
            "ü",
            "ready>-1",
            "name,~orders",
        ] {
            assert!(Condition::parse(word).is_err(), "{word}");
        }
    }
}
