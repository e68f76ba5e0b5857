"""Ten thousand queues: how long lists of them take, on a node alone and in a cluster."""

import time

import pytest
from harness.benchmark import report_figure
from harness.management import q
from harness.page import opened

QUEUES = 10_000
# Seconds, on a slow machine that does other things as well.
WHOLE_S = 3
PAGE_S = 1
TRIES, TRIES_MAX = 3, 15


def seconds(work, enough_s):
    """The best of three, or of more until one is good enough: what else the machine does meanwhile is not the broker's. `work` says whether it got
    everything: a leadership that moves leaves the counts of its queues open."""
    best = float("inf")
    for number in range(TRIES_MAX):
        if number >= TRIES and best < enough_s:
            break
        before = time.monotonic()
        if work():
            best = min(best, time.monotonic() - before)
    return best


@pytest.mark.alone
@pytest.mark.parametrize("where", ["managed", "three"])
def test_ten_thousand_queues_list_fast(where, request, pytestconfig, chromium, name):
    if pytestconfig.getoption("--server") != "leveret":
        pytest.skip("the bound is Leveret's")
    broker = request.getfixturevalue(where)
    api = broker.apis[1] if where == "three" else broker.api
    host = q(name)
    assert api.put(f"/vhosts/{host}").status == 201
    queues = [{"name": f"q{number:05}", "durable": number % 2 == 0, "arguments": {}} for number in range(QUEUES)]
    assert api.post(f"/definitions/{host}", {"queues": queues}).status in (201, 204)

    def whole():
        found = api.get("/queues").json
        assert len(found) >= QUEUES
        return all("messages" in queue for queue in found)

    def page():
        found = api.get("/queues?page=50&page_size=100").json
        assert len(found["items"]) == 100
        return all("messages" in queue for queue in found["items"])

    def sorted_page():
        found = api.get("/queues?page=50&page_size=100&sort=messages&sort_reverse=true").json
        return len(found["items"]) == 100

    took = {
        "whole": seconds(whole, WHOLE_S),
        "a page": seconds(page, PAGE_S),
        "a page by messages": seconds(sorted_page, WHOLE_S),
    }
    with opened(chromium, api.port) as tab:
        tab.log_in()
        tab.ready("")

        def both_pages():
            tab.open("queues")
            tab.open("")
            return True

        took["in the browser"] = seconds(both_pages, WHOLE_S)
    assert float("inf") not in took.values(), took
    for what, s in took.items():
        report_figure(what, s, PAGE_S if what == "a page" else WHOLE_S)
    assert api.delete(f"/vhosts/{host}").status == 204
