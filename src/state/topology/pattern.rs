//! Regular expressions as RabbitMQ's users write them: searched rather than anchored, and with lookaround.
//!
//! Patterns are evaluated under the topology's lock, so their cost has to be bounded and their result the same on every replica.
//! From feature level 6 on a search never backtracks ([`super::automaton`]), and a pattern that would need to is refused. Below
//! that level, and for such a pattern that was stored earlier, a search that needs more than [`STEPS_MAX`] steps matches nothing.
//! A pattern that does not compile matches nothing. From level 9 on, it is [translated](super::pcre) first.

use std::sync::OnceLock;

use fancy_regex::{Expr, Regex, RegexBuilder};

use super::automaton::Automaton;
use super::pcre;
use leveret_base::{ClusterLevel, Feature};

/// Backtracking steps after which a search is abandoned.
const STEPS_MAX: usize = 100_000;
/// Variables that topic permissions may contain.
const VARIABLES: [&str; 3] = ["{username}", "{vhost}", "{client_id}"];

/// The reason why a text is refused as a pattern.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// It is not a regular expression.
    #[error("{0}")]
    Invalid(String),
    /// It cannot be searched in bounded time.
    #[error("{0}")]
    Unsupported(String),
}

/// A regular expression that is compiled on first use.
#[derive(Clone, Debug, Default)]
pub struct Pattern {
    source: String,
    regex: OnceLock<Option<Regex>>,
    /// `None` for a plain pattern, which `regex` searches without backtracking, and for one that needs backtracking.
    automaton: OnceLock<Option<Box<Automaton>>>,
    /// The pattern with its variables replaced. A topic permission belongs to one user and vhost, so the values do not change.
    expanded: OnceLock<Box<Pattern>>,
    translated: OnceLock<Box<Pattern>>,
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl Pattern {
    /// Creates a pattern without validating it.
    #[must_use]
    pub fn new(source: String) -> Self {
        Self {
            source,
            ..Self::default()
        }
    }

    /// Returns the pattern as it was written.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Checks that `source` is a regular expression that can be searched in bounded time.
    ///
    /// # Errors
    /// The reason why it is refused.
    pub fn check(source: &str) -> Result<(), PatternError> {
        Self::check_at(ClusterLevel::NEWEST, source)
    }

    /// Checks `source` by the rules of a feature level.
    pub(super) fn check_at(level: ClusterLevel, source: &str) -> Result<(), PatternError> {
        let translated = level
            .has(Feature::RabbitMqPolicies)
            .then(|| pcre::translate(source));
        let source = translated.as_deref().unwrap_or(source);
        if level.has(Feature::BoundedPatterns) {
            automaton(source)?;
        }
        compile(source)
            .map(drop)
            .map_err(|error| PatternError::Invalid(error.to_string()))
    }

    /// Returns whether the pattern occurs in `name`. Not for replicated decisions, which depend on the feature level.
    #[must_use]
    pub fn search(&self, name: &str) -> bool {
        self.search_at(ClusterLevel::NEWEST, name)
    }

    /// Returns whether the pattern occurs in `name` by the rules of a feature level.
    pub(super) fn search_at(&self, level: ClusterLevel, name: &str) -> bool {
        if self.source == ".*" {
            return true;
        }
        if level.has(Feature::RabbitMqPolicies) {
            let translate = || Box::new(Self::new(pcre::translate(&self.source)));
            return (self.translated.get_or_init(translate))
                .search_untranslated(level, &pcre::subject(&self.source, name));
        }
        self.search_untranslated(level, name)
    }

    fn search_untranslated(&self, level: ClusterLevel, name: &str) -> bool {
        let Some(regex) = self.regex.get_or_init(|| compile(&self.source).ok()) else {
            return false;
        };
        let build = || {
            automaton(&self.source)
                .ok()
                .filter(|built| !built.is_plain())
                .map(Box::new)
        };
        if level.has(Feature::BoundedPatterns)
            && let Some(automaton) = self.automaton.get_or_init(build)
        {
            return automaton.search(name);
        }
        matches!(regex.is_match(name), Ok(true))
    }

    /// Like [`Self::search_at`], but an empty pattern matches only the empty name.
    pub(super) fn matches(&self, level: ClusterLevel, name: &str) -> bool {
        if self.source.is_empty() {
            return name.is_empty();
        }
        self.search_at(level, name)
    }

    /// Returns whether the pattern contains a variable.
    pub(super) fn has_variables(&self) -> bool {
        VARIABLES.iter().any(|name| self.source.contains(name))
    }

    /// Like [`Self::matches`], with the variables replaced by `values`, which are taken literally.
    pub(super) fn matches_with(&self, level: ClusterLevel, values: [&str; 3], name: &str) -> bool {
        if !self.has_variables() {
            return self.matches(level, name);
        }
        let mut source = self.source.clone();
        for (variable, value) in VARIABLES.iter().zip(values) {
            source = source.replace(variable, &fancy_regex::escape(value));
        }
        let cached = self
            .expanded
            .get_or_init(|| Box::new(Self::new(source.clone())));
        if cached.source == source {
            return cached.matches(level, name);
        }
        Self::new(source).matches(level, name)
    }
}

fn compile(source: &str) -> Result<Regex, Box<fancy_regex::Error>> {
    let mut builder = RegexBuilder::new(source);
    builder.backtrack_limit(STEPS_MAX).build().map_err(Box::new)
}

fn automaton(source: &str) -> Result<Automaton, PatternError> {
    let tree =
        Expr::parse_tree(source).map_err(|error| PatternError::Invalid(error.to_string()))?;
    Automaton::new(&tree.expr).map_err(|error| PatternError::Unsupported(error.to_string()))
}

#[cfg(test)]
mod test {
    use proptest::prelude::*;

    use super::*;

    fn sources() -> impl Strategy<Value = String> {
        let atoms = [
            "a", "b", "é", r"\.", ".", "[ab]", "[^a]", "(?i:A)", "^", "$", r"\b", r"\B", r"\Z",
            "(?<=a)", "(?<!ab)",
        ];
        let leaf = prop::sample::select(atoms.to_vec()).prop_map(str::to_owned);
        leaf.prop_recursive(3, 12, 2, |inner| {
            let repeat = prop::sample::select(vec!["*", "+", "?", "*?", "{2}", "{1,3}", "{2,}"]);
            let look = prop::sample::select(vec!["=", "!"]);
            prop_oneof![
                (inner.clone(), inner.clone()).prop_map(|(a, b)| format!("{a}{b}")),
                (inner.clone(), inner.clone()).prop_map(|(a, b)| format!("({a}|{b})")),
                (inner.clone(), repeat).prop_map(|(a, repeat)| format!("(?:{a}[ab]){repeat}")),
                (inner, look).prop_map(|(a, look)| format!("(?{look}{a})")),
            ]
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]
        #[test]
        fn the_automaton_agrees_with_a_backtracking_search(
            source in sources(),
            names in prop::collection::vec("[abAé.\n]{0,6}", 20),
        ) {
            let (automaton, regex) = (automaton(&source).unwrap(), compile(&source).unwrap());
            for name in &names {
                prop_assert_eq!(automaton.search(name), regex.is_match(name).unwrap(), "{} in {:?}", source, name);
            }
        }
    }

    #[test]
    fn a_match_behind_exponential_backtracking_is_found_from_level_6() {
        let pattern = Pattern::new(r"^((a|a)+(?<!a)b|a+)$".to_owned());
        let name = "a".repeat(200);
        assert!(!pattern.search_at(ClusterLevel::FIFTH, &name));
        assert!(pattern.search_at(ClusterLevel::SIXTH, &name));
    }

    #[test]
    fn patterns_without_a_bound_are_refused_from_level_6_and_stored_ones_still_match() {
        for source in [
            "(a+)\\1",
            "(?>a+)",
            "a++",
            "(a?){2000}",
            "((a{0}){999}){999}a",
        ] {
            assert!(
                Pattern::check_at(ClusterLevel::SIXTH, source).is_err(),
                "{source}"
            );
        }
        assert_eq!(Pattern::check_at(ClusterLevel::FIFTH, "(a+)\\1"), Ok(()));
        assert!(Pattern::new("(a+)\\1".to_owned()).search("aa"));
        let names: Vec<String> = (0..300).map(|n| format!("orders-tenant-{n}")).collect();
        let list = format!("^(?!({})$)", names.join("|"));
        for source in [
            r"^[a-z0-9.-]{1,255}$",
            r"^(?!amq\.).*(?<!\.dlq)$",
            "^{username}-.*",
            "",
            &list,
        ] {
            assert_eq!(Pattern::check(source), Ok(()), "{source}");
        }
    }
}
