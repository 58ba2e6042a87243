FROM localhost/base
LABEL org.opencontainers.image.title="A site" \
      version=1.0
COPY public/ /www/
COPY conf/*.conf /etc/httpd/conf.d/
RUN ln -sf /dev/stdout /var/log/access.log
EXPOSE 80 443/tcp 443/udp
STOPSIGNAL SIGQUIT
CMD ["httpd", "-f", "-h", "/www"]
