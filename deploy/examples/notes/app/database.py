"""Connects to PostgreSQL."""

import os
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import psycopg2
from psycopg2.extras import RealDictCursor


@cache
def connect():
    password = Path("/run/secrets/db_password").read_text().strip()
    return psycopg2.connect(os.environ["DATABASE_URL"], password=password, cursor_factory=RealDictCursor)


@contextmanager
def transaction():
    """Yields a cursor, and commits at the end. Replaces a connection that has broken."""
    connection = connect()
    try:
        # Only a query shows whether the database has restarted since the last one.
        connection.cursor().execute("SELECT 1")
    except psycopg2.Error:
        connect.cache_clear()
    with connect() as connection, connection.cursor() as cursor:
        yield cursor
