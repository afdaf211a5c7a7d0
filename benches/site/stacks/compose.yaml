# The stack `shop`. The file .env has the registry and the tags of the releases.
x-web: &web
  healthcheck: {test: "wget -qO- http://127.0.0.1:8000/health"}

services:
  postgres:
    image: ${REGISTRY}/postgres:1
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], start_period: 2m}
    volumes: ["postgres:/var/lib/postgresql/data"]
    secrets: [password]

  rabbitmq:
    image: ${REGISTRY}/rabbitmq:1
    volumes: ["rabbitmq:/var/lib/rabbitmq"]

  app:
    image: ${REGISTRY}/shop:${APP}
    command: [node, /programs/app.js]
    volumes: ["uploads:/uploads"]
    depends_on: [postgres]
    x-skep: {http: {host: app.test, tls: "off"}}

  api:
    <<: *web
    image: ${REGISTRY}/shop:${API}
    depends_on: {postgres: {condition: service_healthy}}
    deploy: {replicas: 4, placement: {max_replicas_per_node: 1}}
    x-skep: {http: {host: api.test, tls: "off"}}

  worker:
    image: ${REGISTRY}/shop:${API}
    command: [node, /programs/worker.js]
    depends_on: [api, rabbitmq]

  web:
    <<: *web
    image: ${REGISTRY}/shop:${WEB}
    depends_on: [api]
    deploy: {replicas: 10}
    x-skep: {http: {host: web.test, tls: "off"}}

  admin:
    <<: *web
    image: ${REGISTRY}/shop:${ADMIN}
    depends_on: [api]
    deploy: {replicas: 3}
    x-skep: {http: {host: admin.test, tls: "off"}}

  # The benchmark reaches the databases from the network namespaces of these containers.
  client:
    image: ${REGISTRY}/client:1
    deploy: {mode: global}

volumes:
  postgres:
  rabbitmq:
  uploads:

secrets:
  password: {file: password.txt}
