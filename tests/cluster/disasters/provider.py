"""Stands in for the providers of deploy/examples/address. Appends each assignment to a file, with its machine last."""
import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qs, urlparse


class Provider(BaseHTTPRequestHandler):
    def answer(self, body):
        allowed = self.headers["Authorization"] in ("Bearer the-key", "Basic dGhlLWtleQ==")
        self.send_response(200 if allowed else 401)
        self.end_headers()
        self.wfile.write((body() if allowed else "").encode())

    def note(self, machine):
        with open(sys.argv[1], "a") as calls:
            print(self.path, machine, file=calls)
        return "good"

    def do_GET(self):
        url = urlparse(self.path)
        if "name" not in parse_qs(url.query):
            return self.answer(lambda: self.note(self.client_address[0]) if url.query else "{}")
        server = {"id": int(parse_qs(url.query)["name"][0][1:]), "image": {"id": 999}}
        self.answer(lambda: json.dumps({url.path.split("/")[-1]: [server]}, indent=1))

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.answer(lambda: self.note(f"m{body.get('server') or body['droplet_id']}"))


HTTPServer(("10.99.0.1", 8000), Provider).serve_forever()
