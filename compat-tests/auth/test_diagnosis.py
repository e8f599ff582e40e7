"""The operator's view: `leveret test-login`, `leveret doctor`, metrics, the log, and mistakes in the configuration."""

import base64
from urllib.parse import quote, quote_plus

import pytest

import directory as ldap
import service as web
from brokers import Leveret, chain
from processes import free_port, wait_for
from tokens import public_pem, token
from verdicts import chain_settings


@pytest.fixture(scope="module")
def node(tmp_path_factory, servers):
    settings = chain_settings(servers) | chain("internal", "oauth2", key="http_dispatch.auth_backends")
    with Leveret(tmp_path_factory.mktemp("node"), settings).start() as node:
        yield node


def test_login_test_shows_each_verdict_and_the_permissions(node):
    options = ["--queue", "group", "--exchange", "amq.topic", "--routing-key", "bob.news"]
    status, text = node.cli("test-login", "bob", *options, stdin=ldap.PASSWORD + "\n")
    assert status == 0, text
    assert [line.split(": ")[:2] for line in text.splitlines()[:3]] == [
        ["internal", "refused"],
        ["oauth2", "refused"],
        ["ldap", "accepted"],
    ]
    for expected in ["user 'bob', with the tags [management]", "allowed access to vhost '/'", "denied configure queue 'group'"]:
        assert expected in " ".join(text.split())
    assert "allowed write topic 'bob.news'" in " ".join(text.split())


def test_login_test_explains_tokens(node):
    status, text = node.cli("test-login", stdin=token("read:*/orders"))
    assert status == 0 and "scope read:*/orders" in text and "The token expires in" in text, text
    status, text = node.cli("test-login", stdin=token(aud="other"))
    assert status != 0 and "oauth2: refused: the token's audience" in text and "The login is refused." in text, text


def test_login_test_can_use_the_chain_of_the_management_api(node):
    option = next(word for word in node.cli("test-login", "--help")[1].splitlines() if "backends of the HTTP API" in word).split()[0]
    status, text = node.cli("test-login", "bob", ldap.PASSWORD, option)
    assert status != 0 and "The login is refused." in text and "ldap" not in text, text


def test_the_log_names_a_refused_bearer_token_as_such(node):
    assert node.request("GET", "whoami", login=token(aud="other"))[0] == 401
    wait_for(lambda: "invalid token" in node.log(), "the refusal to be logged")


def test_login_test_is_only_for_administrators(node):
    assert node.request("POST", "leveret/test-login", {"user": "bob", "password": "guess"}, token("tag:monitoring"))[0] == 401


def test_doctor_and_metrics_show_a_backend_while_it_fails(start, tmp_path, authority):
    with ldap.Directory(tmp_path / "slapd", authority) as directory:
        node = start(chain("internal", "ldap") | directory.settings())
        assert not node.accepts("alice", "wrong")
        assert (node.metric("up", "ldap"), node.metric("failures_total", "ldap")) == (1, 0)
        directory.stop()
        assert not node.accepts("alice", ldap.PASSWORD)
        for reason in ["invalid credentials", "an authentication backend failed to check the credentials"]:
            wait_for(lambda reason=reason: f"login refused: user 'alice' - {reason}" in node.log(), f"the log to say '{reason}'")
        assert node.metric("up", "ldap") == 0
        assert 1 <= node.metric("failures_total", "ldap") < node.metric("requests_total", "ldap")
        assert node.metric("request_seconds_total", "ldap") > 0
        status, text = node.cli("doctor")
        assert status == 3 and "ldap backend" in text and f"127.0.0.1:{directory.port}" in text, text
        assert "ldap: failed" in node.cli("test-login", "alice", ldap.PASSWORD)[1]
        directory.start()
        assert node.accepts("alice", ldap.PASSWORD)
        wait_for(lambda: node.metric("up", "ldap") == 1, "the backend to be up")
        assert "ldap backend" not in node.cli("doctor")[1]
        assert "an authentication backend is failing" in node.log() and "is working again" in node.log()


def test_no_password_or_token_reaches_the_log_or_a_report(start, servers, service):
    settings = chain_settings(servers) | service.settings() | {"log.console.level": "debug", "auth_ldap.log": "network_unsafe"}
    settings |= {"auth_ldap.other_bind.user_dn": ldap.READER, "auth_ldap.other_bind.password": ldap.READER_PASSWORD}
    settings |= {"auth_oauth2.signing_keys.inline": '{"kty": "MAC", "value": "shared-signing-secret"}'}
    node = start(settings | {"management.oauth_client_secret": "ui-client-secret"})
    tokens = [token("tag:management read:*/*"), token(aud="other"), token(exp=1)]
    logins = [("alice", ldap.PASSWORD), ("alice", "mistyped-password"), ("web", web.PASSWORD), *(("app", one) for one in tokens)]
    assert [node.accepts(*login) for login in logins] == [True, False, True, True, False, False]
    for login in [*logins, *tokens]:
        node.request("GET", "whoami", login=login)
    reports = [node.cli("test-login", *logins[1])[1]]
    # The service repeats the password in a denial and in an error page, and then closes the connection without a response.
    for answer in [lambda _, form: f"deny {form['password']}", lambda _, form: (500, form["password"]), lambda *_: None]:
        service.answer = answer
        assert not node.accepts("web", web.PASSWORD)
        assert not node.accepts("web", 'quoted "pass\\word')
        reports.append(node.cli("test-login", "web", web.PASSWORD)[1])
    reports += [node.cli("doctor")[1], node.cli("config", "show", "--all")[1], node.cli("config", "show", "--json")[1], node.log()]
    text = "\n".join(reports)
    assert "LDAP bind" in text and "auth_ldap.other_bind.password" in text
    secrets = [ldap.PASSWORD, ldap.READER_PASSWORD, "mistyped-password", "shared-signing-secret", "ui-client-secret", "quoted "]
    secrets += [web.PASSWORD, quote(web.PASSWORD, safe=""), quote_plus(web.PASSWORD), *(one.split(".")[2] for one in tokens)]
    secrets.append(base64.b64encode(f"alice:{ldap.PASSWORD}".encode()).decode())
    assert [line for line in text.splitlines() if any(secret in line for secret in secrets)] == []


UNUSED = f"127.0.0.1:{free_port()}"
LDAP = chain("ldap") | {"auth_ldap.servers.1": UNUSED}
OAUTH = chain("oauth2") | {"auth_oauth2.resource_server_id": "rabbitmq"}
HTTP = chain("http") | {f"auth_http.{path}_path": f"http://{UNUSED}/" for path in ["user", "vhost", "resource", "topic"]}
KEY = {"auth_oauth2.signing_keys.a": public_pem("p256").decode().replace("\n", " ")}
# The settings, and a text that the message must contain.
MISTAKES = [
    (chain("kerberos"), "one of internal, oauth2, ldap"),
    ({"auth_backends.1.authz": "internal"}, "authn"),
    (chain("cache") | {"auth_cache.cached_backend": "cache"}, "other than the cache"),
    (chain("ldap"), "auth_ldap.servers"),
    (LDAP | {"auth_ldap.servers.1": f"ldap://{UNUSED}"}, "without `ldap://`"),
    (LDAP | {"auth_ldap.use_ssl": "true", "auth_ldap.use_starttls": "true"}, "auth_ldap.use_starttls"),
    (LDAP | {"auth_ldap.use_ssl": "true", "auth_ldap.ssl_options.cacertfile": "/missing.pem"}, "/missing.pem"),
    (LDAP | {"auth_ldap.other_bind.user_dn": "cn=reader"}, "both `user_dn` and `password`"),
    (LDAP | {"auth_ldap.dn_lookup_attribute": "uid"}, "auth_ldap.dn_lookup_base"),
    (LDAP | {"auth_ldap.queries.vhost_acess": "{constant, false}"}, "vhost_acess"),
    (LDAP | {"auth_ldap.queries.vhost_access": '{in_grup, "cn=a"}'}, "in_grup"),
    (LDAP | {"auth_ldap.queries.vhost_access": '{exists, "cn=${vhots}"}'}, "vhots"),
    (LDAP | {"auth_ldap.queries.vhost_access": '{match, "${vhost}", "("}'}, "regular expression"),
    (HTTP | {"auth_http.user_path": "auth/user"}, "an http or https URL"),
    (chain("oauth2") | KEY, "auth_oauth2.resource_server_id"),
    (OAUTH, "an issuer, a jwks_uri or signing_keys"),
    (OAUTH | {"auth_oauth2.jwks_uri": f"ftp://{UNUSED}/keys"}, "must be an https URL"),
    (OAUTH | {"auth_oauth2.signing_keys.a": "/missing.pem"}, "/missing.pem"),
    (OAUTH | KEY | {"leveret.auth.verify_issuer": "true"}, "has no issuer"),
    (OAUTH | {"auth_oauth2.default_oauth_provider": "typo"}, "no provider 'typo'"),
]


@pytest.mark.parametrize(("settings", "message"), MISTAKES, ids=[message for _, message in MISTAKES])
def test_mistake_in_the_configuration_stops_the_start(tmp_path, settings, message):
    node = Leveret(tmp_path, settings)
    status, text = node.run(node.serve_command())
    assert status != 0 and message in text and "startup complete" not in text, text
