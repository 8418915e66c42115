"""A checkout may lack the commits of the releases."""

import pytest

from tests.released import code


def test_without_history_the_skip_says_why(tmp_path, monkeypatch):
    monkeypatch.setattr(code, "ROOT", tmp_path)

    with pytest.raises(pytest.skip.Exception, match="lacks the released commit d3d177b"):
        code.released_package("d3d177b")
