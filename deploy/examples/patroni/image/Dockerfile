# Not Debian 12, whose Patroni 3.0.2 can discard acknowledged rows after a partition.
FROM docker.io/library/debian:13-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends \
        curl etcd-client etcd-server patroni postgresql-17 python3-etcd \
    && useradd --uid 1000 db \
    && install -d -o db /data
COPY bin /usr/local/bin
ENV PATH=/usr/local/bin:/usr/lib/postgresql/17/bin:/usr/bin PATRONICTL_CONFIG_FILE=/etc/patroni.yml
USER db
