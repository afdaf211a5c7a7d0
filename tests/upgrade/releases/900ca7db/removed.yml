services: {store: {image: 'tiny:1', command: [/show, /greeting, wait], volumes: ['stock:/stock'], stop_grace_period: 100ms, deploy: {replicas: '${REPLICAS:-1}', placement: {constraints: [node.role==manager]},
  restart_policy: {delay: 100ms}, update_config: {monitor: 100ms}}}}
volumes: {stock: {}}
