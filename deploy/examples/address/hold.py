"""Points the address at this node, and checks that each minute. After an error, Skep starts it again."""
import base64
import json
import os
import time
import urllib.request

NODE, ADDRESS, API = os.environ["NODE"], os.environ["ADDRESS"], os.environ["API"]
TOKEN = open("/run/secrets/token").read().strip()


def call(url, body=None, login="Bearer " + TOKEN):
    headers = {"Authorization": login, "Content-Type": "application/json"}
    return urllib.request.urlopen(urllib.request.Request(url, body and json.dumps(body).encode(), headers), timeout=20).read()


def hetzner(api=API or "https://api.hetzner.cloud"):
    own = json.loads(call(f"{api}/v1/servers?name={NODE}"))["servers"][0]["id"]
    if json.loads(call(f"{api}/v1/floating_ips/{ADDRESS}")).get("floating_ip", {}).get("server") != own:
        call(f"{api}/v1/floating_ips/{ADDRESS}/actions/assign", {"server": own})


def digitalocean(api=API or "https://api.digitalocean.com"):
    own = json.loads(call(f"{api}/v2/droplets?name={NODE}"))["droplets"][0]["id"]
    holder = json.loads(call(f"{api}/v2/reserved_ips/{ADDRESS}")).get("reserved_ip", {}).get("droplet") or {}
    if holder.get("id") != own:
        call(f"{api}/v2/reserved_ips/{ADDRESS}/actions", {"type": "assign", "droplet_id": own})


def dyndns():
    # The server takes the address from which the call comes.
    answer = call(f"{API}/nic/update?hostname={ADDRESS}", login="Basic " + base64.b64encode(TOKEN.encode()).decode())
    assert answer.startswith((b"good", b"nochg")), answer
    time.sleep(24 * 3600)  # These servers block a client that repeats itself.


while True:
    {"hetzner": hetzner, "digitalocean": digitalocean, "dyndns": dyndns}[os.environ["PROVIDER"]]()
    time.sleep(60)
