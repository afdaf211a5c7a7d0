# Gives the root filesystems of tests/endurance/prepare the interfaces of the public images.

FROM python-files AS python
CMD ["python3"]

FROM nginx-files AS nginx
COPY <<'END' /etc/nginx/nginx.conf
error_log stderr;
events {}
http {
    access_log off;
    include /etc/nginx/conf.d/*.conf;
}
END
EXPOSE 80
STOPSIGNAL SIGQUIT
CMD ["nginx", "-g", "daemon off;"]

FROM postgres-files AS postgres
ENV PGDATA=/var/lib/postgresql/data
COPY <<'END' /start
if [ ! -e "$PGDATA/PG_VERSION" ]; then
  chown postgres "$PGDATA"
  su postgres -c "initdb --no-sync --auth scram-sha-256 --pwfile $POSTGRES_PASSWORD_FILE"
  echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec su postgres -c 'exec postgres -h 0.0.0.0 -k /tmp -c jit=off'
END
VOLUME /var/lib/postgresql/data
STOPSIGNAL SIGINT
CMD ["sh", "-e", "/start"]
