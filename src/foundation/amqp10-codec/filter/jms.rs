//! The selectors of RabbitMQ's JMS client, which parses the SQL itself and sends the syntax tree as an Erlang term.

use leveret_amqp::{AMQPValue, headers_in};
use leveret_base::Timestamp;
use leveret_base::erlang::{self, ErlangTerm};

use super::MessageField;
use super::sql::{LEVELS, SqlExpression, pattern};
use crate::message::{MessageHead, from_field};
use crate::types::Value;

const TEXT_BYTES_MAX: usize = 64 * 1024;
const NODES_MAX: usize = 4096;
/// This many comparisons of names or characters take about as long as one step of routing.
const COMPARISONS_PER_STEP: usize = 16;

/// The headers of a message, which are all that a selector reads.
pub struct JmsHeaders(MessageHead);

impl JmsHeaders {
    /// Reads the headers from stored properties.
    #[must_use]
    pub fn of(properties: &[u8]) -> Self {
        let text = |bytes: &[u8]| Value::string(String::from_utf8_lossy(bytes));
        let entries = headers_in(properties).filter_map(|(name, value)| match value.decode()? {
            AMQPValue::LongString(value) => Some((text(name), text(value.as_bytes()))),
            AMQPValue::FieldArray(_) | AMQPValue::FieldTable(_) => None,
            value => Some((text(name), from_field(&value)?)),
        });
        Self(MessageHead {
            application: Value::Map(entries.collect()),
            stored_bytes: properties.len(),
            ..MessageHead::default()
        })
    }
}

/// A parsed selector.
#[derive(Debug)]
pub struct JmsSelector {
    expression: SqlExpression,
    nodes: usize,
}

impl JmsSelector {
    /// Returns `None` if the selector is invalid or too large. Bindings are validated by this, so a change needs a feature level.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let [term] = &(text.len() <= TEXT_BYTES_MAX)
            .then(|| erlang::read(text))?
            .ok()?[..]
        else {
            return None;
        };
        let mut nodes = 0;
        Some(Self {
            expression: convert(term, &mut nodes)?,
            nodes,
        })
    }

    /// Returns whether the selector is true for a message, and the steps of routing that this has cost.
    #[must_use]
    pub fn selects(&self, headers: &JmsHeaders) -> (bool, usize) {
        let (is_selected, characters) = self.expression.evaluate(&headers.0, &Timestamp::default);
        let names = self.nodes * headers.0.application.entries().len();
        (
            is_selected,
            self.nodes + (names + characters) / COMPARISONS_PER_STEP,
        )
    }
}

/// `nodes` counts the size of the result, in which `BETWEEN` repeats its subject.
fn convert(term: &ErlangTerm, nodes: &mut usize) -> Option<SqlExpression> {
    use SqlExpression::{Binary, Field, In, IsNull, Like, Literal, Not};
    let text_bytes = |term: &ErlangTerm| {
        if let ErlangTerm::Text(text) = term {
            text.len()
        } else {
            0
        }
    };
    let (name, operands) = term.tagged().unwrap_or_default();
    *nodes += 1 + operands.iter().chain([term]).map(text_bytes).sum::<usize>() / 64;
    if *nodes > NODES_MAX {
        return None;
    }
    match term {
        ErlangTerm::Atom(flag) => return flag.parse().ok().map(Value::Boolean).map(Literal),
        ErlangTerm::Text(text) => return Some(Literal(Value::string(text))),
        ErlangTerm::Number(text) => {
            return text
                .parse()
                .map(Value::Long)
                .or(text.parse().map(Value::Double))
                .ok()
                .map(Literal);
        }
        _ => {}
    }
    let mut of = |term| convert(term, nodes);
    let binary = |name: &str, left, right| {
        let operator = LEVELS
            .into_iter()
            .flatten()
            .find(|known| known.eq_ignore_ascii_case(name))?;
        Some(Binary(operator, Box::new((left, right))))
    };
    let expression = match (name, operands) {
        ("ident", [ErlangTerm::Text(name)]) => Field(MessageField::Application(name.clone())),
        ("not", [inner]) => of(inner)?,
        ("is_null" | "not_null", [inner]) => IsNull(of(inner)?.into()),
        ("+" | "-", [inner]) => binary(name, Literal(Value::Long(0)), of(inner)?)?,
        ("in" | "not_in", [subject, ErlangTerm::List(choices)]) => In(
            of(subject)?.into(),
            choices.iter().map(of).collect::<Option<_>>()?,
        ),
        ("like" | "not_like", [subject, ErlangTerm::Text(text), escape]) => {
            let escape = match escape {
                ErlangTerm::Text(character) => Some(character.parse().ok()?),
                ErlangTerm::Atom(word) if word == "no_escape" => None,
                _ => return None,
            };
            Like(of(subject)?.into(), pattern(text, escape)?)
        }
        ("between" | "not_between", [subject, low, high]) => binary(
            "and",
            binary(">=", of(subject)?, of(low)?)?,
            binary("<=", of(subject)?, of(high)?)?,
        )?,
        (_, [left, right]) => binary(name, of(left)?, of(right)?)?,
        _ => return None,
    };
    Some(if name.starts_with("not") {
        Not(expression.into())
    } else {
        expression
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn invalid_or_exploding_selectors_are_refused() {
        let nested = (0..40).fold("1".to_owned(), |inner, _| {
            format!("{{between,{inner},1,2}}")
        });
        for text in [
            "",
            "colour = 'red'",
            "{'=',1}.",
            "{xor,true,true}.",
            "true. true.",
            &nested,
        ] {
            assert!(JmsSelector::parse(text).is_none(), "{text}");
        }
        assert!(JmsSelector::parse("{between,1,1,2}.").is_some());
    }
}
