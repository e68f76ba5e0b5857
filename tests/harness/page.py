"""The web page in a browser's tab: open it, log in, find what people look for."""

import os
import re
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from playwright.sync_api import expect

DEADLINE_MS = 60_000
# Five seconds otherwise: too few for a browser beside other tests.
expect.set_options(timeout=DEADLINE_MS)


class Page:
    """A tab with the page of a node, logged in."""

    def __init__(self, tab, port):
        self.tab = tab
        self.base = f"http://127.0.0.1:{port}/"
        self.problems = []
        tab.set_default_timeout(DEADLINE_MS)
        tab.on("pageerror", lambda error: self.problems.append(str(error)))
        tab.on("console", lambda said: self.problems.append(said.text) if said.type == "error" else None)
        tab.goto(self.base)

    def log_in(self, name="guest", password="guest"):
        self.tab.get_by_label("Name").fill(name)
        self.tab.get_by_label("Password").fill(password)
        self.tab.get_by_role("button", name="Log in").click()

    def open(self, where):
        # That the page before was ready says nothing of this one.
        self.tab.evaluate("document.getElementById('main').removeAttribute('data-ready')")
        self.tab.goto(f"{self.base}#/{where}")
        self.ready(where)

    def ready(self, where):
        expect(self.tab.locator("main")).to_have_attribute("data-ready", f"#/{where.partition('?')[0]}")

    def refresh(self):
        """Refreshes the view as its timer does, and waits for the end of that."""
        self.tab.evaluate("import('./main.js').then((main) => main.refresh())")

    def menu(self, name):
        self.tab.get_by_role("navigation", name="Pages").get_by_role("link", name=name, exact=True).click()
        expect(self.tab.get_by_role("heading", level=1)).to_have_text(name)

    def unfold(self, title):
        """A form that is folded away."""
        summary = self.tab.locator("summary", has_text=re.compile(f"^{re.escape(title)}$"))
        summary.click()
        return self.tab.locator("details", has=summary)

    def choose(self, tab):
        self.tab.get_by_role("tab", name=tab, exact=True).click()

    def act(self, action, button="Start", **fields):
        form = self.tab.get_by_role("form", name="Act on messages")
        form.get_by_label("Action").select_option(action)
        for label, value in fields.items():
            form.get_by_label(label.replace("_", " ")).fill(str(value))
        form.get_by_role("button", name=button).click()
        return form

    def says(self, text):
        expect(self.tab.get_by_role("status")).to_contain_text(text)

    def row(self, text):
        return self.tab.get_by_role("row").filter(has_text=text)

    def agree(self, verb):
        self.tab.get_by_role("dialog").get_by_role("button", name=verb).click()


def from_folder(folder):
    """Serves the page's files from a folder in place of those in the binary, with the headers that the binary sends."""

    def answer(route):
        file = Path(folder, urlsplit(route.request.url).path.lstrip("/") or "index.html")
        if file.is_file():
            route.fulfill(response=route.fetch(url=re.sub(r"(views/)?\w+\.js$", "main.js", route.request.url)), body=file.read_text())
        else:
            route.continue_()

    return answer


@contextmanager
def opened(browser, port, **context):
    context = browser.new_context(viewport={"width": 1360, "height": 900}, locale="en-GB", reduced_motion="reduce", **context)
    if folder := os.environ.get("LEVERET_TEST_PAGE"):
        context.route(re.compile(r"/$|\.(js|css|svg)$"), from_folder(folder))
    try:
        yield Page(context.new_page(), port)
    finally:
        context.close()
