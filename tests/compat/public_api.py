"""Compiles code that was written against each release with the crates of a checkout.

    python tests/compat/public_api.py [--checkout DIR] [--target-dir DIR] [--commit COMMIT]

The code is the release's examples, benches, integration tests and simulation, and a generated
library that names every path of its list in `api`. It goes into a cargo workspace of its own under
the target directory, so it sees the crates as an outside program does. The exit code is 1 if any
of it does not compile. Cargo reports errors in `released-paths` even when nothing is broken: see
TYPE_ANNOTATIONS_NEEDED.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

from released_paths import by_commit, in_order

ROOT = Path(__file__).resolve().parents[2]
PATHS_PACKAGE = "released-paths"
# Its library is test code, so the release's copy is compiled as one of the programs.
SIMULATION = "leveret-simulation"
# The simulations of 0.1.0 and 0.2.0 use this crate, which was published only for openraft's alpha.
SIMULATED_RUNTIME = "openraft-rt-sim"

# Rust that compiles only if the path exists, is public and is of that kind.
PROBES = {
    "mod": "use {path}::{{self as _}};",
    "struct": "use {path} as _;",
    "enum": "use {path} as _;",
    "union": "use {path} as _;",
    "trait": "use {path} as _;",
    "type": "use {path} as _;",
    "macro": "use {path} as _;",
    "fn": "let _ = {path};",
    "const": "let _ = {path};",
    "static": "let _ = &{path};",
    "method": "let _ = {path};",
    "assoc-const": "let _ = {path};",
    "assoc-type": "let _: <_ as {parent}>::{name};",
    "field": "let _ = |x| {{ let {parent} {{ .. }} = x; let _ = x.{name}; }};",
    "variant": "let _ = |x| matches!(x, {path} {{ .. }});",
    "variant-field": "let _ = |x| matches!(x, {parent} {{ {name}: _, .. }});",
}
# A probe gives no type arguments, so rustc asks for them when the item is generic. It does so only
# after it has resolved the path and checked its visibility.
TYPE_ANNOTATIONS_NEEDED = {"E0282", "E0283", "E0284", "E0790"}
# The probe of an associated type must give its trait's type arguments. These traits have one.
GENERIC_TRAITS = ("::UpperLayers",)

# The releases' tests also implement traits of openraft, whose own API changed after its alpha. These
# replacements follow openraft's upgrade guide. None of them changes a use of Leveret's items.
OPENRAFT_PORT = {
    "AppendEntriesResponse, SnapshotResponse, StreamAppendResult,": "SnapshotResponse,",
    "AppendEntriesResponse<": "openraft::raft::AppendResult<",
    "StreamAppendResult<": "openraft::raft::AppendResult<",
    "Snapshot<CommittedLeaderId, MemberId, (),": "Snapshot<CommittedLeaderId, openraft::Membership<MemberId, ()>,",
    ".leadership_transfer = true": ".leadership_transfer_from = None",
    "answer.map_err(broken)\n": "answer.map(|result| result.map_err(Into::into)).map_err(broken)\n",
    "rpc::decode_appended(&answer)": "rpc::decode_appended::<NodeRuntime>(&answer).map(|result| result.map_err(Into::into))",
    "rpc::response_of(last, self.append_one(request).await?)": "rpc::response_of::<NodeRuntime>(last, self.append_one(request).await?.map_err(Into::into))",
}
PORTED_FILES = ("cluster/tests/common/network.rs", "cluster/tests/group/guards.rs", "cluster/tests/network/quiet.rs", "tests/simulation/src/network.rs")

Json = dict[str, Any]


class Result(NamedTuple):
    # The compiler's errors in the release's programs, or in the crates themselves.
    program_errors: list[str]
    # The listed paths that an outside program cannot name, each with the compiler's reason.
    broken_paths: list[str]


def packages_of(checkout: Path, with_dependencies: bool = False) -> dict[str, Json]:
    command = ["cargo", "metadata", "--locked" if with_dependencies else "--no-deps", "--format-version=1"]
    output = subprocess.run(command, cwd=checkout, stdout=subprocess.PIPE, check=True).stdout
    return {package["name"]: package for package in json.loads(output)["packages"]}


def toml(value: object) -> str:
    """A value as inline TOML."""
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{key} = {toml(inner)}" for key, inner in value.items()) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(toml, value)) + "]"
    return json.dumps(value)


def write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def write_manifest(folder: Path, manifest: Json) -> None:
    write(folder / "Cargo.toml", "".join(f"{key} = {toml(value)}\n" for key, value in manifest.items()))


class Workspace:
    """The release's code as packages that depend on the crates of `checkout`."""

    def __init__(self, commit: str, checkout: Path, target_dir: Path) -> None:
        self.target_dir = target_dir
        self.folder = target_dir / "compat" / "workspace"
        self.current = packages_of(checkout)
        self.release = port_to_openraft(extract_release(commit, target_dir / "compat" / commit))
        self.released = packages_of(self.release)
        self.paths = in_order(by_commit()[commit])

        shutil.rmtree(self.folder, ignore_errors=True)
        members = [self.add_paths(), *filter(None, map(self.add_programs, self.released.values()))]
        # The checkout's profile and lock file, so that cargo reuses what it has built for the checkout.
        profile = {"dev": {"debug": False}}
        write_manifest(self.folder, {"workspace": {"resolver": "3", "members": members}, "profile": profile})
        shutil.copy(checkout / "Cargo.lock", self.folder)

    def current_crate(self, name: str) -> Json:
        return {"path": str(Path(self.current[name]["manifest_path"]).parent)}

    def dependency(self, released: Json) -> Json:
        name, version = released["name"], released["req"]
        if "path" in released:
            return self.current_crate(name)
        if name == SIMULATED_RUNTIME:
            return {"path": str(self.simulated_runtime())}
        if name.startswith("openraft"):
            # The crates expose openraft's types, so a program has to use the same version of it.
            pins = (d["req"] for p in self.current.values() for d in p["dependencies"] if d["name"] == "openraft")
            version = next(pins, version)
        return {
            "version": version,
            "default-features": released["uses_default_features"],
            "features": released["features"],
        }

    def simulated_runtime(self) -> Path:
        """Returns a copy of the release's simulated runtime that depends on the checkout's version of openraft."""
        package = packages_of(self.release, with_dependencies=True)[SIMULATED_RUNTIME]
        folder = self.folder / SIMULATED_RUNTIME
        shutil.copytree(Path(package["manifest_path"]).parent, folder, dirs_exist_ok=True)
        add_checked_arithmetic(folder / "src/instant.rs")
        needed = {it["name"]: {**self.dependency(it), "optional": it["optional"]} for it in package["dependencies"] if it["kind"] is None}
        own = {"name": SIMULATED_RUNTIME, "edition": package["edition"], "autotests": False, "autoexamples": False}
        write_manifest(folder, {"package": own, "lib": {"test": False}, "dependencies": needed, "features": package["features"]})
        return folder

    def add_programs(self, package: Json) -> str | None:
        """Adds a package with the examples, benches and integration tests of a released package."""
        name = f"released-{package['name']}"
        manifest: Json = {"package": {"name": name, "edition": package["edition"]}}
        for target in package["targets"]:
            kind, source = target["kind"][0], {"name": target["name"], "path": target["src_path"]}
            if kind == "lib" and package["name"] == SIMULATION:
                manifest["lib"] = source
            elif kind in ("example", "test", "bench"):
                # Criterion's benches have a `main` of their own.
                manifest.setdefault(kind, []).append({**source, "harness": kind == "test"})
        if len(manifest) == 1:
            return None
        for released in package["dependencies"]:
            section = "dev-dependencies" if released["kind"] == "dev" else "dependencies"
            manifest.setdefault(section, {})[released["name"]] = self.dependency(released)
        if package["name"] != SIMULATION and any("lib" in target["kind"] for target in package["targets"]):
            manifest.setdefault("dependencies", {})[package["name"]] = self.current_crate(package["name"])
        write_manifest(self.folder / name, manifest)
        return name

    def add_paths(self) -> str:
        """Adds a library whose line N is the probe for line N of the list."""
        lines, crates = [], {}
        for number, entry in enumerate(self.paths, 1):
            kind, path = entry.split()
            parent, _, name = path.rpartition("::")
            if kind == "assoc-type" and parent.endswith(GENERIC_TRAITS):
                parent += "<_>"
            lines.append(f"fn line_{number}() {{ {PROBES[kind].format(path=path, parent=parent, name=name)} }}\n")
            crate = path.partition("::")[0].replace("_", "-")
            crates[crate] = self.current_crate(crate)
        write(self.folder / PATHS_PACKAGE / "src" / "lib.rs", "#![allow(warnings)] " + "".join(lines))
        package = {"name": PATHS_PACKAGE, "edition": "2024"}
        manifest = {"package": package, "lib": {"test": False, "bench": False}, "dependencies": crates}
        write_manifest(self.folder / PATHS_PACKAGE, manifest)
        return PATHS_PACKAGE

    def check(self) -> Result:
        """Runs `cargo check`. Raises if cargo fails without an error from the compiler."""
        # The tests that start a binary read its path at compile time. Nothing here runs it.
        targets = (target for package in self.released.values() for target in package["targets"])
        binaries = {f"CARGO_BIN_EXE_{t['name']}": t["name"] for t in targets if "bin" in t["kind"]}
        command = ["cargo", "check", "--workspace", "--all-targets", "--keep-going", "--message-format=json"]
        done = subprocess.run(
            [*command, f"--target-dir={self.target_dir}"],
            cwd=self.folder,
            env={**os.environ, **binaries},
            stdout=subprocess.PIPE,
            check=False,
        )
        records = [json.loads(line) for line in done.stdout.splitlines()]
        messages = [record for record in records if record["reason"] == "compiler-message"]
        errors = [record for record in messages if record["message"]["level"].startswith("error")]
        if not errors:
            done.check_returncode()

        result = Result([], [])
        for record in errors:
            error = record["message"]
            if record["target"]["name"] != PATHS_PACKAGE.replace("-", "_"):
                # A release's own tests may import from a module `internal`, which programs may not.
                if "::internal" not in error["message"]:
                    result.program_errors.append(error["rendered"])
            elif (error["code"] or {}).get("code") not in TYPE_ANNOTATIONS_NEEDED:
                lines = (s["line_start"] for s in error["spans"] if s["file_name"].startswith(PATHS_PACKAGE))
                entry = next((self.paths[line - 1] for line in lines), "unknown path")
                result.broken_paths.append(f"{entry}: {error['message']}")
        if result.program_errors and not any(PATHS_PACKAGE in r.get("package_id", "") for r in records):
            result.broken_paths.append("the paths were not checked, because a crate does not compile")
        return result


def extract_release(commit: str, folder: Path) -> Path:
    """Writes the release's files into `folder`. They get the commit's time, so cargo's cache stays valid."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode != 0:
        raise RuntimeError(f"cannot read commit {commit}; in a shallow clone, run `git fetch --unshallow`")
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
    return folder


def port_to_openraft(folder: Path) -> Path:
    """Applies OPENRAFT_PORT to the files of an extracted release."""
    for file in filter(Path.exists, (folder / name for name in PORTED_FILES)):
        text = file.read_text()
        for old, new in OPENRAFT_PORT.items():
            text = text.replace(old, new)
        file.write_text(text)
    return folder


def add_checked_arithmetic(file: Path) -> None:
    """Gives an implementation of openraft's `Instant` the two methods that its stable release requires."""
    methods = "".join(f"fn checked_{name}(&self, by: std::time::Duration) -> Option<Self> {{ Some(*self {sign} by) }}" for name, sign in (("add", "+"), ("sub", "-")))
    file.write_text(re.sub(r"^impl (\w+::)*Instant for \w+ \{", lambda found: found[0] + methods, file.read_text(), flags=re.MULTILINE))


def default_target_dir(checkout: Path) -> Path:
    return Path(os.environ.get("CARGO_TARGET_DIR", checkout / "target")).resolve()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--checkout", type=Path, default=ROOT, help="the crates to check (default: this checkout)")
    parser.add_argument("--target-dir", type=Path, help="cargo's target directory (default: the checkout's)")
    commits = list(by_commit())
    parser.add_argument("--commit", action="append", choices=commits, help="the release to check (default: all)")
    options = parser.parse_args()
    checkout = options.checkout.resolve()
    failed = False
    for commit in options.commit or commits:
        result = Workspace(commit, checkout, (options.target_dir or default_target_dir(checkout)).resolve()).check()
        print(*result.program_errors, *result.broken_paths, sep="\n")
        print(f"{commit}: {len(result.program_errors)} errors in programs, {len(result.broken_paths)} broken paths")
        failed |= any(result)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
