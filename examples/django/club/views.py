from datetime import timedelta

from django import forms
from django.contrib import messages
from django.db import transaction
from django.shortcuts import redirect, render
from django.utils import timezone
from django.views.decorators.http import require_POST

from buquet import CannotCancel
from buquet.contrib.django import get_queue
from club.models import Member
from club.tasks import remind, report, welcome
from club.visitors import own_headers, own_task_or_404, own_tasks

SignUp = forms.modelform_factory(Member, fields=["email"])


class Meeting(forms.Form):
    title = forms.CharField(max_length=200)
    begins_at = forms.DateTimeField(
        label="Begins at (UTC)", widget=forms.DateTimeInput({"type": "datetime-local"})
    )

    def clean_begins_at(self):
        begins_at = self.cleaned_data["begins_at"]
        now = timezone.now()
        if not now < begins_at < now + timedelta(days=3650):
            raise forms.ValidationError("Choose a time in the next ten years.")
        return begins_at


def index(request):
    sign_up = SignUp(request.POST or None)
    if sign_up.is_valid():
        with transaction.atomic():
            member = sign_up.save()
            mail = welcome.using(headers=own_headers(request, f"Welcome {member.email}"))
            mail.submit(member.id)  # no mail if this is rolled back
        messages.success(request, "Welcome! A mail is on its way.")
        return redirect("index")
    return render(request, "index.html", {"sign_up": sign_up, "meeting": Meeting()})


@require_POST
def announce(request):
    meeting = Meeting(request.POST)
    if not meeting.is_valid():
        return render(request, "index.html", {"sign_up": SignUp(), "meeting": meeting})
    title = meeting.cleaned_data["title"]
    begins_at = meeting.cleaned_data["begins_at"]
    # An hour before. If no worker is there until it begins, the members get no mail at all.
    reminder = remind.using(run_after=begins_at - timedelta(hours=1), expires_at=begins_at)
    reminder.using(headers=own_headers(request, f"Reminder of {title}")).enqueue(title)
    messages.success(request, "All members will be reminded.")
    return redirect("index")


@require_POST
def start_report(request):
    task = report.using(headers=own_headers(request, "Members by provider")).submit()
    return redirect("report", task.id)


def show_report(request, task_id):
    task = own_task_or_404(request, task_id)
    copy_id = task.history[-1].details.get("resubmitted_as")
    if copy_id and task.outcome != "completed":  # an operator has started the report again
        return redirect("report", copy_id)
    return render(request, "report.html", {"task": task, "progress": get_queue().progress(task.id)})


def show_tasks(request):
    rows = []
    for task in own_tasks(request):
        progress = get_queue().progress(task.id) if task.status == "running" else None
        rows.append((task, progress))
    return render(request, "tasks.html", {"rows": rows})


@require_POST
def cancel(request, task_id):
    task = own_task_or_404(request, task_id)
    try:
        get_queue().cancel(task.id, by="its visitor")
    except CannotCancel:
        messages.warning(request, "That task has already ended.")
    return redirect("tasks")
