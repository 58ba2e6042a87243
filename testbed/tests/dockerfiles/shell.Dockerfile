# escape=`
FROM localhost/base
SHELL ["/bin/env", "BY=shell", "/bin/sh", "-c"]
RUN echo $BY `
    'C:\tools' > /by
COPY ["public/two words.html", "/opt/with blank/"]
COPY src/lib/ /lib/
COPY conf/current /var/run/app.conf
COPY --from=small:1 /www /copied
