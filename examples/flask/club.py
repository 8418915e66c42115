import mailbox
import secrets
import time
from collections import Counter
from datetime import datetime, timedelta
from email.message import EmailMessage

from flask import (
    Blueprint,
    Flask,
    abort,
    current_app,
    flash,
    redirect,
    render_template,
    request,
    session,
    url_for,
)
from flask_sqlalchemy import SQLAlchemy

from buquet import CannotCancel, Limit, RetryPolicy, TaskNotFound
from buquet.contrib.flask import Buquet
from buquet.contrib.sqlalchemy import Outbox

# These retries last for hours, to outlast an outage.
buquet = Buquet(max_retries=50, retry_policy=RetryPolicy(initial_seconds=10, max_seconds=300))
db = SQLAlchemy()
outbox = Outbox(db.metadata)  # keeps tasks through a crash or an outage of the store
site = Blueprint("site", __name__)

MAIL_SERVER = Limit("mail server", concurrency=2)  # across all workers


class Member(db.Model):
    email = db.Column(db.String, primary_key=True)


# --- what the site leaves to its workers


@buquet.task("welcome", limit=MAIL_SERVER)
def welcome(email):
    send_mail(email, "Welcome to the club", "Good to have you.")


@buquet.task("remind")
def remind(meeting, context):
    # A task for each mail, so that the retries of one repeat no other.
    in_time = send_reminder.using(expires_at=context.task.expires_at)
    in_time.submit_many({"email": email, "meeting": meeting} for email in members())


@buquet.task("send_reminder", limit=MAIL_SERVER)
def send_reminder(email, meeting):
    send_mail(email, f"Soon: {meeting}", "See you there.")


@buquet.task("report")
def report(context):
    providers = Counter()
    emails = members()
    for number, email in enumerate(emails, start=1):
        context.raise_if_cancelled()
        providers[email.partition("@")[2]] += 1
        context.report_progress(number / len(emails), f"{number} of {len(emails)} members")
        time.sleep(1)  # noqa: TID251 -- stands for slow work, so that you can watch the bar
    return dict(providers.most_common())


@buquet.periodic("0 3 * * *", timezone="Europe/Berlin", ttl="next")
@buquet.task("nightly")
def nightly():
    tell_board.using(depends_on=report.submit()).submit()


@buquet.task("tell_board", limit=MAIL_SERVER)
def tell_board(context):
    providers = context.dependencies[0].result()
    text = "\n".join(f"{name}: {count}" for name, count in providers.items())
    send_mail("board@example.org", "The club", text)


@buquet.on_expired
def report_expiry(expired):
    if expired.name == "send_reminder":  # or an outage would cause a report for each member
        return
    text = f"It did not start by its deadline: {expired.expiry_reason}."
    send_mail("board@example.org", f"Not done: {expired.name}", text)


# --- the site


def create_app():
    app = Flask(__name__)
    app.config.from_mapping(SECRET_KEY="only to try this out", MAIL="mail")
    app.config["BUQUET_URL"] = "sqlite:///queue.db"  # or s3://my-bucket
    app.config["BUQUET_GIVE_UP_AFTER"] = 5  # seconds that a request waits for the store
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///club.db"
    buquet.init_app(app, outbox=outbox)
    db.init_app(app)
    app.register_blueprint(site)
    with app.app_context():
        db.create_all()
        db.engine.dispose()  # a server may fork now, and its processes must not share connections
    return app


@site.before_request
def check_csrf_token():
    """Refuse the forms of other sites. Flask-WTF's `CSRFProtect` would do this too."""
    expected = session.setdefault("csrf_token", secrets.token_hex())
    given = request.form.get("csrf_token", "")
    if request.method == "POST" and not secrets.compare_digest(given.encode(), expected.encode()):
        abort(403)


@site.get("/")
def index():
    return render_template("index.html")


@site.post("/")
def sign_up():
    email = request.form["email"]
    db.session.merge(Member(email=email))
    mail = welcome.using(headers=own_headers(f"Welcome {email}"))
    buquet.submit_on_commit(mail.prepare(email))  # saved with the member, or not at all
    db.session.commit()
    flash("Welcome! A mail is on its way.")
    return redirect(url_for(".index"))


@site.post("/meeting")
def announce():
    title = request.form["title"]
    begins_at = parse_meeting_time(request.form["begins_at"])
    if begins_at is None:
        return render_template("index.html", time_error="Choose a time in the next ten years.")
    # An hour before. If no worker is there until it begins, the members get no mail at all.
    reminder = remind.using(schedule_at=begins_at - timedelta(hours=1), expires_at=begins_at)
    reminder.using(headers=own_headers(f"Reminder of {title}")).submit(title)
    flash("All members will be reminded.")
    return redirect(url_for(".index"))


def parse_meeting_time(text):
    try:
        begins_at = datetime.fromisoformat(text).astimezone()
    except ValueError, OverflowError:
        return None
    now = buquet.queue.now()
    return begins_at if now < begins_at < now + timedelta(days=3650) else None


@site.post("/report")
def start_report():
    task = report.using(headers=own_headers("Members by provider")).submit()
    return redirect(url_for(".show_report", task_id=task.id))


@site.get("/report/<task_id>")
def show_report(task_id):
    task = own_task_or_404(task_id)
    copy_id = task.history[-1].details.get("resubmitted_as")
    if copy_id and task.outcome != "completed":  # an operator has started the report again
        return redirect(url_for(".show_report", task_id=copy_id))
    return render_template("report.html", task=task, progress=buquet.queue.progress(task.id))


@site.get("/tasks")
def show_tasks():
    rows = []
    for task in own_tasks():
        progress = buquet.queue.progress(task.id) if task.status == "running" else None
        rows.append((task, progress))
    return render_template("tasks.html", rows=rows)


@site.post("/tasks/<task_id>/cancel")
def cancel(task_id):
    task = own_task_or_404(task_id)
    try:
        buquet.queue.cancel(task.id, by="its visitor")
    except CannotCancel:
        flash("That task has already ended.")
    return redirect(url_for(".show_tasks"))


# --- a visitor's own tasks: their headers say whose they are, so the site needs no table for them


def visitor_id():
    """A site with logins would return its user's id, as a string."""
    return session.setdefault("visitor", secrets.token_hex(16))


def own_headers(label):
    return {"visitor": visitor_id(), "label": label[:200]}


def own_tasks():
    """Return the visitor's unfinished tasks, and those that have ended in the last hour."""
    queue = buquet.queue
    own = {"visitor": visitor_id()}
    since = queue.now() - timedelta(hours=1)
    unfinished = queue.list(["pending", "running"], with_headers=own)
    ended = queue.list(
        ["completed", "failed", "cancelled", "expired", "archived"], with_headers=own, since=since
    )
    by_id = {task.id: task for task in [*unfinished, *ended]}  # a task may end between the lists
    return sorted(by_id.values(), key=lambda task: task.created_at, reverse=True)


def own_task_or_404(task_id):
    try:
        task = buquet.queue.get(task_id)
    except TaskNotFound:
        abort(404)
    if task.headers.get("visitor") != visitor_id():
        abort(404)
    return task


# --- members and mail


def members():
    return db.session.scalars(db.select(Member.email)).all()


def send_mail(to, subject, text):
    """Put a mail into a folder. A real site would pass it to smtplib, with a timeout."""
    mail = EmailMessage()
    mail["From"], mail["To"], mail["Subject"] = "club@example.org", to, subject
    mail.set_content(text)
    mailbox.Maildir(current_app.config["MAIL"]).add(mail)
