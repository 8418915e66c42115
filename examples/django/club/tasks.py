"""What the site leaves to its workers. They look for this module in each app."""

import time
from collections import Counter
from datetime import timedelta

from django.core.mail import send_mail
from django.tasks import task
from django.utils import timezone

from buquet import Limit, current_context
from buquet.contrib.django import tasks
from club.models import Member

MAIL_SERVER = Limit("mail server", concurrency=2)  # across all workers


@tasks.task("welcome", limit=MAIL_SERVER, fair=True)  # so it passes a pile of reports
def welcome(member_id):
    member = Member.objects.get(pk=member_id)
    send_mail("Welcome to the club", "Good to have you.", None, [member.email])


@task  # Django's own decorator works too
def remind(meeting):
    # A task for each mail, so that the retries of one repeat no other.
    in_time = send_reminder.using(expires_at=current_context().task.expires_at)
    emails = Member.objects.values_list("email", flat=True)
    in_time.submit_many({"email": email, "meeting": meeting} for email in emails)


@tasks.task("send_reminder", limit=MAIL_SERVER)
def send_reminder(email, meeting):
    send_mail(f"Soon: {meeting}", "See you there.", None, [email])


@tasks.task("report")
def report(context):
    members = Member.objects.all()
    providers = Counter()
    for number, member in enumerate(members, start=1):
        context.raise_if_cancelled()
        providers[member.email.partition("@")[2]] += 1
        context.report_progress(number / len(members), f"{number} of {len(members)} members")
        time.sleep(1)  # noqa: TID251 -- stands for slow work, so that you can watch the bar
    return dict(providers.most_common())


@tasks.periodic("0 3 * * *", timezone="Europe/Berlin", ttl="next")
@tasks.task("nightly")
def nightly():
    new = Member.objects.filter(joined_at__gte=timezone.now() - timedelta(days=1)).count()
    tell_board.using(depends_on=report.submit()).submit(new)


@tasks.task("tell_board", limit=MAIL_SERVER)
def tell_board(new, context):
    providers = context.dependencies[0].result()
    text = f"{new} since yesterday. The club uses {len(providers)} mail providers."
    send_mail("New members", text, None, ["board@example.org"])


@tasks.on_expired
def report_expiry(expired):
    if expired.name == "send_reminder":  # or an outage would cause a report for each member
        return
    text = f"It did not start by its deadline: {expired.expiry_reason}."
    send_mail(f"Not done: {expired.name}", text, None, ["board@example.org"])
