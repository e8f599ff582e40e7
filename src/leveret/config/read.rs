//! Finds the configuration files and reads them in order of precedence.
//!
//! Erlang arguments have the lowest precedence, then `key = value` files, then files in Erlang terms.

use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use super::classic::ClassicSettings;
use super::environment::{Env, SERVER_ARGUMENTS, note};
use super::file::{Assignment, ConfigError, ConfigLocation, Statement, statements};
use super::references;
use super::source::{Note, Sources};
use leveret_base::erlang::TermError;
use leveret_base::text;

/// The default main file, without its extension.
const DEFAULT_FILE: &str = "/etc/rabbitmq/rabbitmq";
const DEFAULT_ADVANCED_FILE: &str = "/etc/rabbitmq/advanced.config";
const DEFAULT_CONF_DIR: &str = "/etc/rabbitmq/conf.d";
/// The sources of Erlang arguments. A setting in an earlier one takes precedence.
pub(super) const ERLANG_ARGUMENT_VARIABLES: [&str; 4] = [
    SERVER_ARGUMENTS,
    "RABBITMQ_SERVER_ERL_ARGS",
    "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
    "RABBITMQ_SERVER_START_ARGS",
];

/// The settings read from files and Erlang arguments.
#[derive(Default)]
pub struct FileSettings {
    /// All assignments in order, with included files expanded in place.
    pub assignments: Vec<Assignment>,
    /// Files read, in order.
    pub files: Vec<PathBuf>,
    /// Notes about settings that have no effect.
    pub notes: Vec<Note>,
    /// The errors found.
    pub problems: Vec<ConfigError>,
    /// The Erlang cookie, if a `-setcookie` argument specifies it.
    pub cookie: Option<String>,
    /// The files being read, each included by the previous one. Used to detect cycles.
    include_stack: Vec<PathBuf>,
}

/// Reads a text file in the encoding indicated by its byte order mark, and normalises line endings to `\n`.
///
/// # Errors
/// The file cannot be read, or has an unsupported encoding.
pub fn text_of(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    match text::decode(&bytes) {
        Ok(text) => Ok(text.replace("\r\n", "\n").replace('\r', "\n")),
        Err(error) => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            error.to_string(),
        )),
    }
}

impl FileSettings {
    /// Reads the specified files, or the default files that exist, and the Erlang arguments.
    pub fn all(sources: &Sources<'_>, env: &Env<'_>) -> Self {
        let mut settings = Self::default();
        let files = settings.files(sources, env);
        for path in &files.lines {
            settings.read(path);
        }
        references::resolve(&mut settings.assignments, env, &mut settings.problems);
        for path in &files.terms {
            settings.read_terms(path);
        }
        for name in ERLANG_ARGUMENT_VARIABLES {
            let arguments = env(name).map(|text| ClassicSettings::arguments(name, &text));
            match arguments {
                None => {}
                Some(Ok((classic, cookie))) => {
                    settings.notes.extend(classic.notes);
                    let overriding =
                        std::mem::replace(&mut settings.assignments, classic.assignments);
                    settings.assignments.extend(overriding);
                    settings.cookie = cookie.or(settings.cookie);
                }
                Some(Err(error)) => settings.add_syntax_error(name, error),
            }
        }
        settings
    }

    /// Returns the specified files, or the default files that exist.
    fn files(&mut self, sources: &Sources<'_>, env: &Env<'_>) -> Files {
        let mut files = Files::default();
        let named = sources.file.clone();
        match named.or_else(|| env("RABBITMQ_CONFIG_FILE").map(PathBuf::from)) {
            // A missing file is reported when it is read.
            Some(path) if !files.add_main_file(&path) => files.lines.push(path),
            Some(_) => {}
            None => {
                files.add_main_file(Path::new(DEFAULT_FILE));
            }
        }
        let named = env("RABBITMQ_ADVANCED_CONFIG_FILE");
        let path = match (&named, &sources.file) {
            (Some(path), _) => Some(path.as_str()),
            // `--config` replaces the other default files, but not those specified in the environment.
            (None, Some(_)) => None,
            (None, None) => Some(DEFAULT_ADVANCED_FILE),
        };
        let with_extension = path.map(|path| PathBuf::from(format!("{path}.config")));
        let mut advanced = path.map(PathBuf::from).into_iter().chain(with_extension);
        match (advanced.find(|path| path.is_file()), named) {
            (Some(path), _) => files.terms.push(path),
            (None, Some(path)) => {
                let key = format!("RABBITMQ_ADVANCED_CONFIG_FILE={path}");
                self.notes.push(note(&key, "there is no such file"));
            }
            (None, None) => {}
        }
        let named = env("RABBITMQ_CONFIG_FILES");
        let directory = match &named {
            Some(directory) => PathBuf::from(directory.trim_end_matches("*.conf")),
            None if sources.file.is_some() => return files,
            None => PathBuf::from(DEFAULT_CONF_DIR),
        };
        match conf_files_in(&directory) {
            Ok(mut more) => files.lines.append(&mut more),
            Err(error) if named.is_none() && error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => self.problems.push(ConfigError::Read {
                path: directory,
                error,
            }),
        }
        files
    }

    fn add_syntax_error(&mut self, source: &str, (line, why): TermError) {
        let place = ConfigLocation::new(source, line);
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
        match ClassicSettings::file(&source, &text) {
            Ok(classic) => {
                let is_under = |one: &Assignment, key: &String| {
                    let rest = one.key.strip_prefix(key.as_str());
                    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
                };
                let replaced =
                    |one: &Assignment| classic.replaced.iter().any(|key| is_under(one, key));
                self.assignments.retain(|one| !replaced(one));
                self.assignments.extend(classic.assignments);
                self.notes.extend(classic.notes);
            }
            Err(error) => self.add_syntax_error(&source, error),
        }
    }

    fn read(&mut self, path: &Path) {
        let canonical = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let text = match self.include_stack.contains(&canonical) {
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
        self.include_stack.push(canonical);
        let source = path.display().to_string();
        for statement in statements(&source, &text, &mut self.problems) {
            match statement {
                Statement::Set(one) => self.assignments.push(one),
                Statement::Include(pattern, place) => {
                    let directory = path.parent().unwrap_or(Path::new(""));
                    let found = expand_glob(&directory.join(&pattern));
                    if found.is_empty() {
                        let key = format!("include {pattern}");
                        let why = "there is no such file";
                        self.notes.push(Note { place, key, why });
                    }
                    for path in found {
                        self.read(&path);
                    }
                }
            }
        }
        self.include_stack.pop();
    }
}

/// Returns the files that match a path, in sorted order. `*` in a name matches any characters.
fn expand_glob(path: &Path) -> Vec<PathBuf> {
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
        let matches_in = |directory: &PathBuf| {
            let here: &Path = match directory.as_os_str().is_empty() {
                true => Path::new("."),
                false => directory,
            };
            let entries = fs::read_dir(here).into_iter().flatten().flatten();
            let names = entries.map(|entry| entry.file_name());
            let mut names: Vec<_> = names
                .filter(|entry| glob_matches(&name, &entry.to_string_lossy()))
                .collect();
            names.sort();
            let paths = names.iter().map(|entry| directory.join(entry));
            paths.collect::<Vec<_>>()
        };
        found = found.iter().flat_map(matches_in).collect();
    }
    found.retain(|path| path.is_file());
    found
}

fn glob_matches(pattern: &str, name: &str) -> bool {
    let mut parts: Vec<&str> = pattern.split('*').collect();
    let last = parts.pop().unwrap_or_default();
    let Some((first, between)) = parts.split_first() else {
        return last == name;
    };
    // As in a shell, a leading `*` does not match hidden files.
    if first.is_empty() && name.starts_with('.') {
        return false;
    }
    let mut between = between.iter();
    name.strip_prefix(first)
        .and_then(|rest| between.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some_and(|rest| rest.ends_with(last))
}

/// The files to read, grouped by format and in order.
#[derive(Default)]
struct Files {
    lines: Vec<PathBuf>,
    terms: Vec<PathBuf>,
}

impl Files {
    /// Adds the main file, and returns whether it exists. If `path` has no extension, both `.conf` and `.config` may exist. The latter then
    /// overrides the former, as in RabbitMQ.
    fn add_main_file(&mut self, path: &Path) -> bool {
        if path.exists() && !path.is_dir() {
            match is_erlang_terms_file(path) {
                true => self.terms.push(path.to_owned()),
                false => self.lines.push(path.to_owned()),
            }
            return true;
        }
        let with = |extension| PathBuf::from(format!("{}.{extension}", path.display()));
        let (lines, terms) = (with("conf"), with("config"));
        self.lines.extend(Some(lines).filter(|path| path.is_file()));
        self.terms.extend(Some(terms).filter(|path| path.is_file()));
        !(self.lines.is_empty() && self.terms.is_empty())
    }
}

fn is_erlang_terms_file(path: &Path) -> bool {
    match path.extension().and_then(|extension| extension.to_str()) {
        Some("conf") => false,
        Some("config") => true,
        // Inspect only regular files, because a FIFO can be read only once.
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

fn conf_files_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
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
    fn star_matches_anything_except_a_leading_dot() {
        for (pattern, name, want) in [
            ("a.conf", "a.conf", true),
            ("*.conf", "a.conf", true),
            ("*.conf", ".conf", false),
            ("*.conf", "a.conf~", false),
            ("1*-x*.conf", "10-x.conf", true),
            ("1*-x*.conf", "10-y.conf", false),
            ("*", "x", true),
        ] {
            assert_eq!(glob_matches(pattern, name), want, "{pattern} {name}");
        }
    }
}
