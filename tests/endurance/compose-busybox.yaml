# The stack of the short form.
services:
  httpd:
    image: httpd
    command: [sh, -c, "trap exit TERM; httpd -f -h /srv & wait"]
    ports: ["8080:80"]
    networks: [back]
    deploy:
      replicas: 3

  # A database. A client sends the password, and then one request a line: `all` or a number to store.
  journal:
    image: journal
    command: [sh, -c, 'trap exit TERM; nc -ll -p 7000 -e sh -ec "$$SESSION" & wait']
    environment:
      SESSION: |
        read password
        [ "$$password" = "$$(cat /run/secrets/password)" ]
        : >>/data/writes
        while read request; do
          if [ "$$request" = all ]; then cat /data/writes; else echo "$$request" >>/data/writes; fi
          echo done
        done
    volumes: ["journal:/data"]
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
  journal:

networks:
  back:

secrets:
  password:
    file: password.txt
