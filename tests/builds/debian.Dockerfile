# Three real programs. The image `debian-tools` is Debian with gcc, python3 and nginx.
FROM debian-tools AS compile
WORKDIR /src
COPY <<'EOF' hello.c
#include <stdio.h>
int main(void) { puts(GREETING); }
EOF
ARG GREETING=hello
RUN gcc -O2 -DGREETING="\"$GREETING\"" -o hello hello.c && install -D -s hello /out/bin/hello

FROM debian-tools AS c
COPY --from=compile /out/bin/hello /bin/
USER nobody
ENTRYPOINT ["hello"]

FROM debian-tools AS python
RUN echo app:x:1500:1500::/home/app:/bin/sh >>/etc/passwd && echo app:x:1500: >>/etc/group
USER app
WORKDIR /home/app/shop
ENV PYTHONDONTWRITEBYTECODE=1 PATH=/home/app/venv/bin:$PATH
COPY --chown=app:app <<'EOF' shop.py
import json, sys
print(json.dumps({"prefix": sys.prefix}))
EOF
RUN --mount=type=cache,target=/home/app/.cache,uid=1500 python3 -m venv --without-pip ../venv \
 && PYTHONPYCACHEPREFIX=~/.cache python -m compileall -q . && python shop.py >report.json
CMD ["python", "shop.py"]

FROM debian-tools AS nginx
RUN rm -r /var/www/html /etc/nginx/sites-enabled/*
COPY --chown=www-data:www-data dir/ /var/www/html/
COPY <<'EOF' /etc/nginx/conf.d/site.conf
server { listen 8080; root /var/www/html; location / { try_files $uri =404; } }
EOF
RUN nginx -t && ln -sf /dev/stdout /var/log/nginx/access.log && ln -sf /dev/stderr /var/log/nginx/error.log
EXPOSE 8080
STOPSIGNAL SIGQUIT
HEALTHCHECK --interval=5s CMD test -s /run/nginx.pid
CMD ["nginx", "-g", "daemon off;"]
