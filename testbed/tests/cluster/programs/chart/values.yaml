command: httpd -f -p 8080 -h /www
# Omitted from the Deployment if null.
replicas: 2
deadlineSeconds: 600
debug: true
