"""A certificate authority for the test servers and clients."""

import datetime
import ipaddress
import ssl

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


def certify(name, key, issuer, issuer_key, is_ca=False, list_url=None, list_issuer=None):
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    subject, issuer_name = (x509.Name.from_rfc4514_string(f"CN={text}") for text in (name, issuer))
    builder = x509.CertificateBuilder(issuer_name, subject, key.public_key(), x509.random_serial_number(), now - day, now + day)
    builder = builder.add_extension(x509.BasicConstraints(ca=is_ca or name == issuer, path_length=None), critical=True)
    if name == "localhost":
        names = [x509.DNSName(name), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    if list_url or list_issuer:
        urls = [x509.UniformResourceIdentifier(list_url)] if list_url else None
        point = x509.DistributionPoint(urls, None, None, [x509.DirectoryName(list_issuer)] if list_issuer else None)
        builder = builder.add_extension(x509.CRLDistributionPoints([point]), critical=False)
    return builder.sign(issuer_key, hashes.SHA256())


class Authority:
    def __init__(self, directory):
        self.directory, self.key, self.file = directory, ec.generate_private_key(ec.SECP256R1()), directory / "ca.pem"
        self.file.write_bytes(certify("authority", self.key, "authority", self.key).public_bytes(Encoding.PEM))
        self.server_certificate, self.server_key = self.issue("localhost")

    def issue(self, name):
        key = ec.generate_private_key(ec.SECP256R1())
        certificate_file, key_file = self.directory / f"{name}.pem", self.directory / f"{name}.key"
        certificate_file.write_bytes(certify(name, key, "authority", self.key).public_bytes(Encoding.PEM))
        key_file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        return certificate_file, key_file

    def client_context(self, name=None):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.file)
        if name:
            context.load_cert_chain(*self.issue(name))
        return context
