//! Verification of CMQ request signatures.
//!
//! The signed string is `METHOD HOST PATH ? name=value & …` without spaces. Values are decoded and sorted by name, and `_` in a name
//! becomes `.`. SDKs differ in how they build it, so the standard form is tried first, followed by the known variants.
//!
//! | Variation | Clients |
//! | --- | --- |
//! | The hash is SHA-256 if `SignatureMethod` is `HmacSHA256` or `sha256`, otherwise SHA-1 | All |
//! | In a POST, values that start with `@` are omitted, so only TLS protects them | Tencent's Python SDK |
//! | `msgBody` is written as `b'…'` | The same SDK, when it encodes bodies |
//! | `name.2` sorts before `name.10` | cmq-node-sdk |
//! | The host has or lacks `:80` or `:443`, or is that of `leveret.http.public_url` | Clients behind a proxy |
//!
//! Signatures are compared in constant time, and an unknown key costs as much as a wrong signature. A client's clock may be off by up to
//! [`SKEW_S`] seconds.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::digest::KeyInit;
use hmac::{Hmac, Mac};
use sha1::Sha1;
use sha2::Sha256;

use super::error::{self, CmqError};
use super::parameters::Parameters;
use crate::QueueApi;
use crate::wire::QueueRequest;
use leveret_base::{Clock, WallClock};
use leveret_core::DecryptedAccessKey;

const SKEW_S: u64 = 15 * 60;
/// The prefix of generated key IDs. Imported keys may lack it.
const ID_PREFIX: &str = "AKID";

/// One way in which a client may build the signed string.
#[derive(Clone, Copy, Debug, Default)]
struct Variant {
    /// List indexes in names are sorted numerically.
    numeric: bool,
    /// Values that begin with `@` are left out.
    without_at: bool,
    /// Bodies are written as Python bytes literals.
    as_bytes: bool,
}

/// Splits `name.12` into `name` and 12.
fn split_index(name: &str) -> (&str, u64) {
    let parts = name.rsplit_once('.');
    let parts = parts.and_then(|(stem, number)| Some((stem, number.parse().ok()?)));
    parts.unwrap_or((name, 0))
}

/// Feeds the signed string to the MAC in pieces, because a body may be a megabyte.
fn update_mac(
    mac: &mut impl Mac,
    request: &QueueRequest,
    host: &str,
    parameters: &Parameters,
    variant: Variant,
) {
    let mut pairs: Vec<(&str, &str)> = parameters.iter().collect();
    pairs.retain(|(name, value)| {
        *name != "Signature" && !(variant.without_at && value.starts_with('@'))
    });
    if variant.numeric {
        pairs.sort_by_key(|(name, _)| split_index(name));
    }
    for part in [request.method.as_str(), host, &request.path] {
        mac.update(part.as_bytes());
    }
    let mut separator = "?";
    for (name, value) in pairs {
        let (open, close) = match variant.as_bytes && name.starts_with("msgBody") {
            true => ("b'", "'"),
            false => ("", ""),
        };
        for part in [separator, &name.replace('_', "."), "=", open, value, close] {
            mac.update(part.as_bytes());
        }
        separator = "&";
    }
}

/// Returns the variants that give different strings for this request, starting with the standard form.
fn variants(request: &QueueRequest, parameters: &Parameters) -> Vec<Variant> {
    let numeric = parameters.iter().any(|(name, _)| split_index(name).1 >= 10);
    let at = request.method == "POST" && parameters.iter().any(|(_, value)| value.starts_with('@'));
    let bytes = parameters
        .iter()
        .any(|(name, _)| name.starts_with("msgBody"));
    let mut all = vec![Variant::default()];
    let mut add_variants = |applies: bool, change: fn(Variant) -> Variant| {
        if applies {
            let more: Vec<_> = all.iter().copied().map(change).collect();
            all.extend(more);
        }
    };
    add_variants(numeric, |variant| Variant {
        numeric: true,
        ..variant
    });
    add_variants(bytes, |variant| Variant {
        as_bytes: true,
        ..variant
    });
    add_variants(at, |variant| Variant {
        without_at: true,
        ..variant
    });
    all
}

/// Returns the host names that the client may have signed.
fn hosts(request: &QueueRequest, public: Option<&str>) -> Vec<String> {
    let mut hosts = vec![request.host.clone()];
    for port in [":80", ":443"] {
        match request.host.strip_suffix(port) {
            Some(bare) => hosts.push(bare.to_owned()),
            None => hosts.push(format!("{}{port}", request.host)),
        }
    }
    let public_host = public.and_then(|url| url.split_once("://")?.1.split('/').next());
    hosts.extend(public_host.map(str::to_owned));
    hosts
}

/// Whether the signature matches any combination of variant and host.
fn matches_any_variant<M: Mac + KeyInit>(
    (request, parameters): (&QueueRequest, &Parameters),
    hosts: &[String],
    secret: &str,
    signature: &[u8],
) -> bool {
    let variants = variants(request, parameters);
    let mut forms = variants
        .iter()
        .flat_map(|variant| hosts.iter().map(move |host| (host, variant)));
    forms.any(|(host, variant)| {
        let Ok(mut mac) = <M as KeyInit>::new_from_slice(secret.as_bytes()) else {
            return false;
        };
        update_mac(&mut mac, request, host, parameters, *variant);
        mac.verify_slice(signature).is_ok()
    })
}

/// Whether a request was signed with this secret.
fn is_valid_signature(
    request: &QueueRequest,
    parameters: &Parameters,
    public: Option<&str>,
    secret: &str,
) -> bool {
    let signature = parameters.text("Signature").unwrap_or_default();
    let signature = STANDARD.decode(signature).unwrap_or_default();
    let method = parameters.text("SignatureMethod").unwrap_or_default();
    let (inputs, hosts) = ((request, parameters), hosts(request, public));
    match method.to_ascii_lowercase().as_str() {
        "hmacsha256" | "sha256" => {
            matches_any_variant::<Hmac<Sha256>>(inputs, &hosts, secret, &signature)
        }
        _ => matches_any_variant::<Hmac<Sha1>>(inputs, &hosts, secret, &signature),
    }
}

impl QueueApi {
    /// Verifies a request's signature, and returns its access key with the user and virtual host.
    ///
    /// # Errors
    /// Fails if the key is unknown, the signature is wrong, or the timestamp is too far off.
    pub(super) fn authenticate_cmq(
        &self,
        request: &QueueRequest,
        parameters: &Parameters,
    ) -> Result<DecryptedAccessKey, CmqError> {
        let id = parameters.require("SecretId")?;
        let timestamp = parameters.integer("Timestamp")?;
        let timestamp = timestamp.ok_or_else(|| CmqError::missing("Timestamp"))?;
        for name in ["Nonce", "Signature"] {
            parameters.require(name)?;
        }
        let key = self.node.access_key(id);
        let secret = key.as_ref().map_or("", |key| key.secret.as_str());
        let public = self.options.public_url.as_deref();
        let valid = is_valid_signature(request, parameters, public, secret);
        let now = WallClock.now().0 / 1000;
        let signer = match key {
            None if !id.starts_with(ID_PREFIX) => {
                let text = format!("SecretId is invalid: it must begin with {ID_PREFIX}");
                Err(CmqError::new(error::SECRET_ID, text))
            }
            None => Err(CmqError::new(
                error::UNKNOWN_SECRET_ID,
                "SecretId is not existed",
            )),
            Some(_) if !valid => Err(CmqError::new(
                error::SIGNATURE,
                "authentication failed: the signature does not match the request and its key",
            )),
            Some(_) if now.abs_diff(timestamp) > SKEW_S => Err(CmqError::new(
                error::SIGNATURE,
                "authentication failed: Timestamp is more than 15 minutes off",
            )),
            Some(key) if self.node.refuses_remote_key(&key.user, request.peer) => {
                Err(CmqError::new(
                    error::SIGNATURE,
                    "authentication failed: the user of this key can only log in via localhost",
                ))
            }
            Some(key) => Ok(key),
        };
        self.node.record_signed_login(&request.peer, signer.is_ok());
        signer
    }
}

#[cfg(test)]
mod test {
    use super::super::super::wire::test::test_request;
    use super::*;

    const SECRET: &str = "secretexample";
    const HOST: &str = "127.0.0.1:25673";
    /// A request as Tencent's Python SDK sends it.
    const REQUEST: &str = "Action=SendMessage&Nonce=11886&RequestClient=SDK_Python_1.3&SecretId=AKIDexample&Timestamp=1700000000\
                           &delaySeconds=0&msgBody=hello+w%C3%B6rld+%26+more&queueName=orders";

    fn verifies(method: &str, host: &str, more: &str, signature: &str) -> bool {
        let signature = signature.replace('+', "%2B");
        let form = format!("{REQUEST}{more}&Signature={signature}");
        let path = "/v2/index.php";
        let headers = [("host", host)];
        let request = match method {
            "GET" => test_request(method, &format!("{path}?{form}"), &headers, ""),
            _ => test_request(method, path, &headers, &form),
        };
        let parameters = Parameters::from_request(&request).unwrap();
        let public = Some("https://queues.example.com/");
        is_valid_signature(&request, &parameters, public, SECRET)
    }

    /// Signs a string directly, to imitate a client that uses a variant.
    fn signed(text: &str) -> String {
        let mut mac = <Hmac<Sha1> as KeyInit>::new_from_slice(SECRET.as_bytes()).unwrap();
        mac.update(text.as_bytes());
        STANDARD.encode(mac.finalize().into_bytes())
    }

    #[test]
    fn python_sdk_signature_is_accepted() {
        for (method, signature) in [
            ("HmacSHA256", "drSo9EmmYpV3gDT1f2J8wi6mVj52K4J+IGUWdu0maGA="),
            ("HmacSHA1", "nQiQNkOkXd8X64P/Ik807yYDewU="),
        ] {
            let more = format!("&SignatureMethod={method}");
            assert!(verifies("POST", HOST, &more, signature), "{method}");
            assert!(!verifies("GET", HOST, &more, signature));
            assert!(!verifies("POST", "127.0.0.1:1", &more, signature));
            assert!(!verifies("POST", HOST, &format!("{more}&a=1"), signature));
        }
    }

    fn text(method: &str, host: &str, more: &str) -> String {
        format!(
            "{method}{host}/v2/index.php?Action=SendMessage&Nonce=11886&RequestClient=SDK_Python_1.3&SecretId=AKIDexample\
             &Timestamp=1700000000&delaySeconds=0&{more}&queueName=orders"
        )
    }

    #[test]
    fn signature_variants_of_other_clients_are_accepted() {
        const BODY: &str = "msgBody=hello wörld & more";
        for (host, signed_host) in [
            ("cmq", "cmq"),
            ("cmq", "cmq:80"),
            ("cmq:443", "cmq"),
            ("inside:9324", "queues.example.com"),
        ] {
            assert!(verifies(
                "GET",
                host,
                "",
                &signed(&text("GET", signed_host, BODY))
            ));
        }
        let as_bytes = text("POST", "cmq", "msgBody=b'hello wörld & more'");
        assert!(verifies("POST", "cmq", "", &signed(&as_bytes)));
        let bodies = format!("{BODY}&msgBody.2=b&msgBody.10=c");
        let numeric = signed(&text("POST", "cmq", &bodies));
        assert!(verifies(
            "POST",
            "cmq",
            "&msgBody.10=c&msgBody.2=b",
            &numeric
        ));
        let dotted = signed(&text("POST", "cmq", &format!("{BODY}&msg.Tag=1")));
        assert!(verifies("POST", "cmq", "&msg_Tag=1", &dotted));
    }

    #[test]
    fn only_at_sign_values_in_a_post_may_be_unsigned() {
        const BODY: &str = "msgBody=hello wörld & more";
        let without = signed(&text("POST", "cmq", BODY));
        assert!(verifies("POST", "cmq", "&msgTag.1=@all", &without));
        assert!(!verifies("POST", "cmq", "&msgTag.1=all", &without));
        let without = signed(&text("GET", "cmq", BODY));
        assert!(!verifies("GET", "cmq", "&msgTag.1=@all", &without));
    }
}
