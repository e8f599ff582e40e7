//! Which files there are, and what they say, in order.
//!
//! Lines of `key = value` first, then files in Erlang terms; below both stand the arguments that were meant for Erlang.

use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use super::classic::Classic;
use super::environment::Env;
use super::file::{Assignment, ConfigError, Place, Statement, statements};
use super::references;
use super::source::{Note, Sources};
use super::terms::Wrong;
use leveret_base::text;

/// Without its ending.
const FILE: &str = "/etc/rabbitmq/rabbitmq";
const ADVANCED: &str = "/etc/rabbitmq/advanced.config";
const FOLDER: &str = "/etc/rabbitmq/conf.d";
/// Arguments of Erlang's, as RabbitMQ's scripts take them.
const ARGUMENTS: [&str; 3] = [
    "RABBITMQ_SERVER_ERL_ARGS",
    "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
    "RABBITMQ_SERVER_START_ARGS",
];

/// What files say.
#[derive(Default)]
pub struct Said {
    /// Each assignment, included files in the place of their line.
    pub assignments: Vec<Assignment>,
    /// Files read, in order.
    pub files: Vec<PathBuf>,
    /// What has no effect.
    pub notes: Vec<Note>,
    /// What is wrong.
    pub problems: Vec<ConfigError>,
    /// What all nodes share, if an argument of Erlang's says it.
    pub cookie: Option<String>,
    /// Files that are being read, each included by the one before.
    way: Vec<PathBuf>,
}

/// A file's text, in the encoding it marks, each line ended by a line feed.
///
/// # Errors
/// As for reading, or the encoding is another.
pub fn text_of(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    match text::decode(&bytes) {
        Ok(text) => Ok(text.replace("\r\n", "\n").replace('\r', "\n")),
        Err(foreign) => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            foreign.to_string(),
        )),
    }
}

impl Said {
    /// Reads what is named, or what is there.
    pub fn all(sources: &Sources<'_>, env: &Env<'_>) -> Self {
        let mut said = Self::default();
        let files = said.files(sources, env);
        for path in &files.lines {
            said.read(path);
        }
        references::resolve(&mut said.assignments, env, &mut said.problems);
        for path in &files.terms {
            said.read_terms(path);
        }
        for name in ARGUMENTS {
            let arguments = env(name).map(|text| Classic::arguments(name, &text));
            match arguments {
                None => {}
                Some(Ok((classic, cookie))) => {
                    said.notes.extend(classic.notes);
                    let above = std::mem::replace(&mut said.assignments, classic.said);
                    said.assignments.extend(above);
                    said.cookie = cookie.or(said.cookie);
                }
                Some(Err(wrong)) => said.wrong(name, wrong),
            }
        }
        said
    }

    /// The files there are, or those that are named.
    fn files(&mut self, sources: &Sources<'_>, env: &Env<'_>) -> Files {
        let mut files = Files::default();
        let named = sources.file.clone();
        match named.or_else(|| env("RABBITMQ_CONFIG_FILE").map(PathBuf::from)) {
            // What is not there is told when it is read.
            Some(path) if !files.main(&path) => files.lines.push(path),
            Some(_) => {}
            None => {
                files.main(Path::new(FILE));
            }
        }
        let named = env("RABBITMQ_ADVANCED_CONFIG_FILE");
        let path = match (&named, &sources.file) {
            (Some(path), _) => Some(path.as_str()),
            // A file named on the command line stands alone, unless others are named as well.
            (None, Some(_)) => None,
            (None, None) => Some(ADVANCED),
        };
        let with_ending = path.map(|path| PathBuf::from(format!("{path}.config")));
        let mut advanced = path.map(PathBuf::from).into_iter().chain(with_ending);
        match (advanced.find(|path| path.is_file()), named) {
            (Some(path), _) => files.terms.push(path),
            (None, Some(path)) => self.notes.push(Note {
                place: Place {
                    source: "environment".into(),
                    line: 0,
                },
                key: format!("RABBITMQ_ADVANCED_CONFIG_FILE={path}"),
                why: "there is no such file",
            }),
            (None, None) => {}
        }
        let named = env("RABBITMQ_CONFIG_FILES");
        let folder = match &named {
            Some(folder) => PathBuf::from(folder.trim_end_matches("*.conf")),
            None if sources.file.is_some() => return files,
            None => PathBuf::from(FOLDER),
        };
        match folder_files(&folder) {
            Ok(mut more) => files.lines.append(&mut more),
            Err(error) if named.is_none() && error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => self.problems.push(ConfigError::Read {
                path: folder,
                error,
            }),
        }
        files
    }

    fn wrong(&mut self, source: &str, (line, why): Wrong) {
        let source = source.into();
        let place = Place { source, line };
        self.problems.push(ConfigError::Syntax { place, why });
    }

    fn read_terms(&mut self, path: &Path) {
        let source = path.display().to_string();
        let text = match text_of(path) {
            Ok(text) => text,
            Err(error) => {
                let path = path.to_owned();
                return self.problems.push(ConfigError::Read { path, error });
            }
        };
        self.files.push(path.to_owned());
        match Classic::file(&source, &text) {
            Ok(classic) => {
                let below = |one: &Assignment, key: &String| {
                    let rest = one.key.strip_prefix(key.as_str());
                    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
                };
                let replaced =
                    |one: &Assignment| classic.replaced.iter().any(|key| below(one, key));
                self.assignments.retain(|one| !replaced(one));
                self.assignments.extend(classic.said);
                self.notes.extend(classic.notes);
            }
            Err(wrong) => self.wrong(&source, wrong),
        }
    }

    fn read(&mut self, path: &Path) {
        let known = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let text = match self.way.contains(&known) {
            true => Err(io::Error::other("it includes itself")),
            false => text_of(path),
        };
        let text = match text {
            Ok(text) => text,
            Err(error) => {
                let path = path.to_owned();
                return self.problems.push(ConfigError::Read { path, error });
            }
        };
        self.files.push(path.to_owned());
        self.way.push(known);
        let source = path.display().to_string();
        for statement in statements(&source, &text, &mut self.problems) {
            match statement {
                Statement::Set(one) => self.assignments.push(one),
                Statement::Include(what, place) => {
                    let folder = path.parent().unwrap_or(Path::new(""));
                    let found = matching(&folder.join(&what));
                    if found.is_empty() {
                        let key = format!("include {what}");
                        let why = "there is no such file";
                        self.notes.push(Note { place, key, why });
                    }
                    for path in found {
                        self.read(&path);
                    }
                }
            }
        }
        self.way.pop();
    }
}

/// The files that a path stands for, in order; `*` in a name stands for any signs.
fn matching(path: &Path) -> Vec<PathBuf> {
    let mut found = vec![PathBuf::new()];
    for part in path.components() {
        let name = match part {
            Component::Normal(name) => name.to_string_lossy(),
            other => {
                found.iter_mut().for_each(|path| path.push(other));
                continue;
            }
        };
        if !name.contains('*') {
            found.iter_mut().for_each(|path| path.push(&*name));
            continue;
        }
        let below = |folder: &PathBuf| {
            let here: &Path = match folder.as_os_str().is_empty() {
                true => Path::new("."),
                false => folder,
            };
            let entries = fs::read_dir(here).into_iter().flatten().flatten();
            let names = entries.map(|entry| entry.file_name());
            let mut names: Vec<_> = names
                .filter(|entry| fits(&name, &entry.to_string_lossy()))
                .collect();
            names.sort();
            let paths = names.iter().map(|entry| folder.join(entry));
            paths.collect::<Vec<_>>()
        };
        found = found.iter().flat_map(below).collect();
    }
    found.retain(|path| path.is_file());
    found
}

fn fits(pattern: &str, name: &str) -> bool {
    let mut parts: Vec<&str> = pattern.split('*').collect();
    let last = parts.pop().unwrap_or_default();
    let Some((first, between)) = parts.split_first() else {
        return last == name;
    };
    // What a file manager hides is not meant.
    if first.is_empty() && name.starts_with('.') {
        return false;
    }
    let Some(mut rest) = name.strip_prefix(first) else {
        return false;
    };
    for part in between {
        match rest.split_once(part) {
            Some((_, after)) => rest = after,
            None => return false,
        }
    }
    rest.ends_with(last)
}

/// Files by their form, each in order.
#[derive(Default)]
struct Files {
    lines: Vec<PathBuf>,
    terms: Vec<PathBuf>,
}

impl Files {
    /// The main file: by its name, or by its name without the ending; then there may be one of each form, of which the
    /// older wins, as in RabbitMQ.
    fn main(&mut self, path: &Path) -> bool {
        if path.exists() && !path.is_dir() {
            match is_in_terms(path) {
                true => self.terms.push(path.to_owned()),
                false => self.lines.push(path.to_owned()),
            }
            return true;
        }
        let with = |ending| PathBuf::from(format!("{}.{ending}", path.display()));
        let (lines, terms) = (with("conf"), with("config"));
        self.lines.extend(Some(lines).filter(|path| path.is_file()));
        self.terms.extend(Some(terms).filter(|path| path.is_file()));
        !(self.lines.is_empty() && self.terms.is_empty())
    }
}

fn is_in_terms(path: &Path) -> bool {
    match path.extension().and_then(|ending| ending.to_str()) {
        Some("conf") => false,
        Some("config") => true,
        // A pipe can be read once only.
        _ => {
            path.is_file()
                && text_of(path).is_ok_and(|text| {
                    let bare = text.lines().map(str::trim);
                    let mut bare = bare.filter(|line| !line.is_empty() && !line.starts_with('%'));
                    bare.next().is_some_and(|line| line.starts_with('['))
                })
        }
    }
}

fn folder_files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|e| e == "conf") {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_signs_but_a_dot_in_front() {
        for (pattern, name, want) in [
            ("a.conf", "a.conf", true),
            ("*.conf", "a.conf", true),
            ("*.conf", ".conf", false),
            ("*.conf", "a.conf~", false),
            ("1*-x*.conf", "10-x.conf", true),
            ("1*-x*.conf", "10-y.conf", false),
            ("*", "x", true),
        ] {
            assert_eq!(fits(pattern, name), want, "{pattern} {name}");
        }
    }
}
