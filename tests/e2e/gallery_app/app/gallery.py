"""Stores an upload in a volume and a host folder, and then its row. Like most apps, it does not sync the files."""

import hashlib
import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import psycopg2

database = psycopg2.connect("")
database.autocommit = True
cursor = database.cursor()
cursor.execute("CREATE TABLE IF NOT EXISTS uploads (digest text)")


def digest_of(data):
    return hashlib.sha256(data).hexdigest()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        data = self.rfile.read(int(self.headers["Content-Length"]))
        for folder in ("/uploads", "/photos"):
            Path(folder, digest_of(data)).write_bytes(data)
        cursor.execute("INSERT INTO uploads VALUES (%s)", [digest_of(data)])
        self.respond(digest_of(data))

    def do_GET(self):
        cursor.execute("SELECT digest FROM uploads")
        files = [digest_of(path.read_bytes()) for path in Path("/uploads").glob("?" * 64)]
        self.respond({"rows": [digest for (digest,) in cursor], "files": files})

    def respond(self, value):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())


HTTPServer(("", 8000), Handler).serve_forever()
