//! Built before the broker: packs the management page, so that the binary has all of it. Each file of `src/management/page` is
//! compressed, and named by its path in there.
//!
//! `index.html` names the others below a folder that is called as the content of all, so that a browser keeps them until one changes,
//! and all modules at once, so that it need not read one to learn of the next.

use std::fmt::Write as _;
use std::io::{Error, Write as _};
use std::path::{Path, PathBuf};
use std::{env, fs};

use flate2::write::GzEncoder;
use flate2::{Compression, Crc};

const FOLDER: &str = "page";

fn files(folder: &Path, found: &mut Vec<PathBuf>) -> Result<(), Error> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        match path.is_dir() {
            true => files(&path, found)?,
            false => found.push(path),
        }
    }
    Ok(())
}

/// The first file of the page, which leads to the others.
fn index(plain: &str, version: &str, names: &[String]) -> String {
    let modules = names.iter().filter(|name| name.ends_with(".js"));
    let links: String = modules
        .map(|name| format!("<link rel=\"modulepreload\" href=\"{version}/{name}\">\n"))
        .collect();
    plain
        .replace("\"main.js\"", &format!("\"{version}/main.js\""))
        .replace("\"style.css\"", &format!("\"{version}/style.css\""))
        .replace("</head>", &format!("{links}</head>"))
}

#[expect(clippy::print_stdout, reason = "that is how cargo is told")]
fn main() -> Result<(), Error> {
    println!("cargo::rerun-if-changed={FOLDER}");
    let out = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    let mut found = Vec::new();
    files(Path::new(FOLDER), &mut found)?;
    found.sort();
    let name = |path: &PathBuf| {
        let name = path.strip_prefix(FOLDER).unwrap_or(path);
        name.to_string_lossy().replace('\\', "/")
    };
    let names: Vec<String> = found.iter().map(name).collect();
    let mut contents = Vec::new();
    let mut all = Crc::new();
    for (path, name) in found.iter().zip(&names) {
        let content = fs::read(path)?;
        all.update(name.as_bytes());
        all.update(&content);
        contents.push(content);
    }
    let version = format!("{:08x}", all.sum());
    let mut list = String::from("&[\n");
    for (at, (name, content)) in names.iter().zip(&mut contents).enumerate() {
        if name == "index.html" {
            *content = index(&String::from_utf8_lossy(content), &version, &names).into_bytes();
        }
        let mut packed = GzEncoder::new(Vec::new(), Compression::best());
        packed.write_all(content)?;
        let file = out.join(format!("{at}.gz"));
        fs::write(&file, packed.finish()?)?;
        let line = writeln!(list, "({name:?}, include_bytes!({file:?})),");
        line.map_err(Error::other)?;
    }
    list.push_str("]\n");
    fs::write(out.join("page-version.rs"), format!("{version:?}"))?;
    fs::write(out.join("page.rs"), list)
}
