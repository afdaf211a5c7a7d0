# Two services that share a secret. docs/releases.md updates them and rolls them back.

x-program: &program
  image: busybox
  init: true
  secrets: [password]
  healthcheck:
    test: test -e /tmp/ready
    interval: 2s
    start_period: 1m
    start_interval: 200ms

services:
  # This program refuses a password with fewer than eight characters.
  api:
    <<: *program
    command:
      - sh
      - -c
      - |
        password=$$(cat /run/secrets/password)
        test $${#password} -ge 8 || { echo "the password is too short"; exit 1; }
        echo >/tmp/ready
        exec sleep 1000000

  mailer:
    <<: *program
    command: sh -c 'echo >/tmp/ready; exec sleep 1000000'

secrets:
  password:
    environment: PASSWORD
