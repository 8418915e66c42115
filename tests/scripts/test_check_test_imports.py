"""The lint rule against importing a test file."""

import pytest

from scripts.check_test_imports import main


@pytest.mark.parametrize(
    "source",
    [
        "import tests.core.test_keys as keys",
        "from tests.core.test_keys import KEYS",
        "from tests.core import (making,\n test_keys)",
        "from tests import test_clock",
        "def helper(): from tests.cli.conftest import queue",
    ],
)
def test_importing_a_test_file_is_reported(tmp_path, capsys, source):
    (tmp_path / "test_new.py").write_text(source)

    assert main([str(tmp_path)]) == 1
    assert "test_new.py:1: imports tests." in capsys.readouterr().out


def test_importing_a_helper_is_allowed(tmp_path):
    (tmp_path / "test_new.py").write_text("from tests.support.helpers import World")

    assert main([str(tmp_path)]) == 0
