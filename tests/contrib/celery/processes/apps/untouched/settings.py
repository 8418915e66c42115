import json
import os

SECRET_KEY = "test"
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}
DATABASES = {"default": json.loads(os.environ.get("SITE_DATABASE", "null")) or SQLITE}
