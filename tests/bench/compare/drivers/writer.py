"""writer.py plain|psycopg|pool URL: writes a row every 20 ms, and prints the time in ms and the outcome of each attempt."""
import sys
import time

import psycopg
import psycopg2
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
            # psycopg2 leaves the choice of the host to libpq, as psql does.
            session = session or (psycopg if kind == "psycopg" else psycopg2).connect(url)
            session.autocommit = True
            session.cursor().execute(INSERT)
        outcome = "row"
    except (psycopg.Error, psycopg2.Error):
        session, outcome = None, "error"
    print(f"{time.time_ns() // 1_000_000} {outcome}", flush=True)
    time.sleep(0.02)
