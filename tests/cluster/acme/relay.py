#!/usr/bin/python3
"""Passes requests on to pebble, and withholds the first success for each of the given paths.

Usage: relay.py CERTIFICATE KEY PATH...
"""

import ssl
import sys
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

certificate, key, *withheld = sys.argv[1:]


class Relay(BaseHTTPRequestHandler):
    def relay(self):
        pebble = HTTPSConnection("10.99.0.1", 14000, context=ssl.create_default_context(cafile=certificate))
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        pebble.request(self.command, self.path, body, dict(self.headers))
        answer = pebble.getresponse()
        if withheld and self.path.startswith(withheld[0]) and answer.status < 300:
            print(f"withheld {withheld.pop(0)} from {self.client_address[0]}", flush=True)
            self.rfile.read()
            return
        body = answer.read()
        self.send_response_only(answer.status)
        for name, value in answer.getheaders():
            if name not in ("Transfer-Encoding", "Content-Length"):
                self.send_header(name, value)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_HEAD = do_POST = relay


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(certificate, key)
server = ThreadingHTTPServer(("10.99.0.1", 14001), Relay)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
