"""The web page names three faulty compute services of a real Nova, each with its cause.

With LEVERET_WRITE_DOCS=1, the test also takes the picture of docs/operate/calls.md.
"""

import os
import re
import signal
import urllib.error
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import nova_cloud
import pytest
from harness.cluster import ctl
from harness.management import Three
from harness.page import opened
from harness.paths import ROOT
from playwright.sync_api import expect

pytestmark = [pytest.mark.timeout(3000), pytest.mark.leveret_only]

FROZEN, FAILING, KILLED = HOSTS = ("compute1", "compute2", "compute3")


def test_page_names_a_frozen_a_failing_and_a_killed_compute_service(pytestconfig, tmp_path, chromium):
    nova_cloud.install()
    with ExitStack() as stack:
        three = stack.enter_context(closing(Three(pytestconfig.getoption("--binary"), tmp_path / "nodes")))
        three.start()
        node, api = three.nodes[0], three.apis[0]
        api.put("/vhosts/nova")
        url = "rabbit://" + ",".join(f"guest:guest@127.0.0.1:{member.port}" for member in three.nodes) + "/nova"
        cloud = stack.enter_context(closing(nova_cloud.Cloud(tmp_path / "cloud", url, {})))
        cloud.settings["DEFAULT"]["rpc_response_timeout"] = 20
        cloud.deploy()
        cloud.add_hosts(*HOSTS)
        ctl(node, "calls_on", "-p", "nova")
        servers = [cloud.boot(host) for host in (*HOSTS, "host")]
        view = api.get("/calls/nova").json
        assert view["rows"] and not view["unreadable"] and not any(row["unanswered"] for row in view["rows"])

        cloud.processes[FROZEN].send_signal(signal.SIGSTOP)
        (cloud.folder / FAILING / "broken").touch()
        with cloud.processes.pop(KILLED) as killed:
            os.killpg(killed.pid, signal.SIGKILL)
        api.eventually(f"/queues/nova/compute.{KILLED}", lambda queue: queue.get("consumers") == 0)

        def failed_request_id(server):
            try:
                cloud.request(server + "/action", {"os-getConsoleOutput": {}})
            except urllib.error.HTTPError as error:
                return error.headers["x-openstack-request-id"]
            return None

        with ThreadPoolExecutor(12) as pool:
            request_ids = list(pool.map(failed_request_id, servers * 3))
        assert [bool(found) for found in request_ids] == [True, True, True, False] * 3
        api.eventually("/calls/nova", lambda view: round(sum(sample["unanswered_rate"] for sample in view["history"]) * 5) == 6)
        findings = api.get("/doctor?window=600").json["findings"]
        assert [found["queue"] for found in findings if found["kind"] == "calls_unanswered"] == [f"compute.{FROZEN}"]

        page = stack.enter_context(opened(chromium, api.port))
        page.log_in()
        page.ready("")
        page.open("calls")
        causes = [rf"Delivered without a reply to \S+:{cloud.processes[FROZEN].pid}:", "Failed with PermissionError", "Expired unread"]
        rows = page.tab.get_by_role("table", name="Services").get_by_role("row").filter(has_text="get_console_output")
        for host, cause in zip(HOSTS, causes, strict=True):
            expect(rows.filter(has_text=f"compute.{host}")).to_contain_text(re.compile(cause))
        expect(rows.filter(has_text="compute.host").get_by_role("cell").last).to_be_empty()
        if os.environ.get("LEVERET_WRITE_DOCS"):
            page.tab.set_viewport_size({"width": 1360, "height": 990})
            page.tab.screenshot(path=ROOT / "docs/operate/page/calls.png")

        logged_id = re.search(r"to message ID ([0-9a-f]{32})", cloud.log("api"))[1]
        for wanted, cause in [*zip(request_ids[:3], causes, strict=True), (logged_id, logged_id)]:
            page.tab.get_by_label("Message id").fill(wanted)
            expect(page.tab.get_by_role("table", name="Calls with this id")).to_contain_text(re.compile(cause))
        assert page.problems == []
