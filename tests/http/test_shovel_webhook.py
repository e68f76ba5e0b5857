"""Shovels that post to a URL. Every server here is started by its test, on loopback."""

import base64
import json
import ssl
import threading
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

import pika
import pytest
from harness.authority import Authority
from harness.cluster import ctl
from harness.federation import channel_to, until
from harness.management import DEADLINE_S

pytestmark = pytest.mark.leveret_only


class Post(NamedTuple):
    path: str
    headers: dict
    body: bytes


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.posts.append(Post(self.path, {name.lower(): value for name, value in self.headers.items()}, body))
        status = self.server.answer(body)
        with suppress(OSError):
            self.send_response(status)
            self.send_header("location", "/elsewhere")
            self.end_headers()
            while self.server.is_endless:
                self.wfile.write(bytes(65536))

    do_GET = do_POST

    def log_message(self, *_):
        pass


class Webhook(ThreadingHTTPServer):
    """Records requests. `answer` gives the status for a body."""

    def __init__(self, identity=None):
        super().__init__(("127.0.0.1", 0), Handler)
        self.posts, self.answer, self.is_endless = [], lambda _: 204, False
        if identity:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*identity)
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if identity else 'http'}://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def bodies(self):
        return [post.body for post in self.posts]

    def close(self):
        self.shutdown()
        self.server_close()


@pytest.fixture
def webhook():
    with closing(Webhook()) as server:
        yield server


@pytest.fixture
def channel(managed, vhost):
    channel = channel_to(managed.server.url(vhost))
    with channel.connection:
        channel.queue_declare("from", durable=True, arguments={"x-queue-type": "quorum", "x-delivery-limit": 1})
        yield channel


def parameter(vhost, url, **more):
    value = {"src_uri": f"amqp:///{vhost}", "src_queue": "from", "dest_uri": url, "reconnect_delay": 0.05, **more}
    return {key.replace("_", "-"): given for key, given in value.items()}


def put(api, vhost, url, **more):
    return api.put(f"/parameters/shovel/{vhost}/s", {"value": parameter(vhost, url, **more)})


def status(api, vhost, holds):
    return api.eventually(f"/shovels/{vhost}", lambda rows: rows and holds(rows[0]))[0]


def blocked(api, vhost, reason):
    return status(api, vhost, lambda row: row["state"] == "blocked" and reason in row["reason"])


def await_depth(api, vhost, messages):
    api.eventually(f"/queues/{vhost}/from", lambda queue: queue.get("messages") == messages)


def test_message_is_posted_with_its_properties_and_no_line_break(api, vhost, channel, webhook):
    evil = "a\r\nAuthorization: x\r\n\r\né%"
    headers = {evil: evil, "Host": "other", "tries": 3, "BCC": ["hidden"]}
    body = bytes(range(256)) * 1000
    channel.basic_publish("", "from", body, pika.BasicProperties(content_type=evil, message_id=evil, priority=4, headers=headers))
    channel.basic_publish("", "from", b"")
    assert put(api, vhost, webhook.url.replace("://", "://ann:s3cret@") + "/in/s3cret?token=s3cret").status == 201
    await_depth(api, vhost, 0)
    first, second = webhook.posts
    escaped = "a%0D%0AAuthorization: x%0D%0A%0D%0A%C3%A9%25"
    assert (first.path, first.body, second.body) == ("/in/s3cret?token=s3cret", body, b"")
    assert {name: value for name, value in first.headers.items() if "x-delivery" not in name} == {
        "host": f"127.0.0.1:{webhook.server_port}",
        "authorization": "Basic " + base64.b64encode(b"ann:s3cret").decode(),
        "content-length": str(len(body)),
        "content-type": escaped,
        "x-shovel": "s",
        "x-exchange": "",
        "x-routing-key": "from",
        "x-message-id": escaped,
        "x-priority": "4",
        "x-header-a%0d%0aauthorization%3a%20x%0d%0a%0d%0a%c3%a9%25": escaped,
        "x-header-host": "other",
        "x-header-tries": "3",
    }
    assert second.headers["content-type"] == "application/octet-stream"
    shown = status(api, vhost, lambda row: row["messages_moved"] == 2)
    assert (shown["dest_uri"], shown["dest_protocol"]) == (webhook.url, "http")
    assert "s3cret" not in json.dumps(shown)


@pytest.mark.parametrize("code", [503, 404, 307])
def test_failing_server_loses_nothing_and_gets_the_messages_in_order(api, vhost, channel, webhook, code):
    webhook.answer = lambda _: code
    for body in (b"1", b"2", b"3"):
        channel.basic_publish("", "from", body)
    put(api, vhost, webhook.url + "/in")
    blocked(api, vhost, f"answers {code}")
    until(lambda: len(webhook.posts) > 3, "the shovel retries beyond the delivery limit")
    await_depth(api, vhost, 3)
    webhook.answer = lambda _: 200
    await_depth(api, vhost, 0)
    assert {post.path for post in webhook.posts} == {"/in"}
    assert [body for body in webhook.bodies() if body != b"1"] == webhook.bodies()[-2:] == [b"2", b"3"]
    status(api, vhost, lambda row: row["state"] == "running")


def test_refused_message_stays_and_later_ones_pass_it(managed, api, vhost, channel, webhook):
    webhook.answer = lambda body: 422 if body == b"bad" else 200
    put(api, vhost, webhook.url)
    channel.basic_publish("", "from", b"bad")
    blocked(api, vhost, "refuses a message with 422")
    channel.basic_publish("", "from", b"a good one")
    until(lambda: b"a good one" in webhook.bodies(), "the later message arrives")
    await_depth(api, vhost, 1)
    assert status(api, vhost, lambda row: row["pending"] == 1)["state"] == "blocked"
    advice = ctl(managed.server, "doctor", "--formatter", "json", code=None)
    assert "Check the server at the shovel's URL" in advice and "dest-unroutable" not in advice
    webhook.answer = lambda _: 200
    assert status(api, vhost, lambda row: row["messages_moved"] == 2 and row["state"] == "running")
    assert webhook.bodies().count(b"a good one") == 1


def test_shovel_without_retries_ends_and_keeps_the_message(api, vhost, channel, webhook):
    webhook.answer = lambda body: 500 if body == b"2" else 200
    for body in (b"1", b"2"):
        channel.basic_publish("", "from", body)
    put(api, vhost, webhook.url, reconnect_delay=0)
    assert "answers 500" in status(api, vhost, lambda row: row["state"] == "terminated")["reason"]
    assert until(lambda: channel.basic_get("from")[2], "the message is back") == b"2"
    assert webhook.bodies() == [b"1", b"2"]


def test_time_and_reply_are_bounded(api, vhost, channel, webhook):
    released = threading.Event()
    webhook.answer = lambda _: released.wait(DEADLINE_S) and 200
    webhook.is_endless = True
    channel.basic_publish("", "from", b"slow")
    put(api, vhost, webhook.url, dest_timeout=1, src_delete_after=1)
    blocked(api, vhost, "timed out")
    await_depth(api, vhost, 1)
    released.set()
    api.eventually(f"/parameters/shovel/{vhost}", lambda shovels: shovels == [])
    await_depth(api, vhost, 0)


def test_server_is_verified(api, vhost, channel, tmp_path):
    authority = Authority(tmp_path, "one")
    channel.basic_publish("", "from", b"secret")
    with closing(Webhook(authority.server())) as right, closing(Webhook(authority.sign("/CN=other", "subjectAltName=DNS:other"))) as misnamed:
        for url in (right.url, f"{misnamed.url}?cacertfile={authority.pem}"):
            put(api, vhost, url)
            shown = status(api, vhost, lambda row, url=url: "certificate" in row.get("reason", "") and url.startswith(row["dest_uri"]))
            assert "verify_none" not in shown["reason"]
        assert "always verified" in put(api, vhost, f"{right.url}?verify=verify_none").refusal[2]
        assert right.posts == misnamed.posts == []
        put(api, vhost, f"{right.url}/in?cacertfile={authority.pem}&a=1")
        await_depth(api, vhost, 0)
        assert [(post.path, post.body) for post in right.posts] == [("/in?a=1", b"secret")]


def test_options_that_could_lose_a_message_are_refused(api, vhost, webhook):
    for more in ({"ack_mode": "no-ack"}, {"ack_mode": "on-publish"}, {"dest_queue": "q"}, {"dest_timeout": 0}, {"dest_protocol": "local"}):
        assert next(iter(more)).replace("_", "-") in put(api, vhost, webhook.url, **more).refusal[2]


def test_only_an_administrator_sets_one(managed, api, vhost, name, webhook):
    assert api.put(f"/users/{vhost}", {"password": "secret", "tags": "policymaker,monitoring"}).status == 201
    api.put(f"/permissions/{vhost}/{vhost}", {"configure": ".*", "write": ".*", "read": ".*"})
    user, value = api.user(name), parameter(vhost, webhook.url)
    definitions = {"parameters": [{"component": "shovel", "vhost": name, "name": "s", "value": value}]}

    def assert_refused():
        for url in (webhook.url, [webhook.url], webhook.url.upper()):
            assert "only an administrator" in put(user, vhost, url, src_queue="other").refusal[2]
        assert user.post("/definitions", definitions).status == user.post(f"/definitions/{vhost}", definitions).status == 401
        for verb, args in (("set_parameter", ["shovel", "s", json.dumps(value)]), ("import_definitions", [])):
            options = {"vhost": name, "definitions": json.dumps(definitions)}
            assert user.post("/ctl", {"v": 1, "verb": verb, "args": args, "options": options}).status == 401

    assert_refused()
    assert api.get(f"/parameters/shovel/{vhost}").json == []
    assert put(user, vhost, f"amqp:///{vhost}", dest_queue="to").status == 201
    assert_refused()
    ctl(managed.server, "set_parameter", "-p", name, "shovel", "s", json.dumps(value))
    assert_refused()
    assert "only an administrator" in put(user, vhost, f"amqp:///{vhost}", dest_queue="to").refusal[2]
    assert api.get(f"/parameters/shovel/{vhost}/s").json["value"] == value

    secret = webhook.url.replace("//", "//user:SECRET@") + "/SECRET?key=SECRET"
    plan = api.put(f"/dry-run/parameters/shovel/{vhost}/other", {"value": parameter(vhost, secret)})
    assert f"to {webhook.url}" in json.dumps(plan.json)
    assert put(api, vhost, secret).status == 204
    shown = [user.get(path).json for path in ("/parameters", f"/parameters/shovel/{vhost}/s", f"/shovels/vhost/{vhost}/s")]
    assert all(webhook.url in json.dumps(item) for item in shown)
    assert "SECRET" not in json.dumps([plan.json, *shown]) + managed.server.log()
    api.delete(f"/users/{vhost}")
