"""Adds a required column without a default, which fails if the table has rows."""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = (("notes", "0002_stars"),)
    operations = (migrations.RunSQL("ALTER TABLE notes_note ADD author text NOT NULL"),)
