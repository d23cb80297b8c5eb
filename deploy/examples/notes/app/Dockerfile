FROM docker.io/library/debian:12-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends curl gunicorn python3-django python3-psycopg2 \
    && install -d -o www-data /uploads
ENV DJANGO_SETTINGS_MODULE=notes.settings PYTHONPATH=/app PYTHONUNBUFFERED=1
USER www-data
COPY notes /app/notes
