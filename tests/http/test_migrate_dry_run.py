"""`leveret migrate --dry-run` finds, at both ends, what would stop the real run."""

import subprocess

import pytest
from harness.authority import Authority
from harness.bridge import until
from harness.cluster import ctl
from harness.doctor import connect
from harness.management import DEADLINE_S, start
from harness.servers import free_port, serves

pytestmark = pytest.mark.leveret_only

ALL = (".*", ".*", ".*")


@pytest.fixture(scope="module")
def brokers(launch):
    old, new = start(launch, "old"), start(launch, "new")
    with old.server, new.server:
        for side in (old, new):
            ctl(side.server, "add_vhost", "shop")
            ctl(side.server, "set_permissions", "-p", "shop", "guest", *ALL)
        assert old.api.put("/vhosts/fresh").status == 201
        for vhost in ("shop", "fresh"):
            channel = connect(old.server, vhost=vhost)
            channel.declare("orders", durable=True)
            channel.put("orders", b"x")
        yield old, new


@pytest.fixture(params=[[], ["--live"]], ids=["plain", "live"])
def rehearse(request, brokers, tmp_path):
    old, new = brokers

    def rehearse(*words, code=1, source="guest:guest", user="guest:guest", port=new.api.port, host="127.0.0.1", state=tmp_path / "state"):
        addresses = ["--from", f"amqp+http://{source}@127.0.0.1:{old.api.port}", "--to", f"amqp+http://{user}@{host}:{port}"]
        command = [old.server.binary, "migrate", "--dry-run", *request.param, *addresses, "--state", state, *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert done.returncode == code, done
        return done.stdout + done.stderr

    return rehearse


@pytest.fixture
def add_user(brokers, name):
    def add_user(side, password="secret", tags="administrator"):
        assert side.api.put(f"/users/{name}", {"password": password, "tags": tags}).status < 300
        return f"{name}:{password}"

    yield add_user
    for side in brokers:
        side.api.delete(f"/users/{name}")


def test_dry_run_that_asks_for_a_setting_does_not_say_ready(rehearse, launch):
    assert "are ready" in rehearse(code=0)
    with (other := start(launch, "other", **{"leveret.compatibility": "rabbitmq-4"})).server:
        output = rehearse(port=other.api.port, code=0)
    assert "Set `leveret.compatibility = " in output and "ready" not in output


def permit(side, user, vhosts, configure=".*", write=".*", read=".*"):
    for vhost in vhosts:
        assert side.api.put(f"/permissions/{vhost}/{user}", {"configure": configure, "write": write, "read": read}).status < 300


def test_possible_migration_passes_and_nothing_changes(brokers, rehearse, tmp_path):
    before = [side.api.get("/definitions").json for side in brokers]
    for words in ([], ["--vhost", "shop"], ["--vhost", "fresh"]):
        assert "Both brokers are ready" in rehearse(*words, code=0)
    assert [side.api.get("/definitions").json for side in brokers] == before
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("has_tls_for_amqp", [False, True])
def test_https_address_never_uses_a_plain_listener(launch, brokers, tmp_path, has_tls_for_amqp):
    authority, port = Authority(tmp_path, "one"), free_port()
    certificate, key = map(str, authority.server())
    settings = {"management.ssl.port": port, "management.ssl.ip": "127.0.0.1", "management.ssl.certfile": certificate, "management.ssl.keyfile": key}
    if has_tls_for_amqp:
        settings |= {"listeners.ssl.1": f"127.0.0.1:{free_port()}", "ssl_options.certfile": certificate, "ssl_options.keyfile": key}
    new = start(launch, f"https-{has_tls_for_amqp}", **settings)
    source = f"amqp+http://guest:guest@127.0.0.1:{brokers[0].api.port}"
    destination = f"amqp+https://guest:guest@127.0.0.1:{port}?cacertfile={authority.pem}"
    command = [new.server.binary, "migrate", "--dry-run", "--from", source, "--to", destination, "--state", tmp_path / "state"]
    with new.server:
        done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    is_refused = "has no TLS listener for the protocol amqp" in done.stdout + done.stderr
    assert (done.returncode, is_refused) == ((0, False) if has_tls_for_amqp else (1, True)), done


def test_unusable_addresses_and_state_file(brokers, rehearse, tmp_path):
    assert "status 401" in rehearse(user="guest:mistyped")
    assert "destination: " in rehearse(port=free_port())
    assert "lead to the same broker" in rehearse(host="localhost", port=brokers[0].api.port)
    assert "--state: cannot write" in rehearse(state=tmp_path / "missing/state")


def test_closed_amqp_port_at_either_end(brokers, rehearse):
    for side, role in zip(brokers, ("source", "destination"), strict=True):
        ctl(side.server, "suspend_listeners")
        try:
            until(lambda side=side: not serves(side.server.port))
            assert f"  {role}: " in rehearse("--vhost", "fresh")
        finally:
            ctl(side.server, "resume_listeners")
            side.server.wait_serving()


def test_rights_of_the_destinations_user(brokers, rehearse, add_user, name):
    old, new = brokers
    assert "needs the tag administrator" in rehearse(user=add_user(new, tags="monitoring"))
    user = add_user(new)
    assert "has no permissions in virtual host shop" in rehearse(user=user)
    permit(new, name, ["%2F", "shop"], write="^other$")
    assert "lacks the write permission for amq.default" in rehearse(user=user)
    permit(new, name, ["%2F", "shop"])
    rehearse(user=user, code=0)
    add_user(old, password="another")
    assert "the password that it has at the source" in rehearse(user=user)
    add_user(old, tags="management")
    assert "would take the tag administrator" in rehearse(user=user)


def test_rights_of_the_sources_user(brokers, rehearse, add_user, name):
    old, _ = brokers
    user = add_user(old)
    assert "source: virtual host shop: " in rehearse(source=user)
    permit(old, name, ["%2F", "shop", "fresh"], read="^other$")
    assert "lacks the read permission for orders" in rehearse(source=user)


def test_destination_without_room(brokers, rehearse):
    _, new = brokers
    ctl(new.server, "set_vhost_limits", "-p", "shop", '{"max-queues":0}')
    ctl(new.server, "set_disk_free_limit", "1000000GB")
    try:
        new.api.eventually("/nodes", lambda nodes: nodes[0]["disk_free_alarm"])
        said = rehearse()
    finally:
        ctl(new.server, "clear_vhost_limits", "-p", "shop")
        ctl(new.server, "set_disk_free_limit", "50MB")
        new.api.eventually("/nodes", lambda nodes: not nodes[0]["disk_free_alarm"])
    for problem in ("would refuse queue 'orders' in vhost 'shop'", "memory or disk alarm", "its disk has room for 0"):
        assert problem in said
