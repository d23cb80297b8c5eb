"""A Django project with one application, which stores notes and their attachments."""
