"""The handshake, secret renewal, permissions, settings and TLS of the stream protocol."""

import time

import pytest

from stream_fixtures import group
from stream_wire import RESPONSE, Code, Key, entry, message, text, u16, u32
from tokens import token

pytest_plugins = ["stream_fixtures"]


def test_the_handshake_describes_the_broker(streams):
    client = streams.connect()
    assert {"product", "version", "platform", "cluster_name"} <= set(client.server_properties)
    assert client.server_properties["version"].startswith("4.")
    assert "PLAIN" in client.mechanisms and client.offer == (1048576, 60)
    assert client.advertised == {"advertised_host": "127.0.0.1", "advertised_port": str(streams.node.ports["stream"])}


def test_tune_may_be_answered_with_the_response_key(streams):
    assert streams.connect(key=Key.TUNE | RESPONSE).create(streams.name) == Code.OK


def test_the_command_versions_are_listed(streams):
    keys = [1, 5, 6, 7, *range(9, 16), *range(22, 26), 28, 29, 30]
    versions = streams.connect().exchange_versions()
    versions.pop(31, None)
    assert versions == dict.fromkeys(keys, (1, 1)) | {Key.PUBLISH: (1, 2)}


def test_a_wrong_login_or_vhost_is_refused(streams):
    """The refusals are delayed, so they run at the same time."""
    logins, vhosts = [streams.open().greet() for _ in range(2)], [streams.open().log_in(), streams.open().log_in(*streams.user())]
    streams.node.api("PUT", f"vhosts/{streams.name}", {})
    for client, login in zip(logins, [b"\0guest\0wrong", b"\0nobody\0guest"], strict=True):
        client.send(Key.SASL_AUTHENTICATE, u32(7), text("PLAIN"), u32(len(login)), login)
    for client, vhost in zip(vhosts, ["missing", streams.name], strict=True):
        client.send(Key.OPEN, u32(7), text(vhost))
    assert [client.expect(Key.SASL_AUTHENTICATE | RESPONSE).unpack("IH") for client in logins] == [(7, Code.AUTHENTICATION_FAILED)] * 2
    assert [client.expect(Key.OPEN | RESPONSE).unpack("IH") for client in vhosts] == [(7, Code.VHOST_REFUSED)] * 2
    assert [client.until_closed() for client in logins + vhosts] == [None] * 4


def test_an_unknown_mechanism_is_refused(streams):
    assert streams.open().greet().authenticate(mechanism="MAGIC") == Code.UNKNOWN_MECHANISM


def test_a_malformed_sasl_response_is_refused(streams):
    client = streams.open().greet()
    assert client.authenticate(data=b"guest") == Code.SASL_ERROR
    client.until_closed()


@pytest.mark.parametrize("stage", ["start", "greeted", "tuned"])
def test_a_command_before_open_ends_the_connection_and_does_nothing(streams, stage):
    client = streams.open()
    {"start": lambda: None, "greeted": client.greet, "tuned": client.log_in}[stage]()
    client.send(Key.CREATE, u32(9), text(streams.name), u32(0))
    client.until_closed()
    assert streams.connect().metadata(streams.name)[streams.name][0] == Code.NO_STREAM


def test_open_without_a_login_is_refused(streams):
    client = streams.open().greet()
    client.send(Key.TUNE, u32(0), u32(0))
    client.send(Key.OPEN, u32(9), text("/"))
    client.until_closed()
    assert not any(fields.unpack("IH")[1] == Code.OK for fields in client.waiting[Key.OPEN | RESPONSE])


def test_close_is_answered_after_the_earlier_commands(streams):
    client = streams.create()
    client.store_offset("reader", streams.name, 5)
    client.succeed(Key.CLOSE, u16(Code.OK), text("done"))
    other = streams.connect()
    streams.wait_until_equal(lambda: other.query(Key.QUERY_OFFSET, "reader", streams.name), (Code.OK, 5))


@pytest.mark.long
@pytest.mark.idle_host
def test_the_broker_sends_heartbeats_and_drops_a_silent_client(streams):
    client = streams.connect(heartbeat=1)
    client.expect(Key.HEARTBEAT)
    client.until_closed()


def test_streams_belong_to_their_vhost(streams):
    streams.node.api("PUT", f"vhosts/{streams.name}", {})
    streams.node.api("PUT", f"permissions/{streams.name}/guest", dict.fromkeys(["configure", "write", "read"], ".*"))
    streams.create().publish("default")
    assert streams.create(vhost=streams.name).publish("other").subscribe(streams.name).read_until(b"other") == [(0, b"other")]


def test_a_secret_is_renewed_without_disturbing_publishers_and_subscriptions(streams):
    streams.create()
    client = streams.connect(*streams.user(read=".*", write=".*")).publisher(streams.name).subscribe(streams.name)
    streams.node.api("PUT", f"users/{streams.name}", {"password": "renewed", "tags": ""})
    assert client.authenticate(streams.name, "renewed") == Code.OK
    assert client.publish("after").bodies_until(b"after") == [b"after"]
    assert not client.unread()


@pytest.mark.parametrize(
    ("login", "code"),
    [(("guest", "wrong"), Code.AUTHENTICATION_FAILED), ((None, "secret"), Code.USER_CHANGED)],
    ids=["password", "user"],
)
def test_a_refused_renewal_ends_the_connection(streams, login, code):
    client = streams.connect()
    assert client.authenticate(login[0] or streams.user()[0], login[1]) == code
    client.until_closed()


def test_a_renewal_cannot_change_the_mechanism(streams):
    assert streams.connect().authenticate(mechanism="ANONYMOUS", data=b"") == Code.MECHANISM_CHANGED


@pytest.mark.parametrize("role", ["publisher", "subscribe"])
def test_a_renewal_drops_the_streams_that_are_no_longer_permitted(streams, role):
    streams.create()
    client = getattr(streams.connect(*streams.user(read=".*", write=".*")), role)(streams.name)
    assert client.authenticate(*streams.user()) == Code.OK
    assert client.sync().waiting[Key.METADATA_UPDATE], "no MetadataUpdate"
    assert client.metadata_update() == (Code.UNAVAILABLE, streams.name)


@pytest.mark.parametrize("granted", ["configure", "write", "read"])
def test_each_command_needs_its_permission_on_the_queue(streams, granted):
    name = streams.name
    streams.create().store_offset("reader", name, 1)
    client = streams.connect(*streams.user(**{granted: f"^{name}"}))
    codes = {
        "read": [client.try_subscribe(name), client.stats(name)[0], client.query(Key.QUERY_SEQUENCE, "writer", name)[0]],
        "write": [client.declare_publisher(name), client.declare_publisher(name, "writer", 1)],
        "configure": [client.create(f"{name}-new"), client.delete(f"{name}-new")],
    }
    assert {key: set(found) for key, found in codes.items()} == {key: {Code.OK if key == granted else Code.ACCESS_REFUSED} for key in codes}
    assert (client.query(Key.QUERY_OFFSET, "reader", name)[0] == Code.ACCESS_REFUSED) == (granted != "read")


def test_a_publisher_needs_no_permission_on_the_default_exchange(streams):
    streams.create()
    streams.connect(*streams.user(write=f"^{streams.name}$")).publisher(streams.name).publish("allowed")
    assert streams.all_bodies() == [b"allowed"]


def test_an_offset_is_not_stored_without_the_read_permission(streams):
    owner = streams.create()
    client = streams.connect(*streams.user(write=".*"))
    client.store_offset("reader", streams.name, 1)
    client.publisher(streams.name).publish("later")
    assert owner.query(Key.QUERY_OFFSET, "reader", streams.name)[0] == Code.NO_OFFSET


@pytest.mark.parametrize("granted", ["write", "read"])
def test_metadata_takes_the_read_or_the_write_permission(streams, granted):
    streams.create()
    assert streams.connect(*streams.user(**{granted: ".*"})).metadata(streams.name)[streams.name][0] == Code.OK


def test_metadata_is_refused_without_a_permission(streams):
    streams.create()
    assert streams.connect(*streams.user()).metadata(streams.name) == {streams.name: (Code.ACCESS_REFUSED, None, [])}


def test_a_group_cannot_be_joined_without_the_read_permission(streams):
    streams.create()
    assert streams.connect(*streams.user(write=".*")).try_subscribe(streams.name, properties=group()) == Code.ACCESS_REFUSED
    streams.subscribe(properties=group()).take_turn()


@pytest.mark.parametrize(("listener", "host", "port"), [("stream", "plain.example", 1111), ("stream_tls", "tls.example", 2222)])
def test_each_listener_advertises_its_configured_address_and_limits(configured_streams, listener, host, port):
    tls, name = configured_streams.node.authority.client_context() if listener == "stream_tls" else None, configured_streams.name
    client = configured_streams.open(listener, tls=tls).connect()
    assert client.offer == (100_000, 7) and client.advertised == {"advertised_host": host, "advertised_port": str(port)}
    assert client.create(name) == Code.OK and client.metadata(name) == {name: (Code.OK, (host, port), [])}
    assert client.publisher(name).publish("a" * 5000, "end").subscribe(name).bodies_until(b"end") == [b"a" * 5000, b"end"]
    assert configured_streams.row_of(client)["ssl"] == bool(tls)


def test_a_client_certificate_is_a_login(configured_streams):
    user, _ = configured_streams.user(configure=".*")
    client = configured_streams.open("stream_tls", tls=configured_streams.node.authority.client_context(user)).greet()
    assert "EXTERNAL" in client.mechanisms and client.authenticate(mechanism="EXTERNAL", data=b"\0") == Code.OK
    client.tune().succeed(Key.OPEN, text("/"))
    assert configured_streams.row_of(client)["user"] == user


@pytest.mark.parametrize("role", ["publisher", "subscribe"])
def test_a_renewed_token_replaces_the_permissions(configured_streams, role):
    name = configured_streams.name
    configured_streams.create()
    client = getattr(configured_streams.connect("", token()), role)(name)
    assert client.authenticate("", token(exp=int(time.time()) + 7200)) == Code.OK and not client.sync().unread()
    assert client.authenticate("", token("configure:*/*")) == Code.OK
    assert client.metadata_update() == (Code.UNAVAILABLE, name)
    assert (client.try_subscribe(name), client.delete(name)) == (Code.ACCESS_REFUSED, Code.OK)


@pytest.mark.parametrize("claims", [{"exp": 1}, {"sub": "another"}], ids=["expired", "user"])
def test_a_renewal_with_an_unsuitable_token_is_refused(configured_streams, claims):
    client = configured_streams.connect("", token())
    assert client.authenticate("", token(**claims)) == Code.AUTHENTICATION_FAILED
    client.until_closed()


@pytest.mark.long
@pytest.mark.idle_host
def test_a_connection_ends_with_its_token_unless_it_is_renewed(configured_streams):
    expiring, renewed = [configured_streams.connect("", token(exp=int(time.time()) + seconds)) for seconds in (6, 4)]
    assert renewed.authenticate("", token()) == Code.OK
    expiring.until_closed()
    assert renewed.create(configured_streams.name) == Code.OK


def test_an_interceptor_does_not_change_an_entry(configured_streams):
    assert configured_streams.create().publish("a").subscribe(configured_streams.name).chunk().records == [message("a")]


def test_the_brokers_frame_max_applies_to_a_client_that_asks_for_more(configured_streams):
    client = configured_streams.create()
    client.send_entries([(number, entry(b"a" * 1000)) for number in range(101)])
    assert client.until_closed() == Code.FRAME_TOO_LARGE


def test_a_message_above_max_message_size_is_refused_alone(configured_streams):
    client = configured_streams.create()
    client.send_entries([(1, entry("small")), (2, entry(b"a" * 71_000)), (3, entry("next"))])
    assert client.outcomes(3) == [(1, Code.OK), (2, Code.PRECONDITION_FAILED), (3, Code.OK)]
    assert configured_streams.all_bodies() == [b"small", b"next"]
