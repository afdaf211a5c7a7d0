"""Counts the words of new notes in the background."""

import signal
import sys
import time

from database import transaction

signal.signal(signal.SIGTERM, lambda *_: sys.exit())

while True:
    with transaction() as cursor:
        cursor.execute("SELECT id, text FROM notes WHERE words IS NULL LIMIT 100 FOR UPDATE SKIP LOCKED")
        for note in cursor.fetchall():
            cursor.execute("UPDATE notes SET words = %s WHERE id = %s", [len(note["text"].split()), note["id"]])
    time.sleep(1)
