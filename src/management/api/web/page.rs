//! Serves the web UI from files embedded in the binary, at the root of the API's port.
//!
//! The files in `src/management/page` are compressed at build time. `pages.json` lists the `pages` directory, so adding a file there adds a
//! page. `index.html` loads the other files from a directory named after a hash of their content. Those URLs never change their content, so
//! a returning browser requests little more than API data.
//!
//! While nodes of two releases share one address, a request may name another release's directory. It receives this node's file, marked for
//! revalidation.

use std::io::Read;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use bytes::Bytes;
use flate2::read::GzDecoder;
use serde_json::json;

/// Each file's path, with `/` as the separator, and its gzip-compressed content.
static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/page.rs"));

/// Eight hex digits that change whenever any file changes.
const VERSION: &str = include!(concat!(env!("OUT_DIR"), "/page-version.rs"));
const CACHE_REVALIDATE: &str = "no-cache";
const CACHE_IMMUTABLE: &str = "public, max-age=31536000, immutable";

/// Forbids external and inline content, so that user-supplied text such as a queue name can never run as a script.
const SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
    form-action 'none'; base-uri 'none'; frame-ancestors 'none'";

fn content_type(name: &str) -> &'static str {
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

/// Serves the file at `path`, which starts with `/`. Returns `None` if there is no such file.
pub fn file(path: &str, request_headers: &HeaderMap) -> Option<Response<Body>> {
    let (version, name) = match split_version(path.strip_prefix('/')?) {
        (None, "") => (None, "index.html"),
        found => found,
    };
    if name == "pages.json" {
        return Some(file_response(
            name,
            Bytes::from(json!(pages()).to_string()),
            false,
        ));
    }
    let (_, compressed) = FILES.iter().find(|(known, _)| *known == name)?;
    let accepted = request_headers.get(header::ACCEPT_ENCODING);
    let accepted = accepted.and_then(|accepted| accepted.to_str().ok());
    let use_gzip = accepted.is_some_and(|accepted| accepted.contains("gzip"));
    let content = match use_gzip {
        true => Bytes::from_static(compressed),
        false => {
            let mut decompressed = Vec::new();
            GzDecoder::new(*compressed)
                .read_to_end(&mut decompressed)
                .ok()?;
            decompressed.into()
        }
    };
    let tag = format!("\"{:08x}\"", crc32fast::hash(compressed));
    let known = request_headers.get(header::IF_NONE_MATCH);
    let not_modified = known.is_some_and(|known| known.as_bytes() == tag.as_bytes());
    let mut response = file_response(name, content, use_gzip);
    if let Ok(tag) = HeaderValue::from_bytes(tag.as_bytes()) {
        response.headers_mut().insert(header::ETAG, tag);
    }
    if version == Some(VERSION) {
        let keep = HeaderValue::from_static(CACHE_IMMUTABLE);
        response.headers_mut().insert(header::CACHE_CONTROL, keep);
    }
    if not_modified {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        *response.body_mut() = Body::empty();
    }
    Some(response)
}

/// Splits a path into its version directory, if it has one, and the file name.
fn split_version(path: &str) -> (Option<&str>, &str) {
    match path.split_once('/') {
        Some((first, name))
            if first.len() == 8 && first.bytes().all(|one| one.is_ascii_hexdigit()) =>
        {
            (Some(first), name)
        }
        _ => (None, path),
    }
}

fn file_response(name: &str, content: Bytes, compressed: bool) -> Response<Body> {
    let mut response = Response::new(Body::from(content));
    let headers = response.headers_mut();
    let mut set = |name, value| headers.insert(name, HeaderValue::from_static(value));
    set(header::CONTENT_TYPE, content_type(name));
    set(header::CACHE_CONTROL, CACHE_REVALIDATE);
    set(header::CONTENT_SECURITY_POLICY, SECURITY_POLICY);
    set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    set(header::VARY, "accept-encoding");
    if compressed {
        set(header::CONTENT_ENCODING, "gzip");
    }
    response
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn every_page_is_listed_and_the_total_size_is_small() {
        assert!(pages().contains(&"queues.js"), "{:?}", pages());
        let total: usize = FILES.iter().map(|(_, compressed)| compressed.len()).sum();
        assert!(total < 300 * 1024, "{total} bytes");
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
    fn matching_etag_returns_not_modified() {
        let mut request_headers = HeaderMap::new();
        request_headers.insert(
            header::ACCEPT_ENCODING,
            HeaderValue::from_static("br, gzip"),
        );
        let first = file("/", &request_headers).unwrap();
        assert_eq!(first.headers()[header::CONTENT_ENCODING], "gzip");
        let tag = first.headers()[header::ETAG].clone();
        request_headers.insert(header::IF_NONE_MATCH, tag);
        let again = file("/", &request_headers).unwrap();
        assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
    }
    #[test]
    fn versioned_assets_are_cached_and_the_index_is_revalidated() {
        let cache_control = |path: &str| {
            let response = file(path, &HeaderMap::new()).unwrap();
            response.headers()[header::CACHE_CONTROL].clone()
        };
        let index = FILES
            .iter()
            .find(|(name, _)| *name == "index.html")
            .unwrap();
        let mut text = String::new();
        GzDecoder::new(index.1).read_to_string(&mut text).unwrap();
        let referenced: Vec<&str> = text
            .split('"')
            .filter(|one| one.starts_with(VERSION))
            .collect();
        assert!(referenced.len() > 50, "{text}");
        for name in referenced {
            assert_eq!(cache_control(&format!("/{name}")), CACHE_IMMUTABLE);
        }
        assert_eq!(cache_control("/"), CACHE_REVALIDATE);
        assert_eq!(cache_control("/00000000/main.js"), CACHE_REVALIDATE);
        assert!(file("/00000000/", &HeaderMap::new()).is_none());
    }
}
