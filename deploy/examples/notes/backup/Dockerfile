FROM docker.io/library/debian:12-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends openssh-client postgresql-client-15 restic \
    && echo 'IdentityFile /run/secrets/ssh_key' >/etc/ssh/ssh_config
ENV PGHOST=db PGUSER=postgres RESTIC_PASSWORD_FILE=/run/secrets/restic_password
COPY backup restore /usr/local/bin/
