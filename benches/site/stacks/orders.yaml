# The stack of each case of the row `verdict`.
services:
  web:
    image: ${REGISTRY}/shop:${TAG}
    environment: [BUG, HOST]
    healthcheck: {test: "wget -qO- http://127.0.0.1:8000/health"}
    deploy:
      placement: {constraints: ["node.hostname==${NODE}"]}
      update_config: {order: "${ORDER}"}
    x-skep: {http: {host: "${HOST}", tls: "off"}}
