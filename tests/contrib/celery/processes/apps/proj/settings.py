import os

SECRET_KEY = "test"
INSTALLED_APPS = ["buquet.contrib.django", "library", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}

CELERY_BROKER_URL = os.environ["OLD_BROKER_URL"]
CELERY_BEAT_SCHEDULE = {
    "count stock": {"task": "shop.tasks.count_stock", "schedule": 2.0, "args": ["shelf 7"]},
}
