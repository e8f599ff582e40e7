"""Tokens over time: the rotation of keys, expiry and renewal. The rules for single tokens are in `verdicts.py`."""

import json
import time
from urllib.parse import quote

import pika
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from brokers import LOGIN_ERRORS, Leveret, access_refused, chain
from certificates import certify
from processes import wait_for
from service import Service
from tokens import jwk, private_key, public_pem, token

OAUTH = chain("internal", "oauth2") | {"auth_oauth2.resource_server_id": "rabbitmq"}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    home = tmp_path_factory.mktemp("node")
    files = {
        "rsa": public_pem("rsa"),
        "p384": public_pem("p384"),
        "pkcs1": private_key("rsa").public_key().public_bytes(Encoding.PEM, PublicFormat.PKCS1),
        "certificate": certify("issuer", private_key("p256"), "issuer", private_key("p256")).public_bytes(Encoding.PEM),
        "shared": json.dumps(jwk("shared")).encode(),
    }
    for name, content in files.items():
        (home / name).write_bytes(content)
    with Leveret(home, OAUTH | {f"auth_oauth2.signing_keys.{name}": home / name for name in files}).start() as node:
        yield node


def with_short_token(use):
    """Calls `use` with a token that expires soon. If the machine is so busy that the token expires first, the next one lasts longer."""
    for lifetime in [2, 8, 32, 128]:
        expiry = int(time.time()) + lifetime
        try:
            return use(token(exp=expiry)), expiry
        except pika.exceptions.AMQPError:
            if time.time() < expiry:
                raise
    raise AssertionError("every token expired before it was used")


def close_reason(connection):
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker) as closed:
        wait_for(connection.process_data_events, "the connection to close", deadline=300)
    return closed.value.reply_code, closed.value.reply_text


@pytest.mark.parametrize(
    ("file", "key", "algorithm"),
    [
        ("p384", "p384", None),
        ("pkcs1", "rsa", None),
        ("certificate", "p256", None),
        *(("shared", "shared", f"HS{n}") for n in [256, 384, 512]),
    ],
)
def test_key_file_of_each_format_verifies_tokens(node, file, key, algorithm):
    assert node.accepts("", token(key=key, algorithm=algorithm, header={"kid": file}))


def test_expiry_closes_a_connection_unless_its_token_was_renewed(node):
    def connect_both(short):
        expiring, renewed = node.connect("", short), node.connect("", short)
        renewed.update_secret(token(), "renewal")
        return expiring, renewed

    (expiring, renewed), expiry = with_short_token(connect_both)
    assert close_reason(expiring) == (320, "CONNECTION_FORCED - credential expired")
    assert time.time() >= expiry
    renewed.channel().exchange_declare("amq.direct", passive=True)


def test_renewal_can_shorten_the_life_of_a_connection(node):
    def shorten(short):
        connection = node.connect("", token())
        connection.update_secret(short, "renewal")
        return connection

    assert close_reason(with_short_token(shorten)[0])[0] == 320


BAD_SECRETS = {
    "no token": lambda: "guest",
    "expired": lambda: token(exp=1),
    "other key": lambda: token(key="next", header={"kid": "rsa"}),
    "other user": lambda: token(sub="other"),
    "other vhost": lambda: token("read:sales/*"),
}


@pytest.mark.parametrize("secret", BAD_SECRETS)
def test_bad_new_secret_closes_the_connection(node, secret):
    connection = node.connect("", token())
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker) as closed:
        connection.update_secret(BAD_SECRETS[secret](), "renewal")
        wait_for(connection.process_data_events, "the connection to close")
    assert closed.value.reply_code == 530
    assert ("access to vhost" if secret == "other vhost" else "New secret was refused by one of the backends") in closed.value.reply_text


def test_renewal_cancels_the_consumers_and_routes_that_the_new_token_lacks(node):
    channel, cancelled, bodies = node.channel("", token()), [], []
    channel.add_on_cancel_callback(lambda frame: cancelled.append(frame.method.consumer_tag))
    for queue in ["kept", "lost"]:
        channel.queue_declare(queue, durable=True)
        channel.basic_consume(queue, lambda *delivery: bodies.append(delivery[3]), auto_ack=True, consumer_tag=queue)
    channel.basic_publish("amq.direct", "key", b"")
    channel.connection.update_secret(token("read:*/kept write:*/amq.default"), "fewer scopes")
    for queue in ["lost", "kept"]:
        channel.basic_publish("", queue, queue)
    wait_for(lambda: channel.connection.process_data_events() or (cancelled and bodies), "the cancellation and the delivery")
    assert (cancelled, bodies) == (["lost"], [b"kept"])
    with access_refused("amq.direct"):
        channel.basic_publish("amq.direct", "key", b"")


def test_bearer_token_has_its_scopes_on_the_management_api(node):
    bearer = token("tag:management configure:%2F/api-*")
    assert node.request("PUT", "queues/%2F/api-1", {}, bearer)[0] == 201
    assert node.request("PUT", "queues/%2F/other", {}, bearer)[0] == 401
    assert node.request("GET", "users", login=bearer)[0] == 401
    assert node.request("GET", "users", login=token("tag:administrator"))[0] == 200
    assert node.request("GET", "whoami", login="guest")[0] == 401


def test_rotation_accepts_the_new_key_at_once_and_drops_the_old_one(start, service):
    service.keys = [jwk("rsa")]
    node = start(OAUTH | {"auth_oauth2.jwks_uri": f"{service.url}/keys"})
    channel = node.channel("", token())
    service.keys = [jwk("next")]
    assert node.accepts("", token(key="next"))
    assert not node.accepts("", token())
    channel.basic_publish("amq.direct", "key", b"")


def test_known_keys_stay_in_use_while_the_provider_hangs(start, service):
    service.keys = [jwk("rsa")]
    node = start(OAUTH | {"auth_oauth2.jwks_uri": f"{service.url}/keys", "leveret.auth.timeout": "1s"})
    wait_for(lambda: node.accepts("", token()), "the keys to load")
    with service.hung():
        assert not node.accepts("", token(key="next"))
        assert node.accepts("", token())


def test_keys_from_an_untrusted_server_are_not_used(start, authority):
    with Service(authority) as service:
        service.keys = [jwk("rsa")]
        node = start(OAUTH | {"auth_oauth2.jwks_uri": f"{service.url}/keys"})
        with pytest.raises(LOGIN_ERRORS):
            node.connect("", token())
        assert service.requests == []


def test_issuer_is_checked_by_default(start, provider, authority, tmp_path):
    (tmp_path / "key").write_bytes(public_pem("rsa"))
    settings = {"auth_oauth2.issuer": provider.url, "auth_oauth2.https.cacertfile": authority.file}
    node = start(OAUTH | settings | {"auth_oauth2.signing_keys.rsa": tmp_path / "key"})
    assert node.accepts("", provider.token())
    assert [node.accepts("", token(iss=issuer)) for issuer in [f"{provider.url}/", f"{provider.url}/other", None]] == [True, False, False]


def test_discovery_document_cannot_replace_the_configured_issuer(start, service):
    service.keys = [jwk("rsa")]
    service.answer = lambda *_: json.dumps({"issuer": "https://other.example", "jwks_uri": f"{service.url}/keys"})
    node = start(OAUTH | {"auth_oauth2.issuer": service.url, "leveret.auth.verify_issuer": "true"})
    assert [node.accepts("", token(iss=issuer)) for issuer in [service.url, "https://other.example"]] == [True, False]


def test_token_named_like_an_internal_user_gets_nothing_of_that_user(node):
    node.add_user("ann", "password", tags="management")
    internal, external = ("ann", "password"), token("read:*/* tag:management", sub="ann")
    for path in ["leveret/permissions", "user-limits/ann"]:
        assert node.request("GET", path, login=internal)[0] == 200
        assert node.request("GET", path, login=external)[0] in (401, 404)
    connection = node.connect(*internal)
    connection.channel().basic_consume(connection.channel().queue_declare("", exclusive=True).method.queue, print)
    for path in ["connections", "connections/username/ann", "channels", "consumers"]:
        assert node.api("GET", path, login=internal) and node.api("GET", path, login=external) == []
    [name] = [row["name"] for row in node.api("GET", "connections", login=internal)]
    assert [node.request(method, f"connections/{quote(name)}", login=external)[0] for method in ["GET", "DELETE"]] == [401, 401]
    own = node.connect("", external)
    node.api("DELETE", "connections/username/ann", login=external)
    assert "Closed via management plugin" in str(close_reason(own))
    connection.channel()
    connection.close()


def test_user_named_none_does_not_own_the_connections_of_shovels(node):
    shovel = {"src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to"}
    node.api("PUT", "parameters/shovel/%2F/own", {"value": shovel})
    wait_for(lambda: node.api("GET", "connections/username/none"), "the shovel's connections")
    assert node.api("GET", "connections", login=token("tag:management", sub="none")) == []
    node.api("DELETE", "parameters/shovel/%2F/own")


def test_resource_server_accepts_only_the_keys_of_its_provider(start, tmp_path):
    settings = chain("oauth2") | {"auth_oauth2.require_exp": "false", "auth_oauth2.scope_pattern_syntax": "regex"}
    for audience, key in [("rabbitmq", "rsa"), ("staging", "next")]:
        (tmp_path / key).write_bytes(public_pem(key))
        settings[f"auth_oauth2.resource_servers.{audience}.oauth_provider_id"] = key
        settings[f"auth_oauth2.oauth_providers.{key}.signing_keys.{key}"] = tmp_path / key
    node = start(settings)
    staging = {"aud": "staging", "scope": "staging.configure:.*/q[0-9]+", "exp": None}
    assert not node.accepts("", token(key="rsa", **staging))
    channel = node.channel("", token(key="next", **staging))
    channel.queue_declare("q1", durable=True)
    with access_refused():
        channel.queue_declare("q1x", durable=True)


def test_two_keys_can_have_one_id_and_expired_tokens_throttle_nobody(start, service):
    service.keys = [jwk(name) | {"kid": "same"} for name in ["rsa", "p256"]]
    node = start(OAUTH | {"auth_oauth2.jwks_uri": f"{service.url}/keys"})
    expired = token("tag:monitoring", header={"kid": "same"}, exp=1)
    assert {node.request("GET", "whoami", login=expired)[0] for _ in range(100)} == {401}
    for name in ["rsa", "p256"]:
        assert node.api("GET", "whoami", login=token("tag:monitoring", name, header={"kid": "same"}))["name"] == "app"
