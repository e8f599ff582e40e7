//! TLS 1.3 between nodes that share a secret.
//!
//! Every node derives the same Ed25519 key from the secret, and presents it as a raw public key (RFC 7250), as a server and as a client.
//! The handshake proves that the peer has the private key. It depends on no name and no clock.

use std::num::NonZeroU32;
use std::sync::Arc;

use ring::pbkdf2;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::ring::cipher_suite;
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};

use super::nodes::TlsPair;

/// The ALPN name by which a client asks for this kind of TLS.
pub(super) const PROTOCOL: &[u8] = b"leveret-secret";
/// Anyone who connects sees the public key, so each guess of the secret must be slow.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(100_000).unwrap();
/// The error for a peer with another secret. rustls reports it to that peer as `AccessDenied`.
pub(super) const UNKNOWN_KEY: CertificateError = CertificateError::ApplicationVerificationFailure;
/// The bytes before the seed of an Ed25519 key in PKCS #8 (RFC 8410).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Returns the configurations that present the key of `own`, and accept it and that of `second`.
pub(super) fn configurations(own: &str, second: Option<&str>) -> Result<TlsPair, Error> {
    let provider = Arc::new(CryptoProvider {
        cipher_suites: vec![cipher_suite::TLS13_AES_128_GCM_SHA256],
        ..super::default_provider()
    });
    let key = Arc::new(derive_key(&provider, own)?);
    let second = second
        .map(|secret| derive_key(&provider, secret))
        .transpose()?;
    let verifier = Arc::new(KnownKeys {
        keys: [&*key]
            .into_iter()
            .chain(&second)
            .flat_map(|key| key.cert.clone())
            .collect(),
        provider: Arc::clone(&provider),
    });
    let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::clone(&verifier) as _)
        .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(
            Arc::clone(&key),
        )));
    client.resumption = Resumption::disabled();
    let mut server = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(key)));
    (server.session_storage, server.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
    Ok(TlsPair::new(server, client, PROTOCOL))
}

fn derive_key(provider: &CryptoProvider, secret: &str) -> Result<CertifiedKey, Error> {
    let mut seed = [0; 32];
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        ITERATIONS,
        b"leveret node key",
        secret.as_bytes(),
        &mut seed,
    );
    let key = PrivatePkcs8KeyDer::from([PKCS8_PREFIX, &seed].concat());
    let key = provider.key_provider.load_private_key(key.into())?;
    let public = key.public_key().map(|public| public.to_vec().into());
    Ok(CertifiedKey::new(Vec::from_iter(public), key))
}

/// Accepts the peers that have one of these keys.
#[derive(Debug)]
struct KnownKeys {
    keys: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl KnownKeys {
    fn check(&self, key: &CertificateDer<'_>) -> Result<(), Error> {
        match self.keys.iter().any(|known| known == key) {
            true => Ok(()),
            false => Err(UNKNOWN_KEY.into()),
        }
    }
}

/// The methods that the verifiers of servers and of clients have in common.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(rustls::PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.provider.signature_verification_algorithms;
            verify_tls13_signature_with_raw_key(
                message,
                &key.as_ref().into(),
                signature,
                algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for KnownKeys {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(key).map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for KnownKeys {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(key).map(|()| ClientCertVerified::assertion())
    }

    verify_signatures!();
}
