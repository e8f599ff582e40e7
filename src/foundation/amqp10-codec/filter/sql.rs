//! SQL filter expressions, in the subset that RabbitMQ supports. Logic has three values, and null stands for unknown.

use std::borrow::Cow;
use std::cell::Cell;
use std::cmp::Ordering;

use leveret_base::{Clock, Timestamp, WallClock};

use super::{MessageField, PROPERTY_NAMES, compare, float, integer, is_equal};
use crate::message::{MessageHead, bare_sections};
use crate::types::Value;

const CHARACTERS_MAX: usize = 4096;
/// This also bounds the depth of the parser's recursion.
const TOKENS_MAX: usize = 200;
/// The characters that the `LIKE` predicates of a filter may compare for one message: a number for each byte of its properties, and the
/// bounds of the total.
const COMPARISONS_PER_BYTE: usize = 32;
const COMPARISONS_MIN: usize = 16 * 1024;
const COMPARISONS_MAX: usize = 16 * 1024 * 1024;
const KEYWORDS: [&str; 11] = [
    "AND", "OR", "NOT", "LIKE", "ESCAPE", "IN", "IS", "NULL", "TRUE", "FALSE", "UTC",
];
const RESERVED: [&str; 9] = [
    "EXISTS",
    "NAN",
    "INF",
    "LOWER",
    "UPPER",
    "LEFT",
    "RIGHT",
    "SUBSTRING",
    "DATE",
];
/// Longer ones come first.
const OPERATORS: [&str; 15] = [
    "<>", "!=", "<=", ">=", "=", "<", ">", "+", "-", "*", "/", "%", "(", ")", ",",
];

#[derive(Debug, PartialEq)]
enum SqlToken {
    /// A keyword or an operator.
    Word(&'static str),
    Literal(Value),
    Field(MessageField),
}

/// Takes text up to the `end` character, in which each of `doubled` is written twice.
fn quoted(rest: &mut &str, end: char, doubled: &[char]) -> Option<String> {
    let (mut text, mut characters) = (String::new(), rest.chars());
    loop {
        let character = characters.next()?;
        if doubled.contains(&character) && characters.as_str().starts_with(character) {
            characters.next();
        } else if character == end {
            *rest = characters.as_str();
            return Some(text);
        } else if doubled.contains(&character) {
            return None;
        }
        text.push(character);
    }
}

fn take_while<'a>(rest: &mut &'a str, mut accepts: impl FnMut(char) -> bool) -> &'a str {
    let (taken, after) = rest.split_at(
        rest.find(|character| !accepts(character))
            .unwrap_or(rest.len()),
    );
    *rest = after;
    taken
}

fn number(rest: &mut &str) -> Option<Value> {
    let mut previous = ' ';
    let is_hex = rest.starts_with("0x");
    let text = take_while(rest, |next| {
        let is_sign = matches!(next, '+' | '-')
            && matches!(std::mem::replace(&mut previous, next), 'e' | 'E')
            && !is_hex;
        previous = next;
        next.is_ascii_alphanumeric() || next == '.' || is_sign
    });
    if let Some(hex) = text.strip_prefix("0x").filter(|hex| !hex.is_empty()) {
        let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
        return (0..hex.len())
            .step_by(2)
            .map(byte)
            .collect::<Option<_>>()
            .map(Value::Binary);
    }
    text.parse()
        .map(Value::Long)
        .or_else(|_| text.parse().map(Value::ULong))
        .ok()
        .or_else(|| {
            text.parse()
                .ok()
                .filter(|number: &f64| number.is_finite())
                .map(Value::Double)
        })
}

fn name(rest: &mut &str) -> Option<SqlToken> {
    let word = take_while(rest, |next| {
        next.is_ascii_alphanumeric() || matches!(next, '_' | '.')
    });
    if let Some(keyword) = KEYWORDS.iter().find(|keyword| **keyword == word) {
        return Some(SqlToken::Word(keyword));
    }
    let (section, name) = word.split_once('.').unwrap_or(("a", word));
    let is_reserved = KEYWORDS
        .iter()
        .chain(&RESERVED)
        .any(|reserved| reserved.eq_ignore_ascii_case(word));
    let name = match rest.strip_prefix('[').filter(|_| name.is_empty()) {
        Some(inner) => {
            *rest = inner;
            quoted(rest, ']', &['[', ']'])?
        }
        None if is_reserved
            || name.contains('.')
            || !name.starts_with(|first: char| first.is_ascii_alphabetic()) =>
        {
            return None;
        }
        None => name.to_owned(),
    };
    Some(SqlToken::Field(match section {
        "a" | "application_properties" => MessageField::Application(name),
        "p" | "properties" => MessageField::Property(
            PROPERTY_NAMES
                .iter()
                .position(|known| known.replace('-', "_") == name)?,
        ),
        "h" | "header" if name == "priority" => MessageField::Priority,
        _ => return None,
    }))
}

fn tokens(mut rest: &str) -> Option<Vec<SqlToken>> {
    let mut tokens = Vec::new();
    loop {
        rest = rest.trim_start();
        let Some(first) = rest.chars().next() else {
            return Some(tokens);
        };
        tokens.push(match first {
            _ if tokens.len() == TOKENS_MAX => return None,
            '\'' | '"' => {
                rest = &rest[1..];
                SqlToken::Literal(Value::String(quoted(&mut rest, first, &[first])?))
            }
            '0'..='9' => SqlToken::Literal(number(&mut rest)?),
            'a'..='z' | 'A'..='Z' | '[' => name(&mut rest)?,
            _ => {
                let operator = OPERATORS
                    .iter()
                    .find(|operator| rest.starts_with(**operator))?;
                rest = &rest[operator.len()..];
                SqlToken::Word(operator)
            }
        });
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum PatternPart {
    Literal(char),
    One,
    Any,
}

pub(super) fn pattern(text: &str, escape: Option<char>) -> Option<Vec<PatternPart>> {
    let (mut parts, mut characters) = (Vec::new(), text.chars());
    while let Some(character) = characters.next() {
        parts.push(match character {
            _ if Some(character) == escape => PatternPart::Literal(characters.next()?),
            '%' => PatternPart::Any,
            '_' => PatternPart::One,
            _ => PatternPart::Literal(character),
        });
    }
    Some(parts)
}

/// Matches in time proportional to the product of the lengths at worst, because only the last `%` is ever tried again. Returns
/// `None` when no comparisons are left.
fn is_like(
    mut text: &str,
    mut pattern: &[PatternPart],
    comparisons_left: &Cell<usize>,
) -> Option<bool> {
    let mut retry: Option<(std::str::Chars<'_>, &[PatternPart])> = None;
    loop {
        comparisons_left.set(comparisons_left.get().checked_sub(1)?);
        let mut after = text.chars();
        match (pattern.split_first(), after.next()) {
            (None, None) => return Some(true),
            (Some((PatternPart::Any, rest)), _) => {
                (retry, pattern) = (Some((text.chars(), rest)), rest)
            }
            (Some((part, rest)), Some(next))
                if [PatternPart::One, PatternPart::Literal(next)].contains(part) =>
            {
                (text, pattern) = (after.as_str(), rest)
            }
            _ => match retry
                .as_mut()
                .and_then(|(from, rest)| from.next().map(|_| (from.as_str(), *rest)))
            {
                Some(again) => (text, pattern) = again,
                None => return Some(false),
            },
        }
    }
}

#[derive(Debug)]
pub(super) enum SqlExpression {
    Literal(Value),
    Field(MessageField),
    Now,
    Not(Box<Self>),
    IsNull(Box<Self>),
    Like(Box<Self>, Vec<PatternPart>),
    In(Box<Self>, Vec<Self>),
    Binary(&'static str, Box<(Self, Self)>),
}

/// The binary operators by precedence, weakest first. `NOT` belongs between the second and the third.
pub(super) const LEVELS: [&[&str]; 5] = [
    &["OR"],
    &["AND"],
    &["=", "<>", "!=", "<", "<=", ">", ">="],
    &["+", "-"],
    &["*", "/", "%"],
];
const COMPARISON: usize = 2;

struct SqlParser(std::iter::Peekable<std::vec::IntoIter<SqlToken>>);

impl SqlParser {
    fn take(&mut self, words: &[&'static str]) -> Option<&'static str> {
        words
            .iter()
            .copied()
            .find(|word| self.0.next_if_eq(&SqlToken::Word(word)).is_some())
    }

    fn text(&mut self) -> Option<String> {
        if let SqlToken::Literal(Value::String(text)) = self.0.next()? {
            Some(text)
        } else {
            None
        }
    }

    fn level(&mut self, level: usize) -> Option<SqlExpression> {
        let Some(operators) = LEVELS.get(level) else {
            return self.operand();
        };
        if level == COMPARISON && self.take(&["NOT"]).is_some() {
            return Some(SqlExpression::Not(self.level(level)?.into()));
        }
        let mut left = self.level(level + 1)?;
        while let Some(operator) = self.take(operators) {
            left = SqlExpression::Binary(operator, Box::new((left, self.level(level + 1)?)));
            if level == COMPARISON {
                return Some(left);
            }
        }
        if level == COMPARISON {
            self.predicate(left)
        } else {
            Some(left)
        }
    }

    /// Reads an `IS NULL`, `LIKE` or `IN` after `subject`, if there is one.
    fn predicate(&mut self, subject: SqlExpression) -> Option<SqlExpression> {
        let (has_is, is_negated) = (self.take(&["IS"]).is_some(), self.take(&["NOT"]).is_some());
        let predicate = match self.take(if has_is { &["NULL"] } else { &["LIKE", "IN"] }) {
            None => return (!has_is && !is_negated).then_some(subject),
            Some("NULL") => SqlExpression::IsNull(subject.into()),
            Some("LIKE") => {
                let text = self.text()?;
                let escape = match self.take(&["ESCAPE"]) {
                    Some(_) => Some(self.text()?.parse().ok()?),
                    None => None,
                };
                SqlExpression::Like(subject.into(), pattern(&text, escape)?)
            }
            Some(_) => {
                let mut choices = vec![self.take(&["("]).and_then(|_| self.level(COMPARISON + 1))?];
                while self.take(&[",", ")"])? == "," {
                    choices.push(self.level(COMPARISON + 1)?);
                }
                SqlExpression::In(subject.into(), choices)
            }
        };
        Some(if is_negated {
            SqlExpression::Not(predicate.into())
        } else {
            predicate
        })
    }

    fn operand(&mut self) -> Option<SqlExpression> {
        Some(match self.0.next()? {
            SqlToken::Literal(value) => SqlExpression::Literal(value),
            SqlToken::Field(field) => SqlExpression::Field(field),
            SqlToken::Word(flag @ ("TRUE" | "FALSE")) => {
                SqlExpression::Literal(Value::Boolean(flag == "TRUE"))
            }
            SqlToken::Word(sign @ ("+" | "-")) => SqlExpression::Binary(
                sign,
                Box::new((SqlExpression::Literal(Value::Long(0)), self.operand()?)),
            ),
            SqlToken::Word("UTC") => self
                .take(&["("])
                .and(self.take(&[")"]))
                .map(|_| SqlExpression::Now)?,
            SqlToken::Word("(") => self.level(0).filter(|_| self.take(&[")"]).is_some())?,
            SqlToken::Word(_) => return None,
        })
    }
}

fn truth(value: &Value) -> Option<bool> {
    if let Value::Boolean(flag) = value {
        Some(*flag)
    } else {
        None
    }
}

fn arithmetic(operator: &str, left: &Value, right: &Value) -> Option<Value> {
    if let Some((left, right)) = integer(left)
        .zip(integer(right))
        .filter(|_| operator != "/")
    {
        let result = match operator {
            "+" => left + right,
            "-" => left - right,
            "*" => left.checked_mul(right)?,
            _ => left.checked_rem(right)?,
        };
        return Some(i64::try_from(result).map_or(Value::Double(result as f64), Value::Long));
    }
    let (left, right) = (float(left)?, float(right)?);
    let result = match operator {
        "+" => left + right,
        "-" => left - right,
        "*" => left * right,
        "/" => left / right,
        _ => return None,
    };
    result.is_finite().then_some(Value::Double(result))
}

fn binary(operator: &str, left: &Value, right: &Value) -> Option<Value> {
    let ordered = |test: fn(Ordering) -> bool| compare(left, right).is_some_and(test);
    Some(Value::Boolean(match operator {
        "AND" | "OR" if [truth(left), truth(right)].contains(&Some(operator == "OR")) => {
            operator == "OR"
        }
        "AND" | "OR" => truth(left).and(truth(right))?,
        _ if left.is_null() || right.is_null() => return None,
        "=" => is_equal(left, right),
        "<>" | "!=" => !is_equal(left, right),
        "<" => ordered(Ordering::is_lt),
        "<=" => ordered(Ordering::is_le),
        ">" => ordered(Ordering::is_gt),
        ">=" => ordered(Ordering::is_ge),
        _ => return arithmetic(operator, left, right),
    }))
}

/// The evaluation of a filter for one message.
struct SqlEvaluation<'a> {
    message: &'a MessageHead,
    now: &'a dyn Fn() -> Timestamp,
    comparisons_left: Cell<usize>,
}

impl<'a> SqlEvaluation<'a> {
    fn value(&self, expression: &'a SqlExpression) -> Cow<'a, Value> {
        let of = |inner: &'a SqlExpression| self.value(inner);
        let known = |inner: &'a SqlExpression| Some(of(inner)).filter(|value| !value.is_null());
        let flag = match expression {
            SqlExpression::Literal(value) => return Cow::Borrowed(value),
            SqlExpression::Field(field) => {
                return field
                    .of(self.message)
                    .map(Cow::Borrowed)
                    .unwrap_or_default();
            }
            SqlExpression::Now => return Cow::Owned(Value::ULong((self.now)().0)),
            SqlExpression::Binary(operator, pair) => {
                return Cow::Owned(
                    binary(operator, &of(&pair.0), &of(&pair.1)).unwrap_or_default(),
                );
            }
            SqlExpression::Not(inner) => truth(&of(inner)).map(|flag| !flag),
            SqlExpression::IsNull(inner) => Some(of(inner).is_null()),
            SqlExpression::Like(inner, pattern) => known(inner).and_then(|value| {
                value.text().map_or(Some(false), |text| {
                    is_like(text, pattern, &self.comparisons_left)
                })
            }),
            SqlExpression::In(inner, choices) => {
                known(inner).map(|value| choices.iter().any(|choice| is_equal(&value, &of(choice))))
            }
        };
        Cow::Owned(flag.map_or(Value::Null, Value::Boolean))
    }
}

/// A parsed SQL filter.
#[derive(Debug)]
pub struct SqlFilter(SqlExpression);

impl SqlFilter {
    /// Returns `None` if the expression is invalid or too long.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut parser = SqlParser(
            (text.chars().count() <= CHARACTERS_MAX)
                .then(|| tokens(text))??
                .into_iter()
                .peekable(),
        );
        parser
            .level(0)
            .filter(|_| parser.0.next().is_none())
            .map(Self)
    }

    /// Returns whether the filter selects the message with these stored properties.
    #[must_use]
    pub fn selects(&self, properties: &[u8]) -> bool {
        self.accepts(&bare_sections(properties), &|| WallClock.now())
    }

    pub(super) fn accepts(&self, message: &MessageHead, now: &dyn Fn() -> Timestamp) -> bool {
        self.0.evaluate(message, now).0
    }
}

impl SqlExpression {
    /// Returns whether the expression is true, and the number of characters that `LIKE` has compared.
    pub(super) fn evaluate(
        &self,
        message: &MessageHead,
        now: &dyn Fn() -> Timestamp,
    ) -> (bool, usize) {
        let comparisons = message
            .stored_bytes
            .saturating_mul(COMPARISONS_PER_BYTE)
            .clamp(COMPARISONS_MIN, COMPARISONS_MAX);
        let evaluation = SqlEvaluation {
            message,
            now,
            comparisons_left: comparisons.into(),
        };
        (
            evaluation.value(self).is_true(),
            comparisons - evaluation.comparisons_left.get(),
        )
    }
}
