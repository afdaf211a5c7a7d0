# A web application with a database, a migration, a worker and a proxy. See docs/releases.md.
#
#   export DB_PASSWORD=choose-one SIGNING_KEY=choose-another
#   skep stack deploy --build notes
#   curl -d 'Buy more milk' localhost:8080/notes
#   curl localhost:8080/notes
#   curl --cacert <(skep route root) https://notes.localhost/notes

x-app: &app
  build: ./app
  environment:
    DATABASE_URL: postgresql://postgres@db/postgres
  secrets: [db_password, signing_key]

services:
  db:
    image: postgres:17-alpine
    restart: unless-stopped
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes:
      - db-data:/var/lib/postgresql/data
    healthcheck:
      test: pg_isready -h 127.0.0.1 -U postgres
      interval: 10s
      retries: 5

  migrate:
    <<: *app
    command: python migrate.py
    restart: "no"
    depends_on:
      db:
        condition: service_healthy

  web:
    <<: *app
    restart: unless-stopped
    healthcheck:
      test: wget -qO- http://127.0.0.1:8000/health
      interval: 5s
    depends_on:
      migrate:
        condition: service_completed_successfully

  worker:
    <<: *app
    command: python worker.py
    restart: unless-stopped
    depends_on:
      migrate:
        condition: service_completed_successfully

  nginx:
    image: nginx:1.28-alpine
    restart: unless-stopped
    ports:
      - "8080:80"
    x-skep: {http: "${DOMAIN:-notes.localhost}"}
    volumes:
      - ./nginx.conf:/etc/nginx/conf.d/default.conf:ro
    depends_on:
      web:
        condition: service_healthy

volumes:
  db-data:

secrets:
  db_password:
    environment: DB_PASSWORD
  signing_key:
    environment: SIGNING_KEY
