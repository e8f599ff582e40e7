//! Conditions on the rows of a list, in the parameter `filter`: `messages_ready>1000 consumers=0 name~orders`.
//!
//! Need: of a hundred thousand queues a few are wanted, and only the server has them all. Shape: each condition names a field
//! as `sort` and `columns` do; all must hold. What a row lacks is an empty text and 0. Limits: [`LENGTH_MAX`], [`COUNT_MAX`].
//! Not here: which fields are known before a row is rendered, which is the lists' own.

use serde_json::Value;

use super::error::ApiError;
use super::list::field;
use super::request::ApiRequest;

const LENGTH_MAX: usize = 1024;
const COUNT_MAX: usize = 16;
/// The longer ones first: the first that fits counts.
const SIGNS: &[(&str, Sign)] = &[
    ("!=", Sign::Other),
    (">=", Sign::AtLeast),
    ("<=", Sign::AtMost),
    ("!~", Sign::Without),
    ("=", Sign::Same),
    (":", Sign::Same),
    (">", Sign::More),
    ("<", Sign::Less),
    ("~", Sign::With),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sign {
    Same,
    Other,
    More,
    Less,
    AtLeast,
    AtMost,
    /// The text is part of the value.
    With,
    Without,
}

/// One of them.
#[derive(Clone, Debug, PartialEq)]
pub struct Condition {
    /// The field, with dots.
    pub field: String,
    sign: Sign,
    /// In small letters.
    text: String,
    number: Option<f64>,
}

/// `1500`, `1.5k`, `2M`.
fn amount(text: &str) -> Option<f64> {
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
    fn read(word: &str) -> Result<Self, ApiError> {
        let refuse = |what: &str| {
            let reason = format!("'{word}' {what}: write conditions as messages_ready>1000");
            ApiError::bad_request(reason)
        };
        let name = |letter: char| letter.is_alphanumeric() || matches!(letter, '_' | '-' | '.');
        let end = word.find(|letter| !name(letter)).unwrap_or(word.len());
        let (field, rest) = word.split_at(end);
        let sign = SIGNS.iter().find(|(text, _)| rest.starts_with(text));
        let Some((text, sign)) = sign.filter(|_| !field.is_empty()) else {
            return Err(refuse("is not a condition"));
        };
        let value = &rest[text.len()..];
        let number = amount(value);
        let sizes = [Sign::More, Sign::Less, Sign::AtLeast, Sign::AtMost];
        if number.is_none() && sizes.contains(sign) {
            return Err(refuse("does not compare with a number"));
        }
        Ok(Self {
            field: field.to_owned(),
            sign: *sign,
            text: value.to_lowercase(),
            number,
        })
    }

    /// Whether a value is as it is to be.
    pub fn holds(&self, value: Option<&Value>) -> bool {
        let value = value.filter(|value| !value.is_null());
        let limit = self.number.unwrap_or(f64::NAN);
        let size = || match value {
            None => 0.0,
            Some(Value::Bool(is)) => f64::from(u8::from(*is)),
            Some(Value::String(text)) => text.parse().unwrap_or(f64::NAN),
            Some(value) => value.as_f64().unwrap_or(f64::NAN),
        };
        let text = || match value {
            None => String::new(),
            Some(Value::String(text)) => text.to_lowercase(),
            Some(value) => value.to_string().to_lowercase(),
        };
        let same = || {
            let counted = value.is_none_or(Value::is_number);
            (counted && size() == limit) || text() == self.text
        };
        match self.sign {
            Sign::Same => same(),
            Sign::Other => !same(),
            Sign::More => size() > limit,
            Sign::Less => size() < limit,
            Sign::AtLeast => size() >= limit,
            Sign::AtMost => size() <= limit,
            Sign::With => text().contains(&self.text),
            Sign::Without => !text().contains(&self.text),
        }
    }
}

/// The conditions of a request.
///
/// # Errors
/// 400 for what is none, and for too many.
pub fn of(request: &ApiRequest) -> Result<Vec<Condition>, ApiError> {
    let text = request.parameter("filter").unwrap_or_default();
    if text.len() > LENGTH_MAX || text.split_whitespace().count() > COUNT_MAX {
        let reason =
            format!("a filter may have at most {COUNT_MAX} conditions and {LENGTH_MAX} characters");
        return Err(ApiError::bad_request(reason));
    }
    text.split_whitespace().map(Condition::read).collect()
}

/// Whether a rendered row is one of those that are wanted.
pub fn takes(conditions: &[Condition], row: &Value) -> bool {
    let mut conditions = conditions.iter();
    conditions.all(|condition| condition.holds(field(row, &condition.field)))
}

#[cfg(test)]
mod test {
    use super::*;
    use serde_json::json;

    fn read(text: &str) -> Vec<Condition> {
        text.split_whitespace()
            .map(|word| Condition::read(word).unwrap())
            .collect()
    }

    #[test]
    fn conditions_hold_for_numbers_texts_and_what_is_not_there() {
        let row = json!({
            "name": "Orders:eu", "consumers": 0, "messages_ready": 1500, "durable": true, "policy": null,
            "message_stats": {"publish_details": {"rate": 2.5}}, "arguments": {"x-queue-type": "quorum"},
        });
        for wanted in [
            "name~orders name~:EU name!~us",
            "messages_ready>1.4k messages_ready<=1500 messages_ready=1.5k",
            "consumers=0 consumers<1",
            "nothing=0 nothing!=1 policy= nothing<1",
            "message_stats.publish_details.rate>=2.5",
            "arguments.x-queue-type:QUORUM durable=true",
        ] {
            assert!(takes(&read(wanted), &row), "{wanted}");
        }
        for other in [
            "name=orders",
            "messages_ready>1500",
            "consumers!=0",
            "policy=x",
            "name>1",
            "durable=false",
        ] {
            assert!(!takes(&read(other), &row), "{other}");
        }
    }

    #[test]
    fn what_is_no_condition_is_refused() {
        for word in [
            "orders",
            ">5",
            "ready>many",
            "ready>",
            "a b",
            "ready>1e3",
            "ü",
            "ready>-1",
        ] {
            assert!(Condition::read(word).is_err(), "{word}");
        }
    }
}
