"""Runs the linters for Python, JavaScript, shell and workflows on every file that `.ci/lint/exempt.txt` does not name.

`tests/run --only lint` starts it. A linter is provided and started only if it has files to check.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from harness.paths import ROOT, TARGET, TESTS, read_list
from harness.programs import provide

CONFIG = ROOT / ".ci" / "lint"
NODE_PROJECT = TARGET / "tools" / "lint"
SUFFIXES = {".py": "python", ".js": "javascript", ".mjs": "javascript", ".cjs": "javascript", ".sh": "shell"}
SHEBANGS = {"python": rb"#!.*\bpython3?\b", "shell": rb"#!.*\b(ba|da)?sh\b", "javascript": rb"#!.*\bnode\b"}
IGNORED_FOLDERS = {".git", "target", "node_modules", "__pycache__", "leveret-data", "leveret-cluster"}

Command = list[str | Path]


def language(file: Path) -> str | None:
    if file.match(".github/workflows/*.y*ml"):
        return "workflow"
    if file.suffix:
        return SUFFIXES.get(file.suffix)
    with file.open("rb") as content:
        first_line = content.readline(200)
    return next((name for name, shebang in SHEBANGS.items() if re.match(shebang, first_line)), None)


def source_files(root: Path) -> Iterator[Path]:
    """The files under `root`, outside build output and Python environments. An export without `.git` works too."""
    for folder, folders, files in os.walk(root):
        if "pyvenv.cfg" in files or "CACHEDIR.TAG" in files:
            folders.clear()
            continue
        folders[:] = sorted(set(folders) - IGNORED_FOLDERS)
        yield from (file for name in sorted(files) if (file := Path(folder, name)).is_file())


def plan(root: Path, exempt: Collection[str]) -> dict[str, list[str]]:
    """The files that each linter checks, relative to `root`. A linter without files is absent."""
    files: dict[str, list[str]] = {}
    for file in source_files(root):
        name = file.relative_to(root).as_posix()
        if name in exempt:
            continue
        is_test = file.name.startswith("test_") or file.name == "conftest.py"
        linters: dict[str | None, list[str]] = {
            "python": ["ruff"] if is_test else ["ruff", "mypy"],
            "javascript": ["eslint", "tsc"],
            "shell": ["shellcheck"],
            "workflow": ["actionlint"],
        }
        for linter in linters.get(language(file), []):
            files.setdefault(linter, []).append(name)
    return files


def ruff(files: list[str]) -> Command:
    return [sys.executable, "-m", "ruff", "check", "--no-cache", "--config", CONFIG / "ruff.toml", *files]


def mypy(files: list[str]) -> Command:
    options: Command = ["--config-file", CONFIG / "mypy.ini", "--cache-dir", TARGET / "tools" / "mypy"]
    return ["env", f"MYPYPATH={TESTS}{os.pathsep}{TESTS / 'spec'}", sys.executable, "-m", "mypy", *options, *files]


def shellcheck(files: list[str]) -> Command:
    provide(["shellcheck"])
    return ["shellcheck", *files]


def actionlint(files: list[str]) -> Command:
    # actionlint passes the workflows' scripts to shellcheck.
    provide(["actionlint", "shellcheck"])
    return ["actionlint", "-no-color", *files]


def is_skipped(linter: str) -> bool:
    """Only conda-forge has actionlint, so a machine without micromamba skips it. Under `CI=true` that is a failure."""
    if linter != "actionlint" or os.environ.get("CI") == "true":
        return False
    provide([linter])
    return not shutil.which(linter)


def node_program(name: str) -> Path:
    """A program of the pinned npm packages, which are installed again when the lock file changes."""
    provide(["npm"])
    lock, installed = (CONFIG / "package-lock.json").read_text(), NODE_PROJECT / "installed"
    NODE_PROJECT.mkdir(parents=True, exist_ok=True)
    for file in ("package.json", "package-lock.json", "eslint.config.mjs"):
        shutil.copy(CONFIG / file, NODE_PROJECT)
    if not installed.exists() or installed.read_text() != lock:
        subprocess.run(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=NODE_PROJECT, check=True)
        installed.write_text(lock)
    return NODE_PROJECT / "node_modules" / ".bin" / name


def eslint(files: list[str]) -> Command:
    return [node_program("eslint"), "--max-warnings", "0", "--config", NODE_PROJECT / "eslint.config.mjs", *files]


def tsc(files: list[str]) -> Command:
    program = node_program("tsc")
    modules = NODE_PROJECT / "node_modules"
    options = {
        **dict.fromkeys(("noEmit", "allowJs", "checkJs", "strict", "skipLibCheck"), True),
        "target": "esnext",
        "module": "esnext",
        "moduleResolution": "bundler",
        # The course imports amqplib and the modules of Node.js.
        "paths": {"amqplib": [str(modules / "amqplib")]},
        "typeRoots": [str(modules / "@types")],
        "types": ["node"],
    }
    # Only a project file can hold `paths`.
    project = NODE_PROJECT / "tsconfig.json"
    project.write_text(json.dumps({"compilerOptions": options, "files": files}))
    return [program, "--pretty", "false", "--project", project]


LINTERS: dict[str, Callable[[list[str]], Command]] = {
    linter.__name__: linter for linter in (ruff, mypy, shellcheck, actionlint, eslint, tsc)
}


def findings(linter: str, root: Path, files: list[str], exempt: Collection[str]) -> str:
    """What a linter objects to; empty if the files pass."""
    command = LINTERS[linter]([str(root / file) for file in files] if linter == "tsc" else files)
    done = subprocess.run(command, cwd=root, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode == 0:
        return ""
    if linter == "tsc" and done.stdout:
        # tsc also checks the files that a new file imports. A diagnostic's further lines are indented.
        diagnostics = re.split(r"\n(?=\S)", done.stdout)
        return "\n".join(text for text in diagnostics if text.partition("(")[0] not in exempt)
    return done.stdout or f"exit code {done.returncode}"


def main() -> int:
    exempt = set(read_list(CONFIG / "exempt.txt"))
    failed = False
    for linter, files in plan(ROOT, exempt).items():
        if is_skipped(linter):
            print(f"{linter}: skipped, because it is not installed", flush=True)
            continue
        found = findings(linter, ROOT, files, exempt)
        print(f"{linter}: {len(files)} files\n{found}".strip(), flush=True)
        failed |= bool(found)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
