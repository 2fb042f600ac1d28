"""The web service of shop.sh. It stores each order in PostgreSQL, Redis and a file, and signs it."""

import hmac
import subprocess
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

KEY = Path("/etc/shop/key").read_bytes()


def run(*command):
    return subprocess.check_output(command, text=True).strip()


def sql(statement):
    return run("psql", "-XAtq", "-c", statement)


def describe(order):
    signature = hmac.new(KEY, order.encode(), "sha256").hexdigest()
    return f"{order} {run('redis-cli', 'get', order)} {Path(order).read_text()} {signature}\n"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer("".join(map(describe, sql("SELECT name FROM orders ORDER BY 1").split())))

    def do_POST(self):
        order = self.path.lstrip("/")
        Path(order).write_text("invoiced")
        run("redis-cli", "set", order, "cached")
        sql(f"INSERT INTO orders VALUES ('{order}')")
        self.answer("")

    def answer(self, text):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(text.encode())


HTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
