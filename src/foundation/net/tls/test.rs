use super::*;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use pkcs8::PrivateKeyInfoRef;
use pkcs8::der::pem::LineEnding;
use pkcs8::pkcs5::pbes2;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, OtherNameValue,
    SanType,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConnection};

pub(super) type Authority = CertifiedIssuer<'static, KeyPair>;

pub(super) fn authority(name: &str) -> Authority {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn intermediate_authority(name: &str, issuer: &Authority) -> Authority {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), issuer).unwrap()
}

/// A certificate and its key.
struct Issued {
    certificate: rcgen::Certificate,
    key: KeyPair,
}

fn issued(issuer: &Authority, change: impl FnOnce(&mut CertificateParams)) -> Issued {
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, issuer).unwrap();
    Issued { certificate, key }
}

struct Case {
    dir: tempfile::TempDir,
    options: TlsOptions,
}

impl Case {
    /// Creates a server configuration whose certificate is issued by `ca`.
    fn new(ca: &Authority) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let own = issued(ca, |_| {});
        let case = Self {
            options: TlsOptions {
                authorities: Some(dir.path().join("ca.pem")),
                certificate: Some(dir.path().join("server.pem")),
                key: Some(dir.path().join("server.key")),
                ..TlsOptions::default()
            },
            dir,
        };
        case.write("ca.pem", &ca.pem());
        case.write("server.pem", &own.certificate.pem());
        case.write("server.key", &own.key.serialize_pem());
        case
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.dir.path().join(name), text).unwrap();
    }

    fn error(&self) -> String {
        build(&self.options).unwrap_err().to_string()
    }
}

fn client(trusts: &[&Authority], own: Option<(&[&rcgen::Certificate], &KeyPair)>) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    for one in trusts {
        roots.add(one.der().clone()).unwrap();
    }
    let provider = Arc::new(super::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    match own {
        None => builder.with_no_client_auth(),
        Some((chain, key)) => {
            let chain: Vec<CertificateDer<'static>> =
                chain.iter().map(|one| one.der().clone()).collect();
            let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
            builder.with_client_auth_cert(chain, key).unwrap()
        }
    }
}

/// Runs a handshake in memory, and returns both ends or the error.
fn handshake(
    server: ServerConfig,
    client: ClientConfig,
) -> Result<(ServerConnection, ClientConnection), rustls::Error> {
    let name = ServerName::try_from("localhost").unwrap();
    let mut server = ServerConnection::new(Arc::new(server)).unwrap();
    let mut client = ClientConnection::new(Arc::new(client), name).unwrap();
    for _ in 0..10 {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        if !wire.is_empty() {
            server.read_tls(&mut wire.as_slice()).unwrap();
            server.process_new_packets()?;
        }
        wire.clear();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        if !wire.is_empty() {
            client.read_tls(&mut wire.as_slice()).unwrap();
            client.process_new_packets()?;
        }
    }
    assert!(!server.is_handshaking() && !client.is_handshaking());
    Ok((server, client))
}

#[test]
fn client_that_trusts_the_ca_connects_with_either_version() {
    let ca = authority("ca");
    for (version, served) in [
        (TlsVersion::V12, rustls::ProtocolVersion::TLSv1_2),
        (TlsVersion::V13, rustls::ProtocolVersion::TLSv1_3),
    ] {
        let mut case = Case::new(&ca);
        case.options.versions = vec![version];
        let (server, _) = handshake(build(&case.options).unwrap(), client(&[&ca], None)).unwrap();
        assert_eq!(server.protocol_version(), Some(served));
    }
    let other = authority("other");
    let case = Case::new(&ca);
    assert!(handshake(build(&case.options).unwrap(), client(&[&other], None)).is_err());
}

#[tokio::test]
async fn a_read_of_small_records_returns_the_wanted_bytes_and_then_the_rest() {
    use std::io::Write;
    use tokio::io::{AsyncWriteExt, Interest};

    let ca = authority("ca");
    let config = build(&Case::new(&ca).options).unwrap();
    let (server, mut client) = handshake(config, client(&[&ca], None)).unwrap();
    let mut records = Vec::new();
    for _ in 0..200 {
        client.writer().write_all(&[7; 100]).unwrap();
        client.write_tls(&mut records).unwrap();
    }
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut socket = tokio::net::TcpStream::connect(listener.local_addr().unwrap())
        .await
        .unwrap();
    let (accepted, _) = listener.accept().await.unwrap();
    socket.write_all(&records).await.unwrap();
    while accepted.peek(&mut records).await.unwrap() < records.len() {
        tokio::task::yield_now().await;
    }
    let (mut wire, mut input) = (
        crate::wire::Wire::tls(accepted, server),
        bytes::BytesMut::new(),
    );
    assert!(wire.read(&mut input, 8192).unwrap() >= 8192);
    wire.ready(Some(Interest::READABLE)).await.unwrap();
    wire.read(&mut input, 65536).unwrap();
    assert_eq!(input, [7; 20_000][..]);
}

#[test]
fn ciphers_are_named_as_openssl_or_iana_names_them() {
    for valid in [
        "ECDHE-RSA-AES128-GCM-SHA256",
        "ECDHE-ECDSA-AES256-GCM-SHA384",
        "ECDHE-ECDSA-CHACHA20-POLY1305",
        "TLS_AES_256_GCM_SHA384",
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    ] {
        assert!(is_cipher(valid), "{valid}");
    }
    for bad in ["AES128-SHA", "DHE-RSA-AES128-GCM-SHA256", "", "ECDHE"] {
        assert!(!is_cipher(bad), "{bad}");
    }
    let ca = authority("ca");
    let mut case = Case::new(&ca);
    case.options.ciphers = vec!["ECDHE-ECDSA-AES256-GCM-SHA384".to_owned()];
    let (server, _) = handshake(build(&case.options).unwrap(), client(&[&ca], None)).unwrap();
    let suite = server.negotiated_cipher_suite().unwrap().suite();
    assert_eq!(
        suite,
        rustls::CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384
    );
    case.options.versions = vec![TlsVersion::V13];
    assert!(matches!(build(&case.options), Err(TlsError::Ciphers)));
}

#[test]
fn client_certificate_is_requested_and_required_as_configured() {
    let (ca, other) = (authority("ca"), authority("other"));
    let good = issued(&ca, |_| {});
    let bad = issued(&other, |_| {});
    let good: Option<(&[&rcgen::Certificate], _)> = Some((&[&good.certificate], &good.key));
    let bad: Option<(&[&rcgen::Certificate], _)> = Some((&[&bad.certificate], &bad.key));
    for (verify, require, presented, accepted, seen) in [
        (false, false, None, true, false),
        (false, true, None, true, false),
        (false, false, good, true, false),
        (true, false, None, true, false),
        (true, false, good, true, true),
        (true, false, bad, false, false),
        (true, true, None, false, false),
        (true, true, good, true, true),
        (true, true, bad, false, false),
    ] {
        let mut case = Case::new(&ca);
        (case.options.verify, case.options.require) = (verify, require);
        let got = handshake(build(&case.options).unwrap(), client(&[&ca], presented));
        assert_eq!(got.is_ok(), accepted, "verify {verify}, require {require}");
        if let Ok((server, _)) = got {
            assert_eq!(server.peer_certificates().is_some(), seen);
        }
    }
}

#[test]
fn depth_limits_intermediate_certificates() {
    let ca = authority("ca");
    let middle = intermediate_authority("middle", &ca);
    let leaf = issued(&middle, |_| {});
    for (depth, accepted) in [(None, true), (Some(1), true), (Some(0), false)] {
        let mut case = Case::new(&ca);
        (case.options.verify, case.options.depth) = (true, depth);
        let chain: &[&rcgen::Certificate] = &[&leaf.certificate, middle.as_ref()];
        let got = handshake(
            build(&case.options).unwrap(),
            client(&[&ca], Some((chain, &leaf.key))),
        );
        assert_eq!(got.is_ok(), accepted, "{depth:?}");
    }
}

#[test]
fn depth_limits_the_intermediate_certificates_of_a_server() {
    let ca = authority("ca");
    let middle = intermediate_authority("middle", &ca);
    let (case, own) = (Case::new(&ca), issued(&middle, |_| {}));
    case.write("server.pem", &(own.certificate.pem() + &middle.pem()));
    case.write("server.key", &own.key.serialize_pem());
    for (depth, accepted) in [(None, true), (Some(1), true), (Some(0), false)] {
        let options = TlsClientOptions {
            authorities: Some(case.dir.path().join("ca.pem")),
            depth,
            ..TlsClientOptions::default()
        };
        let client = super::client::build(&options).unwrap();
        let got = handshake(build(&case.options).unwrap(), client);
        assert_eq!(got.is_ok(), accepted, "{depth:?}");
    }
}

#[test]
fn a_chain_is_completed_from_the_authorities_without_the_root() {
    let ca = authority("ca");
    let middle = intermediate_authority("middle", &ca);
    let mut case = Case::new(&ca);
    let own = issued(&middle, |_| {});
    case.write("server.pem", &own.certificate.pem());
    case.write("server.key", &own.key.serialize_pem());
    case.write("ca.pem", &format!("{}{}", ca.pem(), middle.pem()));
    let (_, seen) = handshake(build(&case.options).unwrap(), client(&[&ca], None)).unwrap();
    assert_eq!(seen.peer_certificates().unwrap().len(), 2);
    case.options.authorities = None;
    assert!(handshake(build(&case.options).unwrap(), client(&[&ca], None)).is_err());
}

#[test]
fn file_errors_are_descriptive_and_contain_no_secrets() {
    let ca = authority("ca");
    let check = |change: &dyn Fn(&mut Case), expected: &str| {
        let mut case = Case::new(&ca);
        change(&mut case);
        let error = case.error();
        assert!(error.contains(expected), "wanted {expected}, got {error}");
        assert!(!error.contains("s3cret"));
    };
    check(&|case| case.options.certificate = None, "`certfile`");
    check(&|case| case.options.key = None, "`keyfile`");
    check(
        &|case| case.options.key = Some(Path::new("/nowhere/x").into()),
        "/nowhere/x",
    );
    check(
        &|case| case.write("server.pem", "no PEM"),
        "server.pem: no certificate",
    );
    check(
        &|case| case.write("server.key", "no PEM"),
        "server.key: no private key",
    );
    check(
        &|case| {
            case.write(
                "server.pem",
                "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
            )
        },
        "malformed",
    );
    check(
        &|case| case.write("server.key", &KeyPair::generate().unwrap().serialize_pem()),
        "certificate and key",
    );
    check(
        &|case| {
            case.options.verify = true;
            case.options.authorities = None;
        },
        "`cacertfile`",
    );
    let old =
        "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n-----END RSA PRIVATE KEY-----\n";
    check(&|case| case.write("server.key", old), "openssl pkcs8");
}

#[test]
fn an_encrypted_key_needs_its_password() {
    let ca = authority("ca");
    let mut case = Case::new(&ca);
    let own = issued(&ca, |_| {});
    let der = own.key.serialize_der();
    let info = PrivateKeyInfoRef::try_from(der.as_slice()).unwrap();
    // `openssl req` encrypts with Triple DES.
    let params = pbes2::Parameters {
        kdf: pbes2::Pbkdf2Params::hmac_sha256(1000, b"saltsalt")
            .unwrap()
            .into(),
        encryption: pbes2::EncryptionScheme::DesEde3Cbc { iv: [7; 8] },
    };
    let sealed = info.encrypt_with_params(params, "s3cret").unwrap();
    let pem = sealed
        .to_pem("ENCRYPTED PRIVATE KEY", LineEnding::LF)
        .unwrap();
    case.write("server.pem", &own.certificate.pem());
    case.write("server.key", &format!("text before\n{}text behind\n", *pem));
    assert!(case.error().contains("is encrypted"));
    case.options.password = Some("wrong".to_owned());
    assert!(case.error().contains("cannot be decrypted"));
    case.options.password = Some("s3cret".to_owned());
    handshake(build(&case.options).unwrap(), client(&[&ca], None)).unwrap();
    assert!(!format!("{:?}", case.options).contains("s3cret"));
}

#[test]
fn reload_uses_new_files_and_failed_reload_keeps_old_ones() {
    let (ca, next) = (authority("ca"), authority("next"));
    let case = Case::new(&ca);
    let server = TlsServer::new(&case.options).unwrap();
    let accepted = |trusts: &Authority| {
        let config = ServerConfig::clone(&server.current());
        handshake(config, client(&[trusts], None)).is_ok()
    };
    assert!(accepted(&ca) && !accepted(&next));
    case.write("server.pem", "half written");
    assert!(server.reload(&case.options).is_err());
    assert!(accepted(&ca));
    let own = issued(&next, |_| {});
    case.write("server.pem", &own.certificate.pem());
    case.write("server.key", &own.key.serialize_pem());
    server.reload(&case.options).unwrap();
    assert!(accepted(&next) && !accepted(&ca));
}

#[test]
fn user_name_comes_from_the_configured_field() {
    use AlternativeName::{Dns, Email, Ip, Other, Uri};
    use NameFrom::{CommonName, DistinguishedName};
    let ca = authority("ca");
    let san = NameFrom::AlternativeName;
    let presented = issued(&ca, |params| {
        let name = &mut params.distinguished_name;
        name.push(DnType::CountryName, "XX");
        name.push(DnType::OrganizationName, "a, b + \"c\"");
        name.push(DnType::OrganizationalUnitName, " #1 ");
        name.push(DnType::CommonName, "client");
        params.subject_alt_names = vec![
            SanType::DnsName("one.example".try_into().unwrap()),
            SanType::DnsName("two.example".try_into().unwrap()),
            SanType::Rfc822Name("me@example".try_into().unwrap()),
            SanType::URI("spiffe://x/y".try_into().unwrap()),
            SanType::IpAddress("192.0.2.7".parse().unwrap()),
            SanType::OtherName((
                vec![1, 3, 6, 1, 4, 1, 311, 20, 2, 3],
                OtherNameValue::Utf8String("other".into()),
            )),
        ];
    });
    for (from, expected) in [
        (
            DistinguishedName,
            Some("CN=client,OU=\\ #1\\ ,O=a\\, b \\+ \\\"c\\\",C=XX"),
        ),
        (CommonName, Some("client")),
        (san(Dns, 0), Some("one.example")),
        (san(Dns, 1), Some("two.example")),
        (san(Dns, 2), None),
        (san(Email, 0), Some("me@example")),
        (san(Uri, 0), Some("spiffe://x/y")),
        (san(Ip, 0), Some("192.0.2.7")),
        (san(Other, 0), Some("other")),
    ] {
        let peer = PeerCertificate::new(presented.certificate.der(), from).unwrap();
        assert_eq!(peer.user.as_deref(), expected, "{from:?}");
        assert!(peer.issuer.contains("CN=ca"));
        assert!(peer.validity.contains("Z - "));
    }
    let nameless = issued(&ca, |params| params.subject_alt_names.clear());
    for from in [DistinguishedName, CommonName, san(Dns, 0)] {
        let peer = PeerCertificate::new(nameless.certificate.der(), from).unwrap();
        assert_eq!(peer.user, None, "{from:?}");
    }
}

#[test]
fn unsupported_certificate_error_suggests_an_openssl_command() {
    // Generated with OpenSSL: X.509 version 1, curve P-521, 1024-bit RSA, and a supported one.
    for (certificate, expected) in [
        (
            "MIIBEzCBuwIUTaSKaD1OVAveKekEEnHNEjdQRIUwCgYIKoZIzj0EAwIwDDEKMAgGA1UEAwwBYTAgFw0yNjEyMTgxODAwNDJaGA8yMTI2MTEyND\
         E4MDA0MlowDDEKMAgGA1UEAwwBYTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABOsGM6w4bc/7iXpGrMrKyyUAT555QmH8uyH/LnwWAIAollSy\
         BdcNe/bf1RnEp6Niv9iDFjrkOoa2Ky+kAC2uHcQwCgYIKoZIzj0EAwIDRwAwRAIgQCNkqzM32uZ20pwnZUqe16pv3sE0Jr3N516RkvTsVAcCIA\
         W+Cu0WHBuifV9V7MkOgO86uEqa3LtYzd9ePodGSI1J",
            None,
        ),
        (
            "MIIB9zCCAVigAwIBAgIUCgT2pZohiZaOFSH/WXmxxpjrBDUwCgYIKoZIzj0EAwIwDDEKMAgGA1UEAwwBYTAgFw0yNjEyMTgxODAwNDRaGA8yMT\
         I2MTEyNDE4MDA0NFowDDEKMAgGA1UEAwwBYTCBmzAQBgcqhkjOPQIBBgUrgQQAIwOBhgAEAa5qL3Bg9NmLuYeM9JO8xLVWs8xSP9dFoV0+qcgJ\
         ddWTMHAP7EUzgitvIkZyWDEB2492WF8KwHXCc6nj3/bCWHTMAfl/fE9HPb2W4CY16W3cDh4yDivtXrEfTX1pwjPm73e4nJ94diVRhHeTDIWCtS\
         KRlpGo9uQ23/uYYscoPvidNZO1o1MwUTAdBgNVHQ4EFgQUebX5xhNSmnXUERT9flL8rrDVJ+owHwYDVR0jBBgwFoAUebX5xhNSmnXUERT9flL8\
         rrDVJ+owDwYDVR0TAQH/BAUwAwEB/zAKBggqhkjOPQQDAgOBjAAwgYgCQgCduDaitTEIrI0jnivheHLDjNFWuZuEYv9lOOtG3cFcA5RFtBcux4\
         PCTetjAdO+p9Cm/71E2AVDXdz7Ec/+KuJNwgJCAM0qB0sYciq9x3RHGPc7icGNoQqs+xFKsqZ5JBzCqkYQCgi6b2txk1qPXz1oJIIyF6KAvW9n\
         eTLr1yhM9BpxsXxf",
            Some("P-521"),
        ),
        (
            "MIIB9jCCAV+gAwIBAgIUaDZ0Gf/FmJmylf2g5aujbSBgA84wDQYJKoZIhvcNAQELBQAwDDEKMAgGA1UEAwwBYTAgFw0yNjEyMTgxODAwNDZaGA\
         8yMTI2MTEyNDE4MDA0NlowDDEKMAgGA1UEAwwBYTCBnzANBgkqhkiG9w0BAQEFAAOBjQAwgYkCgYEA6stWrQv/6rGVqr6ye0Qr7NmN9n7O5axL\
         /jyBZmMV+qoHpha/uePizuuyQ59E8Tw0CbDelZvWh7xDwhmDUPa7vmrmbxmYVW8kYF8PxwyDRn2FiUhWt0NT3VmRINa5K0+iDSuFOpiCgk7CeB\
         F1Zo2O+tFyIywQMrnOi8i5/MTs6FUCAwEAAaNTMFEwHQYDVR0OBBYEFIMlHbvPt+1zecUaxF06wqAh6C1wMB8GA1UdIwQYMBaAFIMlHbvPt+1z\
         ecUaxF06wqAh6C1wMA8GA1UdEwEB/wQFMAMBAf8wDQYJKoZIhvcNAQELBQADgYEAVW0QbdT9Ss7lFa4l6eeovlxDFpJcFXFJucCCqX7mzVBUwc\
         HvFMZnTr+nAN6E2iKkImF+5N8Em408vCuwfSz+jr5IFDyoRFouA67H5b3/AKsz6+1opNIKbh3LGvDrzQIoB57DW3N6ox3v9fYUj6LsZeOqHpY6\
         iYKHCwFSuWl63Qo=",
            Some("2048 bits"),
        ),
        (
            "MIIBcDCCARWgAwIBAgIUQJVki9aeHkNX+Rd/aBlim9EI5xIwCgYIKoZIzj0EAwIwDDEKMAgGA1UEAwwBYTAgFw0yNjEyMTgxODAwNDZaGA8yMT\
         I2MTEyNDE4MDA0NlowDDEKMAgGA1UEAwwBYTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABOsGM6w4bc/7iXpGrMrKyyUAT555QmH8uyH/LnwW\
         AIAollSyBdcNe/bf1RnEp6Niv9iDFjrkOoa2Ky+kAC2uHcSjUzBRMB0GA1UdDgQWBBTIvQ+VDRWBlOjTUzV9B1RIJ+hNgTAfBgNVHSMEGDAWgB\
         TIvQ+VDRWBlOjTUzV9B1RIJ+hNgTAPBgNVHRMBAf8EBTADAQH/MAoGCCqGSM49BAMCA0kAMEYCIQDFstmOFMU87g3yhkuipPLt1jujgPtByg1Q\
         dqv5RnIX9QIhAIrHf3gVP8McHWP6fQRor0ToT6pIAqdcMUaWTvXPvcxV",
            None,
        ),
    ] {
        let bytes = STANDARD.decode(certificate).unwrap();
        let why = files::unsupported_reason(&CertificateDer::from(bytes));
        assert_eq!(why.is_some(), expected.is_some(), "{expected:?}");
        let explains = |expected| {
            why.is_some_and(|why| why.contains(expected) && why.contains("`openssl req"))
        };
        assert!(expected.is_none_or(explains), "{why:?}");
    }
}

#[test]
fn sha1_client_certificate_has_a_rejection_reason() {
    let sha1 = "MIIBbTCCARSgAwIBAgIUYETm5sLP+VcO8bZ4mfxCZMeoXJcwCQYHKoZIzj0EATAMMQowCAYDVQQDDAFhMCAXDTI2MTIxODIzMDYyOVoYDzIxMj\
         YxMTI0MjMwNjI5WjAMMQowCAYDVQQDDAFhMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEe19h5trGAZbeG5lHavvCPphOllc4W8hAo22i+rXD\
         AUriemguElEzlFc8s19epCZ5ftKLJiGDZJ8qcjclJ8JZ1qNTMFEwHQYDVR0OBBYEFBtTF5CgvjqTgWI+9bK5M74MWGsUMB8GA1UdIwQYMBaAFB\
         tTF5CgvjqTgWI+9bK5M74MWGsUMA8GA1UdEwEB/wQFMAMBAf8wCQYHKoZIzj0EAQNIADBFAiEA5UIiG40BKFqOpY5WsJlZdU6X/4iepVfBRq+0\
         Vcq4+4ACICuCxZ1xX9BXObBDabZFoIvgWvoxl3SRxBaf/5KEE0XK";
    let certificate = CertificateDer::from(STANDARD.decode(sha1).unwrap());
    assert_eq!(
        files::unsupported_reason(&certificate),
        None,
        "a listener may use it as its own certificate"
    );
    let why = files::rejection_reason(&certificate).unwrap();
    assert!(
        why.contains("SHA-1") && why.contains("`openssl x509"),
        "{why}"
    );
}

#[tokio::test]
async fn outgoing_connection_verifies_the_ca_and_the_host_name_unless_told_not_to() {
    let case = Case::new(&authority("ca"));
    case.write("other.pem", &authority("other").pem());
    let server = Arc::new(build(&case.options).unwrap());
    let trusting = |file: &str, server_name: Option<&str>| {
        let mut options = TlsClientOptions {
            authorities: Some(case.dir.path().join(file)),
            ..TlsClientOptions::default()
        };
        if let Some(name) = server_name {
            options.set_server_name(name);
        }
        options
    };
    let listing = |files: &[&str]| {
        let paths = files.iter().map(|file| case.dir.path().join(file));
        let found = paths.flat_map(|path| configured_certificates(path.to_str().unwrap()));
        let mut options = TlsClientOptions::default();
        options.set_authorities(&found.collect::<Vec<_>>());
        options
    };
    let unverified = TlsClientOptions {
        verify: false,
        ..TlsClientOptions::default()
    };
    for (options, host, expected) in [
        (trusting("ca.pem", None), "localhost", "connected"),
        (TlsClientOptions::default(), "localhost", "not trusted"),
        (trusting("other.pem", None), "localhost", "not trusted"),
        (trusting("absent.pem", None), "localhost", "absent.pem"),
        (listing(&["other.pem", "ca.pem"]), "localhost", "connected"),
        (listing(&["other.pem"]), "localhost", "not trusted"),
        (
            listing(&["absent.pem"]),
            "localhost",
            "cacerts: no certificate",
        ),
        (
            trusting("ca.pem", None),
            "127.0.0.1",
            "not valid for the host name",
        ),
        (
            trusting("ca.pem", Some("localhost")),
            "127.0.0.1",
            "connected",
        ),
        (
            trusting("ca.pem", Some("other")),
            "localhost",
            "not valid for the host name",
        ),
        (
            trusting("ca.pem", Some("disable")),
            "127.0.0.1",
            "connected",
        ),
        (
            trusting("other.pem", Some("disable")),
            "localhost",
            "not trusted",
        ),
        (unverified, "127.0.0.1", "connected"),
    ] {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let connect = async { options.open_shared().await?.connect(host, near).await };
        let (connected, _accepted) = tokio::join!(connect, accept(Arc::clone(&server), far));
        let result = connected.map_or_else(|error| error.to_string(), |_| "connected".to_owned());
        assert!(result.contains(expected), "{host}, {expected}: {result}");
    }
}
