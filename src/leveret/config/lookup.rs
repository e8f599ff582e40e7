//! Looks up a key in the key table, and suggests corrections for unknown keys.

use super::keys::{ConfigKey, all};

/// Returns the row for a key, and the segment that matched its first `$` placeholder. If the pattern has `$entry`, see
/// [`split_entry`].
#[must_use]
pub fn find(key: &str) -> Option<(&'static ConfigKey, String)> {
    let key_parts = segments(key);
    all().find_map(|row| match_row(row, &key_parts).map(|name| (row, name)))
}

/// Splits the name that [`find`] returns into the first placeholder's segment and that of `$entry`.
pub(super) fn split_entry(names: &str) -> (&str, &str) {
    names.split_once('\0').unwrap_or((names, ""))
}

/// Splits a key at its dots, except those escaped with a backslash.
fn segments(key: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut chars = key.chars().peekable();
    while let Some(ch) = chars.next() {
        match (ch, chars.peek(), parts.last_mut()) {
            ('\\', Some('.'), Some(part)) => part.extend(chars.next()),
            ('.', ..) => parts.push(String::new()),
            (ch, _, Some(part)) => part.push(ch),
            (_, _, None) => {}
        }
    }
    parts
}

fn match_row(row: &ConfigKey, key_parts: &[String]) -> Option<String> {
    let Some(prefix) = row.pattern.strip_suffix(".*") else {
        return match_pattern(row.pattern, key_parts);
    };
    let length = prefix.split('.').count();
    let (begin, rest) = key_parts.split_at_checked(length)?;
    let name = match_pattern(prefix, begin)?;
    let known = || {
        row.names()
            .any(|known| match_pattern(known, rest).is_some())
    };
    let any = row.names.is_empty() && !rest.is_empty();
    (any || known()).then_some(name)
}

fn match_pattern(pattern: &str, key_parts: &[String]) -> Option<String> {
    let (mut wanted, mut key_parts) = (pattern.split('.'), key_parts.iter());
    let mut name = None;
    loop {
        match (wanted.next(), key_parts.next()) {
            (None, None) => return Some(name.unwrap_or_default()),
            // User names and tags may contain dots, so these final placeholders take all remaining segments.
            (Some("$user" | "$tag" | "$rest"), Some(part)) if !part.is_empty() => {
                let rest = key_parts.fold(part.clone(), |all, part| format!("{all}.{part}"));
                return Some(name.unwrap_or(rest));
            }
            (Some("$entry"), Some(part)) if !part.is_empty() => {
                name = Some(format!("{}\0{part}", name.unwrap_or_default()))
            }
            (Some(w), Some(part)) if w.starts_with('$') && !part.is_empty() => {
                name.get_or_insert_with(|| part.clone());
            }
            (Some(w), Some(part)) if w == part => {}
            _ => return None,
        }
    }
}

/// Whether this is a key or a prefix of one.
#[must_use]
pub fn leads_to_keys(key: &str) -> bool {
    let (longer, parts) = (format!("{key}."), segments(key));
    find(key).is_some()
        || all().any(|row| {
            let end = row.pattern.match_indices('.').nth(parts.len() - 1);
            end.is_some_and(|(end, _)| match_pattern(&row.pattern[..end], &parts).is_some())
        })
        || all().any(|row| {
            let prefix = row.pattern.trim_end_matches('*');
            row.names()
                .any(|name| format!("{prefix}{name}").starts_with(&longer))
        })
}

/// Returns the known key that is most similar to an unknown one, or else a key that it is a prefix of.
#[must_use]
pub fn nearest(key: &str) -> Option<String> {
    let key_parts: Vec<&str> = key.split('.').collect();
    // Each candidate comes with the length that scales the typo tolerance: the whole key, or the part before an unrestricted `*`.
    let candidates = all()
        .filter(|row| !row.pattern.ends_with("$rest"))
        .flat_map(|row| {
            let prefix = row.pattern.trim_end_matches('*');
            let named = row.names().map(move |name| format!("{prefix}{name}"));
            let named = named.map(|known| (known, key.len()));
            let wildcard = (row.pattern.to_owned(), key.len().min(prefix.len()));
            named.chain(row.names.is_empty().then_some(wildcard))
        });
    let (mut completion, mut best) = (None, (usize::MAX, None));
    for (known, length) in candidates {
        // Replace the wildcards with the corresponding segments of the unknown key.
        let substitute = |(at, part): (usize, &str)| match part {
            "*" => key_parts.get(at..).unwrap_or_default().join("."),
            part if part.starts_with('$') => (*key_parts.get(at).unwrap_or(&part)).to_owned(),
            part => part.to_owned(),
        };
        let parts: Vec<String> = known.split('.').enumerate().map(substitute).collect();
        let known = parts.join(".");
        let more = known.strip_prefix(key);
        if completion.is_none() && more.is_some_and(|more| more.starts_with(['.', '_'])) {
            completion = Some(known.clone());
        }
        let edits = distance(key, &known);
        if edits < best.0 && is_close(edits, length) {
            best = (edits, Some(known));
        }
    }
    best.1.or(completion)
}

/// Returns the key that was probably meant by a valid key whose freely chosen name is a near miss of a conventional one, such as
/// `listeners.tcp.defualt`.
#[must_use]
pub fn mistyped_name(key: &str) -> Option<String> {
    let (row, name) = find(key)?;
    let conventional = match row.pattern {
        "listeners.tcp.$n" | "listeners.ssl.$n" => "default",
        "loopback_users.$user" => "guest",
        "default_user_tags.$tag" => "administrator",
        _ => return None,
    };
    // `default2` and `guests` are deliberate names, not typos.
    let transposed = letters(&name) == letters(conventional);
    let mistyped = !name.starts_with(conventional) && (transposed || is_near(&name, conventional));
    let prefix = row.pattern.split('$').next()?;
    mistyped.then(|| format!("{prefix}{conventional}"))
}

/// Returns the letters of a word in alphabetical order.
fn letters(word: &str) -> Vec<char> {
    let mut letters: Vec<char> = word.chars().collect();
    letters.sort_unstable();
    letters
}

fn is_close(edits: usize, length: usize) -> bool {
    edits <= 1 + length / 6
}

/// Whether `word` equals `known` or is probably a typo of it.
#[must_use]
pub fn is_near(word: &str, known: &str) -> bool {
    known.len() > 3 && is_close(distance(word, known), known.len()) || word == known
}

/// Returns the Levenshtein distance between two words.
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, ca) in a.chars().enumerate() {
        let mut diagonal = i;
        row[0] = i + 1;
        for (j, cb) in b.iter().enumerate() {
            let replaced = diagonal + usize::from(ca != *cb);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row.last().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_can_be_reached() {
        for row in all() {
            let prefix = row.pattern.trim_end_matches('*');
            let names = row.names().map(|name| format!("{prefix}{name}"));
            let mut keys: Vec<String> = names.collect();
            if keys.is_empty() {
                keys.push(row.pattern.replace('*', "x1"));
            }
            for key in keys {
                let key = key.replace('$', "x1");
                let (found, _) = find(&key).unwrap_or_else(|| panic!("{key} is not found"));
                assert_eq!(found.pattern, row.pattern, "{key}: another row hides it");
            }
        }
    }

    #[test]
    fn only_similar_keys_are_suggested() {
        let cases = [
            ("hartbeat", Some("heartbeat")),
            ("listener.tcp.default", Some("listeners.tcp.default")),
            ("disk_free_limit.absolut", Some("disk_free_limit.absolute")),
            ("loopback_user.guest", Some("loopback_users.guest")),
            ("ssl_options.verfy", Some("ssl_options.verify")),
            (
                "cluster_formation.classic_config.node.1",
                Some("cluster_formation.classic_config.nodes.1"),
            ),
            (
                "vm_memory_high_watermark",
                Some("vm_memory_high_watermark.relative"),
            ),
            ("management.tcp.prot", Some("management.tcp.port")),
            ("raft.wal_max_size", Some("raft.wal_max_size_bytes")),
            ("entirely_something_else", None),
        ];
        for (key, want) in cases {
            assert!(find(key).is_none(), "{key}");
            assert_eq!(nearest(key).as_deref(), want, "{key}");
        }
    }

    #[test]
    fn names_may_contain_dots() {
        for (key, pattern, name) in [
            (
                "loopback_users.first.last",
                "loopback_users.$user",
                "first.last",
            ),
            (r"loopback_users.a\.b", "loopback_users.$user", "a.b"),
            (r"node_tags.a\.b", "node_tags.$name", "a.b"),
            (r"log.leveret\.x.level", "log.$category.level", "leveret.x"),
        ] {
            let (row, found) = find(key).unwrap();
            assert_eq!((row.pattern, &*found), (pattern, name));
        }
        assert!(find("node_tags.a.b").is_none());
    }
}
