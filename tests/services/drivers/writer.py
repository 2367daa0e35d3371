"""writer.py libpq|asyncpg DSN STATEMENT: repeats the statement, and connects again after an error."""
import asyncio
import sys
import time

import asyncpg
import psycopg2

driver, dsn, statement = sys.argv[1:]


def with_libpq():
    session = psycopg2.connect(dsn)
    session.autocommit = True
    while True:
        session.cursor().execute(statement)
        time.sleep(0.1)


async def with_asyncpg():
    session = await asyncpg.connect(dsn, timeout=5, command_timeout=5)
    try:
        while True:
            await session.execute(statement)
            await asyncio.sleep(0.1)
    finally:
        session.terminate()


while True:
    try:
        with_libpq() if driver == "libpq" else asyncio.run(with_asyncpg())
    except Exception as error:
        print(repr(error), flush=True)
        time.sleep(0.1)
