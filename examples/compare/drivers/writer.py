"""writer.py plain|pool URL: writes a row every 20 ms, and prints the time in ms and the outcome of each attempt."""
import sys
import time

import psycopg
from psycopg_pool import ConnectionPool

INSERT = "INSERT INTO noticed VALUES (1)"
kind, url = sys.argv[1:]
pool = ConnectionPool(url, min_size=4, kwargs={"autocommit": True}) if kind == "pool" else None
session = None
while True:
    try:
        if pool:
            with pool.connection() as lent:
                lent.execute(INSERT)
        else:
            session = session or psycopg.connect(url, autocommit=True)
            session.execute(INSERT)
        outcome = "row"
    except psycopg.Error:
        session, outcome = None, "error"
    print(f"{time.time_ns() // 1_000_000} {outcome}", flush=True)
    time.sleep(0.02)
