//! Encrypted configuration values, compatible with RabbitMQ's tools (`credentials_obfuscation_pbe.erl`).
//!
//! A value is the base64 of a 16-byte salt, a 16-byte IV, and an Erlang term encrypted with AES-CBC and PKCS #7 padding. The key is derived
//! from the passphrase with PBKDF2.
//!
//! Supported are strings, binaries, atoms and 32-bit integers, 128-bit and 256-bit keys, and SHA-256 and SHA-512.

use aes::cipher::block_padding::Pkcs7;
use aes::cipher::{BlockModeDecrypt, BlockModeEncrypt, KeyIvInit};
use aes::{Aes128, Aes256};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sha2::{Sha256, Sha512};

const SALT_BYTES: usize = 16;
const IV_BYTES: usize = 16;
const KEY_BYTES_MAX: usize = 32;
/// The version byte and tags of Erlang's external term format.
const VERSION: u8 = 131;
const SMALL_INTEGER: u8 = 97;
const INTEGER: u8 = 98;
const ATOM_UTF8: u8 = 118;
const SMALL_ATOM_UTF8: u8 = 119;
const ATOM: u8 = 100;
const STRING: u8 = 107;
const BINARY: u8 = 109;

/// An Erlang term that can be encrypted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretTerm {
    /// `<<"…">>`
    Binary(Vec<u8>),
    /// `"…"`
    Text(Vec<u8>),
    /// A bare word.
    Atom(String),
    /// A 32-bit integer.
    Integer(i32),
}

/// A passphrase and the parameters that derive a key from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Passphrase {
    /// The passphrase; never shown.
    pub text: String,
    /// The number of PBKDF2 iterations, at least 1.
    pub iterations: u32,
    /// Use SHA-512 instead of SHA-256.
    pub sha512: bool,
    /// Use a 256-bit key instead of a 128-bit key.
    pub long: bool,
}

impl Passphrase {
    /// Uses the default parameters of RabbitMQ's tools, as observed in the output of 4.0.5.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self {
            text: text.to_owned(),
            iterations: 1,
            sha512: false,
            long: false,
        }
    }

    fn key(&self, salt: &[u8]) -> Vec<u8> {
        let length = if self.long {
            KEY_BYTES_MAX
        } else {
            KEY_BYTES_MAX / 2
        };
        let (phrase, mut key) = (self.text.as_bytes(), vec![0; length]);
        match self.sha512 {
            true => pbkdf2::pbkdf2_hmac::<Sha512>(phrase, salt, self.iterations, &mut key),
            false => pbkdf2::pbkdf2_hmac::<Sha256>(phrase, salt, self.iterations, &mut key),
        }
        key
    }

    fn encrypt_bytes(&self, salt: &[u8], iv: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let key = self.key(salt);
        Some(match self.long {
            true => cbc::Encryptor::<Aes256>::new_from_slices(&key, iv)
                .ok()?
                .encrypt_padded_vec::<Pkcs7>(plain),
            false => cbc::Encryptor::<Aes128>::new_from_slices(&key, iv)
                .ok()?
                .encrypt_padded_vec::<Pkcs7>(plain),
        })
    }

    fn decrypt_bytes(&self, salt: &[u8], iv: &[u8], ciphertext: &[u8]) -> Option<Vec<u8>> {
        let key = self.key(salt);
        let decrypt_bytes = match self.long {
            true => cbc::Decryptor::<Aes256>::new_from_slices(&key, iv)
                .ok()?
                .decrypt_padded_vec::<Pkcs7>(ciphertext),
            false => cbc::Decryptor::<Aes128>::new_from_slices(&key, iv)
                .ok()?
                .decrypt_padded_vec::<Pkcs7>(ciphertext),
        };
        decrypt_bytes.ok()
    }

    /// Encrypts a term. `random` supplies the salt and the IV.
    #[must_use]
    pub fn encrypt(&self, term: &SecretTerm, random: [u8; SALT_BYTES + IV_BYTES]) -> String {
        let (salt, iv) = random.split_at(SALT_BYTES);
        let mut out = random.to_vec();
        // This cannot fail, because the salt and the IV have the required lengths.
        let ciphertext = self.encrypt_bytes(salt, iv, &term.encode());
        out.extend(ciphertext.unwrap_or_default());
        STANDARD.encode(out)
    }

    /// Decrypts a value. Returns `None` if the passphrase is wrong or the value is malformed.
    #[must_use]
    pub fn decrypt(&self, text: &str) -> Option<SecretTerm> {
        let bytes = STANDARD.decode(text.trim()).ok()?;
        let (salt, rest) = bytes.split_at_checked(SALT_BYTES)?;
        let (iv, rest) = rest.split_at_checked(IV_BYTES)?;
        SecretTerm::decode(&self.decrypt_bytes(salt, iv, rest)?)
    }
}

impl SecretTerm {
    /// The value without its quotes.
    #[must_use]
    pub fn plain(&self) -> Option<String> {
        match self {
            Self::Binary(bytes) | Self::Text(bytes) => String::from_utf8(bytes.clone()).ok(),
            Self::Atom(name) => Some(name.clone()),
            Self::Integer(number) => Some(number.to_string()),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes();
        match self {
            // An Erlang string holds at most 65535 bytes. Longer text is encoded as a binary, which Leveret treats the same.
            Self::Text(bytes) if u16::try_from(bytes.len()).is_ok() => {
                out.push(STRING);
                out.extend(&length(bytes)[2..]);
                out.extend(bytes);
            }
            Self::Binary(bytes) | Self::Text(bytes) => {
                out.push(BINARY);
                out.extend(length(bytes));
                out.extend(bytes);
            }
            Self::Atom(name) => {
                out.push(ATOM_UTF8);
                out.extend(&length(name.as_bytes())[2..]);
                out.extend(name.as_bytes());
            }
            Self::Integer(number) => {
                out.push(INTEGER);
                out.extend(number.to_be_bytes());
            }
        }
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (head, rest) = bytes.split_at_checked(2)?;
        let [VERSION, tag] = *head else { return None };
        let sized = |width: usize| -> Option<&[u8]> {
            let (length, rest) = rest.split_at_checked(width)?;
            let length = length
                .iter()
                .fold(0_usize, |sum, byte| sum << 8 | usize::from(*byte));
            (rest.len() == length).then_some(rest)
        };
        let word = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
        match tag {
            BINARY => sized(4).map(|bytes| Self::Binary(bytes.to_vec())),
            STRING => sized(2).map(|bytes| Self::Text(bytes.to_vec())),
            ATOM | ATOM_UTF8 => word(sized(2)?).map(Self::Atom),
            SMALL_ATOM_UTF8 => word(sized(1)?).map(Self::Atom),
            SMALL_INTEGER => Some(Self::Integer(i32::from(*rest.first()?))),
            INTEGER => Some(Self::Integer(i32::from_be_bytes(rest.try_into().ok()?))),
            _ => None,
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn passphrase(iterations: u32) -> Passphrase {
        Passphrase {
            iterations,
            ..Passphrase::new("pw")
        }
    }

    #[test]
    fn decrypts_values_from_rabbitmq_tools() {
        let hello = b"hello".to_vec();
        for (text, iterations, want) in [
            (
                "DGRTWzyKa17fwzBxHbFaVh/5gbUh+jcnv5Nt2OM968hyOkir+0+2368RU7OiyDwJ",
                1,
                SecretTerm::Binary(hello.clone()),
            ),
            (
                "IZBUsqWoW3Hj+mxqiVdD3HjGxLiUqKC7oRvxledO5NBUAljujJ0SzaFFk9oQiLuX",
                1,
                SecretTerm::Atom("hello".to_owned()),
            ),
            (
                "VrFnxjpIrERIaa6XV/R7aXqDBEEStm3aXx56ahd6QK/A6T2HYJE224Ho7fodV+ru",
                5,
                SecretTerm::Text(hello),
            ),
            // From `encrypt_conf_value` with its defaults. The value after the loop uses another cipher and hash.
            (
                "z3m3O+tBIl5/52vwBoCFKPhueaaFM3P1N9WC3fwiDpKjbYH4UgCMXAwctMYfz2+C",
                1,
                SecretTerm::Atom("hello".to_owned()),
            ),
        ] {
            assert_eq!(passphrase(iterations).decrypt(text), Some(want));
            assert_eq!(passphrase(iterations + 1).decrypt(text), None);
        }
        let strong = Passphrase {
            sha512: true,
            long: true,
            ..passphrase(1_000)
        };
        assert_eq!(
            strong.decrypt("++Z5g6DQTsGMOuQhaqtzCdShN+pjzmzQcaliL424w6d7InzObOWMlFkTtG2jKa4S"),
            Some(SecretTerm::Binary(b"hello".to_vec()))
        );
    }

    #[test]
    fn encryption_round_trips_and_invalid_input_is_rejected() {
        for term in [
            SecretTerm::Binary("ü".into()),
            SecretTerm::Text(b"a b".to_vec()),
            SecretTerm::Text(vec![b'x'; 70_000]),
            SecretTerm::Atom("infinity".to_owned()),
            SecretTerm::Integer(-7),
        ] {
            let text = passphrase(3).encrypt(&term, [7; 32]);
            let found = passphrase(3).decrypt(&text).unwrap();
            assert_eq!(found.plain(), term.plain());
            for (sha512, aes256) in [(true, false), (false, true)] {
                let other = Passphrase {
                    sha512,
                    long: aes256,
                    ..passphrase(3)
                };
                assert_eq!(other.decrypt(&text), None);
                let text = other.encrypt(&term, [8; 32]);
                assert_eq!(other.decrypt(&text).unwrap().plain(), term.plain());
            }
        }
        for text in ["", "AAAA", "no base64!", &STANDARD.encode([0; 48])] {
            assert_eq!(passphrase(1).decrypt(text), None, "{text}");
        }
    }
}
