//! Finding a key's row, and the known key a wrong one was probably meant to be.

use super::keys::{Key, all};

/// The row for a key, and what its first `$` stands for.
#[must_use]
pub fn find(key: &str) -> Option<(&'static Key, String)> {
    let given = segments(key);
    all().find_map(|row| matched(row, &given).map(|name| (row, name)))
}

/// The parts of a key; a dot behind a backslash does not end one.
fn segments(key: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut signs = key.chars().peekable();
    while let Some(sign) = signs.next() {
        match (sign, signs.peek(), parts.last_mut()) {
            ('\\', Some('.'), Some(part)) => part.extend(signs.next()),
            ('.', ..) => parts.push(String::new()),
            (sign, _, Some(part)) => part.push(sign),
            (_, _, None) => {}
        }
    }
    parts
}

fn matched(row: &Key, given: &[String]) -> Option<String> {
    let Some(prefix) = row.pattern.strip_suffix(".*") else {
        return fits(row.pattern, given);
    };
    let length = prefix.split('.').count();
    let (begin, rest) = given.split_at_checked(length)?;
    let name = fits(prefix, begin)?;
    let known = || row.names().any(|known| fits(known, rest).is_some());
    let any = row.names.is_empty() && !rest.is_empty();
    (any || known()).then_some(name)
}

fn fits(pattern: &str, given: &[String]) -> Option<String> {
    let (mut wanted, mut given) = (pattern.split('.'), given.iter());
    let mut name = None;
    loop {
        match (wanted.next(), given.next()) {
            (None, None) => return Some(name.unwrap_or_default()),
            // User names and tags may hold dots; only a last `$` takes them.
            (Some("$user" | "$tag"), Some(part)) if !part.is_empty() => {
                let rest = given.fold(part.clone(), |all, part| format!("{all}.{part}"));
                return Some(name.unwrap_or(rest));
            }
            (Some(w), Some(part)) if w.starts_with('$') && !part.is_empty() => {
                name.get_or_insert_with(|| part.clone());
            }
            (Some(w), Some(part)) if w == part => {}
            _ => return None,
        }
    }
}

/// Whether this is a key, or some begin with it.
#[must_use]
pub fn leads_to_keys(key: &str) -> bool {
    let longer = format!("{key}.");
    find(key).is_some()
        || all().any(|row| row.pattern.starts_with(&longer))
        || all().any(|row| {
            let prefix = row.pattern.trim_end_matches('*');
            row.names()
                .any(|name| format!("{prefix}{name}").starts_with(&longer))
        })
}

/// The known key nearest to a wrong one, if it is near, or one that the wrong one is the beginning of.
#[must_use]
pub fn nearest(key: &str) -> Option<String> {
    let given: Vec<&str> = key.split('.').collect();
    // What of a key may differ: all of it, or what stands before a `*` that takes anything.
    let candidates = all().flat_map(|row| {
        let prefix = row.pattern.trim_end_matches('*');
        let named = row.names().map(move |name| format!("{prefix}{name}"));
        let named = named.map(|known| (known, key.len()));
        let whole = (row.pattern.to_owned(), key.len().min(prefix.len()));
        named.chain(row.names.is_empty().then_some(whole))
    });
    let (mut begun, mut best) = (None, (usize::MAX, None));
    for (known, length) in candidates {
        // The caller's own words stand in for the wildcards.
        let own = |(at, part): (usize, &str)| match part {
            "*" => given.get(at..).unwrap_or_default().join("."),
            part if part.starts_with('$') => (*given.get(at).unwrap_or(&part)).to_owned(),
            part => part.to_owned(),
        };
        let parts: Vec<String> = known.split('.').enumerate().map(own).collect();
        let known = parts.join(".");
        let more = known.strip_prefix(key);
        if begun.is_none() && more.is_some_and(|more| more.starts_with(['.', '_'])) {
            begun = Some(known.clone());
        }
        let far = distance(key, &known);
        if far < best.0 && is_close(far, length) {
            best = (far, Some(known));
        }
    }
    best.1.or(begun)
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
    // `default2` and `guests` are names of their own.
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

/// Whether `word` is probably `known`, mistyped or not.
#[must_use]
pub fn is_near(word: &str, known: &str) -> bool {
    known.len() > 3 && is_close(distance(word, known), known.len()) || word == known
}

/// Edits between two words.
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
    fn a_near_key_is_suggested_and_a_far_one_is_not() {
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
    fn a_name_may_hold_dots() {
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
