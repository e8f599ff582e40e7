"""The HTTP backend's requests, its failures, and the cache in front of it."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from brokers import access_refused, chain
from processes import wait_for
from service import PASSWORD, Service

HOUR_MS = 3_600_000


def cached(service, ttl=HOUR_MS):
    return chain("internal", "cache") | service.settings() | {"auth_cache.cached_backend": "http", "auth_cache.cache_ttl": ttl}


@pytest.mark.parametrize("method", ["get", "post"])
def test_service_receives_the_parameters_that_rabbitmq_sends(start, service, method):
    node = start(chain("http") | service.settings() | {"auth_http.http_method": method})
    user, key = "web &username=ü+%41#", "a.b&c=d ?"
    node.channel(user, PASSWORD).basic_publish("amq.topic", key, b"")
    common = {"username": user, "vhost": "/", "tags": "management"}
    resource = common | {"name": "amq.topic", "permission": "write"}
    assert service.requests == [
        (method.upper(), "user", {"username": user, "password": PASSWORD}),
        (method.upper(), "vhost", common | {"ip": "127.0.0.1"}),
        (method.upper(), "resource", resource | {"resource": "exchange"}),
        (
            method.upper(),
            "topic",
            resource | {"resource": "topic", "routing_key": key, "variable_map.username": user, "variable_map.vhost": "/"},
        ),
    ]


def test_https_service_must_have_a_trusted_certificate(start, authority):
    with Service(authority) as service:
        assert not start(chain("http") | service.settings()).accepts("web", PASSWORD)
        assert service.requests == []
        assert start(chain("http") | service.settings() | {"auth_http.ssl_options.cacertfile": authority.file}).accepts("web", PASSWORD)


def test_hung_service_denies_after_the_timeout_and_the_chain_goes_on(start, service):
    node = start(chain("http", "internal") | service.settings() | {"auth_http.request_timeout": 300})
    with service.hung():
        assert not node.accepts("web", PASSWORD)
        assert node.accepts("guest", "guest")
    wait_for(lambda: node.accepts("web", PASSWORD), "the backend to recover")


def test_failed_permission_request_denies(start, service):
    channel = start(chain("http") | service.settings()).channel("web", PASSWORD)
    service.answer = lambda *_: (500, "allow")
    with access_refused():
        channel.queue_declare("orders")


def test_waiting_for_the_service_does_not_stall_other_connections(start, service):
    node = start(chain("internal", "http") | service.settings() | {"auth_http.request_timeout": HOUR_MS})
    channels = [node.channel("web", PASSWORD) for _ in range(4)]
    with ThreadPoolExecutor(8) as pool:
        with service.hung():
            before = len(service.requests)
            waiting = [pool.submit(node.accepts, f"web-{number}", PASSWORD) for number in range(4)]
            waiting += [pool.submit(channel.basic_publish, "amq.direct", "key", b"") for channel in channels]
            wait_for(lambda: len(service.requests) == before + 8, "all requests to reach the service")
            internal = node.channel("guest", "guest")
            internal.queue_declare("orders", durable=True)
            internal.basic_publish("", "orders", b"order")
            assert internal.basic_get("orders")[2] == b"order"
            assert not any(one.done() for one in waiting)
        assert [one.result() for one in waiting] == [True] * 4 + [None] * 4


def test_cache_asks_once_for_all_connections_until_it_is_cleared(start, service):
    node = start(cached(service))
    for _ in range(3):
        node.channel("web", PASSWORD).basic_publish("amq.topic", "key", b"")
    assert [request.path for request in service.requests] == ["user", "vhost", "resource", "topic"]
    service.deny(username="web")
    assert node.accepts("web", PASSWORD)
    assert node.request("DELETE", "leveret/auth-cache", login=("web-other", PASSWORD))[0] == 401
    node.api("DELETE", "leveret/auth-cache")
    assert not node.accepts("web", PASSWORD)


@pytest.mark.parametrize(("switch", "requests"), [("false", 3), ("true", 1)])
def test_refusals_are_cached_on_request_and_failures_never(start, service, switch, requests):
    node = start(cached(service) | {"auth_cache.cache_refusals": switch})
    for _ in range(3):
        assert not node.accepts("stranger", PASSWORD)
        assert not node.accepts("web-500", PASSWORD)
        with access_refused():
            node.channel("web", PASSWORD).queue_declare("secret")
    assert len(service.asked("user", username="stranger")) == requests
    assert len(service.asked("resource", name="secret")) == requests
    assert len(service.asked("user", username="web-500")) == 3


@pytest.mark.parametrize("resource", ["exchange", "topic"])
def test_revoked_permission_ends_for_a_busy_publisher(start, service, resource):
    channel = start(cached(service, ttl=200)).channel("web", PASSWORD)
    channel.basic_publish("amq.topic", "key", b"")
    service.deny(resource=resource)
    with access_refused("amq.topic"):
        wait_for(lambda: channel.basic_publish("amq.topic", "key", b""), "the permission to end")


def test_namesake_of_an_internal_user_cannot_manage_its_access_keys(start, service):
    node = start(chain("internal", "http") | service.settings())
    node.add_user("web", "internal-password", tags="management")
    owner, namesake = ("web", "internal-password"), ("web", PASSWORD)
    key = node.api("POST", "leveret/keys", {}, owner)
    assert node.api("GET", "whoami", login=namesake)["name"] == "web"
    assert key["id"] not in str(node.request("GET", "leveret/keys", login=namesake))
    path = f"leveret/keys/{key['id']}"
    for request in [("POST", "leveret/keys", {}), ("GET", path, None), ("PUT", path, {"secret": "s" * 40}), ("DELETE", path, None)]:
        assert node.request(*request, namesake)[0] in (401, 403, 404), request
    assert [one["id"] for one in node.api("GET", "leveret/keys", login=owner)] == [key["id"]]
