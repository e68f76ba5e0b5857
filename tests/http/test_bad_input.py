"""Refusing bad input takes no more memory than accepting good input of that size."""

import json
import socket
from pathlib import Path

import pytest
from harness.management import DEADLINE_S, start

pytestmark = pytest.mark.leveret_only

SIZE = 2_000_000
# The allocator takes memory from the system in large steps.
SLACK = 8 << 20


def text(letter):
    return json.dumps(letter * (SIZE // len(json.dumps(letter, ensure_ascii=False)[1:-1])), ensure_ascii=False)


def many(element):
    return "[" + ",".join([element] * (SIZE // (len(element) + 1))) + "]"


def ctl(verb, *args, **options):
    return json.dumps({"v": 1, "verb": verb, "args": args, "options": options}, ensure_ascii=False)


def parameter():
    return '{"global_parameters": [{"name": "large", "value": ' + text("a") + "}]}"


def bad_requests():
    # Rust's and Erlang's notations have several characters for this one.
    escaped, objects = text("\x7f"), many('{"":0}')
    return {
        "objects in definitions": ("POST", "/definitions", '{"queues": ' + objects + "}"),
        "numbers in definitions": ("POST", "/definitions", '{"users": ' + many("0") + ', "queues": 0}'),
        "quoted policy value": ("PUT", "/policies/%2F/p", '{"pattern": "", "definition": {"max-length": ' + escaped + "}}"),
        "long argument": ("POST", "/bindings/%2F/e/amq.headers/q/q", '{"arguments": {"a": ' + text("a") + "}}"),
        "quoted field of an import": ("POST", "/queues/%2F/q/messages/import", '{"dry_run": ' + escaped + "}"),
        "tags in one text": ("PUT", "/vhosts/v", json.dumps({"tags": "a," * (len(objects) // 2), "default_queue_type": "none"})),
        "objects in an imported line": ("POST", "/queues/%2F/q/messages/import", json.dumps({"lines": "[" + '{"":0},' * 100_000 + "0]"})),
        "quoted version": ("socket", "", '{"v": ' + escaped + "}"),
        "arguments of a command": ("socket", "", '{"v": 1, "verb": "none", "args": ' + many('"a"') + "}"),
        "objects in an argument": ("socket", "", ctl("set_policy", "p", "", objects)),
    }


def growth(launch, method, path, body):
    """Whether a new node accepts a request, and by how many bytes its peak memory grows."""

    def peak():
        status = Path(f"/proc/{node.server.pid()}/status").read_text()
        return int(status.split("VmHWM:")[1].split()[0]) << 10

    with (node := start(launch)).server:
        node.api.put("/queues/%2F/q")
        before = peak()
        if method == "socket":
            with socket.socket(socket.AF_UNIX) as control:
                control.settimeout(DEADLINE_S)
                control.connect(str(node.server.data_dir / "ctl.sock"))
                control.sendall(body.encode() + b"\n")
                is_accepted = b'"ok"' in control.makefile("rb").readline()
        else:
            is_accepted = node.api.send(method, "/api" + path, body.encode()).status < 300
        return is_accepted, peak() - before


@pytest.fixture(scope="module")
def good(launch):
    is_accepted, grown = growth(launch, "POST", "/definitions", parameter())
    assert is_accepted
    return grown


@pytest.mark.parametrize("case", bad_requests())
def test_refusal_takes_no_more_memory_than_good_input(launch, good, case):
    is_accepted, grown = growth(launch, *bad_requests()[case])
    assert not is_accepted
    assert grown <= good + SLACK


@pytest.mark.parametrize(("path", "more"), [("/api/definitions", ""), ("/api/definitions", "Expect: 100-continue\r\n"), ("/api/login", "")])
def test_oversized_content_length_is_refused_before_the_body(api, path, more):
    with socket.create_connection(("127.0.0.1", api.port), DEADLINE_S) as client:
        login = "Authorization: Basic Z3Vlc3Q6Z3Vlc3Q="
        client.sendall(f"POST {path} HTTP/1.1\r\nHost: localhost\r\n{login}\r\n{more}Content-Length: 20000001\r\n\r\n".encode())
        assert client.makefile("rb").readline().startswith(b"HTTP/1.1 400")
