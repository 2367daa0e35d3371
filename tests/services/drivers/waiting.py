"""waiting.py HOST PORT STATE...: a client of each library in each state, with default settings.

Each prints `LIBRARY STATE begin|ok|error SECONDS` for its attempts, and goes on after an error.
"""

import asyncio
import os
import select
import sys
import threading
import time
from collections.abc import Callable

import asyncpg
import django.conf
import django.db
import sqlalchemy

host, port, *states = sys.argv[1:]
user, password = os.environ["PGUSER"], os.environ["PGPASSWORD"]
STATEMENTS = {
    "idle": "SELECT 1",
    "login": "SELECT 1",
    "commit": "INSERT INTO orders VALUES (1)",
    "query": "SELECT pg_sleep(3600)",
    "listen": "LISTEN orders",
}
database = {"NAME": "postgres", "HOST": host, "PORT": port, "USER": user, "PASSWORD": password}
django.conf.settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})


def with_django(state: str) -> Callable[[], None]:
    def attempt() -> None:
        try:
            with django.db.connection.cursor() as cursor:
                cursor.execute(STATEMENTS[state])
            if state == "listen":
                next(django.db.connection.connection.notifies())
        except Exception:
            django.db.connection.close()
            raise
        if state == "login":
            django.db.connection.close()

    return attempt


def with_sqlalchemy(state: str) -> Callable[[], None]:
    engine = sqlalchemy.create_engine(f"postgresql+psycopg2://{user}:{password}@{host}:{port}/postgres")
    if state == "listen":
        engine = engine.execution_options(isolation_level="AUTOCOMMIT")

    def attempt() -> None:
        with engine.connect() as connection:
            connection.exec_driver_sql(STATEMENTS[state])
            connection.commit()
            while state == "listen":
                select.select([connection.connection.dbapi_connection], [], [])
                connection.connection.dbapi_connection.poll()
        if state == "login":
            engine.dispose()

    return attempt


def with_asyncpg(state: str) -> Callable[[], None]:
    async def make_pool() -> asyncpg.Pool:
        return await asyncpg.create_pool(host=host, port=int(port), database="postgres", min_size=0)

    loop = asyncio.new_event_loop()
    pool = loop.run_until_complete(make_pool())

    async def attempt() -> None:
        async with pool.acquire() as connection:
            # Unlike execute, this prepares the statement.
            await connection.fetch(STATEMENTS[state])
            if state == "listen":
                has_ended = asyncio.Event()
                connection.add_termination_listener(lambda _: has_ended.set())
                await has_ended.wait()
        if state == "login":
            await pool.expire_connections()

    return lambda: loop.run_until_complete(attempt())


def repeat(library: str, state: str, attempt: Callable[[], None]) -> None:
    def tell(what: str, why: object = "") -> None:
        os.write(1, f"{library} {state} {what} {time.time():.3f} {why!r}\n".encode())

    while True:
        tell("begin")
        try:
            attempt()
            tell("ok")
        except Exception as error:  # noqa: BLE001
            tell("error", error)
        time.sleep(3 if state == "idle" else 0.1)


for name, make in [("django", with_django), ("sqlalchemy", with_sqlalchemy), ("asyncpg", with_asyncpg)]:
    for wanted in states:
        threading.Thread(target=repeat, args=(name, wanted, make(wanted))).start()
# Python refuses the threads of asyncio once the main thread has ended.
threading.Event().wait()
