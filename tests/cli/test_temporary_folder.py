"""Without a writable temporary folder, the error says how to provide one."""

import tempfile

import pytest

from buquet import BuquetError
from buquet.process.exporter import serving_summed_metrics


@pytest.fixture(autouse=True)
def _no_temporary_folder(monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))


def test_summed_metrics_mention_tmpdir():
    with pytest.raises(BuquetError, match="TMPDIR"), serving_summed_metrics(0, "127.0.0.1"):
        pass


def test_the_demo_mentions_tmpdir(command):
    result = command("demo")

    assert result.exit_code == 1
    assert "TMPDIR" in result.stderr
