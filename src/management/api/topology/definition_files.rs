//! Finds and reads the definitions files that the configuration names.

use std::io;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::import::Document;
use crate::api::web::request::JsonBody;

/// Returns the files to import for a path: the file itself, or a directory's `.json` files in sorted order.
///
/// # Errors
/// Fails if the directory cannot be read or contains no `.json` file.
pub fn files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !std::fs::metadata(path)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in std::fs::read_dir(path)? {
        let file = entry?.path();
        if file
            .extension()
            .is_some_and(|extension| extension == "json")
        {
            files.push(file);
        }
    }
    files.sort();
    match files.is_empty() {
        true => Err(io::Error::other("the directory contains no .json file")),
        false => Ok(files),
    }
}

/// Parses a definitions file. Also returns a warning if it defines nothing.
///
/// # Errors
/// The file cannot be read, or is not a JSON object.
pub fn read_file(path: &Path) -> Result<(Document, Option<&'static str>), String> {
    let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
    let body = JsonBody::read_file(&bytes).map_err(|error| error.reason_text().to_owned())?;
    let is_empty = body
        .0
        .values()
        .filter_map(Value::as_array)
        .all(Vec::is_empty);
    let warning = is_empty.then_some(
        "the definitions file is empty; a new node then has no users, not even the default one",
    );
    Ok((Document::of_file(path, body), warning))
}
