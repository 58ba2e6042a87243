FROM busybox:1.37
WORKDIR /www
CMD ["sh", "-c", "echo hello from $(hostname) >index.html && exec httpd -f -p 80"]
