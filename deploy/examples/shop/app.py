#!/usr/bin/env python3
"""The shop. Each order writes an invoice file, a Redis key and a PostgreSQL row before it is acknowledged.

usage: app.py SITE_DIR PORT PSQL REDIS_CLI
"""

import json
import os
import re
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

SITE, PORT, PSQL, REDIS_CLI = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4]
UPLOADS = SITE / "shop" / "uploads"


def run(*command: str) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout


def sql(statement: str) -> str:
    return run(
        PSQL, "-XAtq", "-d", f"host={SITE}/run port=5432 user=postgres dbname=postgres", "-c", statement
    )


def redis(*arguments: str) -> str:
    return run(REDIS_CLI, "-e", "-s", f"{SITE}/run/redis.sock", *arguments)


def place(order: int) -> None:
    # The invoice is written before the row that refers to it; the group is backed up in the opposite order.
    with open(UPLOADS / f"{order}.txt", "w") as invoice:
        invoice.write(f"invoice {order}\n")
        invoice.flush()
        os.fsync(invoice.fileno())
    redis("SADD", "carts", str(order))
    sql(f"INSERT INTO orders VALUES ({order})")


def inventory() -> dict[str, list[str]]:
    return {
        "orders": sql("SELECT id FROM orders").split(),
        "carts": redis("SMEMBERS", "carts").split(),
        "uploads": [path.stem for path in UPLOADS.iterdir() if path.read_text() == f"invoice {path.stem}\n"],
    }


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.serve()

    def do_POST(self) -> None:
        self.serve()

    def serve(self) -> None:
        request = f"{self.command} {self.path}"
        status, body = 200, "ok"
        try:
            if order := re.fullmatch(r"POST /orders/([0-9]{1,18})", request):
                place(int(order[1]))
            elif request == "GET /inventory":
                body = json.dumps(inventory())
            elif request == "GET /health":
                sql("SELECT 1")
                redis("PING")
            else:
                status, body = 404, "not found"
        except (OSError, subprocess.SubprocessError) as error:
            self.log_error("%s", error)
            status, body = 503, "unavailable"
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


ThreadingHTTPServer(("127.0.0.1", PORT), Handler).serve_forever()
