//! Commands that list the supported TLS versions and cipher suites, and the node's certificates.

use leveret_api_types::control::ListenerCertificates;
use serde_json::{Value, json};

use super::call::{Invocation, decode_body};
use super::erlang;
use super::output::{CommandFailure, CommandOutput};
use super::spec::{CommandSpec, DIAG, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        DIAG,
        "cipher_suites",
        "Lists the supported TLS cipher suites",
        cipher_suites,
    )
    .options("format= all"),
    spec(
        DIAG,
        "tls_versions",
        "Lists the supported TLS versions",
        tls_versions,
    ),
    spec(
        DIAG,
        "certificates",
        "Shows the certificates the node serves",
        certificates,
    ),
];

/// The supported cipher suites, by their OpenSSL names.
const SUITES: [&str; 9] = [
    "TLS_AES_256_GCM_SHA384",
    "TLS_AES_128_GCM_SHA256",
    "TLS_CHACHA20_POLY1305_SHA256",
    "ECDHE-ECDSA-AES256-GCM-SHA384",
    "ECDHE-ECDSA-AES128-GCM-SHA256",
    "ECDHE-ECDSA-CHACHA20-POLY1305",
    "ECDHE-RSA-AES256-GCM-SHA384",
    "ECDHE-RSA-AES128-GCM-SHA256",
    "ECDHE-RSA-CHACHA20-POLY1305",
];

/// Describes a suite with the keys of Erlang's cipher suite maps: `cipher`, `key_exchange`, `mac` and `prf`.
fn suite(name: &str) -> Value {
    let hash = if name.contains("SHA384") {
        "sha384"
    } else {
        "sha256"
    };
    let cipher = match name {
        _ if name.contains("CHACHA20") => "chacha20_poly1305",
        _ if name.contains("256-GCM") || name.contains("256_GCM") => "aes_256_gcm",
        _ => "aes_128_gcm",
    };
    let exchange = match name {
        _ if name.starts_with("TLS_") => "any",
        _ if name.contains("ECDSA") => "ecdhe_ecdsa",
        _ => "ecdhe_rsa",
    };
    json!({"cipher": cipher, "key_exchange": exchange, "mac": "aead", "prf": hash})
}

fn cipher_suites(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (node, format) = (
        call.node(),
        call.optional_arg("format").unwrap_or("openssl"),
    );
    let (title, lines) = match format {
        "openssl" => ("in the OpenSSL format", SUITES.map(str::to_owned)),
        "erlang" | "map" => (
            "in the Erlang term format",
            SUITES.map(|name| erlang::term(&suite(name))),
        ),
        _ => {
            let text = "Format should be either openssl, erlang or map";
            return Err(CommandFailure::usage(text));
        }
    };
    call.begin_on_node(format!(
        "Listing available cipher suites {title} on node {node} ..."
    ))?;
    call.about()?;
    let suites = match format {
        "openssl" => json!(SUITES),
        _ => json!(SUITES.map(suite)),
    };
    let value = json!({"result": "ok", "cipher_suites": suites});
    Ok(CommandOutput::TextAndJson(lines.join("\n"), value))
}

fn tls_versions(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.begin_on_node(format!(
        "Listing all TLS versions supported by the runtime on node {} ...",
        call.node()
    ))?;
    call.about()?;
    let versions = ["tlsv1.3", "tlsv1.2"];
    Ok(CommandOutput::TextAndJson(
        versions.join("\n"),
        json!({"result": "ok", "versions": versions}),
    ))
}

fn certificates(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    call.begin_on_node(format!("Certificates of node {node} ..."))?;
    let all = call.get("/control/certificates")?;
    let rows: Vec<ListenerCertificates> = decode_body(&all)?;
    if rows.is_empty() {
        let text = format!("Node {node} has no TLS-enabled listeners");
        return Ok(CommandOutput::TextAndJson(
            text,
            json!({"result": "ok", "listeners": []}),
        ));
    }
    let mut out = String::new();
    for row in rows {
        out += &format!(
            "Interface: {}, port: {}, protocol: {}\n",
            row.interface, row.port, row.protocol
        );
        let files = [
            ("certfile", Some((row.certfile, row.certificates))),
            ("cacertfile", row.cacertfile.zip(row.authorities)),
        ];
        for (label, file) in files {
            let Some((path, entries)) = file else {
                continue;
            };
            out += &format!(" {label}: {path}\n");
            for one in entries {
                out += &format!(
                    "  subject: {}, issuer: {}, serial number: {}, validity: {}\n",
                    one.subject, one.issuer, one.serial, one.validity
                );
            }
        }
    }
    Ok(CommandOutput::TextAndJson(
        out,
        json!({"result": "ok", "listeners": all}),
    ))
}
