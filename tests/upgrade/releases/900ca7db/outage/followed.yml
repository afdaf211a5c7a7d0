services: {web: {image: 'tiny:1', command: [/show, /greeting, wait], environment: [VERSION=2],
    stop_grace_period: 100ms, deploy: {placement: {constraints: [node.hostname!=m3]}, update_config: {monitor: 100ms}}}}
