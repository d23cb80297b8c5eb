"""Container images of real applications, built from Debian's packages and cached.

They behave like Docker's official images where it matters: stop signals, users, declared volumes,
and an entry point that starts as root and reads a secret.
"""

import fcntl
import gzip
import hashlib
import os
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from deploy.demo.registry.packing import Layer, PackedImage, pack

SEARCH_PATH = "/usr/local/bin:/usr/sbin:/usr/bin"
_UNUSED_FILES = (
    "/usr/share/doc /usr/share/man /usr/share/locale /usr/share/i18n /usr/share/perl*"
    " /usr/lib/*/perl* /usr/lib/*/gconv /usr/lib/*/libLLVM* /usr/lib/*/libz3*"
)


@dataclass(frozen=True)
class Image:
    """The recipe of an image.

    Attributes:
        name: Repository name. The lab's registry serves the image as `NAME:latest`.
        packages: Debian packages, in addition to the essential ones and curl.
        config: The `config` object of the OCI image configuration.
        script: Shell commands that run inside the image after the packages are installed.
        suite: Debian's release. It is not part of the cache key, so give another one a new name.
    """

    name: str
    packages: tuple[str, ...]
    config: Mapping[str, object]
    script: str = ""
    suite: str = "bookworm"

    def build(self) -> PackedImage:
        """Return the image. The first call on a host downloads its packages."""
        blob = self.archive().read_bytes()
        layer = Layer(blob, f"sha256:{hashlib.sha256(gzip.decompress(blob)).hexdigest()}")
        return pack([layer], {"Env": [f"PATH={SEARCH_PATH}"], **self.config}, is_docker=False)

    def archive(self) -> Path:
        """Return the cached tar file of the root file system, and build it if necessary."""
        key = hashlib.sha256(repr((self.packages, self.script)).encode()).hexdigest()[:12]
        cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
        archive = cache / "hivewire" / "images" / f"{self.name}-{key}.tar.gz"
        archive.parent.mkdir(parents=True, exist_ok=True)
        with archive.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not archive.exists():
                partial = archive.with_suffix(".partial")
                partial.write_bytes(gzip.compress(self._root_file_system(), compresslevel=1))
                partial.rename(archive)
        return archive

    def _root_file_system(self) -> bytes:
        command = [
            "unshare", "--mount", "mmdebstrap", "--quiet", "--variant=essential",
            "--dpkgopt=force-unsafe-io", f"--include=curl,{','.join(self.packages)}",
            '--customize-hook=chroot "$1" sh -ec "$SCRIPT"', "--skip=output/dev",
            self.suite, "-", "http://deb.debian.org/debian",
        ]  # fmt: skip
        env = {**os.environ, "SCRIPT": f"{self.script}\nrm -rf {_UNUSED_FILES}"}
        return subprocess.run(command, env=env, stdout=subprocess.PIPE, check=True).stdout


POSTGRES = Image(
    "postgres",
    ("postgresql-15",),
    {
        "Entrypoint": ["entrypoint"],
        "Cmd": ["postgres"],
        "Env": [
            f"PATH=/usr/lib/postgresql/15/bin:{SEARCH_PATH}",
            "PGDATA=/var/lib/postgresql/data",
        ],
        "Volumes": {"/var/lib/postgresql/data": {}},
        "ExposedPorts": {"5432/tcp": {}},
        "StopSignal": "SIGINT",
    },
    r"""
rm -rf /var/lib/postgresql/15 /usr/lib/postgresql/15/lib/bitcode
cat >/usr/local/bin/entrypoint <<'END'
#!/bin/bash -e
if [ "$1" = postgres ] && [ $UID = 0 ]; then
    export POSTGRES_PASSWORD=${POSTGRES_PASSWORD:-$(<"$POSTGRES_PASSWORD_FILE")}
    install -d -o postgres -m 700 "$PGDATA" /run/postgresql
    find "$PGDATA" ! -user postgres -exec chown postgres {} +
    exec setpriv --reuid postgres --regid postgres --init-groups "$0" "$@"
fi
if [ "$1" = postgres ] && [ ! -s "$PGDATA/PG_VERSION" ]; then
    initdb --pwfile=<(echo "$POSTGRES_PASSWORD") --locale=C --data-checksums --no-sync
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
    printf "listen_addresses='*'\njit=off\n" >>"$PGDATA/postgresql.conf"
    for script in /docker-entrypoint-initdb.d/*.sh; do [ ! -e "$script" ] || . "$script"; done
    sync --file-system "$PGDATA"
fi
exec "$@"
END
chmod 755 /usr/local/bin/entrypoint
""",
)
"""Needs `POSTGRES_PASSWORD` or `POSTGRES_PASSWORD_FILE`."""

MARIADB = Image(
    "mariadb",
    ("mariadb-server",),
    {
        "Entrypoint": ["entrypoint"],
        "Cmd": ["mariadbd"],
        "Volumes": {"/var/lib/mysql": {}},
        "ExposedPorts": {"3306/tcp": {}},
    },
    r"""
find /var/lib/mysql -mindepth 1 -delete
printf '[mariadbd]\nbind-address=*\nskip-name-resolve\n' >/etc/mysql/mariadb.conf.d/99-docker.cnf
cat >/usr/local/bin/entrypoint <<'END'
#!/bin/bash -e
if [ "$1" = mariadbd ] && [ $UID = 0 ]; then
    install -d -o mysql /run/mysqld
    find /var/lib/mysql ! -user mysql -exec chown mysql {} +
    exec setpriv --reuid mysql --regid mysql --clear-groups "$0" "$@"
fi
if [ "$1" = mariadbd ] && [ ! -d /var/lib/mysql/mysql ]; then
    mariadb-install-db --skip-test-db "${@:2}"
    "$@" --bootstrap <<SQL
FLUSH PRIVILEGES;
GRANT ALL ON *.* TO root@'%' IDENTIFIED BY '$MARIADB_ROOT_PASSWORD';
CREATE DATABASE $MARIADB_DATABASE;
SQL
fi
exec "$@"
END
chmod 755 /usr/local/bin/entrypoint
""",
)
"""Needs `MARIADB_ROOT_PASSWORD` and `MARIADB_DATABASE`."""

RABBITMQ = Image(
    "rabbitmq",
    ("rabbitmq-server",),
    {
        "Entrypoint": ["entrypoint"],
        "Cmd": ["rabbitmq-server"],
        "Env": [
            f"PATH=/usr/lib/rabbitmq/bin:{SEARCH_PATH}",
            "HOME=/var/lib/rabbitmq",
            "LANG=C.UTF-8",
        ],
        "Volumes": {"/var/lib/rabbitmq": {}},
        "ExposedPorts": {"5672/tcp": {}, "15672/tcp": {}},
    },
    r"""
find /var/lib/rabbitmq -mindepth 1 -delete
echo '[rabbitmq_management].' >/etc/rabbitmq/enabled_plugins
printf 'loopback_users.guest = false\nlog.console = true\n' >/etc/rabbitmq/rabbitmq.conf
cat >/usr/local/bin/entrypoint <<'END'
#!/bin/bash -e
if [[ $1 = rabbitmq* ]] && [ $UID = 0 ]; then
    find /var/lib/rabbitmq ! -user rabbitmq -exec chown rabbitmq {} +
    exec setpriv --reuid rabbitmq --regid rabbitmq --clear-groups "$@"
fi
exec "$@"
END
chmod 755 /usr/local/bin/entrypoint
""",
)
"""Like `rabbitmq:management`. The user `guest` has the password `guest`."""

REDIS = Image(
    "redis",
    ("redis-server",),
    {
        "Entrypoint": ["entrypoint"],
        "Cmd": ["redis-server"],
        "Volumes": {"/data": {}},
        "WorkingDir": "/data",
        "ExposedPorts": {"6379/tcp": {}},
    },
    r"""
install -d -o redis -g redis /data
cat >/usr/local/bin/entrypoint <<'END'
#!/bin/bash -e
if [ "$1" = redis-server ] && [ $UID = 0 ]; then
    find . ! -user redis -exec chown redis {} +
    exec setpriv --reuid redis --regid redis --clear-groups "$0" "$@"
fi
exec "$@"
END
chmod 755 /usr/local/bin/entrypoint
""",
)

NGINX = Image(
    "nginx",
    ("nginx",),
    {
        "Cmd": ["nginx", "-g", "daemon off;"],
        "ExposedPorts": {"80/tcp": {}},
        "StopSignal": "SIGQUIT",
    },
    """
ln -sf /dev/stdout /var/log/nginx/access.log
ln -sf /dev/stderr /var/log/nginx/error.log
rm /etc/nginx/sites-enabled/default
echo 'server { listen 80; return 200 $hostname; }' >/etc/nginx/conf.d/default.conf
""",
)
"""Responds with its hostname, unless `/etc/nginx/conf.d/default.conf` is replaced."""

ETCD = Image("etcd", ("etcd-server", "etcd-client", "socat"), {"Cmd": ["etcd"]})

HAPROXY = Image(
    "haproxy",
    ("haproxy",),
    {
        "Cmd": ["haproxy", "-W", "-db", "-f", "/etc/haproxy/haproxy.cfg"],
        "User": "haproxy",
        "StopSignal": "SIGUSR1",
    },
)
