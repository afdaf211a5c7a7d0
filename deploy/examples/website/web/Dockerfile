FROM busybox
COPY --chmod=755 hello /www/cgi-bin/
RUN echo '<a href="site/">Enter</a>' >/www/index.html
HEALTHCHECK --interval=2s --start-period=1m --start-interval=200ms CMD wget -q -O /dev/null http://127.0.0.1/site/
CMD ["httpd", "-f", "-h", "/www", "-c", "/etc/httpd.conf"]
