FROM localhost/base
COPY src /tmp/build
RUN mv /tmp/build/lib /usr/lib/app && rm -rf /tmp/build /var/cache/pkg/*
RUN rm -rf /www && mkdir /www && echo new > /www/other
RUN rmdir /opt && echo file > /opt && rm /bin/nc && mkdir /bin/nc
