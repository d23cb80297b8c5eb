"""Django's settings. The secrets are files in /run/secrets."""

import os
from pathlib import Path

SECRET_KEY = Path("/run/secrets/django_key").read_text().strip()
ALLOWED_HOSTS = [os.environ["DOMAIN"], "localhost"]
INSTALLED_APPS = ["notes"]
ROOT_URLCONF = "notes.urls"
MEDIA_ROOT = "/uploads"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "db",
        "NAME": "postgres",
        "USER": "postgres",
        "PASSWORD": Path("/run/secrets/db_password").read_text().strip(),
    }
}
