"""Adds a column, slowly. It may be null, so that the previous release can still insert rows."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("notes", "0001_initial"),)
    operations = (
        migrations.RunSQL("SELECT pg_sleep(30)"),
        migrations.AddField("note", "stars", models.IntegerField(null=True, default=0)),
    )
