"""The LDAP backend's connections. Logins and queries are in `verdicts.py`."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from brokers import Leveret, access_refused, chain
from directory import BASE, GROUPS, PASSWORD, PEOPLE, READER, Directory, group
from processes import wait_for
from verdicts import DENIED, OK, by_ldap, verdict_of

LDAP = chain("ldap")


@pytest.fixture
def own_directory(tmp_path, authority):
    with Directory(tmp_path / "slapd", authority) as server:
        yield server


@pytest.mark.parametrize("switch", ["use_ssl", "use_starttls"])
def test_password_is_not_sent_to_an_untrusted_server(start, own_directory, switch):
    port = own_directory.tls_port if switch == "use_ssl" else own_directory.port
    settings = LDAP | own_directory.settings() | {"auth_ldap.port": port, f"auth_ldap.{switch}": "true"}
    assert not start(settings).accepts("alice", PASSWORD)
    assert "BIND" not in own_directory.log()
    assert start(settings | {"auth_ldap.ssl_options.verify": "verify_none"}).accepts("alice", PASSWORD)


@pytest.mark.parametrize("lookup", [{"user_bind_pattern": "cn=${username}," + PEOPLE}, {"dn_lookup_bind": "anon"}], ids=["after", "before"])
def test_dn_lookup_after_or_before_the_bind_finds_the_dn_for_queries(start, directory, lookup):
    settings = {"user_dn_pattern": "id-${username}", "dn_lookup_attribute": "uid", "dn_lookup_base": PEOPLE, **lookup}
    settings["queries.resource_access"] = f'{{in_group, "{group("admins")}"}}'
    node = start(LDAP | directory.settings() | {f"auth_ldap.{key}": value for key, value in settings.items()})
    node.channel("alice", PASSWORD).queue_declare("orders", durable=True)
    with access_refused():
        node.channel("bob", PASSWORD).queue_declare("orders", durable=True)
    assert not any(node.accepts(name, PASSWORD) for name in ["ali*", "alice)(uid=*", r"\61lice"])


def test_domain_login_fills_the_active_directory_variables(start, directory):
    node = start(LDAP | directory.settings() | {"auth_ldap.user_dn_pattern": "cn=${ad_user},ou=${ad_domain},dc=example,dc=com"})
    assert node.accepts(r"people\alice", PASSWORD)
    assert not node.accepts(r"groups\alice", PASSWORD)


def test_ldap_authorises_an_internal_user(start, directory):
    account = {"auth_ldap.other_bind": "anon", "auth_ldap.queries.resource_access": '{equals, "${name}", "${username}"}'}
    channel = start(chain(("internal", "ldap")) | directory.settings() | account).channel("guest", "guest")
    channel.queue_declare("guest", durable=True)
    with access_refused():
        channel.queue_declare("other", durable=True)


def test_wrong_service_account_password_is_a_failure_of_the_backend(start, directory):
    node = start(LDAP | directory.settings() | {"auth_ldap.other_bind.user_dn": READER, "auth_ldap.other_bind.password": "wrong"})
    assert not node.accepts("alice", PASSWORD)
    assert node.metric("up", "ldap") == 0


def test_second_server_takes_over_from_a_frozen_or_stopped_one(start, own_directory, directory):
    servers = {f"auth_ldap.servers.{number}": f"127.0.0.1:{one.port}" for number, one in enumerate([own_directory, directory], 1)}
    settings = LDAP | directory.settings() | servers
    impatient, node = start(settings | {"auth_ldap.timeout": 1000}), start(settings)
    assert node.accepts("dave", PASSWORD)
    assert "cn=dave" in own_directory.log()
    with own_directory.frozen():
        wait_for(lambda: impatient.accepts("dave", PASSWORD), "a login at the second server")
    own_directory.stop()
    assert node.accepts("dave", PASSWORD)


def test_query_that_fails_denies_even_under_not_and_a_restart_heals_it(start, own_directory):
    query = f"{{'not', {{in_group, \"{group('admins')}\"}}}}"
    node = start(LDAP | own_directory.settings() | {"auth_ldap.queries.resource_access": query})
    connection = node.connect("bob", PASSWORD)
    own_directory.stop()
    with access_refused():
        connection.channel().queue_declare("during", durable=True)
    own_directory.start()
    connection.channel().queue_declare("after", durable=True)


def negated(query):
    return f"{{'not', {query}}}"


def in_group(name, form="in_group"):
    return f'{{{form}, "{group(name)}"}}'


def attribute_is_x(dn, name):
    return f'{{equals, {{attribute, "{dn}", "{name}"}}, "x"}}'


def verdicts_for_bob(start, directory, queries, settings=None):
    """Guards one queue with each query, and returns the node and the verdict for each query."""
    cases = ", ".join(f'{{name, "q{number}", {query}}}' for number, query in enumerate(queries))
    guards = {"auth_ldap.queries.resource_access": f"{{for, [{cases}]}}", "auth_ldap.group_lookup_base": GROUPS}
    node = start(LDAP | directory.settings() | guards | (settings or {}))
    return node, {query: verdict_of(node, None, by_ldap("", "bob", f"declare q{number}", None)) for number, query in enumerate(queries)}


def test_unknown_condition_never_grants_and_false_one_does_under_not(start, directory):
    unknown = [
        *(in_group(name, form) for name in ["nobody", "hidden", "sealed", "unlisted"] for form in ["in_group", "in_group_nested"]),
        *(in_group(f"around-{name}", "in_group_nested") for name in ["hidden", "sealed", "unlisted"]),
        f'{{in_group, "{group("admins")}", "misspelt"}}',
        *(f'{{{form}, "{group("juniors")}", "uniqueMember"}}' for form in ["in_group", "in_group_nested"]),
        f'{{equals, "${{user_dn}}", {{attribute, "{group("juniors")}", "uniqueMember"}}}}',
        '{equals, "${username}", "BOB"}',
        '{match, "${user_dn}", "^cn=Bob,"}',
        f'{{exists, "{group("hidden")}"}}',
        attribute_is_x(group("hidden"), "cn"),
        attribute_is_x("${user_dn}", "sn"),
        attribute_is_x(GROUPS, "member"),
        '{equals, "${ad_domain}", "GUESTS"}',
        '{match, "${name}", "^${ad_user}"}',
        '{for, [{ad_domain, "GUESTS", false}, {permission, configure, true}]}',
        "{for, [{permission, read, true}]}",
        f"{{'or', [{in_group('nobody')}, {in_group('admins')}]}}",
    ]
    false = [
        in_group("admins"),
        in_group("admins", "in_group_nested"),
        in_group("around-admins", "in_group_nested"),
        f'{{equals, "${{user_dn}}", {{attribute, "{group("admins")}", "member"}}}}',
        attribute_is_x("${user_dn}", "description"),
        attribute_is_x("${user_dn}", "title"),
        f"{{'and', [{in_group('nobody')}, {in_group('admins')}]}}",
    ]
    expected = {form: DENIED for query in unknown for form in [query, negated(query), negated(negated(query))]}
    expected |= {negated(query): OK for query in false} | {f"{{'or', [{in_group('nobody')}, {in_group('juniors')}]}}": OK}
    node, verdicts = verdicts_for_bob(start, directory, list(expected))
    assert verdicts == expected
    wait_for(lambda: f'the entry "{group("hidden")}" is missing or hidden' in node.log(), "the reason in the log")


@pytest.mark.parametrize("denied", ['"alice"', f'{{attribute, "{group("banned")}", "memberUid"}}'], ids=["text", "attribute"])
def test_a_denied_name_is_denied_in_every_spelling(start, directory, denied):
    node = start(LDAP | directory.settings() | {"auth_ldap.queries.resource_access": negated(f'{{equals, "${{username}}", {denied}}}')})
    expected = {"bob": OK} | dict.fromkeys(["alice", "ALICE", "\uff41lice", "al\u0130ce"], DENIED)
    # The server cannot compare `memberUid` with a name outside ASCII.
    expected |= dict.fromkeys(["jürgen", "JÜRGEN"], DENIED if "memberUid" in denied else OK)
    assert {name: verdict_of(node, None, by_ldap("", name, "declare q", None)) for name in expected} == expected


def test_a_denied_class_of_accented_letters_admits_other_names(start, directory):
    node = start(LDAP | directory.settings() | {"auth_ldap.queries.resource_access": negated('{match, "${username}", "[äöüé]"}')})
    expected = {"alice": OK, "bob": OK, "jürgen": DENIED}
    assert {name: verdict_of(node, None, by_ldap("", name, "declare q", None)) for name in expected} == expected


@pytest.mark.parametrize(
    ("settings", "query"),
    [
        ({"group_lookup_base": f"ou=renamed,{BASE}"}, in_group("staff", "in_group_nested")),
        ({"group_lookup_base": PEOPLE}, in_group("juniors", "in_group_nested")),
        (
            {
                "user_bind_pattern": "cn=${username}," + PEOPLE,
                "user_dn_pattern": "cn=${username}",
                "dn_lookup_attribute": "uid",
                "dn_lookup_base": PEOPLE,
            },
            in_group("juniors"),
        ),
    ],
    ids=["missing group base", "group outside the base", "DN not found"],
)
def test_member_of_a_denied_group_is_refused_when_a_search_misses(start, directory, settings, query):
    settings = {f"auth_ldap.{key}": value for key, value in settings.items()}
    assert verdicts_for_bob(start, directory, [negated(query), "true"], settings)[1] == {negated(query): DENIED, "true": OK}


def test_concurrent_logins_share_the_pool_and_keep_their_own_verdicts(start, own_directory):
    node = start(LDAP | own_directory.settings() | {"auth_ldap.connection_pool_size": 2})
    with ThreadPoolExecutor(12) as pool:
        verdicts = pool.map(lambda password: node.accepts("alice", password), [PASSWORD, PASSWORD, "wrong"] * 8)
        assert list(verdicts) == [True, True, False] * 8
    assert 1 <= sum("ACCEPT" in line and f":{own_directory.port})" in line for line in own_directory.log().splitlines()) <= 2


def test_referral_or_malformed_dn_omits_only_its_tag_and_an_attribute_is_found_below_its_base(directory, tmp_path):
    queries = {
        "administrator": '{in_group, "cn=admins,dc=parent"}',
        "policymaker": """{'not', {in_group, "cn=banned,dc=parent"}}""",
        "monitoring": '{in_group, "cn=,,malformed"}',
        "management": f'{{equals, {{attribute, "{GROUPS}", "memberUid"}}, "${{username}}"}}',
    }
    tags = ", ".join(f"{{{tag}, {query}}}" for tag, query in queries.items())
    options = f"{{anon_auth, false}}, {{user_bind_pattern, none}}, {{ssl_hostname_verification, wildcard}}, {{tag_queries, [{tags}]}}"
    with Leveret(tmp_path, LDAP | directory.settings(), f"[{{rabbitmq_auth_backend_ldap, [{options}]}}].").start() as node:
        assert node.api("GET", "whoami", login=("alice", PASSWORD))["tags"] == ["management"]
        assert node.request("GET", "whoami", login=("bob", PASSWORD))[0] == 401
