FROM scratch
# The test puts busybox, psql and its libraries into this directory.
COPY root /
COPY --chmod=755 index.cgi /www/cgi-bin/
CMD ["httpd", "-f", "-p", "8000", "-h", "/www"]
