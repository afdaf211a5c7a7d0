"""Stores and lists notes. Each answer has a signature in the header X-Signature."""

import hmac
import json
from pathlib import Path

from database import transaction

VERSION = 1
KEY = Path("/run/secrets/signing_key").read_bytes()


def route(request):
    match request["REQUEST_METHOD"], request["PATH_INFO"]:
        case "GET", "/health":
            return "200 OK", "healthy"
        case "GET", "/version":
            return "200 OK", VERSION
        case "GET", "/notes":
            with transaction() as cursor:
                cursor.execute("SELECT id, text, words FROM notes ORDER BY id DESC LIMIT 20")
                newest = cursor.fetchall()
                cursor.execute("SELECT count(*) AS notes, sum(words) AS words FROM notes")
                return "200 OK", {**cursor.fetchone(), "newest": newest}
        case "POST", "/notes":
            text = request["wsgi.input"].read().decode(errors="replace")
            with transaction() as cursor:
                cursor.execute("INSERT INTO notes (text) VALUES (%s) RETURNING id", [text])
                return "201 Created", cursor.fetchone()
    return "404 Not Found", "try /notes"


def app(request, start_response):
    status, answer = route(request)
    body = json.dumps(answer).encode() + b"\n"
    signature = hmac.new(KEY, body, "sha256").hexdigest()
    start_response(status, [("Content-Type", "application/json"), ("X-Signature", signature)])
    return [body]
