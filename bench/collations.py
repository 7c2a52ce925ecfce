"""PostgreSQL's CPU time per stored metric, by the locale of the database.

The metrics table's B-tree begins with the student's id, so every insert compares strings. The same rows are
copied in turn into one database per locale. A locale that this machine lacks is reported and left out; on
Debian, `localedef -i en_US -f UTF-8 en_US.UTF-8` from the package `locales` adds it.

Run: python -m bench.collations [--commits 30] [--runs 3]
"""

import argparse
import random
import sys
from contextlib import ExitStack

import psycopg

from bench.figures import report
from bench.idle import cpu_s
from bench.ingest import COMMIT_ROWS, as_copy_data, random_commit
from bench.system import running_system
from usability.ingest.copy import COPY_STATEMENT, Encoder
from usability.storage.partitions import CREATE_PLAIN, CREATE_RECEIPT_INDEX, CREATE_TIME_INDEX

LOCALES = {
    "as in make run": "",
    "C.UTF-8": "LOCALE_PROVIDER libc LOCALE 'C.UTF-8'",
    "en_US.UTF-8": "LOCALE_PROVIDER libc LOCALE 'en_US.UTF-8'",
    "ICU en-US": "LOCALE_PROVIDER icu ICU_LOCALE 'en-US'",
}


def new_database(url: str, name: str, options: str) -> psycopg.Connection:
    """Create a database with an empty metrics table, and connect to it."""
    with psycopg.connect(url, autocommit=True) as server:
        server.execute(f'CREATE DATABASE "{name}" TEMPLATE template0 {options}')
    database = psycopg.connect(url, dbname=name, autocommit=True)
    for statement in (CREATE_PLAIN, CREATE_RECEIPT_INDEX, CREATE_TIME_INDEX):
        database.execute(statement)
    return database


def cpu_us_per_row(databases: dict[str, psycopg.Connection], commits: int) -> dict[str, float]:
    def used_s() -> dict[str, float]:
        return {name: cpu_s({database.info.backend_pid}) for name, database in databases.items()}

    rng, encoder, before_s = random.Random(7), Encoder(lambda *_: None), used_s()
    for _ in range(commits):
        data = as_copy_data(encoder, random_commit(rng))
        for database in databases.values():
            with database.cursor() as cursor, cursor.copy(COPY_STATEMENT) as copy:
                copy.write(data)
    return {
        name: (after_s - before_s[name]) * 1e6 / (commits * COMMIT_ROWS) for name, after_s in used_s().items()
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--commits", type=int, default=30)
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    with running_system(DEMO="0") as (system, _), ExitStack() as connections:
        url, databases = system.run_file()["database_url"], {}
        for name, locale in LOCALES.items():
            try:
                databases[name] = connections.enter_context(new_database(url, name, locale))
            except (psycopg.errors.WrongObjectType, psycopg.errors.FeatureNotSupported) as error:
                print(f"{name} is left out: {error.diag.message_primary}", file=sys.stderr)
        runs = [cpu_us_per_row(databases, options.commits) for _ in range(options.runs)]
    for name in databases:
        report("collations", "CPU for a metric", [run[name] for run in runs], "us", locale=name)


if __name__ == "__main__":
    main()
