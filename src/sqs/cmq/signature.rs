//! CMQ's signature: who asks, and whether it was them.
//!
//! What is signed is `METHOD HOST PATH ? name=value & …`, without spaces: decoded values in the order of their names, `_` in names as
//! `.`. Need: SDKs differ in how they write it, and all of them are to work. Shape: the plain form is tried first, then those that
//! were seen.
//!
//! | what differs | who |
//! | --- | --- |
//! | the hash: SHA-256 if `SignatureMethod` is `HmacSHA256` or `sha256`, else SHA-1 | all |
//! | in a POST, values that begin with `@` are left out: only TLS protects those | Tencent's Python SDK |
//! | `msgBody` stands as `b'…'` | the same, when it encodes bodies |
//! | `name.2` comes before `name.10` | cmq-node-sdk |
//! | the host with or without `:80`, `:443`; or what `leveret.http.public_url` says | who comes through a proxy |
//!
//! Invariant: signatures are compared in constant time, and a key that is not known costs as much as a wrong signature. Limits: a
//! clock may be [`SKEW_S`] off.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::digest::KeyInit;
use hmac::{Hmac, Mac};
use sha1::Sha1;
use sha2::Sha256;

use super::fault::{self, Fault};
use super::parameters::Parameters;
use crate::Queues;
use crate::wire::QueueRequest;
use leveret_base::{Clock, WallClock};
use leveret_cluster::OpenKey;

const SKEW_S: u64 = 15 * 60;
/// What ids of keys begin with, unless they were chosen.
const ID: &str = "AKID";

/// How somebody may write what is signed.
#[derive(Clone, Copy, Debug, Default)]
struct Variant {
    /// Numbers in names are compared as such.
    numeric: bool,
    /// Values that begin with `@` are left out.
    without_at: bool,
    /// Bodies stand as Python writes bytes.
    as_bytes: bool,
}

/// `name.12` as `name` and 12.
fn numbered(name: &str) -> (&str, u64) {
    let parts = name.rsplit_once('.');
    let parts = parts.and_then(|(stem, number)| Some((stem, number.parse().ok()?)));
    parts.unwrap_or((name, 0))
}

/// Adds what is signed, part by part: a body may be a megabyte.
fn feed(
    mac: &mut impl Mac,
    asked: &QueueRequest,
    host: &str,
    parameters: &Parameters,
    how: Variant,
) {
    let mut pairs: Vec<(&str, &str)> = parameters.iter().collect();
    pairs.retain(|(name, value)| {
        *name != "Signature" && !(how.without_at && value.starts_with('@'))
    });
    if how.numeric {
        pairs.sort_by_key(|(name, _)| numbered(name));
    }
    for part in [asked.method.as_str(), host, &asked.path] {
        mac.update(part.as_bytes());
    }
    let mut before = "?";
    for (name, value) in pairs {
        let (open, close) = match how.as_bytes && name.starts_with("msgBody") {
            true => ("b'", "'"),
            false => ("", ""),
        };
        for part in [before, &name.replace('_', "."), "=", open, value, close] {
            mac.update(part.as_bytes());
        }
        before = "&";
    }
}

/// The forms that differ for this request, the plain one first.
fn variants(asked: &QueueRequest, parameters: &Parameters) -> Vec<Variant> {
    let numeric = parameters.iter().any(|(name, _)| numbered(name).1 >= 10);
    let at = asked.method == "POST" && parameters.iter().any(|(_, value)| value.starts_with('@'));
    let bytes = parameters
        .iter()
        .any(|(name, _)| name.starts_with("msgBody"));
    let mut all = vec![Variant::default()];
    let mut also = |there: bool, change: fn(Variant) -> Variant| {
        if there {
            let more: Vec<_> = all.iter().copied().map(change).collect();
            all.extend(more);
        }
    };
    also(numeric, |how| Variant {
        numeric: true,
        ..how
    });
    also(bytes, |how| Variant {
        as_bytes: true,
        ..how
    });
    also(at, |how| Variant {
        without_at: true,
        ..how
    });
    all
}

/// What the client may have called this server.
fn hosts(asked: &QueueRequest, public: Option<&str>) -> Vec<String> {
    let mut hosts = vec![asked.host.clone()];
    for port in [":80", ":443"] {
        match asked.host.strip_suffix(port) {
            Some(bare) => hosts.push(bare.to_owned()),
            None => hosts.push(format!("{}{port}", asked.host)),
        }
    }
    let own = public.and_then(|url| url.split_once("://")?.1.split('/').next());
    hosts.extend(own.map(str::to_owned));
    hosts
}

/// Whether one of the forms was signed so.
fn fits<M: Mac + KeyInit>(
    (asked, parameters): (&QueueRequest, &Parameters),
    hosts: &[String],
    secret: &str,
    given: &[u8],
) -> bool {
    let variants = variants(asked, parameters);
    let mut forms = variants
        .iter()
        .flat_map(|how| hosts.iter().map(move |host| (host, how)));
    forms.any(|(host, how)| {
        let Ok(mut mac) = <M as Mac>::new_from_slice(secret.as_bytes()) else {
            return false;
        };
        feed(&mut mac, asked, host, parameters, *how);
        mac.verify_slice(given).is_ok()
    })
}

/// Whether a request was signed with this secret.
fn is_good(
    asked: &QueueRequest,
    parameters: &Parameters,
    public: Option<&str>,
    secret: &str,
) -> bool {
    let given = parameters.text("Signature").unwrap_or_default();
    let given = STANDARD.decode(given).unwrap_or_default();
    let method = parameters.text("SignatureMethod").unwrap_or_default();
    let (request, hosts) = ((asked, parameters), hosts(asked, public));
    match method.to_ascii_lowercase().as_str() {
        "hmacsha256" | "sha256" => fits::<Hmac<Sha256>>(request, &hosts, secret, &given),
        _ => fits::<Hmac<Sha1>>(request, &hosts, secret, &given),
    }
}

impl Queues {
    /// The user and vhost behind a request.
    ///
    /// # Errors
    /// If it is nobody's.
    pub(super) fn cmq_signer(
        &self,
        asked: &QueueRequest,
        parameters: &Parameters,
    ) -> Result<OpenKey, Fault> {
        let id = parameters.need("SecretId")?;
        let at = parameters.whole("Timestamp")?;
        let at = at.ok_or_else(|| Fault::missing("Timestamp"))?;
        for name in ["Nonce", "Signature"] {
            parameters.need(name)?;
        }
        let key = self.key(id);
        let secret = key.as_ref().map_or("", |key| key.secret.as_str());
        let public = self.options.public_url.as_deref();
        let good = is_good(asked, parameters, public, secret);
        let now = WallClock.now().0 / 1000;
        let signer = match key {
            None if !id.starts_with(ID) => {
                let text = format!("SecretId is none: it begins with {ID}");
                Err(Fault::new(fault::SECRET_ID, text))
            }
            None => Err(Fault::new(fault::NO_KEY, "SecretId is not existed")),
            Some(_) if !good => Err(Fault::new(
                fault::SIGNATURE,
                "authentication failed: the signature is not that of the request and its key",
            )),
            Some(_) if now.abs_diff(at) > SKEW_S => Err(Fault::new(
                fault::SIGNATURE,
                "authentication failed: Timestamp is more than 15 minutes off",
            )),
            Some(key) => Ok(key),
        };
        self.count_login(asked, signer.is_ok());
        signer
    }
}

#[cfg(test)]
mod test {
    use super::super::super::wire::test::asked;
    use super::*;

    const SECRET: &str = "secretexample";
    const HOST: &str = "127.0.0.1:25673";
    /// As Tencent's Python SDK sends it.
    const REQUEST: &str = "Action=SendMessage&Nonce=11886&RequestClient=SDK_Python_1.3&SecretId=AKIDexample&Timestamp=1700000000\
                           &delaySeconds=0&msgBody=hello+w%C3%B6rld+%26+more&queueName=orders";

    fn good(method: &str, host: &str, more: &str, signature: &str) -> bool {
        let signature = signature.replace('+', "%2B");
        let form = format!("{REQUEST}{more}&Signature={signature}");
        let path = "/v2/index.php";
        let headers = [("host", host)];
        let asked = match method {
            "GET" => asked(method, &format!("{path}?{form}"), &headers, ""),
            _ => asked(method, path, &headers, &form),
        };
        let parameters = Parameters::of(&asked).unwrap();
        let public = Some("https://queues.example.com/");
        is_good(&asked, &parameters, public, SECRET)
    }

    /// The signature of a text, as a client that differs makes it.
    fn signed(text: &str) -> String {
        let mut mac = <Hmac<Sha1> as Mac>::new_from_slice(SECRET.as_bytes()).unwrap();
        mac.update(text.as_bytes());
        STANDARD.encode(mac.finalize().into_bytes())
    }

    #[test]
    fn a_request_is_good_as_the_python_sdk_signs_it() {
        for (method, signature) in [
            ("HmacSHA256", "drSo9EmmYpV3gDT1f2J8wi6mVj52K4J+IGUWdu0maGA="),
            ("HmacSHA1", "nQiQNkOkXd8X64P/Ik807yYDewU="),
        ] {
            let more = format!("&SignatureMethod={method}");
            assert!(good("POST", HOST, &more, signature), "{method}");
            assert!(!good("GET", HOST, &more, signature));
            assert!(!good("POST", "127.0.0.1:1", &more, signature));
            assert!(!good("POST", HOST, &format!("{more}&a=1"), signature));
        }
    }

    fn text(method: &str, host: &str, more: &str) -> String {
        format!(
            "{method}{host}/v2/index.php?Action=SendMessage&Nonce=11886&RequestClient=SDK_Python_1.3&SecretId=AKIDexample\
             &Timestamp=1700000000&delaySeconds=0&{more}&queueName=orders"
        )
    }

    #[test]
    fn what_other_clients_sign_is_good_too() {
        const BODY: &str = "msgBody=hello wörld & more";
        for (host, named) in [
            ("cmq", "cmq"),
            ("cmq", "cmq:80"),
            ("cmq:443", "cmq"),
            ("inside:9324", "queues.example.com"),
        ] {
            assert!(good("GET", host, "", &signed(&text("GET", named, BODY))));
        }
        let as_bytes = text("POST", "cmq", "msgBody=b'hello wörld & more'");
        assert!(good("POST", "cmq", "", &signed(&as_bytes)));
        let bodies = format!("{BODY}&msgBody.2=b&msgBody.10=c");
        let numeric = signed(&text("POST", "cmq", &bodies));
        assert!(good("POST", "cmq", "&msgBody.10=c&msgBody.2=b", &numeric));
        let dotted = signed(&text("POST", "cmq", &format!("{BODY}&msg.Tag=1")));
        assert!(good("POST", "cmq", "&msg_Tag=1", &dotted));
    }

    #[test]
    fn only_what_begins_with_an_at_sign_may_be_unsigned_and_only_in_a_post() {
        const BODY: &str = "msgBody=hello wörld & more";
        let without = signed(&text("POST", "cmq", BODY));
        assert!(good("POST", "cmq", "&msgTag.1=@all", &without));
        assert!(!good("POST", "cmq", "&msgTag.1=all", &without));
        let without = signed(&text("GET", "cmq", BODY));
        assert!(!good("GET", "cmq", "&msgTag.1=@all", &without));
    }
}
