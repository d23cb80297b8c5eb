"""The settings of `docker run`, as clients send them and as `docker inspect` returns them."""
