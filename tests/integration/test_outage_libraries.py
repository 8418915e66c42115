"""The recipes of "Outages and overload" with real libraries, against servers on loopback.

Only the addresses and the length of the timeout differ from the page.
"""

import re
import socket
from contextlib import ExitStack, closing
from pathlib import Path

import django.core.mail
import flask
import flask_mail
import pytest
from django.template.loader import render_to_string
from django.test import override_settings

from buquet import Worker, connect
from buquet.contrib.flask import Buquet
from tests.docs.reading import ROOT, python_under
from tests.support.mail_server import ApiSession, MailServer, Session
from tests.support.processes import await_true

PAGE = ROOT / "docs/outages.md"
[RETRYING] = python_under(PAGE, "Retrying until the service recovers")
[DJANGO] = python_under(PAGE, "In Django")
[FLASK] = python_under(PAGE, "With Flask-Mail")
[PAUSING] = python_under(PAGE, "Pausing automatically")
[SHARED] = python_under(PAGE, "Several types that share a service")
HOST = "127.0.0.1"
HOUR = 3600
PATIENCE = 60
SHORT_TIMEOUT = 0.2

with_mailers = pytest.mark.parametrize("library", ["smtplib", "django", "Anymail", "flask"])
with_clients = pytest.mark.parametrize("library", ["requests", "httpx"])


def recipes_for(library):
    """Return the page's code, with the changes that it names for a library."""
    own = {"django": DJANGO, "Anymail": DJANGO, "flask": FLASK}.get(library, "")
    code = "\n".join([RETRYING, own, PAUSING, SHARED])
    code = re.sub(f"= .*  # {library}:", "=", code)
    if library == "httpx":
        return code.replace("requests", "httpx")
    if library == "flask":
        return code.replace("tasks = Registry()", "tasks = Buquet()")
    return code


def django_mail(stack, backend, options, older_settings):
    """Set up Django's mail, and check that it has taken the options, or it would send elsewhere."""
    if django.VERSION >= (6, 1):
        mailers = {"default": {"BACKEND": backend, "OPTIONS": options}}
        stack.enter_context(override_settings(MAILERS=mailers))
        mailer = django.core.mail.mailers.default
    else:
        stack.enter_context(override_settings(EMAIL_BACKEND=backend, **older_settings))
        mailer = django.core.mail.get_connection()
    assert {name: getattr(mailer, name) for name in options} == options


class Site:
    """A worker with the recipes, and their server, which refuses connections until it listens."""

    def __init__(self, stack, library, queue, timeout):
        speaks_http = library in ("Anymail", "requests", "httpx")
        self.server = MailServer(ApiSession if speaks_http else Session)
        stack.enter_context(closing(self.server))
        port = self.server.server_address[1]
        url = f"http://{HOST}:{port}/"
        code = recipes_for(library)
        for written, own in [
            ('SMTP("mail.example.org"', f'SMTP("{HOST}", {port}'),
            ("https://sms.example.org/", url),
        ]:
            assert code.count(written) == 1
            code = code.replace(written, own)
        self.names = {"__name__": "site", "Buquet": Buquet}
        exec(re.sub(r"(?<=timeout[=(])60", str(timeout), code), self.names)
        tasks = self.names["tasks"]
        tasks.task("code")(lambda: None)

        if library == "django":
            options = {"host": HOST, "port": port, "timeout": timeout}
            older = {f"EMAIL_{name.upper()}": value for name, value in options.items()}
            django_mail(stack, "django.core.mail.backends.smtp.EmailBackend", options, older)
        if library == "Anymail":
            options = {"api_url": url, "api_key": "x", "timeout": timeout}
            older = {"RESEND_API_URL": url, "RESEND_API_KEY": "x", "REQUESTS_TIMEOUT": timeout}
            django_mail(stack, "anymail.backends.resend.EmailBackend", options, {"ANYMAIL": older})
        if library == "flask":
            app = flask.Flask("site")
            app.config.update(MAIL_SERVER=HOST, MAIL_PORT=port, MAIL_DEFAULT_SENDER="a@example.org")
            mailer = flask_mail.Mail(app)
            assert (mailer.server, mailer.port) == (HOST, port)
            app.config["BUQUET_URL"] = "memory:"
            tasks.init_app(app)
            stack.enter_context(app.app_context())
            stack.callback(socket.setdefaulttimeout, socket.getdefaulttimeout())
            self.worker = tasks.worker(app)
        else:
            self.worker = Worker(queue, tasks)
        self.queue = self.worker.queue
        self._lose_a_template(library)

    def _lose_a_template(self, library):
        """Make the mail to one address need a template that does not exist."""
        renderers = {
            "smtplib": lambda name: Path(name).read_bytes(),
            "flask": flask.render_template,
        }
        render = renderers.get(library, render_to_string)
        deliver = self.names["deliver"]

        def render_and_deliver(to, subject, text):
            deliver(to, subject, render("missing.txt") if to.startswith("template@") else text)

        self.names["deliver"] = render_and_deliver

    def mail(self, to="ann@example.org", **options):
        return self.names["send_mail"].using(**options).submit(to, "News", "Grüße")

    def receipt(self, to="ann@example.org"):
        return self.names["receipt"].submit(to)

    def sms(self):
        return self.names["send_sms"].submit("Hello")

    def drain(self, *tasks):
        """Run what is due, and return the status and the number of retries of each task."""
        self.worker.drain()
        stored = [self.queue.get(task.id) for task in tasks]
        return [(task.status, task.retry_count) for task in stored]

    def error(self, task):
        return self.queue.get(task.id).last_error

    def pauses(self):
        paused = self.queue.paused()
        return {name: (each.until - each.since).total_seconds() for name, each in paused.items()}


@pytest.fixture
def stack(monkeypatch):
    monkeypatch.setenv("no_proxy", HOST)
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def site(stack, library, buquet_queue):
    return Site(stack, library, buquet_queue, PATIENCE)


@pytest.fixture
def hanging_site(stack, library, buquet_queue):
    site = Site(stack, library, buquet_queue, SHORT_TIMEOUT)
    site.server.hangs = True
    site.server.listen()
    return site


def test_the_page_opens_with_a_recipe_that_catches_no_error():
    assert PAGE.read_text("utf-8").split("```python\n")[1].startswith(RETRYING)
    assert "try:" not in RETRYING + DJANGO + FLASK


@with_mailers
def test_email_survives_refusals_and_exhausted_quota(site, buquet_clock):
    mails = [site.mail(), site.mail()]

    def fail_five_times(error):
        for _ in range(5):
            assert site.drain(site.queue.submit("code", {})) == [("completed", 0)]
            assert re.search(error, site.error(mails[0]))
            assert not site.pauses()
            buquet_clock.advance(seconds=300)

    fail_five_times("refused")
    site.server.is_quota_spent = True
    site.server.listen()
    fail_five_times(r"5\.4\.5|response 429")
    site.server.is_quota_spent = False

    assert site.drain(*mails) == [("completed", 10)] * 2
    assert len(site.server.mails) == 2


@with_mailers
@pytest.mark.parametrize("kind", ["mail", "receipt"])
def test_a_bad_address_or_a_missing_template_affects_no_other_mail(site, kind):
    site.server.listen()
    submit = getattr(site, kind)
    gone = submit("gone@example.org")
    unrendered = submit("template@example.org")

    assert site.drain(gone, unrendered) == [("pending", 1)] * 2

    assert re.search("no such mailbox|response 400", site.error(gone))
    assert "missing.txt" in site.error(unrendered)
    assert not site.pauses()
    assert site.drain(submit(), site.queue.submit("code", {})) == [("completed", 0)] * 2


@with_mailers
def test_mail_that_hangs_times_out_and_is_sent_later(hanging_site, buquet_clock):
    site = hanging_site
    mail = site.mail()
    assert site.drain(mail) == [("pending", 1)]
    assert "timed out" in site.error(mail)

    site.server.hang_up()
    buquet_clock.advance(seconds=10)
    site.worker.drain(retries=True)  # on a busy machine, it may time out again

    assert site.queue.get(mail.id).status == "completed"


@with_mailers
def test_mail_that_hangs_holds_up_no_other_type(stack, library):
    site = Site(stack, library, stack.enter_context(connect("memory:")), timeout=2 * PATIENCE)
    site.server.hangs = True
    site.server.listen()
    for _ in range(site.worker.settings.threads):
        site.mail()
    site.worker.start()
    stack.callback(site.worker.stop, wait=True)
    stack.callback(site.server.hang_up)
    await_true(lambda: len(site.server.hung_connections) >= 4, PATIENCE)

    code = site.queue.submit("code", {})

    assert site.queue.wait(code.id, timeout=PATIENCE).status == "completed"
    assert len(site.server.hung_connections) == 4


@pytest.mark.parametrize("library", ["smtplib"])
def test_a_lone_mail_is_retried_until_five_minutes_before_its_deadline(site):
    mail = site.mail(ttl=HOUR)

    site.worker.drain(retries=True)

    assert (mail.expires_at - site.queue.get(mail.id).expired_at).total_seconds() <= 300


@pytest.mark.parametrize("library", ["smtplib"])
def test_the_retries_last_for_as_long_as_the_page_says(site):
    mail = site.mail()
    mean_waits = [mail.retry_policy.delay_seconds(retry + 1, chance=0.5) for retry in range(500)]

    assert round(sum(mean_waits[: mail.max_retries]) / HOUR) == 3
    assert sum(mean_waits) > 24 * HOUR


# --- the second step


@with_mailers
@pytest.mark.parametrize("outage", ["site", "hanging_site"], ids=["refuses", "hangs"])
@pytest.mark.usefixtures("library")
def test_a_mail_server_that_does_not_answer_pauses_its_queue(request, outage):
    site = request.getfixturevalue(outage)

    assert site.drain(site.receipt(), site.receipt()) == [("pending", 1), ("pending", 0)]
    assert site.pauses() == {"queue mail": 60}


@with_clients
@pytest.mark.parametrize("outage", ["site", "hanging_site"], ids=["refuses", "hangs"])
@pytest.mark.usefixtures("library")
def test_an_api_that_does_not_answer_pauses_its_type(request, outage):
    site = request.getfixturevalue(outage)

    assert site.drain(site.sms(), site.sms()) == [("pending", 1), ("pending", 0)]
    assert site.pauses() == {"send_sms": 60}


@with_clients
@pytest.mark.parametrize("status", [429, 503])
def test_a_busy_api_is_always_given_a_pause(site, buquet_clock, status):
    useless = [None, "0", "-1", "0.5", "Wed, 21 Oct 2015 07:28:00 GMT"]
    seconds_by_header = {"7": 7, "1798000000": HOUR, **dict.fromkeys(useless, 60)}
    site.server.status = status
    site.server.listen()
    sms = site.sms()

    for header, seconds in seconds_by_header.items():
        site.server.retry_after = header
        site.drain()
        assert site.pauses() == {"send_sms": seconds}
        buquet_clock.advance(seconds=HOUR)
    site.server.status = 200

    assert site.drain(sms) == [("completed", len(seconds_by_header))]


@pytest.mark.parametrize("library", ["requests"])
def test_a_message_that_always_gets_a_429_stops_pausing_its_type(site, buquet_clock):
    site.server.status = 429
    site.server.listen()
    sms = site.names["send_sms"].using(max_retries=2).submit("Hello")

    for _ in range(3):
        site.drain()
        buquet_clock.advance(seconds=HOUR)

    assert site.drain(sms) == [("failed", 2)]
    assert not site.pauses()


@with_clients
def test_an_error_about_one_message_is_retried_and_pauses_nothing(site):
    site.server.listen()

    for status in (400, 403, 404, 413, 422, 500, 502):
        site.server.status = status
        assert site.drain(site.sms()) == [("pending", 1)]
        assert not site.pauses()
