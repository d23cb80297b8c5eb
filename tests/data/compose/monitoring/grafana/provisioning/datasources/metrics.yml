url: http://prometheus:9090
