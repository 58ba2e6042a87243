# A distribution's image: the others begin with it.
FROM small:1
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN mkdir -p /usr/bin /usr/lib /usr/local/bin /var/cache/pkg /var/log /home /root /run /opt \
 && ln -s usr/lib /lib && ln -s ../run /var/run && chmod 1777 /tmp && chmod 700 /root \
 && echo root:x:0: > /etc/group && echo index > /var/cache/pkg/index
ENV PATH=/usr/local/bin:/usr/bin:/bin LANG=C.UTF-8
CMD ["/bin/sh"]
