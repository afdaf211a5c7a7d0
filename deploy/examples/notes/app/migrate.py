"""Applies each new file in migrations/, in one transaction for each file."""

from pathlib import Path

from database import transaction

with transaction() as cursor:
    cursor.execute("CREATE TABLE IF NOT EXISTS migrations (name text PRIMARY KEY)")

for path in sorted(Path("migrations").glob("*.sql")):
    with transaction() as cursor:
        cursor.execute("INSERT INTO migrations VALUES (%s) ON CONFLICT DO NOTHING", [path.name])
        if cursor.rowcount:
            print("applying", path.name)
            cursor.execute(path.read_text())
