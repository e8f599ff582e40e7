//! Reads the parameters of a request, and says what is wrong with them in CMQ's words.
//!
//! Invariant: a name stands once. Otherwise what is signed and what is done could be two things.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::fault::{self, Fault};
use crate::wire::QueueRequest;

/// Bytes of all names and values: the largest batch, and what stands around it. Whoever signs in an odd way has them hashed
/// several times.
const BYTES_MAX: usize = (1 << 20) + (64 << 10);
/// Characters of a name in an error.
const SHOWN_MAX: usize = 80;

/// Parameters by name, in the order of their bytes.
#[derive(Debug)]
pub struct Parameters(BTreeMap<String, String>);

impl Parameters {
    /// Those of a request.
    ///
    /// # Errors
    /// If some cannot be decoded, one stands twice, or they are too long.
    pub fn of(asked: &QueueRequest) -> Result<Self, Fault> {
        let invalid = |why: &str| {
            let text = format!("invalid request parameters: {why}");
            Err(Fault::new(fault::INVALID, text))
        };
        if asked.malformed {
            return invalid("they are not URL-encoded UTF-8");
        }
        let pairs = asked.parameters.iter();
        let size: usize = pairs.map(|(name, value)| name.len() + value.len()).sum();
        if size > BYTES_MAX {
            return Err(Fault::new(fault::LARGE, "request exceeds the limit"));
        }
        let mut all = BTreeMap::new();
        for (name, value) in &asked.parameters {
            if all.insert(name.clone(), value.clone()).is_some() {
                let name: String = name.chars().take(SHOWN_MAX).collect();
                return invalid(&format!("{name} stands twice"));
            }
        }
        Ok(Self(all))
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let pairs = self.0.iter();
        pairs.map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// One, as it is.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// One that must be there and say something.
    pub fn need(&self, name: &str) -> Result<&str, Fault> {
        let text = self.text(name).filter(|text| !text.is_empty());
        text.ok_or_else(|| Fault::missing(name))
    }

    /// A whole number.
    pub fn whole(&self, name: &str) -> Result<Option<u64>, Fault> {
        let Some(text) = self.text(name).filter(|text| !text.is_empty()) else {
            return Ok(None);
        };
        let digits = text.strip_prefix('-').unwrap_or(text);
        if !digits.bytes().all(|c| c.is_ascii_digit()) || digits.is_empty() {
            return Err(Fault::kind(name));
        }
        // One that is negative or too long is a number all the same, and in no range.
        text.parse()
            .map(Some)
            .map_err(|_| Fault::range(name, "it is no number that can be"))
    }

    /// A whole number of a range.
    pub fn number(&self, name: &str, range: RangeInclusive<u64>) -> Result<Option<u64>, Fault> {
        let number = self.whole(name).map_err(|fault| match fault.kind {
            fault::RANGE => out_of(name, &range),
            _ => fault,
        })?;
        match number {
            Some(number) if !range.contains(&number) => Err(out_of(name, &range)),
            number => Ok(number),
        }
    }

    /// What stands as `name.1`, `name.2`, …, or from `name.0` on; at most `max`.
    pub fn list(&self, name: &str, max: usize) -> Result<Vec<&str>, Fault> {
        let begin = format!("{name}.");
        let found = self.0.range(begin.clone()..);
        let found = found.take_while(|(known, _)| known.starts_with(&begin));
        let gap = || {
            let text = format!("{name} parameter is not consequent");
            Fault::new(fault::GAP, text)
        };
        let mut items: Vec<(usize, &str)> = Vec::new();
        for (known, value) in found {
            let digits = &known[begin.len()..];
            let number = digits.parse().ok();
            // 01 is none: it could stand beside 1.
            let number = number.filter(|number: &usize| number.to_string() == digits);
            items.push((number.ok_or_else(gap)?, value));
        }
        if items.len() > max {
            let text = format!(
                "{name} parameter batch size is out of range: {} of at most {max}",
                items.len()
            );
            return Err(Fault::new(fault::BATCH, text));
        }
        items.sort_unstable_by_key(|(number, _)| *number);
        let first = items.first().map_or(1, |(number, _)| *number);
        let mut expected = first..;
        if first > 1 || items.iter().any(|(at, _)| expected.next() != Some(*at)) {
            return Err(gap());
        }
        Ok(items.into_iter().map(|(_, value)| value).collect())
    }

    /// A list that must have something.
    pub fn batch(&self, name: &str, max: usize) -> Result<Vec<&str>, Fault> {
        let items = self.list(name, max)?;
        match items.is_empty() {
            true => Err(Fault::missing(&format!("{name}.1"))),
            false => Ok(items),
        }
    }
}

fn out_of(name: &str, range: &RangeInclusive<u64>) -> Fault {
    let (least, most) = (range.start(), range.end());
    Fault::range(name, &format!("it is {least} to {most}"))
}

#[cfg(test)]
mod test {
    use super::super::super::wire::test::asked;
    use super::*;

    fn of(form: &str) -> Parameters {
        Parameters::of(&asked("POST", "/v2/index.php", &[], form)).unwrap()
    }

    #[test]
    fn a_name_stands_once_and_all_can_be_decoded() {
        for form in ["a=1&a=1", "a=%zz", "a=%ff"] {
            let asked = asked("POST", "/v2/index.php", &[], form);
            assert_eq!(
                Parameters::of(&asked).unwrap_err().kind,
                fault::INVALID,
                "{form}"
            );
        }
        let large = format!("a={}", "x".repeat(BYTES_MAX));
        let large = asked("POST", "/v2/index.php", &[], &large);
        assert_eq!(Parameters::of(&large).unwrap_err().kind, fault::LARGE);
        let twice = asked("POST", "/v2/index.php?a=1", &[], "a=2");
        assert!(Parameters::of(&twice).is_err());
    }

    #[test]
    fn a_number_is_one_and_of_its_range() {
        let given = of("a=5&b=&c=-1&d=1.5&e=x&f=99999999999999999999&g=10&h=-");
        for (name, want) in [
            ("a", Ok(Some(5))),
            ("b", Ok(None)),
            ("none", Ok(None)),
            ("c", Err(fault::RANGE)),
            ("d", Err(fault::TYPE)),
            ("e", Err(fault::TYPE)),
            ("f", Err(fault::RANGE)),
            ("g", Err(fault::RANGE)),
            ("h", Err(fault::TYPE)),
        ] {
            let got = given.number(name, 0..=9).map_err(|fault| fault.kind);
            assert_eq!(got, want, "{name}");
        }
    }

    #[test]
    fn a_list_begins_with_0_or_1_and_has_no_gap() {
        let list = |form: &str| {
            let given = of(form);
            let items = given.list("m", 11).map(|items| items.concat());
            items.map_err(|fault| fault.kind)
        };
        assert_eq!(list("m=x&mm.1=x&m.1=a&m.2=b"), Ok("ab".to_owned()));
        assert_eq!(list("m.0=a&m.1=b"), Ok("ab".to_owned()));
        assert_eq!(list(""), Ok(String::new()));
        let many = |count: usize| {
            let items = (1..=count).map(|at| format!("m.{at}={}", at % 10));
            items.collect::<Vec<_>>().join("&")
        };
        assert_eq!(list(&many(11)), Ok("12345678901".to_owned()));
        assert_eq!(list(&many(12)), Err(fault::BATCH));
        for wrong in ["m.2=a", "m.1=a&m.3=b", "m.x=a", "m.01=a", "m.=a"] {
            assert_eq!(list(wrong), Err(fault::GAP), "{wrong}");
        }
    }
}
