"""Signing keys, tokens, and a real OpenID Connect provider."""

import base64
import functools
import hmac
import json
import time
import urllib.parse
import urllib.request
from pathlib import Path

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from processes import Server, free_port

EVERYTHING = "configure:*/* write:*/*/* read:*/*/*"
ALGORITHMS = {"rsa": "RS256", "next": "RS256", "p256": "ES256", "p384": "ES384", "p521": "ES512", "ed25519": "EdDSA", "shared": "HS256"}
CURVES = {"p256": ec.SECP256R1, "p384": ec.SECP384R1, "p521": ec.SECP521R1}


@functools.cache
def private_key(name):
    if name in CURVES:
        return ec.generate_private_key(CURVES[name]())
    if name == "ed25519":
        return ed25519.Ed25519PrivateKey.generate()
    return b"0123456789abcdef" * 4 if name == "shared" else rsa.generate_private_key(65537, 2048)


def public_pem(name):
    return private_key(name).public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


def jwk(name):
    key = private_key(name) if name == "shared" else private_key(name).public_key()
    return jwt.get_algorithm_by_name(ALGORITHMS[name]).to_jwk(key, as_dict=True) | {"kid": name}


def prefixed(scopes, prefix="rabbitmq."):
    return " ".join(prefix + scope for scope in scopes.split())


def claims_for(scopes=EVERYTHING, **claims):
    """A claim whose value is `None` is left out."""
    usual = {"sub": "app", "aud": "rabbitmq", "exp": int(time.time()) + 3600, "scope": prefixed(scopes)}
    return {name: value for name, value in (usual | claims).items() if value is not None}


def token(scopes=EVERYTHING, key="rsa", algorithm=None, header=None, **claims):
    header = {"kid": key} if header is None else header
    return jwt.encode(claims_for(scopes, **claims), private_key(key), algorithm or ALGORITHMS[key], header)


def improper_token(algorithm, secret=None):
    """Builds the tokens that PyJWT refuses to build: unsigned ones, and ones whose HMAC secret is a public key."""

    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    text = b".".join(encode(json.dumps(part).encode()) for part in [{"alg": algorithm, "kid": "rsa"}, claims_for()])
    return (text + b"." + encode(hmac.digest(secret, text, "sha256") if secret else b"")).decode()


class Provider(Server):
    SCOPES = prefixed("configure:%2F/billing-* read:%2F/billing-* tag:monitoring")

    def __init__(self, directory, authority):
        super().__init__(directory)
        port, script = free_port(), Path(__file__).parent / "provider" / "provider.mjs"
        self.url, self.context = f"https://localhost:{port}", authority.client_context()
        self.launch(["node", script, str(port), authority.server_certificate, authority.server_key, self.SCOPES], "provider ready")

    def token(self, audience="rabbitmq"):
        form = {"grant_type": "client_credentials", "scope": self.SCOPES, "resource": f"urn:{audience}"}
        request = urllib.request.Request(f"{self.url}/token", urllib.parse.urlencode(form).encode())
        request.add_header("authorization", "Basic " + base64.b64encode(b"billing:secret").decode())
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.context))
        with opener.open(request) as response:
            return json.load(response)["access_token"]
