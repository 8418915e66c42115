"""Commands hide botocore's routine messages, and leave the rest of an app's logging alone."""

import logging

import pytest

from buquet.process.library_logs import hide_botocore_info


@pytest.mark.parametrize(
    ("levels", "shown"),
    [
        ({"root": "DEBUG"}, ["DEBUG", "INFO", "WARNING"]),
        ({"root": "INFO"}, ["WARNING"]),
        ({"root": "ERROR"}, []),
        ({"botocore": "INFO"}, ["INFO", "WARNING"]),
        ({"botocore.credentials": "INFO"}, ["INFO", "WARNING"]),
    ],
)
def test_levels_that_the_app_sets_on_import_apply_to_botocore(levels, shown, caplog):
    caplog.set_level(logging.NOTSET, "botocore")
    caplog.set_level(logging.WARNING)
    hide_botocore_info()
    for name, level in levels.items():
        caplog.set_level(level, name)
    caplog.handler.setLevel(logging.NOTSET)

    for level in (logging.DEBUG, logging.INFO, logging.WARNING):
        logging.getLogger("botocore.credentials").log(level, "Found credentials")

    records = [each for each in caplog.records if each.name == "botocore.credentials"]
    assert [each.levelname for each in records] == shown
