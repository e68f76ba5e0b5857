"""Nova and Placement from PyPI as processes, with SQLite and Nova's fake driver.

One small server stands in for Glance and Neutron. There is no Keystone: the API trusts the request's headers.
"""

import configparser
import json
import os
import signal
import subprocess
import sys
import threading
import time
import urllib.request
import uuid
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from harness.paths import TARGET
from harness.servers import free_port

ENVIRONMENT = Path(os.environ.get("LEVERET_TEST_NOVA", TARGET / "tools" / "nova"))
PACKAGES = ["nova==34.0.0", "openstack-placement==16.0.0", "oslo.messaging==18.4.0"]
SERVICES = ("conductor", "scheduler", "compute", "api")
DEADLINE_S = 300

IMAGE = {"id": str(uuid.UUID(int=1)), "name": "image", "status": "active", "size": 1, "min_ram": 0, "min_disk": 0}
HEADERS = {
    "Content-Type": "application/json",
    "OpenStack-API-Version": "compute 2.60",
    "X-Auth-Token": "token",
    "X-User-Id": "user",
    "X-Project-Id": "project",
    "X-Roles": "admin,member,reader",
}


def install() -> None:
    """Installs Nova in its own environment, unless it is there."""
    if not (ENVIRONMENT / "bin/nova-manage").exists():
        subprocess.run([sys.executable, "-m", "venv", ENVIRONMENT], check=True)
        subprocess.run([ENVIRONMENT / "bin/pip", "install", "--quiet", "--no-compile", *PACKAGES], check=True)


class ImagesAndNetworks(BaseHTTPRequestHandler):
    """One image, and an empty list of everything else."""

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        body: object = {path.rpartition("/")[2].replace("-", "_"): []}
        if path.endswith("/schemas/image"):
            body = {"name": "image", "properties": {key: {} for key in IMAGE}}
        elif "/images/" in path:
            body = IMAGE
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, format: str, *args: object) -> None:
        pass


class Cloud:
    """One cell, at first with one compute host. A service reads `settings` when it starts."""

    def __init__(self, folder: Path, transport_url: str, rabbit_options: dict[str, object]) -> None:
        folder.mkdir()
        self.folder = folder
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.added_hosts: list[str] = []
        self.ports = {"api": free_port(), "placement": free_port()}
        self.others = ThreadingHTTPServer(("127.0.0.1", 0), ImagesAndNetworks)
        threading.Thread(target=self.others.serve_forever, daemon=True).start()
        others, placement = (f"http://127.0.0.1:{port}" for port in (self.others.server_port, self.ports["placement"]))
        self.settings: dict[str, dict[str, object]] = {
            "DEFAULT": {
                "transport_url": transport_url,
                "host": "host",
                "my_ip": "127.0.0.1",
                "state_path": folder,
                "compute_driver": "fake.FakeDriverWithoutFakeNodes",
                "service_down_time": DEADLINE_S,
            },
            "oslo_messaging_rabbit": {"kombu_failover_strategy": "shuffle", "kombu_reconnect_delay": 0.1, **rabbit_options},
            "oslo_messaging_notifications": {"driver": "messagingv2", "transport_url": transport_url},
            "oslo_concurrency": {"lock_path": folder},
            "api_database": {"connection": self.database("api")},
            "conductor": {"workers": 1},
            "scheduler": {"workers": 1},
            "quota": {"driver": "nova.quota.NoopQuotaDriver"},
            "vnc": {"enabled": False},
            "glance": {"api_servers": others},
            "neutron": {"auth_type": "none", "endpoint_override": others},
            "placement": {"auth_type": "admin_token", "token": "admin", "endpoint": placement, "endpoint_override": placement},
        }

    def database(self, name: str) -> str:
        return f"sqlite:///{self.folder}/{name}.db?timeout=60"

    def configure(self, name: str) -> Path:
        """Writes a service's files, and returns their folder."""
        folder = self.folder / name
        folder.mkdir(exist_ok=True)
        # As in a deployment, the API's host has the database of cell0, and a compute host has none.
        settings: dict[str, dict[str, object]] = {**self.settings, "database": {"connection": self.database("cell0" if name == "api" else "cell1")}}
        if name.startswith("compute"):
            del settings["database"], settings["api_database"]
        if name in self.added_hosts:
            settings["DEFAULT"] = {**settings["DEFAULT"], "host": name, "state_path": folder}
        if name == "placement":
            settings = {"api": {"auth_strategy": "noauth2"}, "placement_database": {"connection": self.database(name), "sync_on_startup": True}}
        parser = configparser.ConfigParser(interpolation=None)
        parser.read_dict(settings)
        with (folder / ("placement.conf" if name == "placement" else "nova.conf")).open("w") as file:
            parser.write(file)
        paste = (ENVIRONMENT / "etc/nova/api-paste.ini").read_text()
        (folder / "api-paste.ini").write_text(paste.replace(" authtoken ", " "))
        return folder

    def manage(self, *words: str, on: str = "api") -> str:
        command = [str(ENVIRONMENT / "bin/nova-manage"), "--config-file", str(self.configure(on) / "nova.conf"), *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def deploy(self) -> None:
        self.manage("api_db", "sync")
        self.manage("cell_v2", "map_cell0", "--database_connection", self.database("cell0"))
        self.cell = self.manage("cell_v2", "create_cell", "--name", "cell1", "--verbose", on="conductor").split()[-1]
        self.manage("db", "sync", on="conductor")
        for name in ("placement", *SERVICES):
            self.start(name)
        self.until(lambda: "Created resource provider record" in self.log("compute"))
        self.manage("cell_v2", "discover_hosts", "--by-service")
        self.request("/flavors", {"flavor": {"id": "1", "name": "tiny", "ram": 64, "vcpus": 1, "disk": 1}})

    def add_hosts(self, *names: str) -> None:
        """Starts further compute services. Their names must start with `compute`."""
        self.added_hosts += names
        for name in names:
            self.start(name)
        self.until(lambda: all("Created resource provider record" in self.log(name) for name in names))
        self.manage("cell_v2", "discover_hosts", "--by-service")

    def log(self, name: str) -> str:
        return (self.folder / name / "log").read_text(errors="replace")

    def restart(self, name: str) -> None:
        """Restarts a service with SIGTERM. The compute service is disabled meanwhile."""
        if name == "compute":
            self.set_compute_status("disabled")
        self.processes[name].terminate()
        self.processes[name].wait(DEADLINE_S)
        self.start(name)
        if name == "compute":
            # This calls the host, and so waits for its start.
            self.set_compute_status("enabled")

    def set_compute_status(self, status: str) -> None:
        (service,) = self.request("/os-services?binary=nova-compute")["services"]
        self.request(f"/os-services/{service['id']}", {"status": status}, "PUT")

    def start(self, name: str) -> None:
        """Starts a service. Only a WSGI service is awaited."""
        folder = self.configure(name)
        words = ["nova-compute" if name in self.added_hosts else f"nova-{name}", "--config-file", str(folder / "nova.conf")]
        if name in self.ports:
            words = ["nova.wsgi.osapi_compute" if name == "api" else "placement.wsgi.api", str(self.ports[name])]
        command = [str(ENVIRONMENT / "bin/python"), str(Path(__file__).with_name("nova_process.py")), *words]
        environment = {**os.environ, "OS_NOVA_CONFIG_DIR": str(folder), "OS_PLACEMENT_CONFIG_DIR": str(folder)}
        environment["OS_NOVA_DISABLE_EVENTLET_PATCHING"] = "true"
        with (folder / "log").open("ab") as log:
            self.processes[name] = subprocess.Popen(command, stdout=log, stderr=log, env=environment, start_new_session=True)
        if name in self.ports:
            self.until(lambda: self.answers(self.ports[name]))

    def answers(self, port: int) -> bool:
        with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=DEADLINE_S):
            return True
        return False

    def until(self, holds: Callable[[], object]) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not holds():
            for name, process in self.processes.items():
                assert process.poll() is None, f"{name} exited:\n{self.log(name)[-5000:]}"
            assert time.monotonic() < deadline, f"timed out; the logs are in {self.folder}"
            time.sleep(0.5)

    def request(self, path: str, body: object = None, method: str | None = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://127.0.0.1:{self.ports['api']}/v2.1{path}", data, HEADERS, method=method)
        with urllib.request.urlopen(request, timeout=DEADLINE_S) as reply:
            return json.load(reply)

    def boot(self, host: str | None = None) -> str:
        """Boots an instance through all services, and has the API call its compute host through the cell's URL. Returns its path."""
        server = {"name": "server", "imageRef": IMAGE["id"], "flavorRef": "1", "networks": "none"}
        if host:
            server["availability_zone"] = f"nova:{host}"
        path = "/servers/" + self.request("/servers", {"server": server})["server"]["id"]
        self.until(lambda: self.request(path)["server"]["status"] != "BUILD")
        booted = self.request(path)["server"]
        assert booted["status"] == "ACTIVE", booted.get("fault")
        assert "FAKE CONSOLE OUTPUT" in self.request(path + "/action", {"os-getConsoleOutput": {}})["output"]
        return path

    def close(self) -> None:
        for process in self.processes.values():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        self.others.shutdown()
        self.others.server_close()
