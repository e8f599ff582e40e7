//! Certificates generated for one test run: a CA, a server certificate and client certificates.
//!
//! The PEM files are in one temporary directory: `ca.pem`, `server.pem` and `.key` (for localhost and 127.0.0.1), and those added by
//! [`Certificates::client`] and [`Certificates::untrusted_client`].

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair,
    KeyUsagePurpose, SanType, date_time_ymd,
};

/// A test CA and the directory that holds the certificates it has issued.
pub struct Certificates {
    dir: tempfile::TempDir,
    authority: CertifiedIssuer<'static, KeyPair>,
}

fn authority(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new(Vec::new()).expect("parameters");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.distinguished_name = subject(name);
    let key = KeyPair::generate().expect("a key");
    CertifiedIssuer::self_signed(params, key).expect("an authority")
}

fn subject(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, "compat-tests");
    subject.push(DnType::CommonName, name);
    subject
}

impl Default for Certificates {
    fn default() -> Self {
        Self::new()
    }
}

impl Certificates {
    /// Creates a CA and a server certificate.
    #[must_use]
    pub fn new() -> Self {
        let certificates = Self {
            dir: tempfile::tempdir().expect("a temporary directory"),
            authority: authority("authority"),
        };
        certificates.write("ca.pem", &certificates.authority.pem());
        certificates.server(&certificates.authority);
        certificates
    }

    /// The directory that holds the files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The path of a file in the directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A client's certificate, `CN=name,O=compat-tests`, in `name.pem` and `name.key`.
    pub fn client(&self, name: &str) {
        self.issue(name, subject(name), Vec::new(), &self.authority);
    }

    /// Issues a client certificate signed by an untrusted CA.
    pub fn untrusted_client(&self, name: &str) {
        self.issue(
            name,
            subject(name),
            Vec::new(),
            &authority("another authority"),
        );
    }

    /// Issues a certificate for 127.0.0.1 that expires in `days` days (negative: already expired), in `name.pem` and `name.key`.
    pub fn expiring(&self, name: &str, days: i64) {
        let address = vec![SanType::IpAddress(IpAddr::V4(Ipv4Addr::LOCALHOST))];
        let since = SystemTime::UNIX_EPOCH.elapsed().expect("after 1970");
        let end = since.as_secs().checked_add_signed(days * 86_400);
        let end = Duration::from_secs(end.expect("a moderate time"));
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.not_after = date_time_ymd(1970, 1, 1) + end;
        self.write_signed(name, params, subject(name), address, &self.authority);
    }

    /// Replaces the CA and the server certificate in the same files.
    pub fn replace(&mut self) {
        self.authority = authority("the next authority");
        self.write("ca.pem", &self.authority.pem());
        self.server(&self.authority);
    }

    /// The broker configuration lines for these files, under the key prefix `prefix`.
    #[must_use]
    pub fn settings(&self, prefix: &str) -> Vec<(String, String)> {
        let files = [
            ("cacertfile", "ca.pem"),
            ("certfile", "server.pem"),
            ("keyfile", "server.key"),
        ];
        let line = |(key, file)| {
            (
                format!("{prefix}.{key}"),
                self.path(file).display().to_string(),
            )
        };
        files.into_iter().map(line).collect()
    }

    fn server(&self, issuer: &CertifiedIssuer<'_, KeyPair>) {
        let names = vec![
            SanType::DnsName("localhost".try_into().expect("a name")),
            SanType::IpAddress(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        ];
        self.issue("server", subject("localhost"), names, issuer);
    }

    fn issue(
        &self,
        file: &str,
        name: DistinguishedName,
        names: Vec<SanType>,
        issuer: &CertifiedIssuer<'_, KeyPair>,
    ) {
        let params = CertificateParams::new(Vec::new()).expect("parameters");
        self.write_signed(file, params, name, names, issuer);
    }

    fn write_signed(
        &self,
        file: &str,
        mut params: CertificateParams,
        name: DistinguishedName,
        names: Vec<SanType>,
        issuer: &CertifiedIssuer<'_, KeyPair>,
    ) {
        params.distinguished_name = name;
        params.subject_alt_names = names;
        // Python's default context requires this extension, and the CA's key usage.
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, issuer).expect("a certificate");
        self.write(&format!("{file}.pem"), &certificate.pem());
        self.write(&format!("{file}.key"), &key.serialize_pem());
    }

    /// Writes a temporary file and renames it, so that a concurrent reader sees either the old or the new file.
    fn write(&self, name: &str, text: &str) {
        let temporary = self.path(&format!("{name}.new"));
        std::fs::write(&temporary, text).expect("a file is written");
        std::fs::rename(temporary, self.path(name)).expect("a file is renamed");
    }
}
