//! Commands that encrypt and decrypt configuration values with a passphrase. They do not contact a node.

use leveret::config::secret::{Passphrase, SecretTerm};
use serde_json::json;

use super::call::Invocation;
use super::erlang::is_atom;
use super::output::{CommandFailure, CommandOutput, exit};
use super::spec::{BOTH, CTL, CommandSpec, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        CTL,
        "encode",
        "Encrypts an Erlang term for RabbitMQ's advanced.config",
        encode,
    )
    .args("value passphrase")
    .options("cipher= hash= iterations="),
    spec(
        CTL,
        "decode",
        "Decrypts a value that encode has encrypted",
        decode,
    )
    .args("value passphrase")
    .options("cipher= hash= iterations="),
    spec(
        CTL,
        "encrypt_conf_value",
        "Encrypts a value of rabbitmq.conf",
        encrypt,
    )
    .args("value passphrase")
    .options("cipher= hash= iterations="),
    spec(
        CTL,
        "decrypt_conf_value",
        "Decrypts a value of rabbitmq.conf",
        decrypt,
    )
    .args("value passphrase")
    .options("cipher= hash= iterations="),
    spec(
        BOTH,
        "list_ciphers",
        "Lists ciphers of encrypted configuration values",
        list_ciphers,
    ),
    spec(
        BOTH,
        "list_hashes",
        "Lists hashes of encrypted configuration values",
        list_hashes,
    ),
];

fn passphrase(call: &Invocation) -> Result<Passphrase, CommandFailure> {
    let mut passphrase = Passphrase::new(call.arg("passphrase"));
    passphrase.long = match call.optional_arg("cipher").unwrap_or("aes_128_cbc") {
        "aes_128_cbc" => false,
        "aes_256_cbc" => true,
        _ => {
            let text = "The requested cipher is not supported: aes_128_cbc, aes_256_cbc";
            return Err(CommandFailure::usage(text));
        }
    };
    passphrase.sha512 = match call.optional_arg("hash").unwrap_or("sha256") {
        "sha256" => false,
        "sha512" => true,
        _ => {
            let text = "The requested hash is not supported: sha256, sha512";
            return Err(CommandFailure::usage(text));
        }
    };
    if let Some(argument) = call.optional_arg("iterations") {
        let number = argument.parse().ok().filter(|number| *number > 0);
        let invalid = || CommandFailure::usage("The requested number of iterations is incorrect");
        passphrase.iterations = number.ok_or_else(invalid)?;
    }
    Ok(passphrase)
}

const CIPHERS: [&str; 2] = ["aes_128_cbc", "aes_256_cbc"];
const HASHES: [&str; 2] = ["sha256", "sha512"];

fn list_output(names: &[&str]) -> CommandOutput {
    CommandOutput::TextAndJson(format!("[{}]", names.join(", ")), json!(names))
}

fn list_ciphers(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner("Listing supported ciphers ...");
    Ok(list_output(&CIPHERS))
}

fn list_hashes(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner("Listing supported hash algorithms ...");
    Ok(list_output(&HASHES))
}

/// Parses an Erlang binary, string, atom or integer.
fn parse_term(text: &str) -> Option<SecretTerm> {
    let quoted = |text: &str| -> Option<Vec<u8>> {
        let inner = text.strip_prefix('"')?.strip_suffix('"')?;
        (!inner.contains(['"', '\\'])).then(|| inner.as_bytes().to_vec())
    };
    if let Some(inner) = text
        .strip_prefix("<<")
        .and_then(|text| text.strip_suffix(">>"))
    {
        return quoted(inner).map(SecretTerm::Binary);
    }
    if let Ok(number) = text.parse() {
        return Some(SecretTerm::Integer(number));
    }
    match is_atom(text) {
        true => Some(SecretTerm::Atom(text.to_owned())),
        false => quoted(text).map(SecretTerm::Text),
    }
}

fn format_term(term: &SecretTerm) -> Option<String> {
    let plain = term.plain()?;
    Some(match term {
        SecretTerm::Binary(_) => format!("<<\"{plain}\">>"),
        SecretTerm::Text(_) => format!("\"{plain}\""),
        SecretTerm::Atom(_) | SecretTerm::Integer(_) => plain,
    })
}

fn decryption_failure() -> CommandFailure {
    CommandFailure::unavailable(
        "Failed to decrypt the value. Things to check: is the passphrase correct? Are the cipher and hash algorithms the same \
         as those used for encryption?",
    )
}

fn encode(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner("Encrypting value to be used in advanced.config...");
    let term = parse_term(call.arg("value"));
    let term = term.ok_or_else(|| {
        CommandFailure::error(
            exit::DATA,
            "the value must be an Erlang binary, a string, an atom or a number",
        )
    })?;
    let sealed = passphrase(call)?.encrypt(&term, rand::random());
    Ok(CommandOutput::Text(format!(
        "{{encrypted,<<\"{sealed}\">>}}"
    )))
}

fn decode(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner("Decrypting an advanced.config (Erlang term) value...");
    let value = call.arg("value");
    let inner = value
        .strip_prefix("{encrypted,")
        .and_then(|rest| rest.strip_suffix('}'));
    let encrypted = inner.unwrap_or(value).trim();
    let encrypted = encrypted
        .trim_start_matches("<<")
        .trim_end_matches(">>")
        .trim_matches('"');
    let term = passphrase(call)?.decrypt(encrypted);
    let text = term
        .and_then(|term| format_term(&term))
        .ok_or_else(decryption_failure)?;
    Ok(CommandOutput::Text(text))
}

fn encrypt(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner("Encrypting value to be used in rabbitmq.conf...");
    let term = SecretTerm::Binary(call.arg("value").into());
    let encrypted = passphrase(call)?.encrypt(&term, rand::random());
    Ok(CommandOutput::Text(format!("encrypted:{encrypted}")))
}

fn decrypt(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner("Decrypting a rabbitmq.conf string value...");
    let value = call.arg("value");
    let encrypted = value.strip_prefix("encrypted:").unwrap_or(value);
    let term = passphrase(call)?.decrypt(encrypted);
    let text = term
        .and_then(|term| term.plain())
        .ok_or_else(decryption_failure)?;
    Ok(CommandOutput::Text(text))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_term_is_shown_as_it_was_written() {
        for text in ["<<\"a b\">>", "\"a b\"", "infinity", "-7", "<<\"\">>"] {
            assert_eq!(
                format_term(&parse_term(text).unwrap()).as_deref(),
                Some(text)
            );
        }
        for text in ["", "Variable", "\"open", "{a,b}", "<<a>>", "\"a\\n\""] {
            assert_eq!(parse_term(text), None, "{text}");
        }
    }
}
