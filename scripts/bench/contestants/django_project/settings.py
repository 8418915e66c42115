"""One Django project, with the settings of the queue whose app `BENCH_APP` names.

docs/internals/benchmarks.md gives the source of each setting. Change both together.
"""

import os
from pathlib import Path
from urllib.parse import urlsplit

APP = os.environ["BENCH_APP"]
STORE_URL = os.environ["BENCH_STORE_URL"]
CONCURRENCY = int(os.environ["BENCH_CONCURRENCY"])

RECOVERY_SECONDS = 60
"""buquet's lease. A queue that waits longer by default would look as if it had lost its tasks."""

LOCK_TIMEOUT_SECONDS = 30
"""The workers and the producer take turns to write, and a timeout would break off the run."""

BASE_DIR = Path.cwd()
SECRET_KEY = "only for benchmarks"
INSTALLED_APPS = [APP]

store = urlsplit(STORE_URL)
if store.scheme == "postgresql":
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": store.path.removeprefix("/"),
        "USER": store.username,
        "HOST": store.hostname,
        "PORT": store.port,
    }
else:
    database = {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": BASE_DIR / "db.sqlite3",
        "OPTIONS": {
            "transaction_mode": "IMMEDIATE",
            "timeout": LOCK_TIMEOUT_SECONDS,
            "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL",
        },
    }
# Without persistent connections, the queues that use the ORM would reconnect for every task.
DATABASES = {"default": database | {"CONN_MAX_AGE": 600}}

match APP:
    case "with_buquet":
        INSTALLED_APPS += ["buquet.contrib.django"]
    case "with_celery_api":
        INSTALLED_APPS += ["buquet.contrib.django"]
        # buquet ignores an old broker. Without this, a mistake would reach Celery's default one.
        CELERY_BROKER_URL = f"redis+socket://{BASE_DIR / 'no-broker'}"
    case "with_huey":
        INSTALLED_APPS += ["huey.contrib.djhuey"]
        HUEY = {
            "huey_class": "huey.SqliteHuey",
            "name": "bench",
            "filename": str(BASE_DIR / "huey.db"),
            "fsync": True,
            "timeout": LOCK_TIMEOUT_SECONDS,
            "consumer": {"workers": CONCURRENCY, "worker_type": "thread"},
        }
    case "with_tasks_db":
        INSTALLED_APPS += ["django_tasks_db"]
        TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
    case "with_q2":
        INSTALLED_APPS += ["django_q"]
        Q_CLUSTER = {
            "orm": "default",
            "workers": CONCURRENCY,
            "queue_limit": 50,
            "bulk": 10,
            "retry": RECOVERY_SECONDS,
            "timeout": RECOVERY_SECONDS - 10,
        }
    case "with_potatoq":
        INSTALLED_APPS += ["potatoq.contrib.django"]
        if store.scheme == "sqlite":
            # Otherwise, its workers wouldn't sync their commits, as those of the other rows do.
            POTATOQ = {"broker_transport_options": {"durable": True}}
    case "with_celery":
        CELERY_BROKER_URL = f"redis+socket://{store.path}"
        CELERY_BROKER_TRANSPORT_OPTIONS = {
            "visibility_timeout": RECOVERY_SECONDS,
            "unacked_restore_throttle": 1,  # or it looks for such tasks only every 100 seconds
        }
        CELERY_TASK_ACKS_LATE = True
        CELERY_TASK_REJECT_ON_WORKER_LOST = True
        CELERY_WORKER_CONCURRENCY = CONCURRENCY
        CELERY_WORKER_PREFETCH_MULTIPLIER = 64
    case "with_rq":
        INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes", "django_rq"]
        RQ_QUEUES = {"default": {"URL": STORE_URL}}
        RQ = {"WORKER_CLASS": "with_rq.tasks.RecoveringWorker"}
    case "with_procrastinate":
        INSTALLED_APPS.insert(0, "procrastinate.contrib.django")
