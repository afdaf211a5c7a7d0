# A web shop with a database. Each replica has its own volume.
# Both programs are the web server of busybox, so the example needs only one small image.

x-server: &server
  image: busybox
  init: true
  healthcheck:
    test: wget -q -O /dev/null http://127.0.0.1/products
    interval: 2s
    start_period: 1m
    start_interval: 200ms

services:
  db:
    <<: *server
    command: sh -c 'test -s /data/products || echo honey >/data/products; exec httpd -f -h /data'
    networks: [back]
    volumes:
      - data:/data

  web:
    <<: *server
    # Each replica keeps its own copy of the products.
    command:
      - sh
      - -c
      - |
        until wget -q -O /cache/products http://db/products; do sleep 1; done
        exec httpd -f -h /cache
    depends_on:
      db: {condition: service_healthy}
    networks: [back]
    ports:
      - ${PORT:-8080}:80
    volumes:
      - cache:/cache
    deploy:
      replicas: 2

networks:
  back:

volumes:
  data:
    name: ${COMPOSE_PROJECT_NAME}_data-{{.Task.Slot}}
  cache:
    name: ${COMPOSE_PROJECT_NAME}_cache-{{.Task.Slot}}
