//! The management page: files that are part of the binary, at the root of the API's port.
//!
//! Shape: `src/management/page`, packed when the broker is built; `pages.json` lists what is in its folder `pages`, so that one more
//! file there is one more page. `index.html` asks for the others in a folder that is called as their content: what is there never
//! changes, so a browser that was here before asks for little more than the data.
//! Limits: while nodes of two releases answer at one address, a folder may be another node's: it gets what is here, to be asked for again.
//! Not here: what the page does, which is in that folder, nor its data, which is the API's.

use std::io::Read;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use bytes::Bytes;
use flate2::read::GzDecoder;
use serde_json::json;

/// Names with `/`, and their content, compressed.
static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/page.rs"));

/// Eight digits that are others when a file is.
const VERSION: &str = include!(concat!(env!("OUT_DIR"), "/page-version.rs"));
const ASK_AGAIN: &str = "no-cache";
const KEEP: &str = "public, max-age=31536000, immutable";

/// Nothing from elsewhere, nothing inline: what users call their queues can never run.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
    form-action 'none'; base-uri 'none'; frame-ancestors 'none'";

fn kind(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "application/json",
    }
}

/// The names of the files that are pages.
fn pages() -> Vec<&'static str> {
    let names = FILES.iter().map(|(name, _)| *name);
    names
        .filter_map(|name| name.strip_prefix("pages/"))
        .collect()
}

/// A file by its path, which begins with `/`; `None` if there is none.
pub fn file(path: &str, asked: &HeaderMap) -> Option<Response<Body>> {
    let (version, name) = match versioned(path.strip_prefix('/')?) {
        (None, "") => (None, "index.html"),
        found => found,
    };
    if name == "pages.json" {
        return Some(answer(name, Bytes::from(json!(pages()).to_string()), false));
    }
    let (_, packed) = FILES.iter().find(|(known, _)| *known == name)?;
    let takes = asked.get(header::ACCEPT_ENCODING);
    let takes = takes.and_then(|takes| takes.to_str().ok());
    let packs = takes.is_some_and(|takes| takes.contains("gzip"));
    let content = match packs {
        true => Bytes::from_static(packed),
        false => {
            let mut whole = Vec::new();
            GzDecoder::new(*packed).read_to_end(&mut whole).ok()?;
            whole.into()
        }
    };
    let tag = format!("\"{:08x}\"", crc32fast::hash(packed));
    let known = asked.get(header::IF_NONE_MATCH);
    let same = known.is_some_and(|known| known.as_bytes() == tag.as_bytes());
    let mut response = answer(name, content, packs);
    if let Ok(tag) = HeaderValue::from_str(&tag) {
        response.headers_mut().insert(header::ETAG, tag);
    }
    if version == Some(VERSION) {
        let keep = HeaderValue::from_static(KEEP);
        response.headers_mut().insert(header::CACHE_CONTROL, keep);
    }
    if same {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        *response.body_mut() = Body::empty();
    }
    Some(response)
}

/// The folder of a version, if the path begins with one, and the file's name.
fn versioned(path: &str) -> (Option<&str>, &str) {
    match path.split_once('/') {
        Some((first, name))
            if first.len() == 8 && first.bytes().all(|one| one.is_ascii_hexdigit()) =>
        {
            (Some(first), name)
        }
        _ => (None, path),
    }
}

fn answer(name: &str, content: Bytes, packed: bool) -> Response<Body> {
    let mut response = Response::new(Body::from(content));
    let headers = response.headers_mut();
    let mut set = |name, value| headers.insert(name, HeaderValue::from_static(value));
    set(header::CONTENT_TYPE, kind(name));
    set(header::CACHE_CONTROL, ASK_AGAIN);
    set(header::CONTENT_SECURITY_POLICY, POLICY);
    set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    set(header::VARY, "accept-encoding");
    if packed {
        set(header::CONTENT_ENCODING, "gzip");
    }
    response
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn every_page_is_listed_and_the_whole_is_small() {
        assert!(pages().contains(&"queues.js"), "{:?}", pages());
        let whole: usize = FILES.iter().map(|(_, packed)| packed.len()).sum();
        assert!(whole < 300 * 1024, "{whole} bytes");
        for (name, _) in FILES {
            let plain = file(&format!("/{name}"), &HeaderMap::new()).unwrap();
            assert!(
                !plain.headers().contains_key(header::CONTENT_ENCODING),
                "{name}"
            );
        }
        assert!(file("/lib/../index.html", &HeaderMap::new()).is_none());
    }

    #[test]
    fn what_a_browser_has_is_not_sent_again() {
        let mut asked = HeaderMap::new();
        asked.insert(
            header::ACCEPT_ENCODING,
            HeaderValue::from_static("br, gzip"),
        );
        let first = file("/", &asked).unwrap();
        assert_eq!(first.headers()[header::CONTENT_ENCODING], "gzip");
        let tag = first.headers()[header::ETAG].clone();
        asked.insert(header::IF_NONE_MATCH, tag);
        let again = file("/", &asked).unwrap();
        assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
    }
    #[test]
    fn a_browser_keeps_what_the_first_file_names_until_it_changes() {
        let said = |path: &str| {
            let answer = file(path, &HeaderMap::new()).unwrap();
            answer.headers()[header::CACHE_CONTROL].clone()
        };
        let index = FILES
            .iter()
            .find(|(name, _)| *name == "index.html")
            .unwrap();
        let mut text = String::new();
        GzDecoder::new(index.1).read_to_string(&mut text).unwrap();
        let named: Vec<&str> = text
            .split('"')
            .filter(|one| one.starts_with(VERSION))
            .collect();
        assert!(named.len() > 50, "{text}");
        for name in named {
            assert_eq!(said(&format!("/{name}")), KEEP);
        }
        assert_eq!(said("/"), ASK_AGAIN);
        assert_eq!(said("/00000000/main.js"), ASK_AGAIN);
        assert!(file("/00000000/", &HeaderMap::new()).is_none());
    }
}
