"""Real servers of etcd and Consul on loopback, with TLS and access control, for peer discovery."""

import base64
import json
import shutil
import subprocess
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from .authority import Authority
from .federation import until
from .management import DEADLINE_S
from .servers import free_port
from .switches import missing_tool

SECRET = "secret-of-the-registry"


class Registry:
    """One server. Each start gives it an empty store."""

    program = ""

    def __init__(self, folder: Path) -> None:
        if not shutil.which(self.program):
            missing_tool(f"{self.program} is not installed")
        self.folder, self.port = folder, free_port()
        self.authority = Authority(folder, self.program)
        self.certificate, self.key = self.authority.server()
        self.headers: dict[str, str] = {}
        self.process: subprocess.Popen[bytes] | None = None

    def run(self, *arguments: str) -> None:
        with (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen([self.program, *arguments], stdout=log, stderr=log)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def request(self, method: str, path: str, body: Any = None) -> Any:
        """The JSON of the response, or None after any failure."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"https://127.0.0.1:{self.port}{path}", data, self.headers, method=method)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.authority.trust()))
        try:
            with opener.open(request, timeout=DEADLINE_S) as response:
                return json.load(response)
        except (urllib.error.URLError, ConnectionError):
            return None

    def with_prefix(self, settings: dict[str, Any]) -> dict[str, Any]:
        own = settings | {"cluster_name": "mq", "ssl_options.cacertfile": self.authority.pem}
        return {"cluster_formation.peer_discovery_backend": self.program} | {f"cluster_formation.{self.program}.{key}": value for key, value in own.items()}


class Etcd(Registry):
    program = "etcd"
    secret_key = "cluster_formation.etcd.password"
    founder_key = "/rabbitmq/discovery/rabbitmq/clusters/mq/founder"

    def start(self) -> None:
        shutil.rmtree(self.folder / "data", ignore_errors=True)
        self.restart({})
        self.headers, login = {}, {"name": "root", "password": SECRET}
        assert self.call("auth/user/add", login)
        assert self.call("auth/user/grant", {"user": "root", "role": "root"}) and self.call("auth/enable", {})
        self.headers = {"Authorization": self.call("auth/authenticate", login)["token"]}

    def restart(self, further: dict[str, Any]) -> None:
        """Keeps the store. With `further` options, this class may be unable to use the server."""
        self.kill()
        clients, peers = f"https://127.0.0.1:{self.port}", f"http://127.0.0.1:{free_port()}"
        options = {"data-dir": self.folder / "data", "cert-file": self.certificate, "key-file": self.key, "bcrypt-cost": 4}
        options |= {"listen-client-urls": clients, "advertise-client-urls": clients}
        options |= {"listen-peer-urls": peers, "initial-advertise-peer-urls": peers, "initial-cluster": f"default={peers}"}
        self.run(*(f"--{name}={value}" for name, value in (options | further).items()))
        if not further:
            until(lambda: (self.request("GET", "/health") or {}).get("health") == "true", "etcd has a leader")

    def call(self, method: str, body: Any) -> Any:
        return self.request("POST", f"/v3/{method}", body)

    def settings(self, _name: str) -> dict[str, Any]:
        endpoints = {"endpoints.1": f"127.0.0.1:{free_port()}", "endpoints.2": f"127.0.0.1:{self.port}"}
        return self.with_prefix(endpoints | {"username": "root", "password": SECRET, "node_ttl": 0})

    def values(self, first: str, end: str = "") -> list[Any]:
        found = self.call("kv/range", {"key": base64.b64encode(first.encode()).decode(), "range_end": base64.b64encode(end.encode()).decode()})
        return [json.loads(base64.b64decode(pair["value"])) for pair in found.get("kvs", [])]

    def registered(self) -> set[str]:
        nodes = self.founder_key.replace("founder", "nodes")
        return {value["node"] for value in self.values(f"{nodes}/", f"{nodes}0")}

    def founder(self) -> Any:
        return next(iter(self.values(self.founder_key)), None)

    def delete_founder(self) -> None:
        assert self.call("kv/deleterange", {"key": base64.b64encode(self.founder_key.encode()).decode()})["deleted"] == "1"


class Consul(Registry):
    program = "consul"
    secret_key = "cluster_formation.consul.acl_token"
    founder_key = "rabbitmq/mq/rabbitmq/founder"

    def start(self) -> None:
        ports = {"https": self.port, "server": free_port(), "serf_lan": free_port()} | dict.fromkeys(("http", "dns", "grpc", "serf_wan"), -1)
        config = {"ports": ports, "cert_file": str(self.certificate), "key_file": str(self.key), "disable_update_check": True}
        config["acl"] = {"enabled": True, "default_policy": "deny", "tokens": {"master": SECRET, "agent": SECRET}}
        (self.folder / "agent.json").write_text(json.dumps(config))
        self.run("agent", "-dev", "-node=agent", "-bind=127.0.0.1", f"-config-file={self.folder / 'agent.json'}")
        self.headers = {"X-Consul-Token": SECRET}
        until(lambda: self.request("GET", "/v1/health/service/consul"), "Consul has a leader")

    def settings(self, name: str) -> dict[str, Any]:
        agent = {"host": "127.0.0.1", "port": self.port, "scheme": "https", "acl_token": SECRET}
        return self.with_prefix(agent | {"svc_id": name, "svc_ttl": 3, "svc_addr_auto": "true", "svc_addr_use_nodename": "true", "svc_tags.1": "amqp", "svc_meta.rack": "7"})

    def services(self) -> list[Any]:
        return [instance["Service"] for instance in self.request("GET", "/v1/health/service/rabbitmq?passing")]

    def registered(self) -> set[str]:
        return {service["Meta"]["erlang-node-name"] for service in self.services()}

    def founder(self) -> Any:
        return self.request("GET", f"/v1/kv/{self.founder_key}?raw")

    def delete_founder(self) -> None:
        assert self.request("DELETE", f"/v1/kv/{self.founder_key}")
