from datetime import timedelta

from django import forms
from django.contrib import messages
from django.db import transaction
from django.http import Http404
from django.shortcuts import redirect, render
from django.views.decorators.http import require_POST

from buquet import TaskNotFound
from buquet.contrib.django import get_queue, submit_on_commit
from club.models import Member
from club.tasks import remind, report, welcome

SignUp = forms.modelform_factory(Member, fields=["email"])


class Meeting(forms.Form):
    title = forms.CharField()
    begins_at = forms.DateTimeField(
        label="Begins at (UTC)", widget=forms.DateTimeInput({"type": "datetime-local"})
    )


def index(request):
    sign_up = SignUp(request.POST or None)
    if sign_up.is_valid():
        with transaction.atomic():
            member = sign_up.save()
            submit_on_commit(welcome.prepare(member.id))  # no mail if this is rolled back
        messages.success(request, "Welcome! A mail is on its way.")
        return redirect("index")
    return render(request, "index.html", {"sign_up": sign_up, "meeting": Meeting()})


@require_POST
def announce(request):
    meeting = Meeting(request.POST)
    if not meeting.is_valid():
        return render(request, "index.html", {"sign_up": SignUp(), "meeting": meeting})
    begins_at = meeting.cleaned_data["begins_at"]
    # An hour before. If no worker is there until it begins, the members get no mail at all.
    reminder = remind.using(run_after=begins_at - timedelta(hours=1), expires_at=begins_at)
    reminder.enqueue(meeting.cleaned_data["title"])
    messages.success(request, "All members will be reminded.")
    return redirect("index")


@require_POST
def start_report(request):
    return redirect("report", report.submit().id)


def show_report(request, task_id):
    queue = get_queue()
    try:
        task = queue.get(task_id)
    except TaskNotFound as error:
        raise Http404 from error
    return render(request, "report.html", {"task": task, "progress": queue.progress(task_id)})
