"""Revocation lists and the trust store."""

import datetime
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from brokers import Leveret, chain
from certificates import certify
from directory import PASSWORD
from processes import DEADLINE, free_port, wait_for


def revocation_list(name, key, revoked=(), days_left=1, is_indirect=False):
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    builder = x509.CertificateRevocationListBuilder(x509.Name.from_rfc4514_string(f"CN={name}"), now - 2 * day, now + days_left * day)
    for certificate in revoked:
        entry = x509.RevokedCertificateBuilder(certificate.serial_number, now - day)
        if is_indirect and certificate is revoked[0]:
            entry = entry.add_extension(x509.CertificateIssuer([x509.DirectoryName(certificate.issuer)]), critical=True)
        builder = builder.add_revoked_certificate(entry.build())
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)


class Holder:
    """A client or a CA. Without an issuer, its certificate is self-signed."""

    def __init__(self, directory, name, issuer=None, **options):
        self.name, self.key, self.file = name, ec.generate_private_key(ec.SECP256R1()), directory / f"{name}.pem"
        self.certificate = certify(name, self.key, (issuer or self).name, (issuer or self).key, **options)
        self.pem = self.certificate.public_bytes(Encoding.PEM)
        self.file.write_bytes(self.pem + self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        self.context, self.session = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), None
        self.context.check_hostname, self.context.verify_mode = False, ssl.CERT_NONE
        self.context.load_cert_chain(self.file)

    def revokes(self, *holders, days_left=1):
        return revocation_list(self.name, self.key, [holder.certificate for holder in holders], days_left)

    def connects(self, node):
        """Tries to resume the last session."""
        address = ("127.0.0.1", int(node.settings["listeners.ssl.default"].split(":")[1]))
        try:
            with self.context.wrap_socket(socket.create_connection(address, DEADLINE), session=self.session) as stream:
                stream.sendall(b"AMQP\0\0\x09\x01")
                is_answered, self.session = bool(stream.recv(1)), stream.session
                return is_answered
        except ssl.SSLError, ConnectionError:
            return False


@pytest.fixture
def listener(authority):
    files = {"ssl_options.certfile": authority.server_certificate, "ssl_options.keyfile": authority.server_key}
    return files | {"listeners.ssl.default": f"127.0.0.1:{free_port()}", "ssl_handshake_timeout": DEADLINE * 1000}


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "folder").mkdir()
    return tmp_path / "folder"


@pytest.mark.parametrize(
    ("check", "accepted"),
    [("true", {"good"}), ("peer", {"good", "of revoked"}), ("best_effort", {"good", "of silent", "of outdated", "of forged"})],
)
def test_each_kind_of_check_accepts_only_its_certificates(start, listener, folder, tmp_path, check, accepted):
    root = Holder(tmp_path, "root")
    issuers = {name: Holder(tmp_path, name, root, is_ca=True) for name in ["revoked", "silent", "outdated", "forged"]}
    good, bad = Holder(tmp_path, "good", root), Holder(tmp_path, "bad", root)
    (tmp_path / "all.pem").write_bytes(b"".join(one.pem for one in [root, *issuers.values()]))
    (folder / "root.crl").write_bytes(x509.load_pem_x509_crl(root.revokes(bad, issuers["revoked"])).public_bytes(Encoding.DER))
    others = [issuers["revoked"].revokes(), issuers["outdated"].revokes(days_left=-1), revocation_list("forged", root.key)]
    (folder / "others.r0").write_bytes(b"".join(others))
    options = {"cacertfile": tmp_path / "all.pem", "verify": "verify_peer", "crl_check": check}
    options |= {"crl_sources.1": "dir", "crl_sources.1.path": folder}
    node = start(listener | {f"ssl_options.{key}": value for key, value in options.items()})
    clients = [good, bad, *(Holder(tmp_path, f"of {name}", issuer) for name, issuer in issuers.items())]
    assert {client.name for client in clients if client.connects(node)} == accepted
    (folder / "root.crl").write_bytes(b"cut off")
    (folder / "newer.crl").write_bytes(root.revokes(good))
    wait_for(lambda: not good.connects(node), "the new list to apply")
    assert not bad.connects(node)


@pytest.mark.parametrize("uses_trust_store", [False, True])
def test_revoked_authority_is_refused_although_its_issuer_is_unknown(start, listener, folder, tmp_path, uses_trust_store):
    root = Holder(tmp_path, "root")
    issuers = [Holder(tmp_path, name, root, is_ca=True) for name in ["good", "bad"]]
    clients = [Holder(tmp_path, f"of {issuer.name}", issuer) for issuer in issuers]
    (folder / "lists").write_bytes(root.revokes(issuers[1]) + b"".join(issuer.revokes() for issuer in issuers))
    (tmp_path / "all.pem").write_bytes(b"".join(issuer.pem for issuer in issuers))
    (tmp_path / "store").mkdir()
    for client, issuer in zip(clients, issuers, strict=True):
        (tmp_path / "store" / issuer.name).write_bytes(client.pem + issuer.pem)
    options = {"verify": "verify_peer", "crl_check": "true", "crl_sources.1.path": folder}
    trust = {"trust_store.directory": tmp_path / "store"} if uses_trust_store else {"ssl_options.cacertfile": tmp_path / "all.pem"}
    node = start(listener | trust | {f"ssl_options.{key}": value for key, value in options.items()})
    assert [client.connects(node) for client in clients] == [True, False]


def test_list_is_downloaded_only_for_a_trusted_certificate(listener, service, tmp_path):
    root = Holder(tmp_path, "root")
    good, bad = (Holder(tmp_path, name, root, list_url=f"{service.url}/root.crl") for name in ["good", "bad"])
    service.answer = lambda *_: root.revokes(bad).decode()
    files = {"cacertfile": root.file, "certfile": listener["ssl_options.certfile"], "keyfile": listener["ssl_options.keyfile"]}
    options = "".join(f'{{{key}, "{path}"}}, ' for key, path in files.items())
    options += "{verify, verify_peer}, {crl_check, true}, {crl_cache, {ssl_crl_cache, {internal, [{http, 60000}]}}}"
    with Leveret(tmp_path / "node", listener, f"[{{rabbit, [{{ssl_options, [{options}]}}]}}].").start() as node:
        assert not Holder(tmp_path, "stranger", list_url=f"{service.url}/other.crl").connects(node)
        assert not bad.connects(node)
        wait_for(lambda: good.connects(node), "the download")
        assert not bad.connects(node)
    assert {request.path for request in service.requests} == {"root.crl"}


def test_download_for_one_authority_revokes_for_another(start, listener, service, tmp_path):
    first, second, url = Holder(tmp_path, "first"), Holder(tmp_path, "second"), f"{service.url}/shared.crl"
    good, bad = (Holder(tmp_path, name, second, list_url=url) for name in ["good", "bad"])
    (tmp_path / "all.pem").write_bytes(first.pem + second.pem)
    options = {"cacertfile": tmp_path / "all.pem", "verify": "verify_peer", "crl_check": "best_effort"}
    options |= {"crl_sources.1": "http", "crl_sources.1.timeout": DEADLINE * 1000}
    node = start(listener | {f"ssl_options.{key}": value for key, value in options.items()})
    service.answer = lambda *_: second.revokes(days_left=-1).decode()
    assert bad.connects(node)
    service.answer = lambda *_: (first.revokes() + second.revokes(bad)).decode()
    assert Holder(tmp_path, "of first", first, list_url=url).connects(node)
    service.answer = lambda *_: first.revokes().decode()
    assert [bad.connects(node), good.connects(node)] == [False, True]


def test_revoked_directory_server_gets_no_password(start, directory, authority, folder):
    (folder / "list").write_bytes(revocation_list("authority", authority.key))
    options = {"cacertfile": authority.file, "crl_check": "true", "crl_sources.1.path": folder}
    settings = chain("ldap") | directory.settings() | {"auth_ldap.use_starttls": "true"}
    settings |= {f"auth_ldap.ssl_options.{key}": value for key, value in options.items()}
    assert start(settings).accepts("alice", PASSWORD)
    assert not start(settings | {"auth_ldap.ssl_options.sni": "another.name"}).accepts("alice", PASSWORD)
    server = x509.load_pem_x509_certificate(authority.server_certificate.read_bytes())
    (folder / "list").write_bytes(revocation_list("authority", authority.key, [server]))
    assert not start(settings).accepts("alice", PASSWORD)


def test_directory_server_gets_the_configured_server_name(start, authority):
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        server.settimeout(60)
        settings = {"servers.1": "127.0.0.1", "port": server.getsockname()[1], "use_ssl": "true"}
        settings |= {"ssl_options.cacertfile": authority.file, "ssl_options.sni": "directory.test"}
        node = start(chain("ldap") | {f"auth_ldap.{key}": value for key, value in settings.items()})
        login = pool.submit(node.accepts, "alice", PASSWORD)
        with server.accept()[0] as client:
            client.settimeout(60)
            assert b"directory.test" in client.recv(4096)
        assert not login.result()


def test_trust_store_follows_its_directory(start, listener, folder, tmp_path):
    first = Holder(tmp_path, "first")
    second = Holder(tmp_path, "second", first)
    (folder / "first.pem").write_bytes(first.pem)
    node = start(listener | {"trust_store.directory": folder, "trust_store.refresh_interval": 1})
    assert first.connects(node) and not second.connects(node)
    assert not Holder(tmp_path, "first").connects(node)
    (folder / "first.pem").unlink()
    (folder / "second.pem").write_bytes(second.pem)
    wait_for(lambda: second.connects(node) and not first.connects(node), "the changes to apply")


def test_certificate_in_the_trust_store_can_be_revoked(start, listener, folder, tmp_path):
    issuer = Holder(tmp_path, "issuer")
    good, bad, without_issuer = (Holder(folder, name, issuer) for name in ["good", "bad", "without issuer"])
    for client in (good, bad):
        client.file.write_bytes(client.pem + issuer.pem)
    self_signed = Holder(folder, "self-signed")
    (tmp_path / "issuer.crl").write_bytes(issuer.revokes(bad))
    node = start(listener | {"trust_store.directory": folder, "ssl_options.crl_check": "true", "ssl_options.crl_sources.1.path": tmp_path})
    assert [client.connects(node) for client in (good, self_signed, bad, without_issuer)] == [True, True, False, False]


def test_list_revokes_for_another_authority_or_with_another_spelling(start, listener, folder, tmp_path):
    root, signer = Holder(tmp_path, "root"), Holder(tmp_path, "signer")
    clients = [Holder(tmp_path, str(number), root, list_issuer=signer.certificate.subject) for number in range(4)]
    certificates = [client.certificate for client in clients]
    (folder / "same serial").write_bytes(signer.revokes(clients[0]))
    (folder / "spelling").write_bytes(revocation_list("ROOT", root.key, certificates[1:2]))
    (folder / "indirect").write_bytes(revocation_list("signer", signer.key, certificates[2:], is_indirect=True))
    options = {"cacertfile": root.file, "verify": "verify_peer", "crl_check": "best_effort", "crl_sources.1.path": folder}
    node = start(listener | {f"ssl_options.{key}": value for key, value in options.items()})
    assert [client.connects(node) for client in clients] == [True, False, False, False]
