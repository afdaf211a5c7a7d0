# PostgreSQL that survives the loss of one of three nodes. See docs/recipes.md.
#   DB_PASSWORD=choose-one skep stack deploy --build ha
x-member: &member
  build: {context: ., args: [BASE]}
  deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
  x-skep: {min_available: 2}      # updates and drains leave a majority
services:
  etcd:
    <<: *member
    hostname: etcd-{{.Task.Slot}}
    command:                      # an empty member joins the others if they already work
      - sh
      - -c
      - for n in 1 2 3; do curl -fsm 1 etcd-$$n:2379/health && export ETCD_INITIAL_CLUSTER_STATE=existing; done; exec etcd
    environment:
      ETCD_NAME: etcd-{{.Task.Slot}}
      ETCD_DATA_DIR: /data/etcd
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-{{.Task.Slot}}:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-{{.Task.Slot}}:2379
      ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
      ETCD_AUTO_COMPACTION_RETENTION: "1"
    volumes: ["etcd:/data"]
    healthcheck: {test: "curl -fsS localhost:2379/health", interval: 10s, start_period: 1m}
  pg:
    <<: *member
    hostname: pg-{{.Task.Slot}}
    init: true
    command: patroni /etc/patroni.yml
    environment:
      PATRONI_NAME: pg-{{.Task.Slot}}
      PATRONI_RESTAPI_CONNECT_ADDRESS: pg-{{.Task.Slot}}:8008
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: pg-{{.Task.Slot}}:5432
      PATRONI_SUPERUSER_PASSWORD: ${DB_PASSWORD:?}
      PATRONI_REPLICATION_PASSWORD: ${DB_PASSWORD:?}
    volumes: ["pg:/data"]
    stop_grace_period: 1m
    healthcheck: {test: "curl -fsS localhost:8008/readiness", interval: 10s, start_period: 2m}
    depends_on: {etcd: {condition: service_healthy}}
  db:
    build: {context: ., args: [BASE]}
    command: haproxy -W -db -f /etc/haproxy.cfg
    stop_signal: SIGUSR1
    deploy: {replicas: 2}
networks:
  default: {attachable: true}
volumes:
  etcd: {name: "ha_etcd-{{.Task.Slot}}"}
  pg: {name: "ha_pg-{{.Task.Slot}}"}
