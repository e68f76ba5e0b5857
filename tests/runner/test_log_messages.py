"""docs/reference/log-messages.md explains every warning and error that the broker can log."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
STRING = r'"(?:[^"\\]|\\.)*"'
# The message is the first string that is a whole argument, not the value of a field.
LOG_CALL = re.compile(rf'\b(info|warn|error)!\((?:(?:[^";]|{STRING})*?,)??\s*({STRING})', re.DOTALL)
TEST_MODULE = re.compile(r"^#\[cfg\(test\)\]\nmod \w+ \{", re.MULTILINE)
PLACEHOLDER = re.compile(r"\{[^{}]*\}")
END_OF_CLAUSE = re.compile(r"[;:.](?: |$)")


def messages(source: str) -> Iterator[tuple[str, str]]:
    """The level and the message of each log call outside the test module, with `…` for a placeholder."""
    for level, literal in LOG_CALL.findall(TEST_MODULE.split(source)[0]):
        yield level, PLACEHOLDER.sub("…", re.sub(r"\\\n\s*", "", literal[1:-1]))


def product_messages() -> Iterator[tuple[Path, str, str]]:
    for crate in ("broker", "cluster", "storage"):
        for path in sorted((ROOT / crate).glob("**/src/**/*.rs")):
            if "tests" not in path.relative_to(ROOT).with_suffix("").parts:
                for level, message in messages(path.read_text(encoding="utf-8")):
                    yield path.relative_to(ROOT), level, message


def key_phrase(message: str) -> str:
    """The first clause that has fixed text; empty if the whole message is variable."""
    return next((clause for clause in END_OF_CLAUSE.split(message) if clause.strip("… ")), "")


def manual() -> str:
    return (ROOT / "docs/reference/log-messages.md").read_text(encoding="utf-8")


def test_messages_are_found_behind_fields_and_across_lines():
    source = '''
        tracing::warn!(nodes = %names.join(","), kind = "a", "cannot read {path}: {}; retrying. \\
            Check it", error);
        error!("{reason}");
    '''
    assert list(messages(source)) == [("warn", "cannot read …: …; retrying. Check it"), ("error", "…")]
    assert [key_phrase(message) for _, message in messages(source)] == ["cannot read …", ""]


def test_every_warning_and_error_is_in_the_manual():
    phrases = {(str(path), key_phrase(message)) for path, level, message in product_messages() if level != "info"}
    assert len(phrases) > 50
    page = manual()
    missing = sorted((path, phrase) for path, phrase in phrases if phrase not in page)
    assert not missing, "add a row to docs/reference/log-messages.md for each of these"


@pytest.mark.parametrize("phrase", ("node is silent", "node was heard late"))
def test_phrase_from_the_manual_of_the_first_release_is_still_logged(phrase):
    assert any(message.startswith(phrase) for _, _, message in product_messages())
    assert phrase in manual()
