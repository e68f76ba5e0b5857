"""Nodes without a list find their cluster in a real etcd or Consul."""

import socket
import subprocess
from contextlib import closing

import pytest
from harness.cluster import Cluster, ctl, name_of, wait_for_voters, wipe
from harness.registries import SECRET, Consul, Etcd
from harness.servers import free_port, serves
from test_nodes import until
from test_reset import fill, keeps
from wire import DEADLINE_S

TLS_HANDSHAKE = b"\x16"


@pytest.fixture(params=[Etcd, Consul])
def registry(request, tmp_path):
    server = request.param(tmp_path / "registry")
    yield server
    server.kill()


@pytest.fixture
def nodes(pytestconfig, tmp_path, registry):
    """Four nodes with the registry's settings. None is started."""
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path / "cluster", count=0, **{"cluster.queue_groups": 1})
    for node in [cluster.add(alone=True) for _ in range(4)]:
        node.settings |= registry.settings(name_of(node))
    yield cluster.nodes
    print(cluster.report(30))
    cluster.close()


def start(nodes):
    for node in [node.start(wait=False) for node in nodes]:
        node.wait_serving()


def waits(node, reason):
    """Waits until the node gives the reason in its log and to an operator."""
    until(lambda: reason in node.log() and reason in ctl(node, "cluster_status", code=None), reason, describe=node.log)
    assert not serves(node.port)


def test_nodes_that_start_at_once_form_one_cluster_that_restarts_without_the_registry(registry, nodes):
    three, names = nodes[:3], {name_of(node) for node in nodes[:3]}
    for node in three:
        node.start(wait=False)
    waits(three[0], "cannot use")
    registry.start()
    for node in three:
        node.wait_serving()
    wait_for_voters(three[0], 3)
    fill(three[0], "q")
    until(lambda: registry.registered() == names, "the members are registered")
    if isinstance(registry, Consul):
        service = registry.services()[0]
        assert (service["Address"], service["Port"], service["Tags"], service["Meta"]["rack"]) == ("127.0.0.1", 5672, ["mq", "amqp"], "7")

    registry.kill()
    for node in three:
        node.kill()
    start(three)
    assert all(keeps(node, "q") for node in three)
    until(lambda: "cannot register this node" in three[0].log(), "the member warns")

    # The registry returns without its data, and the members fill it again.
    registry.start()
    until(lambda: registry.founder() and registry.registered() == names, "the members are registered again")
    start(nodes[3:])
    wait_for_voters(three[0], 4)
    assert keeps(nodes[3], "q")
    until(lambda: len(registry.registered()) == 4, "the new member is registered")
    assert nodes[3].stop() == 0
    until(lambda: registry.registered() == names, "the stopped member is not registered")
    assert not any(SECRET in node.log() for node in nodes)
    if isinstance(registry, Etcd):
        (value,) = registry.values(registry.founder_key.replace("founder", f"nodes/{name_of(three[0])}"))
        assert value["ttl"] == 15

        def remaining_s():
            return int(registry.call("lease/timetolive", {"ID": str(value["lease_id"])})["TTL"])

        until(lambda: remaining_s() < 12, "the lease ages")
        until(lambda: remaining_s() > 12, "the same lease is renewed")


def test_founder_without_its_disk_waits_although_all_registrations_have_expired(registry, nodes):
    founder, second, third, new = nodes
    registry.start()
    start([founder])
    fill(founder, "q")
    start([second, third])
    wait_for_voters(founder, 3)
    for node in nodes[:3]:
        node.kill()
    wipe(founder)
    until(lambda: not registry.registered(), "the registrations expire")
    founder.start(wait=False)
    new.start(wait=False)
    waits(founder, "this node has a new disk")
    waits(new, f"delete the key {registry.founder_key}")

    start([second, third])
    waits(founder, "is a member already, with another disk")
    ctl(second, "await_online_nodes", "2")
    until(lambda: "Error" not in ctl(second, "forget_cluster_node", name_of(founder), code=None), "the founder is forgotten")
    wait_for_voters(second, 4)
    for node in (founder, new):
        node.wait_serving()
        assert keeps(node, "q")


def test_only_the_founder_brings_standalone_data_and_deleting_its_key_allows_a_new_cluster(registry, nodes):
    first, second, empty, _ = nodes
    registry.start()
    for node in (first, second):
        settings = node.settings
        node.settings = {key: value for key, value in settings.items() if not key.startswith("cluster")}
        fill(node.start(), name_of(node))
        assert node.stop() == 0
        node.settings = settings
    start([first])
    start([empty])
    assert keeps(empty, name_of(first))
    second.start(wait=False)
    waits(second, "never merged")

    for node in (first, second, empty):
        node.kill()
    registry.delete_founder()
    start([second])
    assert keeps(second, name_of(second))


@pytest.mark.parametrize("registry", [Etcd], indirect=True)
@pytest.mark.parametrize("login", ["certificate", "password", "no users"])
def test_etcd_that_asks_for_a_client_certificate(registry, nodes, login):
    registry.start()
    if login == "no users":
        assert registry.call("auth/disable", {})
    registry.restart({"client-cert-auth": "true", "trusted-ca-file": registry.authority.pem, "enable-grpc-gateway": "false"})
    certificate, key = registry.authority.sign("/CN=root" if login == "certificate" else "/CN=other", "extendedKeyUsage=clientAuth")
    first, second, stranger, _ = nodes
    stranger.start(wait=False)
    for node in (first, second):
        node.settings |= {"cluster_formation.etcd.ssl_options.certfile": certificate, "cluster_formation.etcd.ssl_options.keyfile": key}
        if login == "certificate":
            del node.settings[registry.secret_key]
    start([first, second])
    until(lambda: name_of(second) in ctl(first, "cluster_status"), "the nodes are one cluster")
    waits(stranger, "ertificate")
    assert "cannot register" not in first.log() + second.log()


@pytest.mark.parametrize("registry", [Etcd], indirect=True)
def test_registration_is_renewed_through_the_proxy_of_etcd(registry, nodes, tmp_path):
    registry.start()
    assert registry.call("auth/disable", {})
    registry.headers, front, node = {}, f"127.0.0.1:{free_port()}", nodes[0]
    node.settings = {key: value for key, value in node.settings.items() if ".etcd." not in key or key.endswith(("cluster_name", "node_ttl"))}
    node.settings["cluster_formation.etcd.endpoints.1"] = front
    command = ["etcd", "grpc-proxy", "start", f"--endpoints=https://127.0.0.1:{registry.port}", f"--cacert={registry.authority.pem}", f"--listen-addr={front}"]
    with subprocess.Popen(command, cwd=tmp_path) as proxy:
        try:
            node.start()
            until(registry.registered, "the node is registered")
            (lease,), left_s = registry.call("lease/leases", {})["leases"], []

            def is_renewed():
                left_s.append(int(registry.call("lease/timetolive", lease)["TTL"]))
                return left_s[-1] > min(left_s)

            until(is_renewed, "the lease is renewed")
        finally:
            proxy.kill()


@pytest.mark.parametrize("registry", [Consul], indirect=True)
def test_consul_follows_rabbitmqs_variables_interface_and_metadata(registry, nodes, monkeypatch):
    registry.start()
    # The nodes' settings are overrides, which a variable does not replace.
    monkeypatch.setenv("CONSUL_ACL_TOKEN", "wrong")
    monkeypatch.setenv("CONSUL_SVC_TAGS", "a, b")
    keys = {"svc_addr_auto": "false", "svc_addr": "elsewhere", "svc_addr_nic": "lo", "svc_meta.cluster": "own"}
    for node in nodes:
        node.settings |= {f"cluster_formation.consul.{key}": value for key, value in keys.items()}
        for key in ("svc_tags.1", "cluster_name"):
            del node.settings[f"cluster_formation.consul.{key}"]
    first, second, third, _ = nodes
    start([first, second, third])
    wait_for_voters(first, 3)
    until(lambda: len(registry.services()) == 3, "the members are registered")
    assert all((service["Address"], service["Tags"]) == ("127.0.0.1", ["a", "b"]) for service in registry.services())

    # Without the founder, only the registrations lead to the cluster.
    founder = registry.request("GET", "/v1/kv/rabbitmq/default/rabbitmq/founder?raw")["node"]
    next(node for node in nodes if founder.startswith(f"{name_of(node)}:")).kill()
    start(nodes[3:])


def test_node_with_a_wrong_secret_founds_nothing(registry, nodes):
    registry.start()
    nodes[0].settings[registry.secret_key] = "wrong"
    nodes[0].start(wait=False)
    waits(nodes[0], "status 40" if isinstance(registry, Consul) else "invalid user ID or password")
    assert registry.founder() is None


@pytest.mark.parametrize("setting", [{"scheme": "https"}, {"ssl_options.versions.1": "tlsv1.3"}, {"ssl_options.crl_check": "false"}])
def test_etcd_gets_no_password_without_tls_if_a_setting_asks_for_tls(pytestconfig, tmp_path, setting):
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path, count=0)) as cluster, socket.create_server(("127.0.0.1", 0)) as etcd:
        keys = setting | {"endpoints.1": f"127.0.0.1:{etcd.getsockname()[1]}", "username": "root", "password": SECRET}
        node = cluster.add(alone=True)
        node.settings |= {f"cluster_formation.etcd.{key}": value for key, value in keys.items()}
        node.settings["cluster_formation.peer_discovery_backend"] = "etcd"
        node.start(wait=False)
        etcd.settimeout(DEADLINE_S)
        with etcd.accept()[0] as connection:
            assert connection.recv(1) == TLS_HANDSHAKE
