"""Some of the modules whose docstrings are read need a Django site."""

import django

django.setup()
