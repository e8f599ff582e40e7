//! Commands that export and import definitions.

use std::io::{Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};

use serde_json::Value;

use super::call::{Invocation, api_failure};
use super::output::{CommandFailure, CommandOutput, exit};
use super::spec::{CTL, CommandSpec, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        CTL,
        "export_definitions",
        "Exports definitions to a file, or with - to standard output",
        export_definitions,
    )
    .args("path?")
    .options("format="),
    spec(
        CTL,
        "import_definitions",
        "Imports definitions from a file or from standard input",
        import_definitions,
    )
    .args("path?")
    .options("format= skip-if-unchanged"),
];

/// Maximum bytes read from standard input. The API's own limit is lower by default.
const DOCUMENT_BYTES_MAX: u64 = 64 * 1024 * 1024;

fn check_format(call: &Invocation) -> Result<(), CommandFailure> {
    match call.optional_arg("format") {
        None | Some("json" | "JSON") => Ok(()),
        Some(other) => Err(CommandFailure::usage(format!(
            "Formatter should be JSON; {other} is not supported"
        ))),
    }
}

fn export_definitions(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    check_format(call)?;
    let path = call.optional_arg("path").unwrap_or("-");
    let failed =
        |error: std::io::Error| CommandFailure::error(exit::SOFTWARE, format!("{path}: {error}"));
    if path == "-" {
        let document = call.get("/api/definitions")?;
        let mut out = std::io::stdout();
        out.write_all(document.to_string().as_bytes())
            .map_err(failed)?;
        return Ok(CommandOutput::Nothing);
    }
    call.banner(format!(
        "Exporting definitions in JSON to a file at \"{path}\" ..."
    ));
    let document = call.get("/api/definitions")?;
    // Definitions contain password hashes, so only the owner may read the file.
    let mut options = std::fs::OpenOptions::new();
    let options = options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(path).map_err(failed)?;
    if file.metadata().is_ok_and(|found| found.is_file()) {
        // The mode above applies only to a new file. Another user's file cannot be changed.
        drop(file.set_permissions(std::fs::Permissions::from_mode(0o600)));
    }
    file.write_all(document.to_string().as_bytes())
        .map_err(failed)?;
    Ok(CommandOutput::Nothing)
}

fn import_definitions(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    check_format(call)?;
    let path = call.optional_arg("path").unwrap_or("-");
    let mut bytes = Vec::new();
    let read = match path {
        "-" => {
            call.banner("Importing definitions in JSON from standard input ...");
            std::io::stdin()
                .take(DOCUMENT_BYTES_MAX)
                .read_to_end(&mut bytes)
                .map(drop)
        }
        path => {
            call.banner(format!(
                "Importing definitions in JSON from a file at \"{path}\" ..."
            ));
            std::fs::read(path).map(|read| bytes = read)
        }
    };
    read.map_err(|error| CommandFailure::error(exit::DATA, format!("{path}: {error}")))?;
    let text = leveret_base::text::decode(&bytes)
        .map_err(|error| CommandFailure::error(exit::DATA, format!("{path}: {error}")))?;
    let document: Value = serde_json::from_str(&text).map_err(|error| {
        CommandFailure::error(
            exit::DATA,
            format!("Failed to deserialise input (format: json): {error}"),
        )
    })?;
    let reply = call.request("POST", "/api/definitions", Some(&document))?;
    match reply.is_success() {
        true => Ok(CommandOutput::Notice(
            "Successfully imported definitions.".to_owned(),
            serde_json::json!({"status": "ok"}),
        )),
        false if reply.status == 400 => Err(CommandFailure::error(exit::DATA, reply.reason())),
        false => Err(api_failure(&reply)),
    }
}
