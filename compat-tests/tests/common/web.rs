//! A minimal HTTP client for single requests over TCP or TLS.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::RESPONSE_TIMEOUT;

/// The cryptography of the tests' own TLS clients and servers.
#[expect(deprecated, reason = "the broker uses ring too")]
pub fn tls_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Sends a GET request. Returns the status and the body.
pub fn get(stream: impl Read + Write, path: &str, user: Option<&str>) -> (u16, String) {
    request(stream, "GET", path, user)
}

/// Like [`get`], with any method and no body.
pub fn request(
    stream: impl Read + Write,
    method: &str,
    path: &str,
    user: Option<&str>,
) -> (u16, String) {
    send(stream, method, path, user, "")
}

/// Like [`request`], with a body.
pub fn send(
    mut stream: impl Read + Write,
    method: &str,
    path: &str,
    user: Option<&str>,
    body: &str,
) -> (u16, String) {
    let length = body.len();
    let user = user.map_or_else(String::new, |user| {
        format!("Authorization: Basic {}\r\n", base64(user.as_bytes()))
    });
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\n{user}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).expect("sent");
    let mut response = Vec::new();
    if let Err(error) = stream.read_to_end(&mut response) {
        assert!(!response.is_empty(), "no answer: {error}");
    }
    let response = String::from_utf8(response).expect("text");
    let (head, body) = response.split_once("\r\n\r\n").expect("a head");
    let status = head.split(' ').nth(1).and_then(|word| word.parse().ok());
    (status.expect("a status"), body.to_owned())
}

/// Connects to a port on localhost.
pub fn connect_tcp(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).expect("connected");
    stream
        .set_read_timeout(Some(RESPONSE_TIMEOUT))
        .expect("a timeout");
    stream
}

/// Connects to a port on localhost over TLS, trusting the CA in the file `authority`.
pub fn connect_tls(
    port: u16,
    authority: &Path,
) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let mut roots = RootCertStore::empty();
    let authority = CertificateDer::from_pem_file(authority).map_err(io::Error::other)?;
    roots.add(authority).map_err(io::Error::other)?;
    let provider = tls_provider();
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from("localhost").expect("a name");
    let mut client = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    let mut stream = connect_tcp(port);
    while client.is_handshaking() {
        client.complete_io(&mut stream)?;
    }
    Ok(StreamOwned::new(client, stream))
}

pub fn base64(bytes: &[u8]) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = String::new();
    for three in bytes.chunks(3) {
        let bits = three
            .iter()
            .fold(0_u32, |bits, byte| bits << 8 | u32::from(*byte))
            << (8 * (3 - three.len()));
        for at in 0..4 {
            let letter = LETTERS[(bits >> (18 - 6 * at) & 63) as usize];
            out.push(if at <= three.len() {
                char::from(letter)
            } else {
                '='
            });
        }
    }
    out
}
