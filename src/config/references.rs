//! What `$(…)` in values stands for: `$(<file)` for a file's content, `$(NAME)` for another key's value or, where there is no
//! such key, for an environment variable.
//!
//! What a file or the environment holds is taken as it is, whatever signs are in it.

use std::collections::BTreeMap;
use std::path::Path;

use super::environment::Env;
use super::file::{Assignment, ConfigError, Place};
use leveret_base::text;

const OPENS: &str = "$(";

/// Puts in what references stand for. Assignments whose references lead nowhere are taken out and reported.
pub fn resolve(said: &mut Vec<Assignment>, env: &Env<'_>, problems: &mut Vec<ConfigError>) {
    if !said.iter().any(|one| one.value.contains(OPENS)) {
        return;
    }
    let values: BTreeMap<String, (String, Place)> = said
        .iter()
        .map(|one| (one.key.clone(), (one.value.clone(), one.place.clone())))
        .collect();
    said.retain_mut(|one| {
        let mut way = vec![one.key.clone()];
        match resolved(&one.value, &one.place, &values, env, &mut way) {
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

/// `way` holds the keys that led here.
fn resolved(
    value: &str,
    place: &Place,
    values: &BTreeMap<String, (String, Place)>,
    env: &Env<'_>,
    way: &mut Vec<String>,
) -> Result<String, String> {
    let inner = value.strip_prefix("$(<").and_then(|v| v.strip_suffix(')'));
    if let Some(file) = inner.filter(|file| !file.is_empty()) {
        return content(file.trim(), place);
    }
    let (mut out, mut rest) = (String::with_capacity(value.len()), value);
    while let Some((before, after)) = rest.split_once(OPENS) {
        // One that is not closed stands for itself.
        let Some((name, after)) = after.split_once(')') else {
            break;
        };
        out.push_str(before);
        let name = name.trim();
        if way.iter().any(|other| other == name) {
            return Err(format!("`$({name})` refers to itself"));
        }
        match (values.get(name), env(name)) {
            (Some((value, place)), _) => {
                way.push(name.to_owned());
                out.push_str(&resolved(value, place, values, env, way)?);
                way.pop();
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

/// A file's text without the end of its last line. Its name is relative to the folder of the file that names it.
fn content(file: &str, place: &Place) -> Result<String, String> {
    let folder = Path::new(&*place.source).parent();
    let path = folder.unwrap_or(Path::new("")).join(file);
    let bytes = std::fs::read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let text = text::decode(&bytes).map_err(|foreign| format!("{}: {foreign}", path.display()))?;
    let text = text.strip_suffix('\n').unwrap_or(&text);
    Ok(text.strip_suffix('\r').unwrap_or(text).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(lines: &[(&str, &str)], source: &str) -> Result<Vec<String>, String> {
        let place = |line| Place {
            source: source.into(),
            line,
        };
        let mut said = lines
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
        resolve(&mut said, &env, &mut problems);
        match problems.first() {
            Some(problem) => Err(problem.to_string()),
            None => Ok(said.into_iter().map(|one| one.value).collect()),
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
    fn a_file_is_named_from_the_folder_of_the_configuration() {
        let folder = tempfile::tempdir().unwrap();
        let source = folder.path().join("x.conf").display().to_string();
        for (written, read) in [
            (&b"s3cret\n"[..], "s3cret"),
            (b"a $(b) #\r\n", "a $(b) #"),
            (b"two\n lines\n\n", "two\n lines\n"),
            (b"\xff\xfeg\0\xfc\0", "gü"),
        ] {
            std::fs::write(folder.path().join("pass"), written).unwrap();
            assert_eq!(load(&[("a", "$(<pass)")], &source).unwrap(), [read]);
        }
        assert_eq!(load(&[("a", "x $(<")], &source).unwrap(), ["x $(<"]);
    }
}
