"""An HTTP server for host tasks that stores files and SQLite rows. It runs on Python 3.11.

`PUT /files/NAME` and `PUT /rows/NAME` store a name. `GET /files`, `GET /rows` and `GET /check`
return lines. Nothing is synced by hand, so an export must also find what is only in the page cache.
"""

import sqlite3
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

DATA = Path("/mnt")
FILES = DATA / "files"
_SCHEMA = """
PRAGMA journal_mode=wal; PRAGMA mmap_size=100000000; PRAGMA wal_autocheckpoint=50;
CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY, note BLOB)
"""


class Handler(BaseHTTPRequestHandler):
    def do_PUT(self):
        _, kind, name = self.path.split("/")
        if kind == "files":
            (FILES / name).write_text(name)
        else:
            query("INSERT INTO orders VALUES (?, randomblob(500))", name)
        self.answer([])

    def do_GET(self):
        if self.path == "/files":
            self.answer(it.name for it in FILES.iterdir() if it.read_text() == it.name)
        elif self.path == "/rows":
            self.answer(query("SELECT id FROM orders"))
        else:
            self.answer(query("PRAGMA integrity_check"))

    def answer(self, lines):
        body = "\n".join(lines).encode()
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def query(sql, *values):
    with lock:
        return [row[0] for row in database.execute(sql, values)]


if __name__ == "__main__":
    FILES.mkdir(exist_ok=True)
    lock = threading.Lock()
    database = sqlite3.connect(DATA / "db", isolation_level=None, check_same_thread=False)
    database.executescript(_SCHEMA)
    ThreadingHTTPServer(("", 80), Handler).serve_forever()
