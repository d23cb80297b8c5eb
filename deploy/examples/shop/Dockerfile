FROM docker.io/library/busybox:1.37 AS server
USER nobody
CMD ["httpd", "-f", "-v", "-p", "8080", "-h", "/www"]

FROM server AS web
COPY web /www

FROM server AS api
COPY api /www/api
