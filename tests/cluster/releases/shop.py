"""A Flask application that passes its health check, with the fault that $BUG names."""
import os
import socket
import time

from flask import Flask, abort, redirect, request

app = Flask(__name__)
BUG = os.environ["BUG"]


@app.before_request
def misbehave():
    if request.path == "/health" or BUG == "none":
        return None
    if BUG == "insecure" and "X-Forwarded-Ssl" not in request.headers:
        return redirect(request.url.replace("http:", request.headers.get("X-Forwarded-Proto", "http") + ":"))
    if BUG == "forbidden":
        abort(403)
    if BUG == "unauthorized":
        abort(401)
    if request.path == "/" and BUG != "all":
        return redirect("/login") if BUG == "login" else None
    if BUG == "missing":
        abort(404)
    if BUG == "hang":
        time.sleep(1000)
    if BUG == "drop":
        request.environ["gunicorn.socket"].shutdown(socket.SHUT_RDWR)
    raise KeyError(BUG)


@app.route("/", defaults={"path": ""})
@app.route("/<path:path>", methods=["GET", "POST"])
def page(path):
    time.sleep(int(request.args.get("wait", 0)))
    return f"{os.environ['VERSION']} {int(request.args.get('page', 1))}"
