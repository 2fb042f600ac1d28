"""Transfers money between the accounts of a SQLite database until it is killed or a write fails.

Usage: bank.py DATABASE JOURNAL_MODE keep|reopen|exclusive SYNCHRONOUS
"""

import random
import sqlite3
import sys
import time

path, journal_mode, connections, synchronous = sys.argv[1:]
ACCOUNTS = 10_000


def connect():
    db = sqlite3.connect(path, isolation_level=None)
    if connections == "exclusive":
        db.execute("PRAGMA locking_mode = EXCLUSIVE")
    db.execute(f"PRAGMA synchronous = {synchronous}")
    # Frequent checkpoints and restarts of the log invalidate copies that take no lock.
    db.execute("PRAGMA wal_autocheckpoint = 8")
    return db


db = connect()
db.executescript(f"""
    PRAGMA journal_mode = {journal_mode};
    CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER, notes BLOB);
    CREATE INDEX balances ON accounts (balance);
    CREATE TABLE totals (transfers INTEGER);
    INSERT INTO totals VALUES (0);
    WITH RECURSIVE n (id) AS (SELECT 0 UNION ALL SELECT id + 1 FROM n WHERE id + 1 < {ACCOUNTS})
    INSERT INTO accounts SELECT id, 100, zeroblob(700) FROM n;
""")
with open(path + ".acknowledged", "wb", buffering=0) as acknowledged:
    print("ready", flush=True)
    while True:
        # A deferred transaction cannot wait for its write lock, so it fails if the backup holds that lock.
        db.execute("BEGIN")
        db.execute("SELECT transfers FROM totals").fetchall()
        amount = random.randrange(50)
        for change in (amount, -amount):
            db.execute(
                "UPDATE accounts SET balance = balance + ? WHERE id = ?", (change, random.randrange(ACCOUNTS))
            )
        db.execute("UPDATE totals SET transfers = transfers + 1")
        db.execute("COMMIT")
        # The file's size is the number of committed transfers.
        acknowledged.write(b".")
        if connections == "reopen":
            db.close()
            db = connect()
        time.sleep(0.003)
