"""Configurations, logins and the expected verdicts, in a form that both Leveret and RabbitMQ can be given.

An action is `connect VHOST`, `declare QUEUE`, `publish EXCHANGE KEY`, `bind EXCHANGE KEY`, `whoami` or `bearer`. The last two ask the
management API, and their verdict is the user's name and tags.
"""

import time
from collections import namedtuple

import pika

import directory as ldap
import service as web
from brokers import LOGIN_ERRORS, chain
from directory import GROUPS, ODD_USER, PEOPLE, group
from processes import free_port
from tokens import improper_token, jwk, prefixed, public_pem, token

OK, REFUSED, NO_VHOST, DENIED = "ok", "login refused", "vhost refused", "access refused"
Servers = namedtuple("Servers", "files authority directory tls_directory provider service key_service")
# `password` may be a function of the servers. If RabbitMQ 4.2.5 decides otherwise, `rabbitmq` holds its verdict and the reason.
Login = namedtuple("Login", "name user password action verdict rabbitmq", defaults=[None])
Table = namedtuple("Table", "settings logins advanced", defaults=["[]."])


def by_ldap(name, user, action, verdict, rabbitmq=None):
    return Login(f"LDAP: {name}", user, ldap.PASSWORD, action, verdict, rabbitmq)


def by_http(name, user, action, verdict, rabbitmq=None):
    return Login(f"HTTP: {name}", user, web.PASSWORD, action, verdict, rabbitmq)


def by_token(name, action, verdict, rabbitmq=None, **options):
    return Login(f"token: {name}", "ignored", lambda _: token(**options), action, verdict, rabbitmq)


def verdict_of(node, servers, login):
    password = login.password(servers) if callable(login.password) else login.password
    action, *names = login.action.split(" ")
    if action in ("whoami", "bearer"):
        status, user = node.request("GET", "whoami", login=password if action == "bearer" else (login.user, password))
        return f"{user['name']} [{' '.join(sorted(user['tags']))}]" if status == 200 else f"HTTP {status}"
    try:
        with node.connect(login.user, password, *(names if action == "connect" else [])) as connection:
            channel = connection.channel()
            if action == "declare":
                channel.queue_declare(*names)
            elif action == "publish":
                channel.confirm_delivery()
                channel.basic_publish(*names, b"")
            elif action == "bind":
                channel.queue_bind("inbox", *names)
    except LOGIN_ERRORS:
        return REFUSED
    except pika.exceptions.ProbableAccessDeniedError:
        return NO_VHOST
    except (pika.exceptions.ChannelClosedByBroker, pika.exceptions.ConnectionClosedByBroker) as closed:
        return DENIED if closed.reply_code == 403 else f"closed with {closed.reply_code}"
    return OK


def prepare(node):
    for vhost in ["sales", "secret"]:
        node.api("PUT", f"vhosts/{vhost}", {})
    node.api("PUT", "queues/%2F/inbox", {"durable": True})
    node.add_user("alice", "internal-password", "^internal-", "policymaker")
    node.add_user("carol", "internal-password", "^internal-")


USER_DESCRIPTION = '{attribute, "${user_dn}", "description"}'
# The queue with each of these names is guarded by one form of query.
QUERY_FORMS = {
    "constant": "{constant, false}",
    "exists": f'{{exists, "{group("admins")}"}}',
    "missing": f'{{exists, "{group("nobody")}"}}',
    "group": f'{{in_group, "{group("engineers")}"}}',
    "owner": f'{{in_group, "{group("engineers")}", "owner"}}',
    "nested": f'{{in_group_nested, "{group("staff")}"}}',
    "cycle": f'{{in_group_nested, "{group("admins")}", "member", single_level}}',
    "not": f"{{'not', {{in_group, \"{group('admins')}\"}}}}",
    "and": f'{{\'and\', [{{in_group, "{group("admins")}"}}, {{in_group, "{group("engineers")}"}}]}}',
    "equals": f'{{equals, {USER_DESCRIPTION}, "team-bob"}}',
    "match": f'{{match, {USER_DESCRIPTION}, {{string, "^team-[ab]"}}}}',
    "for": "{for, [{resource, queue, {for, [{permission, configure, {constant, true}}]}}]}",
}
FORM_CASES = ", ".join(f'{{name, <<"{name}">>, {query}}}' for name, query in QUERY_FORMS.items())
QUERIES = {
    "vhost_access": f'{{\'or\', [{{equals, "${{vhost}}", "/"}}, {{in_group, "{group("vhost-${vhost}")}"}}]}}',
    "resource_access": (
        '{\'or\', [{match, "${name}", "^(amq.topic|inbox|${username}-.*)$"}, '
        f'{{in_group, "{group("${name}")}"}}, {{\'and\', [{{match, "${{name}}", "^({"|".join(QUERY_FORMS)})$"}}, '
        f"{{for, [{FORM_CASES}]}}]}}]}}"
    ),
    "topic_access": '{for, [{permission, write, {match, "${routing_key}", "^${username}[.]"}}, {permission, read, {constant, true}}]}',
    "tags": f'[{{administrator, {{in_group, "{group("admins")}"}}}}, {{management, {{in_group_nested, "{group("staff")}"}}}}]',
}


def chain_settings(servers):
    """One chain of all backends, with a bind pattern, a JWKS and GET requests."""
    servers.key_service.keys = [jwk(name) for name in ["rsa", "p256", "p384", "p521", "ed25519", "shared"]]
    return {
        **chain("internal", "oauth2", "ldap", "http"),
        **servers.directory.settings(),
        **servers.service.settings(),
        **{f"auth_ldap.queries.{name}": f"{query}." for name, query in QUERIES.items()},
        "auth_ldap.group_lookup_base": GROUPS,
        "auth_oauth2.resource_server_id": "rabbitmq",
        "auth_oauth2.jwks_uri": f"{servers.key_service.url}/keys",
        "auth_oauth2.https.cacertfile": servers.authority.file,
        "auth_oauth2.additional_scopes_key": "roles realm.access",
        "auth_oauth2.scope_aliases.developer": prefixed("configure:*/dev-* tag:management"),
        "auth_oauth2.resource_server_type": "broker",
        "auth_oauth2.scope_aliases.1.alias": "api://admin",
        "auth_oauth2.scope_aliases.1.scope": "rabbitmq.tag:administrator",
    }


def details(location, *actions):
    return [{"type": "broker", "locations": [location], "actions": actions}]


UNESCAPED_DN = "RabbitMQ does not escape values in a DN"
NOW = int(time.time())
CHAIN_LOGINS = [
    Login("internal user", "alice", "internal-password", "declare internal-1", OK),
    Login("internal user has no LDAP permissions", "alice", "internal-password", "declare alice-1", DENIED),
    Login("no backend knows the user", "nobody", "password", "connect", REFUSED),
    by_ldap("namesake has no internal permissions", "alice", "declare internal-1", DENIED),
    Login("LDAP: wrong password", "bob", "wrong", "connect", REFUSED),
    Login("LDAP: empty password", "bob", "", "connect", REFUSED),
    Login("LDAP: empty password on the API", "bob", "", "whoami", "HTTP 401"),
    by_ldap("name outside ASCII", "jürgen", "connect", OK),
    by_ldap("name with DN and filter characters", ODD_USER, "declare group", OK, (REFUSED, UNESCAPED_DN)),
    by_ldap("such a name in nested groups", ODD_USER, "declare nested", OK, (REFUSED, UNESCAPED_DN)),
    by_ldap("wildcard as name", "*", "connect", REFUSED),
    by_ldap("vhost by group", "alice", "connect sales", OK),
    by_ldap("vhost without the group", "bob", "connect sales", NO_VHOST),
    by_ldap("constant", "alice", "declare constant", DENIED),
    by_ldap("exists", "bob", "declare exists", OK),
    by_ldap("exists, no entry", "bob", "declare missing", DENIED),
    by_ldap("in_group", "alice", "declare group", OK),
    by_ldap("in_group, indirect member", "bob", "declare group", DENIED),
    by_ldap("in_group with attribute", "carol", "declare owner", OK),
    by_ldap("in_group with attribute, only a member", "alice", "declare owner", DENIED),
    by_ldap("in_group_nested", "bob", "declare nested", OK),
    by_ldap("in_group_nested, no groups", "carol", "declare nested", DENIED),
    by_ldap("in_group_nested, cycle", "bob", "declare cycle", DENIED),
    by_ldap("in_group_nested, single level", "alice", "declare cycle", OK),
    by_ldap("not false", "bob", "declare not", OK),
    by_ldap("not true", "alice", "declare not", DENIED),
    by_ldap("and, both", "alice", "declare and", OK),
    by_ldap("and, one", ODD_USER, "declare and", DENIED, (REFUSED, UNESCAPED_DN)),
    by_ldap("equals one value", "bob", "declare equals", OK),
    by_ldap("equals no value", "alice", "declare equals", DENIED),
    by_ldap("match one value", "bob", "declare match", OK),
    by_ldap("match no value", "carol", "declare match", DENIED),
    by_ldap("for", "bob", "declare for", OK),
    by_ldap("user name in a regex", "a.c", "declare a.c-1", OK),
    by_ldap("dot in a user name is text", "a.c", "declare abc-1", DENIED, (OK, "RabbitMQ does not escape values in a regular expression")),
    by_ldap("queue name in a DN", "alice", "declare admins", OK),
    by_ldap("DN escape in a queue name is text", "alice", r"declare \61dmins", DENIED, (OK, UNESCAPED_DN)),
    by_ldap("variable in a queue name is text", "bob", "declare ${username}-1", DENIED),
    by_ldap("own topic", "bob", "publish amq.topic bob.news", OK),
    by_ldap("another's topic", "bob", "publish amq.topic alice.news", DENIED),
    by_ldap("topic binding", "bob", "bind amq.topic alice.news", OK),
    by_ldap("tags", "alice", "whoami", "alice [administrator management]"),
    by_ldap("tag by nested group", "bob", "whoami", "bob [management]"),
    by_ldap("no tags", "carol", "whoami", "HTTP 401"),
    by_http("allow", "web", "declare orders", OK),
    Login("HTTP: wrong password", "web", "wrong", "connect", REFUSED),
    by_http("deny with a reason", "web-reason", "connect", REFUSED),
    by_http("status 201", "web-201", "connect", OK),
    by_http("status 500", "web-500", "connect", REFUSED),
    by_http("upper case and spaces", "web-upper", "connect", OK),
    by_http("HTML page", "web-html", "connect", REFUSED),
    by_http("word that starts with allow", "web-allowance", "connect", REFUSED, (OK, "RabbitMQ compares only the first five letters")),
    by_http("denied vhost", "web", "connect secret", NO_VHOST),
    by_http("denied queue", "web", "declare secret", DENIED),
    by_http("URL characters in a name", "web", "declare secret&name=x#", DENIED),
    by_http("denied topic", "web", "publish amq.topic secret", DENIED),
    by_http("tags", "web-admin", "whoami", "web-admin [administrator]"),
    *(by_token(name, "connect", OK, algorithm=name) for name in ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"]),
    by_token("ES256", "connect", OK, key="p256"),
    by_token("ES384", "connect", OK, key="p384"),
    by_token("ES512", "connect", REFUSED, (OK, "Leveret does not support P-521"), key="p521"),
    by_token("EdDSA", "connect", OK, key="ed25519"),
    by_token("HMAC secret from the JWKS", "connect", REFUSED, (OK, "Leveret ignores a secret that anybody can download"), key="shared"),
    Login("token: alg none", "", lambda _: improper_token("none"), "connect", REFUSED),
    Login("token: HMAC with the public key", "", lambda _: improper_token("HS256", public_pem("rsa")), "connect", REFUSED),
    by_token("signed by another key", "connect", REFUSED, key="next", header={"kid": "rsa"}),
    by_token("unknown key", "connect", REFUSED, key="next"),
    by_token("wrong audience", "connect", REFUSED, aud="other"),
    by_token("no audience", "connect", REFUSED, aud=None),
    by_token("audience in a list", "connect", OK, aud=["other", "rabbitmq"]),
    by_token("audience among words", "connect", OK, aud="other rabbitmq"),
    by_token("expired", "connect", REFUSED, exp=NOW - 5),
    by_token("no expiry", "connect", REFUSED, (OK, "RabbitMQ 4.2.5 has no require_exp"), exp=None),
    by_token("nbf has passed", "connect", OK, nbf=NOW),
    by_token("nbf is tomorrow", "connect", REFUSED, (OK, "RabbitMQ does not check nbf"), nbf=NOW + 86400),
    by_token("any issuer by default", "connect", OK, iss="https://other.example"),
    by_token("no scopes", "connect", NO_VHOST, scopes=""),
    by_token("scope without the prefix", "connect", NO_VHOST, scope="read:*/*"),
    by_token("scope for the vhost", "connect sales", OK, scopes="read:sales/x"),
    by_token("scope for another vhost", "connect", NO_VHOST, scopes="read:sales/*"),
    by_token("scopes in a list", "declare orders", OK, scope=["other", "rabbitmq.configure:%2F/orders"]),
    by_token("wildcards", "declare a-1-b-2", OK, scopes="configure:*/a-*-b-*"),
    by_token("pattern is anchored", "declare my-orders", DENIED, scopes="configure:*/orders"),
    by_token("encoded asterisk", "declare ab", DENIED, scopes="configure:*/a%2A"),
    by_token("other permission", "declare orders", DENIED, scopes="read:*/* write:*/*"),
    by_token("topic scope", "publish amq.topic eu.1", OK, scopes="write:*/amq.topic/eu.*"),
    by_token("topic scope, other key", "publish amq.topic us.1", DENIED, scopes="write:*/amq.topic/eu.*"),
    by_token("topic with a two-part scope", "publish amq.topic eu.1", DENIED, scopes="write:*/*"),
    by_token("direct exchange with a two-part scope", "publish amq.direct k", OK, scopes="write:*/*"),
    by_token("topic binding", "bind amq.topic eu.1", OK, scopes="write:*/inbox read:*/amq.topic/eu.*"),
    by_token("topic binding, other key", "bind amq.topic #", DENIED, scopes="write:*/inbox read:*/amq.topic/eu.*"),
    by_token(
        "variables in a topic",
        "publish amq.topic /.app",
        OK,
        (NO_VHOST, "RabbitMQ takes the slash in the vhost for a separator"),
        scopes="write:*/*/{vhost}.{sub}",
    ),
    by_token("claim in a topic", "publish amq.topic app.1", OK, scopes="write:*/*/{sub}.*"),
    by_token("variable in a queue name", "declare app-1", OK, scopes="configure:*/{sub}-*"),
    by_token(
        "asterisk in a claim is text",
        "publish amq.topic bob",
        DENIED,
        (OK, "RabbitMQ takes it for a wildcard"),
        scopes="write:*/*/{sub}",
        sub="*",
    ),
    by_token("alias", "declare dev-1", OK, scope="developer"),
    by_token("alias grants no more", "declare orders", DENIED, scope="developer"),
    by_token("numbered alias", "bearer", "app [administrator]", scope="api://admin"),
    by_token("additional claim", "declare dev-1", OK, scope=None, roles=["developer"]),
    by_token("role with a space is one name", "connect", NO_VHOST, scope=None, roles=["junior developer"]),
    by_token("roles in a string", "connect", OK, scope=None, roles="junior developer"),
    by_token("scope in a map", "connect", OK, scope=None, roles={"rabbitmq": ["read:*/*"]}),
    by_token("alias in a map", "connect", NO_VHOST, scope=None, roles={"rabbitmq": ["developer"]}),
    by_token(
        "known and unknown actions",
        "bearer",
        "app [management]",
        authorization_details=details("cluster:rabbitmq", "management", "impersonator", "tag:administrator"),
    ),
    by_token(
        "location with a queue and an exchange",
        "bearer",
        "HTTP 401",
        authorization_details=details("cluster:rabbitmq/queue:a/exchange:b", "management"),
    ),
    by_token(
        "location with an unknown key",
        "connect",
        NO_VHOST,
        (OK, "RabbitMQ ignores the key, and grants every vhost"),
        scope=None,
        authorization_details=details("cluster:rabbitmq/vhosts:sales", "read"),
    ),
    by_token("empty claim", "declare orders", DENIED, (OK, "RabbitMQ inserts it"), scopes="configure:*/{team}* read:*/x", team=""),
    by_token("nested claim", "declare orders", OK, scope=None, realm={"access": ["rabbitmq.configure:*/*"]}),
    by_token("Keycloak permissions", "connect", OK, scope=None, authorization={"permissions": [{"scopes": ["rabbitmq.read:*/*"]}]}),
    by_token("as the API's password", "whoami", "app [monitoring]", scopes="tag:monitoring"),
    by_token("bearer without a tag", "bearer", "HTTP 401"),
    by_token("expired bearer", "bearer", "HTTP 401", scopes="tag:monitoring", exp=NOW - 5),
    by_token("client_id as name", "bearer", "cli [management]", scopes="tag:management", sub=None, client_id="cli"),
    by_token("no name", "bearer", "unknown [management]", scopes="tag:management", sub=None),
]


def pair_settings(servers):
    """LDAP with StartTLS and a DN lookup for internal users, the cache over POST requests, key files and two resource servers."""
    for name in ["rsa", "p256", "ed25519"]:
        (servers.files / name).write_bytes(public_pem(name))
    return {
        **chain(("ldap", "internal"), "oauth2", "cache"),
        **chain("internal", "oauth2", key="http_dispatch.auth_backends"),
        **servers.tls_directory.settings(),
        **servers.service.settings(),
        "auth_cache.cached_backend": "http",
        "auth_http.http_method": "post",
        "auth_ldap.servers.1": "localhost",
        "auth_ldap.use_starttls": "true",
        "auth_ldap.ssl_options.cacertfile": servers.authority.file,
        "auth_ldap.ssl_options.verify": "verify_peer",
        "auth_ldap.user_dn_pattern": "id-${username}",
        "auth_ldap.dn_lookup_attribute": "uid",
        "auth_ldap.dn_lookup_base": PEOPLE,
        "auth_ldap.dn_lookup_bind.user_dn": ldap.READER,
        "auth_ldap.dn_lookup_bind.password": ldap.READER_PASSWORD,
        **{f"auth_oauth2.signing_keys.{name}": servers.files / name for name in ["rsa", "p256", "ed25519"]},
        "auth_oauth2.default_key": "rsa",
        **{f"auth_oauth2.algorithms.{number}": name for number, name in enumerate(["RS256", "ES256", "EdDSA"], 1)},
        "auth_oauth2.resource_servers.1.id": "rabbitmq",
        "auth_oauth2.resource_servers.2.id": "staging",
        "auth_oauth2.resource_servers.2.scope_prefix": "mq:",
        "auth_oauth2.resource_servers.2.preferred_username_claims.1": "email",
    }


STAGING = {"aud": "staging", "scope": "mq:read:*/* mq:tag:management"}
PAIR_LOGINS = [
    by_ldap("pair has internal permissions", "alice", "declare internal-1", OK),
    by_ldap("pair has no others", "alice", "declare orders", DENIED),
    by_ldap("pair without an internal user", "bob", "connect", REFUSED),
    by_ldap("wildcard in the DN lookup", "ali*", "connect", REFUSED),
    Login("pair with the internal password", "alice", "internal-password", "connect", REFUSED),
    Login("pair with an empty password", "alice", "", "connect", REFUSED),
    Login("API chain accepts an internal user", "alice", "internal-password", "whoami", "alice [policymaker]"),
    by_ldap("not in the API chain", "alice", "whoami", "HTTP 401"),
    by_http("not in the API chain", "web-admin", "whoami", "HTTP 401"),
    by_http("cached", "web", "declare orders", OK),
    Login("HTTP: cached user, wrong password", "web", "wrong", "connect", REFUSED),
    by_http("cached user, denied queue", "web", "declare secret", DENIED),
    *(by_token(f"{name} key file", "connect", OK, key=name) for name in ["rsa", "p256"]),
    by_token("ed25519 key file", "connect", OK, (REFUSED, "RabbitMQ reports an internal error"), key="ed25519"),
    by_token("default key", "connect", OK, header={}),
    by_token("not the default key", "connect", REFUSED, key="p256", header={}),
    by_token("algorithm not listed", "connect", REFUSED, algorithm="RS512"),
    Login("token: HMAC with the key file", "", lambda _: improper_token("HS256", public_pem("rsa")), "connect", REFUSED),
    by_token("second resource server", "connect", OK, **STAGING),
    by_token("prefix of the other server", "connect", NO_VHOST, aud="staging"),
    by_token("two resource servers", "connect", REFUSED, aud=["rabbitmq", "staging"]),
    by_token("preferred name", "bearer", "a@example.com [management]", email="a@example.com", **STAGING),
    by_token("preferred name is missing", "bearer", "unknown [management]", **STAGING),
]


def certificate_settings(servers):
    """LDAPS with a service account, client certificates, queries in advanced.config, and a provider found by discovery."""
    return {
        **chain("ldap", "oauth2", "internal"),
        **servers.tls_directory.settings(),
        "auth_ldap.servers.1": "localhost",
        "auth_ldap.port": servers.tls_directory.tls_port,
        "auth_ldap.use_ssl": "true",
        "auth_ldap.ssl_options.cacertfile": servers.authority.file,
        "auth_ldap.ssl_options.verify": "verify_peer",
        "auth_ldap.other_bind.user_dn": ldap.READER,
        "auth_ldap.other_bind.password": ldap.READER_PASSWORD,
        "auth_ldap.group_lookup_base": GROUPS,
        "auth_oauth2.resource_server_id": "rabbitmq",
        "auth_oauth2.issuer": servers.provider.url,
        "auth_oauth2.https.cacertfile": servers.authority.file,
        "auth_mechanisms.1": "PLAIN",
        "auth_mechanisms.2": "EXTERNAL",
        "listeners.ssl.default": f"127.0.0.1:{free_port()}",
        "ssl_cert_login_from": "common_name",
        "ssl_options.cacertfile": servers.authority.file,
        "ssl_options.certfile": servers.authority.server_certificate,
        "ssl_options.keyfile": servers.authority.server_key,
        "ssl_options.verify": "verify_peer",
    }


def by_certificate(name, user, action, verdict, rabbitmq=None):
    return Login(f"certificate: {name}", user, lambda servers: servers.authority.client_context(user), action, verdict, rabbitmq)


def by_provider(name, action, verdict, audience="rabbitmq"):
    return Login(f"provider: {name}", "", lambda servers: servers.provider.token(audience), action, verdict)


ADVANCED = f"""[{{rabbitmq_auth_backend_ldap, [
    {{vhost_access_query, {QUERIES["vhost_access"]}}},
    {{resource_access_query, {QUERIES["resource_access"]}}},
    {{topic_access_query, {QUERIES["topic_access"]}}},
    {{tag_queries, {QUERIES["tags"]}}}
]}}]."""
CERTIFICATE_LOGINS = [
    by_ldap("LDAPS", "bob", "declare nested", OK),
    by_ldap("advanced.config denies a queue", "bob", "declare group", DENIED),
    by_ldap("advanced.config denies a vhost", "bob", "connect sales", NO_VHOST),
    by_ldap("advanced.config denies a topic", "bob", "publish amq.topic alice.news", DENIED),
    by_ldap("advanced.config gives tags", "bob", "whoami", "bob [management]"),
    Login("LDAP: wrong password with a service account", "bob", "wrong", "connect", REFUSED),
    Login("LDAP: empty password with a service account", "bob", "", "connect", REFUSED),
    Login("fallback to an internal user", "carol", "internal-password", "declare internal-1", OK),
    by_certificate("in the group", "alice", "declare group", OK),
    by_certificate("not in the group", "bob", "declare group", DENIED),
    by_certificate("not in the directory", "stranger", "connect", OK),
    by_provider("granted queue", "declare billing-1", OK),
    by_provider("other queue", "declare orders", DENIED),
    by_provider("other vhost", "connect sales", NO_VHOST),
    by_provider("other audience", "connect", REFUSED, audience="other"),
    by_provider("bearer", "bearer", "billing [monitoring]"),
    by_token("not from the provider", "connect", REFUSED, header={"kid": "provider"}),
]

TABLES = {
    "chain": Table(chain_settings, CHAIN_LOGINS),
    "pairs": Table(pair_settings, PAIR_LOGINS),
    "certificates": Table(certificate_settings, CERTIFICATE_LOGINS, ADVANCED),
}
