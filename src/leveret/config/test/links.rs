//! Tests of the CA certificates of shovels and federation links.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::*;
use compat_tests::Certificates;
use leveret_net::tls::{TlsClientOptions, build_client, certificates};

const KEY: &str = "amqp_client.ssl_options.cacerts";

/// Returns the DER of a new CA's certificate.
fn new_authority() -> Vec<u8> {
    certificates(&Certificates::new().path("ca.pem")).unwrap()[0].to_vec()
}

fn trusting(authorities: &[&Vec<u8>]) -> TlsClientOptions {
    let mut options = TlsClientOptions::default();
    options.set_authorities(authorities.iter().copied());
    options
}

fn remarks(loaded: &Loaded) -> Vec<&str> {
    let notes = loaded.notes.iter();
    let notes = notes.filter(|note| note.key.contains("ssl_options"));
    notes.map(|note| note.why).collect()
}

#[test]
fn cacerts_takes_pem_base64_and_files() {
    let (case, der) = (Case::new(), new_authority());
    let base64 = STANDARD.encode(&der);
    let pem = |line_break| {
        format!(
            "-----BEGIN CERTIFICATE-----{line_break}{base64}{line_break}-----END CERTIFICATE-----"
        )
    };
    let file = |name, content: &[u8]| {
        let path = case.directory.path().join(name);
        fs::write(&path, content).unwrap();
        path.display().to_string()
    };
    for value in [
        base64.clone(),
        pem(""),
        pem("\\n"),
        file("ca.pem", pem("\n").as_bytes()),
        file("ca.der", &der),
    ] {
        let loaded = case.load(&format!("{KEY}.1 = {value}")).unwrap();
        assert_eq!(loaded.config.link_tls, trusting(&[&der]), "{value}");
        assert_eq!(remarks(&loaded), [""; 0]);
        build_client(&loaded.config.link_tls).unwrap();
    }
}

#[test]
fn cacerts_in_erlang_terms_takes_der_binaries_for_each_client() {
    let [first, second, third] = [(); 3].map(|()| new_authority());
    let binary = |der: &Vec<u8>| format!("{der:?}").replace('[', "<<").replace(']', ">>");
    let text = format!(
        "[{{amqp_client, [{{ssl_options, [{{cacerts, [{}, {}]}}]}}]}}, {{amqp10_client, [{{ssl_options, [{{cacerts, [{}]}}]}}]}}].",
        binary(&first),
        binary(&second),
        binary(&third)
    );
    let case = Case::new();
    let advanced = case.directory.path().join("a.config");
    fs::write(&advanced, text).unwrap();
    let case = case.env("RABBITMQ_ADVANCED_CONFIG_FILE", advanced.to_str().unwrap());
    let config = case.load("").unwrap().config;
    assert_eq!(config.link_tls, trusting(&[&first, &second]));
    assert_eq!(config.amqp10_link_tls, Some(trusting(&[&third])));
}

#[test]
fn cacerts_overrides_cacertfile_with_a_note() {
    let der = new_authority();
    let listed = format!("{KEY}.1 = {}", STANDARD.encode(&der));
    let file = "amqp_client.ssl_options.cacertfile = /ca.pem";
    for text in [format!("{listed}\n{file}"), format!("{file}\n{listed}")] {
        let loaded = Case::new().load(&text).unwrap();
        assert_eq!(loaded.config.link_tls, trusting(&[&der]));
        assert!(matches!(remarks(&loaded)[..], [why] if why.contains("overrides")));
    }
}

#[test]
fn unusable_cacerts_entry_is_noted_and_trusts_no_ca_of_the_host() {
    let loaded = Case::new().load(&format!("{KEY}.1 = absent")).unwrap();
    assert!(matches!(remarks(&loaded)[..], [why] if why.contains("neither a certificate")));
    let error = build_client(&loaded.config.link_tls).unwrap_err();
    assert!(error.to_string().starts_with("cacerts: no certificate"));
}
