"""Counts the words of new attachments. If the database is down, it exits and is restarted."""

import time

import django
from django.apps import apps

django.setup()
while True:
    for note in apps.get_model("notes.Note").objects.filter(words=None):
        with note.attachment as file:
            note.words = len(file.read().split())
        note.save(update_fields=["words"])
    time.sleep(1)
