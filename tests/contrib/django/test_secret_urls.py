"""A store's password stays out of Django's error reports."""

import secrets

import pytest
from django.apps import apps
from django.conf import settings
from django.test import override_settings
from django.views.debug import ExceptionReporter

from buquet.contrib.django import get_queue
from buquet.store.names import full_url_of
from tests.contrib.django.project.settings import BACKEND


@pytest.mark.parametrize(
    "template", ["postgresql://shop:{}@127.0.0.1/shop", "postgresql://127.0.0.1/shop?password={}"]
)
def test_error_reports_hide_the_password_in_tasks(template):
    password = secrets.token_hex(8)
    url = template.format(password)
    backends = {"default": {"BACKEND": BACKEND, "OPTIONS": {"url": url}}}

    with override_settings(TASKS=backends, BUQUET_URL=url):
        apps.get_app_config("buquet").ready()
        reporter = ExceptionReporter(None, ValueError, ValueError(), None, is_email=True)
        reports = [reporter.get_traceback_text(), reporter.get_traceback_html()]

        assert full_url_of(get_queue().store) == settings.BUQUET_URL == url
    assert [("127.0.0.1/shop" in each, password in each) for each in reports] == [(True, False)] * 2
