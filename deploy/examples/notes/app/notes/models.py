"""The database tables."""

from django.db import models


class Note(models.Model):
    """A title and a file. The worker fills in `words`."""

    title = models.TextField()
    attachment = models.FileField()
    words = models.IntegerField(null=True)
