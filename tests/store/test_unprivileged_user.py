"""A test that gives up root passes alone, wherever the checkout lies."""

import sys
from importlib import import_module
from pathlib import Path

import pytest

from tests.store.shut_out import shut_out


@pytest.mark.no_wine
def test_unprivileged_user_can_import_from_private_checkout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkout = tmp_path / "checkout"
    checkout.mkdir(mode=0o700)
    (checkout / "lazy_command.py").write_text("from lazy_library import ANSWER")
    (checkout / "lazy_library.py").write_text("ANSWER = 42")
    monkeypatch.syspath_prepend(checkout)

    with shut_out(tmp_path / "theirs") as path:
        command = import_module("lazy_command")
        with pytest.raises(PermissionError):
            path.stat()
    del sys.modules["lazy_command"], sys.modules["lazy_library"]

    assert command.ANSWER == 42
