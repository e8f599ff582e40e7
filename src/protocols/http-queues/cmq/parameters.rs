//! Parses a request's parameters, and reports invalid ones with CMQ's errors.
//!
//! Each name may occur only once. Otherwise the signed value and the value in use could differ.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::error::{self, CmqError};
use crate::wire::{MALFORMED_PARAMETERS, QueueRequest};

/// The maximum total size of all names and values: the largest batch plus overhead. This also bounds the hashing, which is repeated for
/// each signature variant.
const BYTES_MAX: usize = (1 << 20) + (64 << 10);
/// The maximum number of characters of a name quoted in an error.
const NAME_IN_ERROR_MAX: usize = 80;

/// Parameters by name, sorted bytewise.
#[derive(Debug)]
pub struct Parameters(BTreeMap<String, String>);

impl Parameters {
    /// Collects the parameters of a request.
    ///
    /// # Errors
    /// Fails if any cannot be decoded, a name occurs twice, or they are too large.
    pub fn from_request(request: &QueueRequest) -> Result<Self, CmqError> {
        let invalid = |reason: &str| {
            let text = format!("invalid request parameters: {reason}");
            Err(CmqError::new(error::INVALID, text))
        };
        if request.malformed {
            return invalid(&format!("they {MALFORMED_PARAMETERS}"));
        }
        let pairs = request.parameters.iter();
        let size: usize = pairs.map(|(name, value)| name.len() + value.len()).sum();
        if size > BYTES_MAX {
            return Err(CmqError::new(
                error::REQUEST_TOO_LARGE,
                "request exceeds the limit",
            ));
        }
        let mut all = BTreeMap::new();
        for (name, value) in &request.parameters {
            if all.insert(name.clone(), value.clone()).is_some() {
                return invalid(&format!("{name:.NAME_IN_ERROR_MAX$} stands twice"));
            }
        }
        Ok(Self(all))
    }

    /// Iterates over all parameters in name order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let pairs = self.0.iter();
        pairs.map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns a parameter's value.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns a parameter's value, unless it is empty.
    pub fn non_empty(&self, name: &str) -> Option<&str> {
        self.text(name).filter(|text| !text.is_empty())
    }

    /// Returns a parameter that must be present and not empty.
    pub fn require(&self, name: &str) -> Result<&str, CmqError> {
        self.non_empty(name).ok_or_else(|| CmqError::missing(name))
    }

    /// Returns a non-negative integer parameter.
    pub fn integer(&self, name: &str) -> Result<Option<u64>, CmqError> {
        let Some(text) = self.non_empty(name) else {
            return Ok(None);
        };
        let digits = text.strip_prefix('-').unwrap_or(text);
        if !digits.bytes().all(|c| c.is_ascii_digit()) || digits.is_empty() {
            return Err(CmqError::wrong_type(name));
        }
        // A negative or overflowing number is a range error, not a type error.
        text.parse()
            .map(Some)
            .map_err(|_| CmqError::out_of_range(name, "it is not a valid number"))
    }

    /// Returns an integer parameter that must be in `range`.
    pub fn number(&self, name: &str, range: RangeInclusive<u64>) -> Result<Option<u64>, CmqError> {
        let number = self.integer(name).map_err(|error| match error.kind {
            error::RANGE => range_error(name, &range),
            _ => error,
        })?;
        match number {
            Some(number) if !range.contains(&number) => Err(range_error(name, &range)),
            number => Ok(number),
        }
    }

    /// Returns the list `name.1`, `name.2`, …, which may also start at `name.0`. At most `max` items are allowed.
    pub fn list(&self, name: &str, max: usize) -> Result<Vec<&str>, CmqError> {
        let prefix = format!("{name}.");
        let found = self.0.range(prefix.clone()..);
        let found = found.take_while(|(key, _)| key.starts_with(&prefix));
        let gap = || {
            let text = format!("{name} parameter is not consequent");
            CmqError::new(error::LIST_GAP, text)
        };
        let mut items: Vec<(usize, &str)> = Vec::new();
        for (key, value) in found {
            let digits = &key[prefix.len()..];
            let number = digits.parse().ok();
            // Reject leading zeros, because `01` and `1` could otherwise both occur.
            let number = number.filter(|number: &usize| number.to_string() == digits);
            items.push((number.ok_or_else(gap)?, value));
        }
        if items.len() > max {
            let text = format!(
                "{name} parameter batch size is out of range: {} of at most {max}",
                items.len()
            );
            return Err(CmqError::new(error::BATCH, text));
        }
        items.sort_unstable_by_key(|(number, _)| *number);
        let first = items.first().map_or(1, |(number, _)| *number);
        let mut expected = first..;
        if first > 1 || items.iter().any(|(at, _)| expected.next() != Some(*at)) {
            return Err(gap());
        }
        Ok(items.into_iter().map(|(_, value)| value).collect())
    }

    /// Returns a list that must not be empty.
    pub fn batch(&self, name: &str, max: usize) -> Result<Vec<&str>, CmqError> {
        let items = self.list(name, max)?;
        match items.is_empty() {
            true => Err(CmqError::missing(&format!("{name}.1"))),
            false => Ok(items),
        }
    }
}

pub fn range_error(name: &str, range: &RangeInclusive<u64>) -> CmqError {
    let (min, max) = (range.start(), range.end());
    CmqError::out_of_range(name, &format!("it must be {min} to {max}"))
}

#[cfg(test)]
mod test {
    use super::super::super::wire::test::test_request;
    use super::*;

    fn parse(form: &str) -> Parameters {
        Parameters::from_request(&test_request("POST", "/v2/index.php", &[], form)).unwrap()
    }

    #[test]
    fn duplicate_undecodable_and_oversized_parameters_are_refused() {
        for form in ["a=1&a=1", "a=%zz", "a=%ff"] {
            let request = test_request("POST", "/v2/index.php", &[], form);
            assert_eq!(
                Parameters::from_request(&request).unwrap_err().kind,
                error::INVALID,
                "{form}"
            );
        }
        let large = format!("a={}", "x".repeat(BYTES_MAX));
        let large = test_request("POST", "/v2/index.php", &[], &large);
        assert_eq!(
            Parameters::from_request(&large).unwrap_err().kind,
            error::REQUEST_TOO_LARGE
        );
        let twice = test_request("POST", "/v2/index.php?a=1", &[], "a=2");
        assert!(Parameters::from_request(&twice).is_err());
    }

    #[test]
    fn number_must_be_an_integer_in_range() {
        let parameters = parse("a=5&b=&c=-1&d=1.5&e=x&f=99999999999999999999&g=10&h=-");
        for (name, expected) in [
            ("a", Ok(Some(5))),
            ("b", Ok(None)),
            ("none", Ok(None)),
            ("c", Err(error::RANGE)),
            ("d", Err(error::TYPE)),
            ("e", Err(error::TYPE)),
            ("f", Err(error::RANGE)),
            ("g", Err(error::RANGE)),
            ("h", Err(error::TYPE)),
        ] {
            let actual = parameters.number(name, 0..=9).map_err(|error| error.kind);
            assert_eq!(actual, expected, "{name}");
        }
    }

    #[test]
    fn list_starts_at_0_or_1_and_has_no_gaps() {
        let list = |form: &str| {
            let parameters = parse(form);
            let items = parameters.list("m", 11).map(|items| items.concat());
            items.map_err(|error| error.kind)
        };
        assert_eq!(list("m=x&mm.1=x&m.1=a&m.2=b"), Ok("ab".to_owned()));
        assert_eq!(list("m.0=a&m.1=b"), Ok("ab".to_owned()));
        assert_eq!(list(""), Ok(String::new()));
        let many = |count: usize| {
            let items = (1..=count).map(|at| format!("m.{at}={}", at % 10));
            items.collect::<Vec<_>>().join("&")
        };
        assert_eq!(list(&many(11)), Ok("12345678901".to_owned()));
        assert_eq!(list(&many(12)), Err(error::BATCH));
        for malformed in ["m.2=a", "m.1=a&m.3=b", "m.x=a", "m.01=a", "m.=a"] {
            assert_eq!(list(malformed), Err(error::LIST_GAP), "{malformed}");
        }
    }
}
