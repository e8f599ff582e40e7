//! The settings of the OpenTelemetry exporter, from the `leveret.otlp.*` keys and OpenTelemetry's standard environment variables.
//!
//! As in OpenTelemetry's SDKs, a variable applies only where the configuration has no value. Platforms set these variables for every
//! process, so they must not redirect an exporter that was configured explicitly.

use percent_encoding::percent_decode_str;

use super::draft::InvalidKey;
use super::environment::{self, Env};
use super::file::ConfigError;
use super::source::Note;
use super::value::Expected;
use leveret_net::tls::TlsClientOptions;
use leveret_trace::{CollectorEndpoint, CollectorHeader};

/// The exporter's settings, as read so far.
#[derive(Debug, Default)]
pub(super) struct OtlpDraft {
    pub endpoint: Option<CollectorEndpoint>,
    pub tls: TlsClientOptions,
    headers: Vec<CollectorHeader>,
}

/// Returns the name and value of `OTEL_EXPORTER_OTLP_TRACES_{suffix}`, or else of `OTEL_EXPORTER_OTLP_{suffix}`. Empty means unset.
fn variable(env: &Env<'_>, suffix: &str) -> Option<(String, String)> {
    ["TRACES_", ""].iter().find_map(|signal| {
        let name = format!("OTEL_EXPORTER_OTLP_{signal}{suffix}");
        let value = env(&name).filter(|value| !value.is_empty())?;
        Some((name, value))
    })
}

/// Returns the variable that rules out this exporter, and the reason.
fn disabling_variable(env: &Env<'_>) -> Option<(String, &'static str)> {
    if env("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        let (name, _) = variable(env, "ENDPOINT")?;
        return Some((name, "OTEL_SDK_DISABLED is true"));
    }
    let (_, protocol) = variable(env, "PROTOCOL")?;
    let (name, _) = variable(env, "ENDPOINT")?;
    let why = "the OTLP protocol is set to gRPC, but Leveret exports spans only over HTTP; set leveret.otlp.endpoint";
    (protocol == "grpc").then_some((name, why))
}

impl OtlpDraft {
    /// Adds a header, unless there is one with this name already.
    pub(super) fn add_header(&mut self, name: &str, value: &str) -> Result<(), Expected> {
        let header = CollectorHeader::new(name, value).map_err(|error| error.to_string())?;
        if self.headers.iter().all(|one| one.name() != header.name()) {
            self.headers.push(header);
        }
        Ok(())
    }

    /// Adds the headers of a list such as `api-key=abc,authorization=Basic%20YTpi`.
    fn add_header_list(&mut self, list: &str) -> Result<(), Expected> {
        const FORMAT: &str = "comma-separated name=value pairs, with percent-encoded values";
        for pair in list.split(',').filter(|pair| !pair.trim().is_empty()) {
            let (name, value) = pair.split_once('=').ok_or(FORMAT)?;
            let value = percent_decode_str(value.trim()).decode_utf8();
            self.add_header(name.trim(), &value.map_err(|_| FORMAT)?)?;
        }
        Ok(())
    }

    /// Fills the settings that no key has set from the environment.
    pub(super) fn apply_environment(
        &mut self,
        env: &Env<'_>,
        notes: &mut Vec<Note>,
        problems: &mut Vec<ConfigError>,
    ) {
        let mut note = |name: String, why| notes.push(environment::note(&name, why));
        let mut fail = |name, expected| problems.push(ConfigError::Environment { name, expected });
        if let Some((name, why)) = disabling_variable(env) {
            return note(name, why);
        }
        if let Some((name, url)) = variable(env, "ENDPOINT") {
            let parsed = match name.contains("_TRACES_") {
                true => CollectorEndpoint::parse_traces_url(&url),
                false => CollectorEndpoint::parse_standard(&url),
            };
            match parsed {
                // The other variables belong to that collector, so its credentials are not sent to the configured one.
                _ if self.endpoint.is_some() => {
                    let why = "leveret.otlp.endpoint is set, so all OTEL_EXPORTER_OTLP variables are ignored";
                    return note(name, why);
                }
                Ok(endpoint) => self.endpoint = Some(endpoint),
                Err(error) => return fail(name, error.to_string()),
            }
        }
        if let Some((name, list)) = variable(env, "HEADERS") {
            if self.endpoint.is_none() {
                note(name, "no OpenTelemetry collector is configured");
            } else if let Err(expected) = self.add_header_list(&list) {
                fail(name, expected);
            }
        }
        let uses_tls = self.endpoint.as_ref().is_some_and(|to| to.uses_tls());
        for (suffix, file) in [
            ("CERTIFICATE", &mut self.tls.authorities),
            ("CLIENT_CERTIFICATE", &mut self.tls.certificate),
            ("CLIENT_KEY", &mut self.tls.key),
        ] {
            match variable(env, suffix) {
                Some((name, _)) if !uses_tls => note(name, "no https collector is configured"),
                Some((name, _)) if file.is_some() => {
                    note(name, "a leveret.otlp.ssl key overrides it")
                }
                Some((_, path)) => *file = Some(path.into()),
                None => {}
            }
        }
    }

    /// Combines the settings. Those that would have no effect are an error.
    pub(super) fn finish(self) -> Result<Option<CollectorEndpoint>, InvalidKey> {
        let invalid = |key, expected: &str| Err((key, expected.to_owned()));
        let uses_tls = self.endpoint.as_ref().is_some_and(|to| to.uses_tls());
        if !uses_tls && self.tls != TlsClientOptions::default() {
            let expected = "an https address, because `leveret.otlp.ssl` keys are set";
            return invalid("leveret.otlp.endpoint", expected);
        }
        let (certificate, key) = (self.tls.certificate.is_some(), self.tls.key.is_some());
        if certificate != key || (self.tls.password.is_some() && !key) {
            return invalid("leveret.otlp.ssl", "both `certfile` and `keyfile`");
        }
        match self.endpoint {
            Some(mut endpoint) => {
                (endpoint.headers, endpoint.tls) = (self.headers, self.tls);
                Ok(Some(endpoint))
            }
            None if self.headers.is_empty() => Ok(None),
            None => invalid(
                "leveret.otlp.endpoint",
                "an address, because `leveret.otlp.headers` keys are set",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies variables, named without their prefix. Returns the result, and the numbers of notes and errors.
    fn apply(
        mut draft: OtlpDraft,
        all: &[(&str, &str)],
    ) -> (Option<CollectorEndpoint>, [usize; 2]) {
        let env = |name: &str| {
            let name = name.trim_start_matches("OTEL_EXPORTER_OTLP_");
            let found = all.iter().find(|(other, _)| *other == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        let (mut notes, mut problems) = (Vec::new(), Vec::new());
        draft.apply_environment(&env, &mut notes, &mut problems);
        assert!(!format!("{notes:?}{problems:?}{draft:?}").contains("s3cret"));
        (draft.finish().unwrap(), [notes.len(), problems.len()])
    }

    fn configured(url: &str) -> OtlpDraft {
        OtlpDraft {
            endpoint: CollectorEndpoint::parse(url).ok(),
            ..OtlpDraft::default()
        }
    }

    #[test]
    fn variables_select_the_collector_as_opentelemetry_specifies() {
        let base = ("ENDPOINT", "http://a/otlp");
        let cases: [(&[_], _, _); 8] = [
            (&[base], Some("http://a:80/otlp/v1/traces"), [0, 0]),
            (
                &[base, ("TRACES_ENDPOINT", "https://b/x")],
                Some("https://b:443/x"),
                [0, 0],
            ),
            (&[base, ("PROTOCOL", "grpc")], None, [1, 0]),
            (&[base, ("OTEL_SDK_DISABLED", "TRUE")], None, [1, 0]),
            (&[("ENDPOINT", "")], None, [0, 0]),
            (&[("ENDPOINT", "a:4317")], None, [0, 1]),
            (
                &[("HEADERS", "a=s3cret"), ("CERTIFICATE", "ca.pem")],
                None,
                [2, 0],
            ),
            (
                &[base, ("HEADERS", "s3cret")],
                Some("http://a:80/otlp/v1/traces"),
                [0, 1],
            ),
        ];
        for (variables, url, counts) in cases {
            let (endpoint, seen) = apply(OtlpDraft::default(), variables);
            let endpoint = endpoint.as_ref().map(CollectorEndpoint::url);
            assert_eq!((endpoint, seen), (url, counts), "{variables:?}");
        }
    }

    #[test]
    fn keys_override_variables_and_credentials_stay_with_their_collector() {
        let mut draft = configured("https://a");
        draft.add_header("Api-Key", "from the file").unwrap();
        let headers = ("HEADERS", "api-key=s3cret, authorization = Basic%20s3cret=");
        let expected = [
            ("api-key", "from the file"),
            ("authorization", "Basic s3cret="),
        ];
        let expected = expected.map(|(name, value)| CollectorHeader::new(name, value).unwrap());
        assert_eq!(apply(draft, &[headers]).0.unwrap().headers, expected);
        let seen = apply(
            configured("https://a"),
            &[("ENDPOINT", "https://b"), headers],
        );
        assert_eq!(seen, (configured("https://a").endpoint, [1, 0]));
    }

    #[test]
    fn settings_without_effect_are_errors() {
        let changes: [(_, fn(&mut OtlpDraft)); 4] = [
            ("", |draft| draft.add_header("a", "b").unwrap()),
            ("http://a", |draft| draft.tls.authorities = Some("f".into())),
            ("https://a", |draft| draft.tls.key = Some("f".into())),
            ("https://a", |draft| draft.tls.password = Some("p".into())),
        ];
        for (url, change) in changes {
            let mut draft = configured(url);
            change(&mut draft);
            assert!(draft.finish().is_err(), "{url}");
        }
    }
}
