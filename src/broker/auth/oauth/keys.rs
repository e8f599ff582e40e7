//! Signing keys from JWKs and PEM files, and the verification of signatures.
//!
//! A key's type decides which algorithms it verifies. A public key can therefore never serve as an HMAC secret, and no key accepts `none`.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::hmac;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::{PublicKey, RSAPublicKey};

const ED25519_OID: &str = "1.3.101.112";

#[derive(Clone)]
enum KeyMaterial {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// An uncompressed point on P-256 or P-384.
    Ecdsa(Vec<u8>),
    Ed25519(Vec<u8>),
    Secret(Vec<u8>),
}

/// A key that verifies tokens.
#[derive(Clone)]
pub(super) struct SigningKey {
    material: KeyMaterial,
    /// The only algorithm that the key is meant for, if its JWK names one.
    algorithm: Option<String>,
}

/// Decodes base64url, with or without padding.
pub(super) fn decode_base64url(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

fn rsa(modulus: &[u8], exponent: &[u8]) -> KeyMaterial {
    let trimmed = |number: &[u8]| {
        number
            .iter()
            .copied()
            .skip_while(|byte| *byte == 0)
            .collect()
    };
    KeyMaterial::Rsa(RsaPublicKeyComponents {
        n: trimmed(modulus),
        e: trimmed(exponent),
    })
}

fn from_key_info(info: &SubjectPublicKeyInfo<'_>) -> Option<KeyMaterial> {
    match info.parsed().ok()? {
        PublicKey::RSA(key) => Some(rsa(key.modulus, key.exponent)),
        PublicKey::EC(point) => Some(KeyMaterial::Ecdsa(point.data().to_vec())),
        _ => (info.algorithm.algorithm.to_id_string() == ED25519_OID)
            .then(|| KeyMaterial::Ed25519(info.subject_public_key.data.to_vec())),
    }
}

impl SigningKey {
    /// Returns `None` for a key of an unknown type, or one that is not meant for signatures.
    pub fn from_jwk(jwk: &Value) -> Option<Self> {
        if jwk["use"].as_str().is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let field = |name: &str| decode_base64url(jwk[name].as_str()?);
        let material = match (jwk["kty"].as_str()?, jwk["crv"].as_str()) {
            ("RSA", _) => match field("n").zip(field("e")) {
                Some((modulus, exponent)) => rsa(&modulus, &exponent),
                None => Self::from_pem(jwk["value"].as_str()?)?.material,
            },
            ("EC", Some("P-256" | "P-384")) => {
                KeyMaterial::Ecdsa([vec![4], field("x")?, field("y")?].concat())
            }
            ("OKP", Some("Ed25519")) => KeyMaterial::Ed25519(field("x")?),
            ("oct", _) => KeyMaterial::Secret(field("k")?),
            // UAA's form of a shared secret.
            ("MAC", _) => KeyMaterial::Secret(jwk["value"].as_str()?.into()),
            _ => return None,
        };
        let is_empty_secret = matches!(&material, KeyMaterial::Secret(secret) if secret.is_empty());
        (!is_empty_secret).then(|| Self {
            material,
            algorithm: jwk["alg"].as_str().map(str::to_owned),
        })
    }

    /// Reads the first public key or certificate in a PEM text.
    fn from_pem(text: &str) -> Option<Self> {
        let material = text.split("-----BEGIN ").skip(1).find_map(|block| {
            let (label, rest) = block.split_once("-----")?;
            let encoded: String = rest.split("-----").next()?.split_whitespace().collect();
            let der = STANDARD.decode(encoded).ok()?;
            match label {
                "PUBLIC KEY" => from_key_info(&SubjectPublicKeyInfo::from_der(&der).ok()?.1),
                "CERTIFICATE" => {
                    from_key_info(X509Certificate::from_der(&der).ok()?.1.public_key())
                }
                "RSA PUBLIC KEY" => RSAPublicKey::from_der(&der)
                    .ok()
                    .map(|(_, key)| rsa(key.modulus, key.exponent)),
                _ => None,
            }
        })?;
        Some(Self {
            material,
            algorithm: None,
        })
    }

    /// Reads a key that is given as PEM or as a JWK, or the file that `source` names.
    pub fn load(source: &str) -> Result<Self, String> {
        let is_inline = source.trim_start().starts_with('{') || source.contains("-----BEGIN ");
        let text = match is_inline {
            true => source.to_owned(),
            false => String::from_utf8_lossy(
                &std::fs::read(source).map_err(|error| format!("cannot read {source}: {error}"))?,
            )
            .into(),
        };
        let key = match serde_json::from_str(text.trim_start_matches('\u{feff}')) {
            Ok(jwk) => Self::from_jwk(&jwk),
            Err(_) => Self::from_pem(&text),
        };
        let place = if is_inline { "the value" } else { source };
        key.ok_or_else(|| {
            format!(
                "{place} has no RSA, P-256, P-384 or Ed25519 public key as PEM, and is not a JWK"
            )
        })
    }

    pub fn is_secret(&self) -> bool {
        matches!(self.material, KeyMaterial::Secret(_))
    }

    pub fn verify(
        &self,
        algorithm: &str,
        message: &[u8],
        signed: &[u8],
    ) -> Result<(), &'static str> {
        let wrong_algorithm = "the token's algorithm does not fit its signing key";
        if self
            .algorithm
            .as_ref()
            .is_some_and(|only| only != algorithm)
        {
            return Err(wrong_algorithm);
        }
        let public = |scheme, key| UnparsedPublicKey::new(scheme, key).verify(message, signed);
        let shared =
            |scheme, secret| hmac::verify(&hmac::Key::new(scheme, secret), message, signed);
        let verified = match (&self.material, algorithm) {
            (KeyMaterial::Rsa(key), _) => {
                let scheme = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return Err(wrong_algorithm),
                };
                key.verify(scheme, message, signed)
            }
            (KeyMaterial::Ecdsa(key), "ES256") => public(
                &signature::ECDSA_P256_SHA256_FIXED as &dyn signature::VerificationAlgorithm,
                key,
            ),
            (KeyMaterial::Ecdsa(key), "ES384") => public(&signature::ECDSA_P384_SHA384_FIXED, key),
            (KeyMaterial::Ed25519(key), "EdDSA" | "Ed25519") => public(&signature::ED25519, key),
            (KeyMaterial::Secret(secret), "HS256") => shared(hmac::HMAC_SHA256, secret),
            (KeyMaterial::Secret(secret), "HS384") => shared(hmac::HMAC_SHA384, secret),
            (KeyMaterial::Secret(secret), "HS512") => shared(hmac::HMAC_SHA512, secret),
            _ => return Err(wrong_algorithm),
        };
        verified.map_err(|_| match &self.material {
            KeyMaterial::Rsa(key) if key.n.len() < 256 => {
                "the RSA signing key has fewer than 2048 bits"
            }
            _ => "the token's signature is wrong",
        })
    }
}

#[cfg(test)]
mod test {
    use ring::signature::KeyPair;

    use super::*;

    #[test]
    fn pem_key_verifies_only_its_own_algorithm() {
        let generated = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let pair =
            signature::Ed25519KeyPair::from_pkcs8_maybe_unchecked(&generated.serialize_der())
                .unwrap();
        let certificate = rcgen::CertificateParams::default()
            .self_signed(&generated)
            .unwrap()
            .pem();
        for pem in [
            generated.public_key_pem(),
            format!("\u{feff}subject=x\r\n{}", certificate.replace('\n', "\r\n")),
        ] {
            let key = SigningKey::load(&pem).unwrap();
            assert_eq!(
                key.verify("EdDSA", b"text", pair.sign(b"text").as_ref()),
                Ok(())
            );
            assert!(
                key.verify("EdDSA", b"other", pair.sign(b"text").as_ref())
                    .is_err()
            );
            assert!(key.verify("none", b"text", b"").is_err());
            for secret in [pem.as_bytes(), pair.public_key().as_ref()] {
                let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), b"text");
                assert!(key.verify("HS256", b"text", tag.as_ref()).is_err());
            }
        }
        assert!(
            SigningKey::load(&generated.serialize_pem())
                .is_err_and(|error| error.starts_with("the value has no"))
        );
    }
}
