"""A TLS listener chooses its certificate by the name that a client asks for."""

import socket
import ssl

import pytest
from harness.certificates import replace
from harness.cluster import ctl
from harness.servers import free_port
from wire import DEADLINE_S, PROTOCOL_HEADER

pytestmark = pytest.mark.leveret_only


def issue(authority, label, *names):
    return authority.sign(f"/CN={label}", "subjectAltName=" + ",".join(f"DNS:{name}" for name in names))


def keys(prefix, files):
    return {f"{prefix}.certfile": files[0], f"{prefix}.keyfile": files[1]}


def dial(context, port, name):
    return context.wrap_socket(socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S), server_hostname=name)


def shown(authority, port, name, version=ssl.TLSVersion.TLSv1_3):
    """The common name of the certificate that a client gets for `name`."""
    context = authority.trust()
    context.check_hostname, context.maximum_version = False, version
    with dial(context, port, name) as client:
        return client.getpeercert()["subject"][0][0][1]


def test_exact_name_then_wildcard_then_default(reloadable, authority):
    amqp, mqtt, https, own = (free_port() for _ in range(4))
    exact = issue(authority, "exact", "a.example.test", "b.other.test")
    reloadable.reload(
        {
            "listeners.ssl.1": f"127.0.0.1:{amqp}",
            "mqtt.listeners.ssl.1": f"127.0.0.1:{mqtt}",
            "management.ssl.port": https,
            "prometheus.ssl.port": own,
            **keys("prometheus.ssl", issue(authority, "own", "metrics.test")),
            **keys("ssl_options", issue(authority, "default", "main.example.test")),
            **keys("ssl_options.sni.1", issue(authority, "wildcard", "*.example.test")),
            **keys("ssl_options.sni.2", exact),
        }
    )
    expected = {
        "a.example.test": "exact",
        "B.Other.TEST": "exact",
        "c.example.test": "wildcard",
        "main.example.test": "default",
        "example.test": "default",
        "deep.c.example.test": "default",
        None: "default",
    }
    for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
        assert {name: shown(authority, amqp, name, version) for name in expected} == expected
    assert [shown(authority, port, "a.example.test") for port in (mqtt, https, own)] == ["exact", "exact", "own"]

    for path, renewed in zip(exact, issue(authority, "renewed", "d.example.test"), strict=True):
        replace(path, renewed.read_text())
    ctl(reloadable, "reload_config")
    assert [shown(authority, amqp, name) for name in ("d.example.test", "a.example.test")] == ["renewed", "wildcard"]
    assert exact[0].name in ctl(reloadable, "check_certificate_expiration", "--within", "1", "--unit", "years", code=None)


def test_no_name_avoids_the_check_of_clients(reloadable, authority):
    port = free_port()
    reloadable.reload(
        {
            "listeners.ssl.1": f"127.0.0.1:{port}",
            "ssl_options.cacertfile": authority.pem,
            "ssl_options.verify": "verify_peer",
            "ssl_options.fail_if_no_peer_cert": "true",
            **keys("ssl_options", authority.server()),
            **keys("ssl_options.sni.a", issue(authority, "a", "a.example.test")),
        }
    )
    with dial(authority.trust(authority.sign("/CN=client")), port, "a.example.test") as client:
        client.sendall(PROTOCOL_HEADER)
        assert client.recv(1) == b"\x01"
    with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"), dial(authority.trust(), port, "a.example.test") as client:
        client.recv(1)


def test_unusable_certificate_is_refused(reloadable, authority):
    tls = {"listeners.ssl.1": f"127.0.0.1:{free_port()}", **keys("ssl_options", authority.server())}
    nameless, named = authority.server(), issue(authority, "a", "a.example.test")
    assert "has no DNS name" in reloadable.refusal({**tls, **keys("ssl_options.sni.a", nameless)})
    assert "key of another" in reloadable.refusal({**tls, **keys("ssl_options.sni.a", (named[0], nameless[1]))})
    assert "needs `ssl_options.sni.a.certfile`" in reloadable.refusal({**tls, "ssl_options.sni.a.keyfile": named[1]})
