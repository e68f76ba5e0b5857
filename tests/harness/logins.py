"""What the tests of external logins share: a broker with backends, and servers on loopback."""

import base64
import hmac
import json
import shlex
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl

import pytest
from wire import Broker, Refused, Wire

from harness.authority import Authority
from harness.management import DEADLINE_S, Answer, Api, Managed, start
from harness.servers import RABBITMQ_HOME, Leveret, free_port

# Signs the tokens of `token`.
KEY = b"0123456789abcdef0123456789abcdef"
PLUGINS = (
    "rabbitmq_management",
    "rabbitmq_auth_mechanism_ssl",
    *(f"rabbitmq_auth_backend_{name}" for name in ("cache", "http", "ldap", "oauth2")),
)


def encoded(value: object) -> str:
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def token(*scopes: str, alg: str = "HS256", **claims: object) -> str:
    claims = {"sub": "tom", "aud": "mq", "exp": int(time.time()) + 3600, "scope": [f"mq.{s}" for s in scopes], **claims}
    signed = f"{encoded({'alg': alg, 'kid': 'k'})}.{encoded(claims)}"
    return f"{signed}.{encoded(hmac.digest(KEY, signed.encode(), 'sha256')) if alg == 'HS256' else ''}"


class Node:
    """A running broker. Its chain must admit the stored user `guest`."""

    def __init__(self, managed: Managed) -> None:
        self.server: Any = managed.server
        self.api, self.metrics = managed.api, managed.metrics
        self.is_leveret = isinstance(self.server, Leveret)

    def ctl(self, *words: str) -> None:
        subprocess.run([*shlex.split(self.server.ctl()), *words], check=True)

    def address(self, user: str, secret: str, vhost: str = "/") -> Broker:
        return Broker("127.0.0.1", self.server.port, user, secret, vhost)

    def open(self, user: str, secret: str, vhost: str = "/") -> Wire:
        return Wire.opened(self.address(user, secret, vhost))

    def open_with_certificate(self, authority: Authority, subject: str, vhost: str = "/") -> Wire:
        """Logs in with SASL EXTERNAL. The node needs `certificate_settings`."""
        context = authority.trust(authority.sign(subject))
        port = int(self.server.settings["listeners.ssl.test"].split(":")[1])

        class Secured(Wire):
            @classmethod
            def dialled(cls, address: Broker) -> Wire:
                return cls(context.wrap_socket(Wire.dialled(address).sock, server_hostname="127.0.0.1"))

        return Secured.opened(self.address("", "", vhost)._replace(port=port), mechanism="EXTERNAL", response="")

    def login(self, user: str, secret: str, vhost: str = "/") -> int:
        """200 if the connection opens, and otherwise the reply code."""
        return code(lambda: self.open(user, secret, vhost).close())

    def bearer(self, token: str, method: str, path: str, body: object = None) -> Answer:
        return Api(self.api.port, None).send(method, "/api" + path, body, Authorization=f"Bearer {token}")

    def backend(self, name: str) -> dict[str, Any]:
        return next(row for row in self.api.get("/auth/backends").json if row["name"] == name)


def code(action: Callable[[], object]) -> int:
    """200 if `action` passes, and otherwise the code with which the broker closes the channel or the connection."""
    try:
        action()
    except Refused as refusal:
        return refusal.code
    return 200


def certificate_settings(authority: Authority) -> dict[str, Any]:
    certificate, key = authority.server()
    return {
        "listeners.ssl.test": f"127.0.0.1:{free_port()}",
        "ssl_options.cacertfile": authority.pem,
        "ssl_options.certfile": certificate,
        "ssl_options.keyfile": key,
        "ssl_options.verify": "verify_peer",
        "auth_mechanisms.1": "EXTERNAL",
        "auth_mechanisms.2": "PLAIN",
    }


def service_settings(url: str) -> dict[str, Any]:
    """The paths of the HTTP backend."""
    return {f"auth_http.{name}_path": f"{url}/{name}" for name in ("user", "vhost", "resource", "topic")}


def adapt_to_rabbitmq(server: Any) -> None:
    """Rewrites the settings that RabbitMQ 4.2 takes in another form."""
    if not any(RABBITMQ_HOME.parent.glob("**/plugins/rabbit-4.*")):
        pytest.skip("the login tests are compared with RabbitMQ 4; see tests/README.md")
    settings, queries = server.settings, []
    if "auth_backends.1.authz" in settings:
        settings["auth_backends.1.authn"] = settings.pop("auth_backends.1")
    for key in list(settings):
        name = key.rpartition(".")[2]
        if key.startswith("auth_ldap.queries."):
            queries.append(f"{{{'tag_queries' if name == 'tags' else name + '_query'}, {settings.pop(key)}}}")
        elif key.startswith("auth_oauth2.signing_keys.") and settings[key].suffix == ".json":
            keys = f'#{{<<"{name}">> => {{json, <<{json.dumps(settings.pop(key).read_text())}>>}}}}'
            server.advanced.append(f"{{rabbitmq_auth_backend_oauth2, [{{key_config, [{{signing_keys, {keys}}}]}}]}}")
    server.advanced.append(f"{{rabbitmq_auth_backend_ldap, [{','.join(queries)}]}}")


@contextmanager
def broker(launch: Any, settings: dict[str, Any]) -> Iterator[Node]:
    """A broker that tries its stored users first, and logs everything."""

    def adapted(name: str, **given: Any) -> Any:
        server = launch(name, **given)
        if server.name == "rabbitmq":
            adapt_to_rabbitmq(server)
        return server

    settings = {"auth_backends.1": "internal", "log.console.level": "debug", **settings}
    node = Node(start(adapted, "logins", PLUGINS, **settings))
    with node.server:
        yield node


@contextmanager
def running(server: Any) -> Iterator[Any]:
    """Runs a server of the module `socketserver`."""
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    with server:
        try:
            yield server
        finally:
            server.shutdown()


@contextmanager
def web_service(answer: Callable[[Any], tuple[int, str] | None]) -> Iterator[str]:
    """Serves HTTP/1.1, and yields its URL.

    `answer` gets the connection's handler, with the request's `route` and `parameters`. It returns a status with the
    body or the target of a redirect, or None to close the connection.
    """

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_GET(self) -> None:
            self.route, _, query = self.path.partition("?")
            form = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            self.parameters = dict(parse_qsl(form or query))
            if (reply := answer(self)) is None:
                self.close_connection = True
                return
            status, text = reply
            self.send_response(status)
            if 300 <= status < 400:
                self.send_header("Location", text)
            self.send_header("Content-Length", str(len(text.encode())))
            self.end_headers()
            self.wfile.write(text.encode())

        def do_POST(self) -> None:
            self.do_GET()

        def log_message(self, *_: Any) -> None:
            pass

    with running(ThreadingHTTPServer(("127.0.0.1", 0), Handler)) as server:
        yield f"http://127.0.0.1:{server.server_port}"


@contextmanager
def serving(command: Sequence[object], port: int, log: Any = None) -> Iterator[None]:
    """Runs a program, and enters once it listens on `port`."""
    with subprocess.Popen(list(map(str, command)), stderr=log) as process:
        try:
            deadline = time.monotonic() + DEADLINE_S
            while not listens(port):
                assert process.poll() is None and time.monotonic() < deadline, f"{command[0]} does not listen"
                time.sleep(0.05)
            yield
        finally:
            process.kill()


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
