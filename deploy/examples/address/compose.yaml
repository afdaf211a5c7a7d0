# Keeps a floating address, or a DNS record, on a node that lives. See docs/lost-machine.md.
# It is tested against a stand-in. No provider was called.
#
#   PROVIDER=hetzner ADDRESS=4711 PROVIDER_TOKEN=... skep stack deploy --build address
#
# PROVIDER      ADDRESS                     also
# hetzner       the id of the floating IP   configure the address on each node
# digitalocean  the reserved IP
# dyndns        the DNS name                API is the server's URL, and the token is USER:PASSWORD
#
# For the first two, each node must have the name of its server as its hostname.

services:
  holder:
    build: .
    init: true
    environment:
      NODE: "{{.Node.Hostname}}"
      PROVIDER: ${PROVIDER:?hetzner, digitalocean or dyndns}
      ADDRESS: ${ADDRESS:?the address or name to move}
      API: ${API:-}
    secrets: [token]
    stop_grace_period: 1s
    # A node that is cut off gives up before another one takes the address.
    x-skep: {on_disconnect: stop-after=5s}

secrets:
  token:
    environment: PROVIDER_TOKEN
