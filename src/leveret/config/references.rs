//! Expands `$(…)` in values. `$(<file)` is a file's content. `$(NAME)` is another key's value or, if there is no such key, an environment
//! variable.
//!
//! Text from a file or the environment is not expanded further.

use std::collections::BTreeMap;
use std::path::Path;

use super::environment::Env;
use super::file::{Assignment, ConfigError, ConfigLocation};
use leveret_base::text;

const REFERENCE_START: &str = "$(";

/// Expands all references. An assignment with an unresolvable reference is removed and reported.
pub fn resolve(assignments: &mut Vec<Assignment>, env: &Env<'_>, problems: &mut Vec<ConfigError>) {
    if !assignments
        .iter()
        .any(|one| one.value.contains(REFERENCE_START))
    {
        return;
    }
    let values: BTreeMap<String, (String, ConfigLocation)> = assignments
        .iter()
        .map(|one| (one.key.clone(), (one.value.clone(), one.place.clone())))
        .collect();
    assignments.retain_mut(|one| {
        let mut chain = vec![one.key.clone()];
        match expand(&one.value, &one.place, &values, env, &mut chain) {
            Ok(value) => {
                one.value = value;
                true
            }
            Err(why) => {
                let place = one.place.clone();
                problems.push(ConfigError::Syntax { place, why });
                false
            }
        }
    });
}

/// Expands one value. `chain` holds the keys being expanded, to detect cycles.
fn expand(
    value: &str,
    place: &ConfigLocation,
    values: &BTreeMap<String, (String, ConfigLocation)>,
    env: &Env<'_>,
    chain: &mut Vec<String>,
) -> Result<String, String> {
    let inner = value.strip_prefix("$(<").and_then(|v| v.strip_suffix(')'));
    if let Some(file) = inner.filter(|file| !file.is_empty()) {
        return read_referenced_file(file.trim(), place);
    }
    let (mut out, mut rest) = (String::with_capacity(value.len()), value);
    while let Some((before, after)) = rest.split_once(REFERENCE_START) {
        // An unclosed `$(` is literal text.
        let Some((name, after)) = after.split_once(')') else {
            break;
        };
        out.push_str(before);
        let name = name.trim();
        if chain.iter().any(|other| other == name) {
            return Err(format!("`$({name})` refers to itself"));
        }
        match (values.get(name), env(name)) {
            (Some((value, place)), _) => {
                chain.push(name.to_owned());
                out.push_str(&expand(value, place, values, env, chain)?);
                chain.pop();
            }
            (None, Some(value)) => out.push_str(&value),
            (None, None) => {
                return Err(format!(
                    "environment variable {name} is not set, and no key has that name"
                ));
            }
        }
        rest = after;
    }
    out.push_str(rest);
    Ok(out)
}

/// Reads a file and strips its final newline. The path is relative to the directory of the file that refers to it.
fn read_referenced_file(file: &str, place: &ConfigLocation) -> Result<String, String> {
    let directory = Path::new(&*place.source).parent();
    let path = directory.unwrap_or(Path::new("")).join(file);
    let bytes = std::fs::read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let text = text::decode(&bytes).map_err(|error| format!("{}: {error}", path.display()))?;
    let text = text.strip_suffix('\n').unwrap_or(&text);
    Ok(text.strip_suffix('\r').unwrap_or(text).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(lines: &[(&str, &str)], source: &str) -> Result<Vec<String>, String> {
        let place = |line| ConfigLocation {
            source: source.into(),
            line,
        };
        let mut assignments = lines
            .iter()
            .enumerate()
            .map(|(at, (key, value))| Assignment {
                key: (*key).to_owned(),
                value: (*value).to_owned(),
                place: place(at + 1),
            })
            .collect();
        let env = |name: &str| match name {
            "PASS" => Some("s3#cret$(x)".to_owned()),
            "both" => Some("environment".to_owned()),
            _ => None,
        };
        let mut problems = Vec::new();
        resolve(&mut assignments, &env, &mut problems);
        match problems.first() {
            Some(problem) => Err(problem.to_string()),
            None => Ok(assignments.into_iter().map(|one| one.value).collect()),
        }
    }

    #[test]
    fn a_reference_is_another_key_or_the_environment() {
        let lines = [
            ("a", "$(b.c)-$( PASS )"),
            ("b.c", "<$(both)>"),
            ("both", "key"),
            ("d", "$("),
            ("e", "p$(w"),
            ("f", "$$()"),
        ];
        let want = ["<key>-s3#cret$(x)", "<key>", "key", "$(", "p$(w"];
        assert_eq!(load(&lines[..5], "x.conf").unwrap(), want);
        for (lines, why) in [
            (&lines[5..], "is not set"),
            (
                &[("a", "$(MISSING)")],
                "x.conf:1: environment variable MISSING",
            ),
            (&[("a", "$(b)"), ("b", "$(a)")], "refers to itself"),
            (&[("a", "$(<nothere)")], "nothere: "),
        ] {
            let problem = load(lines, "x.conf").unwrap_err();
            assert!(problem.contains(why), "{problem}");
        }
    }

    #[test]
    fn file_reference_is_relative_to_the_configuration_file() {
        let directory = tempfile::tempdir().unwrap();
        let source = directory.path().join("x.conf").display().to_string();
        for (written, read) in [
            (&b"s3cret\n"[..], "s3cret"),
            (b"a $(b) #\r\n", "a $(b) #"),
            (b"two\n lines\n\n", "two\n lines\n"),
            (b"\xff\xfeg\0\xfc\0", "gü"),
        ] {
            std::fs::write(directory.path().join("pass"), written).unwrap();
            assert_eq!(load(&[("a", "$(<pass)")], &source).unwrap(), [read]);
        }
        assert_eq!(load(&[("a", "x $(<")], &source).unwrap(), ["x $(<"]);
    }
}
