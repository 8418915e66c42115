"""What `startproject` makes, shortened. What is here for buquet is marked."""

from pathlib import Path

from buquet import RetryPolicy

BASE_DIR = Path(__file__).parents[1]
SECRET_KEY = "only to try this out"
DEBUG = True

INSTALLED_APPS = [
    "club",
    "buquet.contrib.django",  # for buquet: its table, and the commands of manage.py
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
]
TASKS = {  # for buquet
    "default": {
        "BACKEND": "buquet.contrib.django.backend.BuquetBackend",
        "OPTIONS": {
            "max_retries": 50,  # for hours, to outlast an outage
            "retry_policy": RetryPolicy(initial_seconds=10, max_seconds=300),
            "give_up_after": 5,  # seconds that a request waits for the store
        },
    }
}
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
ROOT_URLCONF = "club.urls"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": BASE_DIR / "club.db",
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},
    }
}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
STATIC_URL = "static/"
USE_TZ = True
TIME_ZONE = "UTC"

# Mails become files in the folder `mail`.
EMAIL_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
EMAIL_FILE_PATH = BASE_DIR / "mail"
EMAIL_TIMEOUT = 60  # with a real mail server, a call that hangs would keep its thread
DEFAULT_FROM_EMAIL = "club@example.org"
