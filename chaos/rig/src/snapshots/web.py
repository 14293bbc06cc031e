"""The web service of `palisade-chaos snapshots`.

serve RELEASE   `PUT /N` writes N to the uploads, PostgreSQL, SQLite and MariaDB, in that order, and returns RELEASE
numbers         prints the numbers that each of them has, as JSON
check           fails if a file, SQLite or MariaDB is corrupt
"""

import hashlib
import json
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from socketserver import TCPServer, ThreadingMixIn

import pg8000

NUMBERED, OLD = Path("/uploads/numbered"), Path("/uploads/old")
OLD_FILES = [OLD / str(number // 1000) / str(number) for number in range(int(os.environ["FILES"]))]
FILE_BYTES = 4096
TIMEOUT_SECONDS = 25


def postgres(sql):
    with closing(pg8000.connect(user="postgres", host="postgres", password="example", timeout=TIMEOUT_SECONDS)) as connection:
        cursor = connection.cursor()
        cursor.execute(sql)
        rows = cursor.fetchall() if cursor.description else []
        connection.commit()
        return rows


def open_sqlite():
    return closing(sqlite3.connect("/sqlite/shop.db", timeout=TIMEOUT_SECONDS, isolation_level=None))


def sqlite(sql):
    with open_sqlite() as connection:
        return connection.execute(sql).fetchall()


def mariadb(sql):
    command = ["mariadb", "--host=mariadb", "--skip-ssl", "--batch", "--skip-column-names", "--execute", sql, "shop"]
    return [line.split("\t") for line in subprocess.check_output(command, text=True, timeout=TIMEOUT_SECONDS).splitlines()]


DATABASES = [postgres, sqlite, mariadb]


def content(path):
    return hashlib.shake_128(bytes(path)).digest(FILE_BYTES)


def upload(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = Path("/uploads", path.name + ".partial")
    partial.write_bytes(content(path))
    partial.rename(path)


class Handler(BaseHTTPRequestHandler):
    def do_PUT(self):
        number = int(self.path[1:])
        upload(NUMBERED / str(number))
        for database in DATABASES:
            database(f"INSERT INTO writes VALUES ({number})")
        self.do_GET()

    def do_GET(self):
        release = sys.argv[2].encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(release)))
        self.end_headers()
        self.wfile.write(release)

    def log_request(self, *_):
        """Logs only errors."""


class Server(ThreadingMixIn, HTTPServer):
    # HTTPServer would look up its own name.
    server_bind = TCPServer.server_bind


def serve():
    if not NUMBERED.exists():
        for database in DATABASES:
            database("CREATE TABLE IF NOT EXISTS writes (number BIGINT PRIMARY KEY)")
        for path in OLD_FILES:
            upload(path)
        NUMBERED.mkdir()

    # While a connection is open, commits stay in the write-ahead log, which a snapshot must then have too.
    with open_sqlite() as connection:
        connection.executescript("PRAGMA journal_mode = WAL; SELECT count(*) FROM writes")
        Server(("", 8000), Handler).serve_forever()


def numbers():
    found = [[int(path.name) for path in NUMBERED.iterdir()]]
    found += [[int(row[0]) for row in database("SELECT number FROM writes")] for database in DATABASES]
    print(json.dumps(found))


def check():
    for path in OLD_FILES + list(NUMBERED.iterdir()):
        assert path.read_bytes() == content(path), f"{path} is corrupt"
    for rows in sqlite("PRAGMA integrity_check"), mariadb("CHECK TABLE writes EXTENDED"):
        assert [row[-1].lower() for row in rows] == ["ok"], rows


{"serve": serve, "numbers": numbers, "check": check}[sys.argv[1]]()
