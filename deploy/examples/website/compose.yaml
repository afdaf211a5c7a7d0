# A web site from its sources. docs/stacks.md explains it.

services:
  web:
    build: ./web
    init: true
    ports: ["8080:80"]
    volumes:
      - ./site:/www/site:ro
      - ./httpd.conf:/etc/httpd.conf:ro
    deploy:
      replicas: 3
      update_config: {order: start-first, monitor: 1s}
