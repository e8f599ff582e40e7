"""Beyond RabbitMQ: access keys, what a queue is given after it was declared, and account numbers of vhosts."""
import re

import pika
import pytest

from conftest import drained, ours_only, put, take
from management import URL as API, call, done, eventually, get

pytestmark = [ours_only, pytest.mark.skipif(not API, reason="no management API to ask")]


@pytest.fixture
def user(name):
    """One with the tag `management` and rights in `/`, but not to a queue of the test."""
    name = f"u{name}"
    done("PUT", f"users/{name}", body={"password": name, "tags": "management"})
    done("PUT", f"permissions/%2F/{name}", body={"configure": f"^{name}", "write": f"^{name}", "read": ".*"})
    yield name
    call("DELETE", f"users/{name}")


def make(**more):
    return done("POST", "leveret/keys", 200, **more).json


def ids(**more):
    return {row["id"] for row in get("leveret/keys", **more)}


def give(queue, status=200, user="guest", **body):
    answer = call("PUT", f"leveret/queues/%2F/{queue}/settings", body=body, user=user)
    assert answer.status == status, answer.body
    return answer.json


def test_a_secret_is_shown_once(user):
    made = make(body={"user": user, "note": "for the shop"})
    assert re.fullmatch("AKID[A-Z0-9]{16}", made["id"]) and re.fullmatch("[A-Za-z0-9]{40}", made["secret"])
    shown = get(f"leveret/keys/{made['id']}")
    assert shown == {key: value for key, value in made.items() if key != "secret"}
    assert (shown["user"], shown["vhost"], shown["note"]) == (user, "/", "for the shop") and shown["created_at"] > 0
    assert made["secret"] not in call("GET", "leveret/keys").body.decode()
    definitions = call("GET", "definitions").body.decode()
    assert made["secret"] not in definitions and made["id"] not in definitions
    done("DELETE", f"leveret/keys/{made['id']}", 204)
    assert call("GET", f"leveret/keys/{made['id']}").status == 404


def test_users_have_their_own_keys_and_administrators_all(user):
    theirs, mine = make(user=user, body={}), make(body={"user": "guest"})
    assert theirs["user"] == user
    assert ids(user=user) == {theirs["id"]} and {theirs["id"], mine["id"]} <= ids()
    for method in ("GET", "DELETE"):
        assert call(method, f"leveret/keys/{mine['id']}", user=user).status == 404
    assert call("POST", "leveret/keys", user=user, body={"user": "guest"}).status == 401
    assert call("POST", "leveret/keys", user=user, body={"vhost": "elsewhere"}).status == 401
    taken = call("PUT", f"leveret/keys/{mine['id']}", user=user, body={"secret": "x"})
    assert taken.status == 400 and "belongs to another user" in taken.json["reason"]
    done("DELETE", f"leveret/keys/{theirs['id']}", 204, user=user)
    done("DELETE", f"leveret/keys/{mine['id']}", 204)


def test_a_key_is_imported_and_goes_with_its_user_and_its_vhost(user):
    done("PUT", f"vhosts/{user}", 201)
    done("PUT", f"leveret/keys/{user}-a", 201, body={"user": user, "secret": "x"})
    done("PUT", f"leveret/keys/{user}-a", 204, body={"user": user, "secret": "y", "note": "again"})
    done("PUT", f"leveret/keys/{user}-b", 201, body={"user": user, "secret": "x", "vhost": user})
    assert get(f"leveret/keys/{user}-a")["note"] == "again"
    done("DELETE", f"vhosts/{user}", 204)
    assert ids(user=user) == {f"{user}-a"}
    done("DELETE", f"users/{user}", 204)
    assert f"{user}-a" not in ids()


@pytest.mark.parametrize("id,body,words", [
    ("k", {}, "secret"), ("k", {"secret": ""}, "1 to 256"), ("k", {"secret": "a\nb"}, "one line"), ("k", {"secret": 7}, "string"),
    ("k", {"secret": "x" * 257}, "1 to 256"), ("a%2Fb", {"secret": "x"}, "key ID"), ("k" * 129, {"secret": "x"}, "key ID"),
    ("k", {"secret": "x", "user": "nobody-of-this-name"}, "no such user"), ("k", {"secret": "x", "vhost": "nowhere"}, "nowhere"),
    ("k", {"secret": "x", "note": "n" * 257}, "the note")])
def test_a_key_that_cannot_be_is_refused(id, body, words):
    refused = call("PUT", f"leveret/keys/{id}", body=body)
    assert refused.status == 400 and words in refused.json["reason"], refused.body


def test_settings_act_beside_the_arguments_and_the_queue_can_be_declared_again(channel, name):
    arguments = {"x-max-length": 5}
    channel.queue_declare(name, durable=True, arguments=arguments)
    before = get(f"queues/%2F/{name}")
    assert before["settings"] == {} and before["tags"] == {} and before["created_at"] == before["modified_at"] > 0
    given = give(name, settings={"max-length": 1, "overflow": "reject-publish", "text.Policy": "{}"}, tags={"team": "ü"})
    shown = get(f"queues/%2F/{name}")
    assert shown["settings"] == given["settings"] == {"max-length": 1, "overflow": "reject-publish", "text.Policy": "{}"}
    assert shown["tags"] == {"team": "ü"} and shown["arguments"]["x-max-length"] == 5
    assert shown["modified_at"] >= before["created_at"] == shown["created_at"]
    channel.confirm_delivery()

    def refuses():
        try:
            channel.basic_publish("", name, b"x")
        except pika.exceptions.NackError:
            return True
    eventually(refuses)
    channel.queue_declare(name, durable=True, arguments=arguments)
    give(name, settings={"max-length": None, "overflow": None}, tags={"team": None})
    assert get(f"queues/%2F/{name}")["settings"] == {"text.Policy": "{}"}
    channel.queue_delete(name)


def test_dead_letters_go_to_the_queue_that_was_given(channel, queue):
    dead = f"{queue}-dead"
    channel.queue_declare(dead, durable=True)
    give(queue, settings={"dead-letter-queue": dead})

    def arrives():
        put(channel, queue, b"bad")
        got, _, _ = take(channel, queue)
        channel.basic_reject(got.delivery_tag, requeue=False)
        return drained(channel, dead)
    assert set(eventually(arrives)) == {b"bad"}
    channel.queue_delete(dead)


@pytest.mark.parametrize("body,words", [
    ({}, "settings"), ({"settings": 1}, "object"), ({"settings": {"colour": "red"}}, "colour"), ({"tags": {"a": 1}}, "tag 'a'"),
    ({"settings": {"visibility-timeout": 43_200_001}}, "visibility-timeout"), ({"tags": []}, "tags"),
    ({"settings": {"retention": 60_000, "rewind": 60_001}}, "rewind"), ({"tags": {str(tag): "" for tag in range(51)}}, "50 tags")])
def test_what_a_queue_cannot_be_given_is_refused(queue, body, words):
    refused = give(queue, status=400, **body)
    assert words in refused["reason"], refused
    assert get(f"queues/%2F/{queue}")["settings"] == {}


def test_settings_take_the_right_to_configure_and_to_write_to_the_dead_letter_queue(channel, queue, user):
    assert give(queue, status=401, user=user, settings={"delay": 1})
    own = f"{user}-own"
    channel.queue_declare(own, durable=True)
    give(own, user=user, settings={"delay": 1})
    give(own, status=401, user=user, settings={"dead-letter-queue": queue})
    assert give("nothing-of-this-name", status=404, settings={"delay": 1})
    channel.queue_delete(own)


def test_definitions_carry_settings_tags_and_accounts(name):
    done("PUT", f"vhosts/{name}", 201, body={"account": "123123123123"})
    done("PUT", f"queues/{name}/q", 201, body={"durable": True})
    body = {"settings": {"delay": 5}, "tags": {"a": "b"}}
    done("PUT", f"leveret/queues/{name}/q/settings", 200, body=body)
    whole = get("definitions")
    mine = {key: [row for row in whole[key] if name in (row.get("vhost"), row.get("name"))] for key in ("vhosts", "queues")}
    done("DELETE", f"vhosts/{name}", 204)
    done("POST", "definitions", 204, body=mine)
    row = get(f"queues/{name}/q")
    assert (row["settings"], row["tags"]) == (body["settings"], body["tags"])
    assert get(f"vhosts/{name}")["account"] == "123123123123"
    done("DELETE", f"vhosts/{name}", 204)


def test_each_vhost_has_an_account(name):
    assert get("vhosts/%2F")["account"] == "000000000000"
    done("PUT", f"vhosts/{name}", 201)
    assert re.fullmatch("[0-9]{12}", get(f"vhosts/{name}")["account"])
    for account in ("12", 123456789012, "12345678901x", "000000000000"):
        assert call("PUT", f"vhosts/{name}", body={"account": account}).status == 400, account
    done("PUT", f"vhosts/{name}", 204, body={"account": "123456789012"})
    assert get(f"vhosts/{name}")["account"] == "123456789012"
    done("DELETE", f"vhosts/{name}", 204)
