# The stack of the long form. The commands do what the entry points of the official images do.
services:
  nginx:
    image: nginx
    command: [nginx, -g, "daemon off;"]
    stop_signal: SIGQUIT
    ports: ["8080:80"]
    networks: [back]
    deploy:
      replicas: 3

  postgres:
    image: postgres
    command:
      - sh
      - -ec
      - |
        if [ ! -e "$$PGDATA" ]; then
          chown postgres: /var/lib/postgresql/data
          busybox rm -rf "$$PGDATA.new"
          su postgres -c 'initdb --auth=password --pwfile=/run/secrets/password "$$PGDATA.new"'
          echo 'host all all all password' >>"$$PGDATA.new"/pg_hba.conf
          echo 'CREATE TABLE writes (id bigint)' | su postgres -c 'postgres --single -D "$$PGDATA.new" postgres'
          busybox mv "$$PGDATA.new" "$$PGDATA"
        fi
        exec su postgres -c 'exec postgres -h 0.0.0.0 -k /tmp'
    environment:
      PGDATA: /var/lib/postgresql/data/main
    stop_signal: SIGINT
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1]
      interval: 10s
      start_period: 2m
      start_interval: 1s
    volumes: ["postgres:/var/lib/postgresql/data"]
    secrets: [password]
    networks: [back]

  redis:
    image: redis
    command:
      - sh
      - -c
      - >-
        exec redis-server --dir /data --appendonly yes --appendfsync always
        --requirepass "$$(cat /run/secrets/password)"
    volumes: ["redis:/data"]
    secrets: [password]
    networks: [back]

  # The test sends its requests from the network namespaces of these containers.
  client:
    image: client
    command: [sh, -c, "trap exit TERM; sleep 1000000 & wait"]
    networks: [back]
    deploy:
      mode: global

volumes:
  postgres:
  redis:

networks:
  back:

secrets:
  password:
    file: password.txt
