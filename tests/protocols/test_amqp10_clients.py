"""AMQP 1.0 with RabbitMQ's Python client and with rhea, in the default configuration, and with tokens."""

import base64
import hmac
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
import rabbitmq_amqp_python_client as rabbitmq
from harness.amqp10 import DEADLINE_S, Client
from harness.paths import ROOT
from harness.programs import node_modules
from proton import Endpoint, ProtonException
from proton.utils import ConnectionClosed, LinkDetached
from rabbitmq_amqp_python_client.qpid.proton import ConnectionException
from rabbitmq_amqp_python_client.qpid.proton.utils import SendException

KEY = b"0123456789abcdef0123456789abcdef"


def run_example(language, command, node, **environment):
    """Runs the manual's example in a language, and returns its output."""
    (code,) = re.findall(rf"```{language}\n(.*?)```", (ROOT / "docs/clients/amqp10.md").read_text(), re.DOTALL)
    code = code.replace("5672", str(node.port)).replace("localhost", node.host)
    return subprocess.check_output([*command, code], text=True, timeout=DEADLINE_S, env={**os.environ, **environment})


def test_examples_of_the_manual_with_a_kill_between_them(node):
    assert run_example("python", [sys.executable, "-c"], node) == "ACCEPTED\n"
    node.kill()
    assert run_example("js", ["node", "-e"], node.start(), NODE_PATH=node_modules("rhea")) == "order 17: two books\naccepted\n"
    with Client(node) as client:
        assert client.ready("/queues/orders") == 0
        assert client.receiver("/queues/invoices").receive().body == {"order": 17}


class First(rabbitmq.AMQPMessagingHandler):
    """Ends the consumer's loop with the subject of its first message."""

    def on_amqp_message(self, event):
        raise LookupError(event.message.subject)


def test_rabbitmq_client_uses_the_features_of_version_4_2(shared, name):
    with rabbitmq.Environment(uri=f"amqp://guest:guest@{shared.host}:{shared.port}/") as environment:
        def connect():
            connection = environment.connection()
            connection.dial()
            return connection

        connection = connect()
        management = connection.management()
        management.declare_queue(rabbitmq.StreamSpecification(name))
        management.declare_exchange(rabbitmq.ExchangeSpecification(name))
        binding = management.bind(rabbitmq.ExchangeToQueueBindingSpecification(name, name, "a key"))
        publisher = connection.publisher(rabbitmq.AddressHelper.exchange_address(name, "a key"))
        for subject in "abc":
            assert publisher.publish(rabbitmq.Message(body=b"x", subject=subject)).remote_state == rabbitmq.OutcomeState.ACCEPTED
        management.unbind(binding)
        with pytest.raises(SendException) as unrouted:
            publisher.publish(rabbitmq.Message(body=b"x"))
        assert unrouted.value.state == rabbitmq.OutcomeState.RELEASED
        assert management.queue_info(name).message_count == 3
        for wanted, given in ("b", {"sql": "p.subject > 'a'"}), ("c", {"message_properties": rabbitmq.MessageProperties(subject="c")}):
            options = rabbitmq.StreamConsumerOptions(rabbitmq.OffsetSpecification.first, rabbitmq.StreamFilterOptions(**given))
            with pytest.raises(LookupError, match=f"^{wanted}$"):
                connect().consumer(f"/queues/{name}", First(), options).run()
        replies = connect().consumer(None, First(), rabbitmq.ConsumerOptions(rabbitmq.ConsumerSettleStrategy.DirectReplyTo))
        assert replies.address.startswith("/queues/amq.rabbitmq.reply-to.")
        connection.publisher(replies.address).publish(rabbitmq.Message(body=b"x", subject="reply"))
        with pytest.raises(LookupError, match=r"^reply$"):
            replies.run()


def test_rabbitmq_client_gives_up_on_a_missing_virtual_host(shared):
    with pytest.raises(ConnectionException):
        rabbitmq.Environment(uri=shared.url("missing")).connection().dial()


def encoded(value):
    return base64.urlsafe_b64encode(value if isinstance(value, bytes) else json.dumps(value).encode()).rstrip(b"=")


def token(*permissions):
    claims = {"sub": "tom", "aud": "mq", "exp": int(time.time()) + 3600, "scope": [f"mq.{it}:*/*" for it in permissions]}
    signed = encoded({"alg": "HS256", "kid": "k"}) + b"." + encoded(claims)
    return signed + b"." + encoded(hmac.digest(KEY, signed, "sha256"))


def test_renewed_token_replaces_the_permissions(launch, tmp_path):
    key = tmp_path / "key.json"
    key.write_text(json.dumps({"kty": "oct", "k": encoded(KEY).decode()}))
    settings = {"auth_backends.1": "internal", "auth_backends.2": "oauth2", "auth_oauth2.resource_server_id": "mq",
                "auth_oauth2.signing_keys.k": key}
    with launch("tokens", **settings).start() as node, Client(node, "tom", token("configure", "read").decode()) as client:
        queue = client.queue()
        receiver = client.receiver(queue)
        with pytest.raises(LinkDetached, match="unauthorized-access"):
            client.fill(queue, 1)
        assert client.request("PUT", "/auth/tokens", token("read", "write"))[0] == 204
        client.fill(queue, 2)
        assert receiver.receive().body == 2
        session = receiver.link.session
        assert client.request("PUT", "/auth/tokens", token("write"))[0] == 204
        client.wait(lambda: session.state & Endpoint.REMOTE_CLOSED)
        assert session.remote_condition.name == "amqp:unauthorized-access"
        with Client(node, "tom", token("read").decode()) as other, pytest.raises(ConnectionClosed, match="unauthorized-access"):
            other.request("PUT", "/auth/tokens", token("read")[:-4])


@pytest.mark.parametrize(
    "key",
    [
        f'{{map, #{{<<"kty">> => <<"oct">>, <<"alg">> => <<"HS256">>, <<"k">> => <<"{encoded(KEY).decode()}">>}}}}',
        f'{{map, #{{<<"kty">> => <<"MAC">>, <<"alg">> => <<"HMACSHA256">>, <<"value">> => <<"{KEY.decode()}">>}}}}',
        f'{{json, <<{json.dumps(json.dumps({"kty": "oct", "k": encoded(KEY).decode()}))}>>}}',
    ],
    ids=["map", "uaa", "json"],
)
def test_signing_key_inside_advanced_config(launch, tmp_path, key):
    keys = f'{{key_config, [{{signing_keys, #{{<<"k">> => {key}}}}}]}}'
    (tmp_path / "advanced.config").write_text(f'[{{rabbitmq_auth_backend_oauth2, [{{resource_server_id, <<"mq">>}}, {keys}]}}].')
    (config := tmp_path / "rabbitmq.conf").write_text("auth_backends.1 = oauth2\n")
    node = launch("inline-key")
    command = node.command
    node.command = lambda: [*command(), "--config", str(config)]
    with node.start(), Client(node, "tom", token("configure").decode()) as client:
        client.queue()
        with pytest.raises(ProtonException, match="unauthorized-access"):
            Client(node, "tom", token("configure").decode()[:-4] + "AAAA")
    shown = subprocess.check_output([node.binary, "config", "check", "--verbose", "--config", config], text=True) + node.log()
    assert "signing_keys.k.secret = ********" in shown
    assert KEY.decode() not in shown
    assert encoded(KEY).decode() not in shown


def test_public_key_in_pem_form_inside_advanced_config(launch, tmp_path):
    def openssl(*words, given=b""):
        return subprocess.run(["openssl", *map(str, words)], input=given, capture_output=True, check=True).stdout

    openssl("genrsa", "-out", private := tmp_path / "key.pem", 2048)
    public = openssl("pkey", "-pubout", "-in", private).decode()
    keys = f'{{key_config, [{{signing_keys, #{{<<"k">> => {{pem, <<"{public}">>}}}}}}]}}'
    (tmp_path / "advanced.config").write_text(f'[{{rabbitmq_auth_backend_oauth2, [{{resource_server_id, <<"mq">>}}, {keys}]}}].')
    (config := tmp_path / "rabbitmq.conf").write_text("auth_backends.1 = oauth2\n")
    signed = encoded(b'{"alg": "RS256", "kid": "k"}') + b"." + token("configure").split(b".")[1]
    signature = encoded(openssl("dgst", "-sha256", "-sign", private, given=signed))
    node = launch("pem-key")
    command = node.command
    node.command = lambda: [*command(), "--config", str(config)]
    with node.start(), Client(node, "tom", (signed + b"." + signature).decode()) as client:
        client.queue()
        with pytest.raises(ProtonException, match="unauthorized-access"):
            Client(node, "tom", token("configure").decode())


def test_benchmark_delivers_every_message_in_order(shared):
    command = [Path(shared.binary).with_name("leveret-bench"), "amqp10", "--uri", shared.url(), "--messages=5000", "--queues=2"]
    assert "CLEAN: 10000 accepted" in subprocess.check_output(command, text=True)
