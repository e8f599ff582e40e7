//! Build script that embeds the web UI in the binary. Each file in `src/management/page` is compressed and named by its relative
//! path.
//!
//! `index.html` refers to the other files through a directory named after a checksum of all content, so that browsers cache them until any
//! file changes. It also preloads all modules, so that the browser need not discover them one import at a time.

use std::fmt::Write as _;
use std::io::{Error, Write as _};
use std::path::{Path, PathBuf};
use std::{env, fs};

use flate2::write::GzEncoder;
use flate2::{Compression, Crc};

const PAGE_DIR: &str = "page";

fn collect_files(directory: &Path, found: &mut Vec<PathBuf>) -> Result<(), Error> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        match path.is_dir() {
            true => collect_files(&path, found)?,
            false => found.push(path),
        }
    }
    Ok(())
}

/// Rewrites `index.html` to use versioned paths and to preload all modules.
fn rewrite_index(html: &str, version: &str, names: &[String]) -> String {
    let modules = names.iter().filter(|name| name.ends_with(".js"));
    let links: String = modules
        .map(|name| format!("<link rel=\"modulepreload\" href=\"{version}/{name}\">\n"))
        .collect();
    html.replace("\"main.js\"", &format!("\"{version}/main.js\""))
        .replace("\"style.css\"", &format!("\"{version}/style.css\""))
        .replace("</head>", &format!("{links}</head>"))
}

fn main() -> Result<(), Error> {
    println!("cargo::rerun-if-changed={PAGE_DIR}");
    let out = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    let mut found = Vec::new();
    collect_files(Path::new(PAGE_DIR), &mut found)?;
    found.sort();
    let name = |path: &PathBuf| {
        let name = path.strip_prefix(PAGE_DIR).unwrap_or(path);
        name.to_string_lossy().replace('\\', "/")
    };
    let names: Vec<String> = found.iter().map(name).collect();
    let mut contents = Vec::new();
    let mut checksum = Crc::new();
    for (path, name) in found.iter().zip(&names) {
        let content = fs::read(path)?;
        checksum.update(name.as_bytes());
        checksum.update(&content);
        contents.push(content);
    }
    let version = format!("{:08x}", checksum.sum());
    let mut list = String::from("&[\n");
    for (at, (name, content)) in names.iter().zip(&mut contents).enumerate() {
        if name == "index.html" {
            *content =
                rewrite_index(&String::from_utf8_lossy(content), &version, &names).into_bytes();
        }
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(content)?;
        let file = out.join(format!("{at}.gz"));
        fs::write(&file, encoder.finish()?)?;
        let line = writeln!(list, "({name:?}, include_bytes!({file:?})),");
        line.map_err(Error::other)?;
    }
    list.push_str("]\n");
    fs::write(out.join("page-version.rs"), format!("{version:?}"))?;
    fs::write(out.join("page.rs"), list)
}
