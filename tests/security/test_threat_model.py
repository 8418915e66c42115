"""Each threat in the manual has tests, and each test of security belongs to a threat."""

import re
import tomllib

import pytest

from tests.docs.reading import ROOT

FOLDER = ROOT / "tests" / "security"
TESTS: dict[str, list[str]] = tomllib.loads((FOLDER / "threats.toml").read_text("utf-8"))


def test_the_threats_are_those_of_the_manual() -> None:
    table = (ROOT / "docs/internals/threats.md").read_text("utf-8").partition("## Threats")[2]
    _, *threats = re.findall(r"^\| (.+?) \|", table, re.MULTILINE)

    assert threats == list(TESTS)


@pytest.mark.parametrize("threat", TESTS)
def test_each_threat_names_tests_and_each_of_them_exists(threat: str) -> None:
    assert TESTS[threat]
    for test in TESTS[threat]:
        path, name = test.split("::")
        source = (ROOT / path).read_text("utf-8")
        assert re.search(rf"^(def {name}\(|{name} = )", source, re.MULTILINE), test


def test_each_test_of_security_is_named_by_a_threat() -> None:
    named = {test.partition("::")[2] for tests in TESTS.values() for test in tests}
    there = {
        name
        for path in FOLDER.glob("test_*.py")
        if path.name != "test_threat_model.py"
        for name in re.findall(r"^def (test_\w+)", path.read_text("utf-8"), re.MULTILINE)
    }

    assert there - named == {"test_size_estimate_never_exceeds_json_size"}
