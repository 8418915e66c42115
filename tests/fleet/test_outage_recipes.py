"""The recipes of "Outages and overload", word for word, through outages on simulated time."""

import random
from collections import Counter
from contextlib import contextmanager
from functools import partial
from smtplib import SMTPRecipientsRefused, SMTPServerDisconnected
from types import SimpleNamespace

import pytest
import requests
from attrs import evolve

from buquet import Queue, Registry, Worker, current_context
from buquet.cli.doctor.outage_checks import check_outcomes, check_threads
from tests.docs.reading import ROOT, python_under
from tests.fleet.fleet import Remote
from tests.simulation.engine import Process
from tests.support.marks import heavy

MINUTE = 60
PAGE = ROOT / "docs/outages.md"
MAIL = "Retrying until the service recovers"
SMS = "Pausing automatically"
SHARED = "Several types that share a service"
ALERT = "One email for many failures"

UNPREPARED = """
@tasks.task("send_mail", max_retries=RETRIES)
def send_mail(to, subject, text):
    with SMTP("mail.example.org"):
        pass
"""

SECOND_TYPE = """
@mail.task("reminder", limit=MAIL_SERVER)
def reminder(to):
    deliver(to, "Your order", "It is waiting for you.")
"""

on_fleets = pytest.mark.parametrize("workers", [1, 4])
on_fleets_at_length = pytest.mark.parametrize("workers", [1, heavy(4)])


def recipe(*titles):
    return "\n".join(code for title in titles for code in python_under(PAGE, title))


class Provider:
    """A mail server and an API. Its `state` is up, refuses, hangs or throttles."""

    def __init__(self, fleet):
        self.fleet = fleet
        self.state = "up"
        self.calls = Counter()
        """By worker, while it is not up."""
        self.delivered = []
        """The time, recipient and text of each message."""

    def _connect(self, timeout):
        """Return whether the call has timed out."""
        self.calls[current_context().task.worker_id] += self.state != "up"
        self.fleet.bucket.clock.sleep((timeout or 86400) if self.state == "hangs" else 0.05)
        return self.state == "hangs"

    @contextmanager
    def smtp(self, _host, timeout=None):
        if self._connect(timeout):
            error = SMTPServerDisconnected("Connection unexpectedly closed: timed out")
            error.__context__ = TimeoutError("timed out")
            raise error
        if self.state == "refuses":
            raise ConnectionRefusedError(111, "Connection refused")
        yield self

    def send_message(self, message):
        to, text = message["To"], message.get_content().strip()
        if to.isdecimal():
            raise SMTPRecipientsRefused({to: (int(to), b"No such mailbox")})
        self.delivered.append((self.fleet.engine.time, to, f"{message['Subject']}: {text}"))

    def post(self, url, json, timeout):
        if self._connect(timeout):
            raise requests.ReadTimeout("timed out")
        if self.state == "refuses":
            raise requests.ConnectionError("Connection refused")
        response = requests.Response()
        if self.state == "throttles":
            response.status_code = 429
            response.headers["Retry-After"] = "60"
        else:
            response.status_code = 200
            self.delivered.append((self.fleet.engine.time, url, json["text"]))
        return response


class Site:
    """Workers with default settings, which run some code and also send login codes."""

    def __init__(self, fleet, workers, code, **constants):
        self.fleet = fleet
        self.provider = Provider(fleet)
        self.exits = []
        self.queue = fleet.queue
        self.module = self._import(code, constants, fleet.queue)
        for number in range(workers):
            process = Process(fleet.engine, f"worker-{number}")
            queue = Queue(Remote(fleet, process, fleet.latency), chance=random.Random(number))
            worker = self._import(code, constants, queue).worker
            worker.settings = evolve(worker.settings, id=process.name)
            fleet.engine.start(process, "main", partial(self._work, worker))
        self.codes = []
        fleet.run(5)

    def _import(self, code, constants, queue):
        names = {"__name__": "site", "tasks": Registry(), **constants}
        exec(code, names)
        tasks = names["tasks"]
        tasks.task("code", ttl=60)(lambda: self.fleet.bucket.clock.sleep(0.1))
        names |= {"SMTP": self.provider.smtp, "requests": self.provider}
        return SimpleNamespace(**names, worker=Worker(queue, tasks, check=False))

    def _work(self, worker):
        try:
            worker.run()
        finally:
            self.exits.append(worker)

    def traffic(self, seconds, rate, submit, code_rate=0):
        """Submit at random moments, beside login codes. Rates are per second."""
        fleet = self.fleet
        end = fleet.engine.time + seconds
        submitted = []
        while fleet.engine.time + (gap := fleet.chance.expovariate(rate + code_rate)) < end:
            fleet.run(gap)
            if fleet.chance.random() < rate / (rate + code_rate):
                submitted.append(submit())
            else:
                self.codes.append(self.queue.submit("code", {}))
        fleet.run(end - fleet.engine.time)
        return submitted

    def mail(self):
        return self.module.send_mail.submit("ann@example.org", "News", "Hello")

    def sms(self):
        return self.module.send_sms.submit("Hello")

    def receipt(self):
        return self.module.receipt.submit("ann@example.org")

    def statuses(self, tasks):
        return Counter(str(self.queue.get(task.id).status) for task in tasks)

    def recover(self):
        """Bring the provider back, and return the seconds until its first delivery."""
        self.provider.state = "up"
        self.provider.delivered.clear()
        recovered_at = self.fleet.engine.time
        self.await_deliveries(1)
        first_at, *_ = self.provider.delivered[0]
        return first_at - recovered_at

    def await_deliveries(self, count):
        end = self.fleet.engine.time + 30 * MINUTE
        while len(self.provider.delivered) < count:
            assert self.fleet.engine.time < end
            self.fleet.run(1)
        self.fleet.run(3)  # for their results

    def warnings(self):
        """Return the warnings of `doctor` about outages, by check."""
        workers, now = self.queue.workers(), self.queue.now()
        findings = [*check_threads(workers, self.queue.stats(), now), *check_outcomes(workers, now)]
        return {finding.check: finding.text for finding in findings if finding.level != "ok"}


@on_fleets_at_length
def test_no_email_fails_during_half_an_hour_of_refusals(fleet, workers):
    site = Site(fleet, workers, recipe(MAIL))
    site.provider.state = "refuses"
    mails = [site.mail(), *site.traffic(30 * MINUTE, 0.03, site.mail, code_rate=0.03)]

    site.provider.state = "up"
    fleet.run(5 * MINUTE + 10)

    assert site.statuses(site.codes).keys() == site.statuses(mails).keys() == {"completed"}


@pytest.mark.each_value_once
@on_fleets
@pytest.mark.parametrize(
    ("kind", "minutes", "rate"),
    [("sms", 6, 0.5), ("receipt", 6, 0.5), heavy("sms", 30, 5), heavy("receipt", 30, 0.3)],
)
def test_a_pause_spares_a_provider_that_refuses(fleet, workers, kind, minutes, rate):
    site = Site(fleet, workers, recipe(MAIL, SMS, SHARED))
    site.provider.state = "refuses"

    messages = site.traffic(minutes * MINUTE, rate, getattr(site, kind))

    assert max(site.provider.calls.values()) <= 400 * minutes / 30
    assert site.recover() <= 70
    assert site.statuses(messages).keys() <= {"pending", "running", "completed"}


@pytest.mark.each_value_once
@on_fleets
@pytest.mark.parametrize("minutes", [1.1, 1.4, 1.7, 2])
def test_paused_messages_go_out_soon_whenever_the_provider_recovers(fleet, workers, minutes):
    site = Site(fleet, workers, recipe(MAIL, SMS))
    site.provider.state = "refuses"
    messages = site.traffic(minutes * MINUTE, 0.5, site.sms)

    assert site.recover() <= 70
    site.await_deliveries(len(messages))
    assert site.statuses(messages) == {"completed": len(site.provider.delivered)}


@on_fleets_at_length
@pytest.mark.parametrize(("kind", "minutes"), [("mail", 6), ("sms", 3), heavy("mail", 15)])
def test_login_codes_are_still_sent_while_provider_hangs(fleet, workers, kind, minutes):
    site = Site(fleet, workers, recipe(MAIL, SMS))
    site.provider.state = "hangs"

    messages = site.traffic(minutes * MINUTE, 1, getattr(site, kind), code_rate=0.5)

    assert site.recover() <= 80  # a call that began just before may still time out
    site.await_deliveries(len(messages))
    assert site.statuses(site.codes).keys() == site.statuses(messages).keys() == {"completed"}
    assert not site.exits


@on_fleets
@pytest.mark.parametrize("rate", [1, heavy(5)])
def test_a_provider_that_answers_429_is_left_alone(fleet, workers, rate):
    site = Site(fleet, workers, recipe(MAIL, SMS))
    site.provider.state = "throttles"

    messages = site.traffic(5 * MINUTE, rate, site.sms)

    assert max(site.provider.calls.values()) <= 60
    assert site.recover() <= 70
    site.await_deliveries(len(messages))
    tasks = list(site.queue.list(task_type="send_sms"))
    assert {task.status for task in tasks} == {"completed"}
    assert sum(task.attempt - 1 for task in tasks) == site.provider.calls.total()


@pytest.mark.each_value_once
@on_fleets
@pytest.mark.parametrize("state", ["refuses", "hangs"])
def test_types_that_share_a_service_wait_together(fleet, workers, state):
    site = Site(fleet, workers, recipe(MAIL, SHARED) + SECOND_TYPE)
    site.provider.state = state
    functions = [site.module.receipt, site.module.reminder]

    mails = site.traffic(
        3 * MINUTE, 1, lambda: fleet.chance.choice(functions).submit("ann"), code_rate=0.5
    )

    assert site.provider.calls.total() <= 36
    assert site.recover() <= 80
    site.await_deliveries(len(mails))
    assert site.statuses(site.codes).keys() == site.statuses(mails).keys() == {"completed"}


@on_fleets
def test_many_failures_send_one_email_that_survives_an_outage(fleet, workers):
    broken = "\n@tasks.task('broken', max_retries=0)\ndef broken(): raise ValueError('größe')"
    site = Site(fleet, workers, recipe(MAIL, ALERT) + broken)
    site.provider.state = "hangs"
    failures = site.traffic(MINUTE, 2, site.module.broken.submit, code_rate=0.5)

    site.recover()
    failures += site.traffic(20, 2, site.module.broken.submit)
    fleet.run(5)

    [(_, to, text)] = site.provider.delivered
    assert site.statuses(failures).keys() == {"failed"}
    assert site.statuses(site.codes).keys() == {"completed"}
    assert to == "admin@example.org"
    assert text.startswith("broken has failed: ValueError: größe")


def test_the_failure_of_a_type_that_shares_a_service_makes_a_mail(fleet):
    hook = "mail.on_failed(submit_alert)"
    assert f"`{hook}`" in PAGE.read_text("utf-8")
    site = Site(fleet, 1, f"{recipe(MAIL, SHARED, ALERT)}\n{hook}")

    site.module.receipt.using(max_retries=0).submit("550")
    fleet.run(10)

    [(_, _, text)] = site.provider.delivered
    assert text.startswith("receipt has failed")


@on_fleets_at_length
@pytest.mark.parametrize(
    ("code", "kind", "state", "warning"),
    [
        (UNPREPARED, "mail", "hangs", "threads"),
        (UNPREPARED, "mail", "refuses", "outcomes"),
        (recipe(MAIL), "mail", "hangs", "outcomes"),
        (recipe(MAIL), "mail", "refuses", "outcomes"),
        (recipe(MAIL, SMS), "sms", "hangs", "outcomes"),
        (recipe(MAIL, SMS), "sms", "refuses", "outcomes"),
    ],
    ids=["hangs", "fails", "retries-hangs", "retries-refuses", "pauses-hangs", "pauses-refuses"],
)
def test_doctor_names_the_type_within_two_minutes(fleet, workers, code, kind, state, warning):
    site = Site(fleet, workers, code.replace("timeout=60", "timeout=10"), RETRIES=3)
    site.traffic(fleet.vary(MINUTE), 1, getattr(site, kind))
    assert site.warnings() == {}

    site.provider.state = state
    site.traffic(2 * MINUTE, 1, getattr(site, kind))

    assert site.warnings().keys() == {warning}
    assert f" send_{kind}" in site.warnings()[warning]


@pytest.mark.parametrize("kind", ["mail", "sms"])
def test_doctor_names_a_type_with_a_long_timeout_within_four_minutes(fleet, kind):
    site = Site(fleet, 1, recipe(MAIL, SMS))
    site.traffic(MINUTE, 1, getattr(site, kind))

    site.provider.state = "hangs"
    site.traffic(4 * MINUTE, 1, getattr(site, kind))

    assert f" send_{kind}" in site.warnings()["outcomes"]


def test_the_warnings_end_with_the_outage(fleet):
    site = Site(fleet, 1, recipe(MAIL))
    site.provider.state = "refuses"
    mails = site.traffic(MINUTE, 1, site.mail)
    assert site.warnings()

    site.recover()
    site.await_deliveries(len(mails))
    fleet.run(20)  # for a heartbeat

    assert site.warnings() == {}


def test_doctor_tells_of_threads_that_hang_in_a_hook(fleet):
    hook = "\n@tasks.on_failed\ndef tell(task): sleep(86400)"
    site = Site(fleet, 1, UNPREPARED + hook, RETRIES=0, sleep=fleet.bucket.clock.sleep)
    site.provider.state = "refuses"

    site.traffic(2 * MINUTE, 1, site.mail)

    assert "8 by hooks" in site.warnings()["threads"]


@pytest.mark.parametrize(("takes", "count"), [(40, 100), (600, 8)], ids=["backlog", "nothing due"])
def test_threads_that_are_merely_busy_are_no_warning(fleet, takes, count):
    site = Site(fleet, 0, "")
    fleet.start()
    fleet.run(300)
    fleet.submit_batch([takes] * count)

    for _ in range(40):
        fleet.run(7)
        assert site.warnings() == {}
