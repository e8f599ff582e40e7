//! Topics and filters, and their routing keys.
//!
//! RabbitMQ's mapping turns `/` into `.` and `+` into `*`, and escapes nothing. A dot in a topic therefore separates levels too.

/// The longest routing key.
pub const KEY_BYTES_MAX: usize = 255;
pub const SHARE_PREFIX: &str = "$share/";

/// The characters that [`TopicMapping::escapes`] replaces in a level.
const ESCAPES: [(&str, &str); 3] = [("%", "%25"), (".", "%2E"), ("*", "%2A")];

pub fn is_valid_name(topic: &str) -> bool {
    !topic.is_empty() && !topic.bytes().any(|byte| matches!(byte, b'+' | b'#'))
}

pub fn is_valid_filter(filter: &str) -> bool {
    let before_hash = if filter == "#" {
        ""
    } else {
        filter.strip_suffix("/#").unwrap_or(filter)
    };
    !filter.is_empty()
        && before_hash
            .split('/')
            .all(|level| level == "+" || !level.contains(['+', '#']))
}

/// Returns the text with which every matching topic starts.
pub fn literal_prefix(filter: &str) -> &str {
    let prefix = filter.split(['+', '#']).next().unwrap_or_default();
    prefix.strip_suffix('/').unwrap_or(prefix)
}

/// The settings that decide a topic's routing key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicMapping {
    /// `mqtt.sparkplug`
    pub sparkplug: bool,
    /// `leveret.mqtt.escape_topics`: dots and asterisks in a level are escaped, so that levels match as the standard says.
    pub escapes: bool,
}

/// Returns the parts of a first level such as `spBv1.0` around `separator`, and the rest of the text.
fn split_sparkplug<'a>(text: &'a str, separator: &str) -> Option<(&'a str, &'a str)> {
    let (namespace, rest) = text.split_once(separator)?;
    let version = namespace
        .strip_prefix("spAv")
        .or_else(|| namespace.strip_prefix("spBv"))?;
    let is_version = !version.is_empty() && version.bytes().all(|byte| byte.is_ascii_digit());
    (is_version && rest.starts_with(|first: char| first.is_ascii_digit()))
        .then_some((namespace, rest))
}

impl TopicMapping {
    /// Returns the routing key of a topic, or the binding key of a filter.
    pub(crate) fn key(self, topic: &str) -> String {
        let mut text = match split_sparkplug(topic, ".").filter(|_| self.sparkplug) {
            Some((namespace, rest)) => format!("{namespace}___{rest}"),
            None => topic.to_owned(),
        };
        if self.escapes {
            text = ESCAPES
                .iter()
                .fold(text, |text, (plain, escaped)| text.replace(plain, escaped));
        }
        translate(text, [(b'/', b'.'), (b'+', b'*')])
    }

    /// Returns the filter of a binding key.
    pub(crate) fn filter(self, key: &str) -> String {
        self.unescape(translate(key.to_owned(), [(b'.', b'/'), (b'*', b'+')]))
    }

    /// Returns the topic of a routing key. Characters that a topic may not have become `_`, and so does an empty key.
    pub(crate) fn topic(self, key: &[u8]) -> String {
        let key = if key.is_empty() {
            "_".to_owned()
        } else {
            String::from_utf8_lossy(key).into_owned()
        };
        self.unescape(translate(
            key,
            [(b'.', b'/'), (b'+', b'_'), (b'#', b'_'), (0, b'_')],
        ))
    }

    fn unescape(self, mut text: String) -> String {
        if self.escapes {
            text = ESCAPES
                .iter()
                .rev()
                .fold(text, |text, (plain, escaped)| text.replace(escaped, plain));
        }
        match split_sparkplug(&text, "___").filter(|_| self.sparkplug) {
            Some((namespace, rest)) => format!("{namespace}.{rest}"),
            None => text,
        }
    }
}

/// Replaces ASCII characters in place.
fn translate<const N: usize>(text: String, pairs: [(u8, u8); N]) -> String {
    let mut bytes = text.into_bytes();
    for byte in &mut bytes {
        *byte = pairs
            .iter()
            .find(|(from, _)| from == byte)
            .map_or(*byte, |(_, to)| *to);
    }
    String::from_utf8(bytes).unwrap_or_default()
}

#[cfg(test)]
mod test {
    use leveret_core::mqtt::mqtt_filter_matches as matches;
    use leveret_topology::route::KeyPattern;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn filters_follow_the_standard() {
        assert!(
            ["#", "+", "a/#", "+/+/#", "/", "a//b"]
                .into_iter()
                .all(is_valid_filter)
        );
        assert!(
            !["", "a#", "#/a", "a/#/#", "a+/b", "#/#"]
                .into_iter()
                .any(is_valid_filter)
        );
        for (filter, topic, expected) in [
            ("a/#", "a", true),
            ("a/+", "a", false),
            ("+/+", "/a", true),
            ("#", "$x", false),
            ("$x/#", "$x/y", true),
        ] {
            assert_eq!(matches(filter, topic), expected, "{filter} {topic}");
        }
    }

    #[test]
    fn sparkplug_namespace_keeps_its_dot() {
        let mapping = TopicMapping {
            sparkplug: true,
            escapes: false,
        };
        assert_eq!(
            (mapping.key("spBv1.0/a/+"), mapping.topic(b"spBv1___0.a")),
            ("spBv1___0.a.*".into(), "spBv1.0/a".into())
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default() })]

        #[test]
        fn escaped_keys_route_exactly_the_matching_topics(
            filter in "([a.*%]|\\+|)(/([a.*]|\\+|)){0,2}(/#)?", topic in "[a.*%]?(/[a.*]?){0,3}"
        ) {
            prop_assume!(is_valid_filter(&filter) && is_valid_name(&topic));
            let mapping = TopicMapping { sparkplug: false, escapes: true };
            let (binding, key) = (mapping.key(&filter), mapping.key(&topic));
            prop_assert_eq!(KeyPattern::new(binding.as_bytes()).matches(key.as_bytes()), matches(&filter, &topic));
            prop_assert!(!matches(&filter, &topic) || topic.starts_with(literal_prefix(&filter)));
            prop_assert_eq!((mapping.filter(&binding), mapping.topic(key.as_bytes())), (filter, topic));
        }
    }
}
