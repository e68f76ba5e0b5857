"""Each linter rejects a faulty new file, accepts a correct one, and never sees an exempt one."""

import shutil

from harness.lint import findings, plan
from harness.programs import provide
from harness.switches import missing_tool


def check(linter, root, name, faulty, correct):
    old, new = f"old_{name}", f"new_{name}"
    (root / old).write_text(faulty)
    assert plan(root, {old}) == {}
    (root / new).write_text(faulty)
    files = plan(root, {old})[linter]
    found = findings(linter, root, files, {old})
    assert new in found and old not in found
    (root / new).write_text(correct)
    assert findings(linter, root, files, {old}) == ""


def need(program):
    provide([program])
    if not shutil.which(program):
        missing_tool(f"{program} is not installed")


def test_ruff(tmp_path):
    check("ruff", tmp_path, "file.py", "import os\n", "import os\n\nprint(os.sep)\n")


def test_mypy(tmp_path):
    check("mypy", tmp_path, "file.py", "def f(x):\n    return x\n", "def f(x: int) -> int:\n    return x\n")


def test_shellcheck(tmp_path):
    need("shellcheck")
    check("shellcheck", tmp_path, "script", "#!/bin/sh\necho $1\n", '#!/bin/sh\necho "$1"\n')


def test_actionlint(tmp_path):
    need("actionlint")
    (workflow := tmp_path / ".github/workflows/gate.yml").parent.mkdir(parents=True)
    text = "on: push\njobs:\n  gate:\n    runs-on: ubuntu-24.04\n    steps:\n      - run: echo '${{ VALUE }}'\n"
    workflow.write_text(text.replace("VALUE", "matrix.undefined"))
    files = plan(tmp_path, set())["actionlint"]
    assert "gate.yml:6" in findings("actionlint", tmp_path, files, set())
    workflow.write_text(text.replace("VALUE", "github.run_id"))
    assert findings("actionlint", tmp_path, files, set()) == ""


def test_eslint(tmp_path):
    need("npm")
    check("eslint", tmp_path, "file.js", "export const a = undeclared;\n", "export const a = document.title;\n")


def test_tsc(tmp_path):
    need("npm")
    faulty = "/** @type {number} */\nexport const a = 'text';\n"
    # The error in the exempt file does not count even when the new file imports it.
    check("tsc", tmp_path, "file.js", faulty, "export { a } from './old_file.js';\n")


def test_files_go_to_the_linters_of_their_language(tmp_path):
    files = {"a.py": "", "test_a.py": "", "conftest.py": "", "b.js": "", "c": "#!/usr/bin/env bash\n", "d": "text\n"}
    files |= {"target/e.py": "", "env/pyvenv.cfg": "", "env/lib/f.py": "", "old.js": ""}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert plan(tmp_path, {"old.js"}) == {
        "ruff": ["a.py", "conftest.py", "test_a.py"],
        "mypy": ["a.py"],
        "eslint": ["b.js"],
        "tsc": ["b.js"],
        "shellcheck": ["c"],
    }
