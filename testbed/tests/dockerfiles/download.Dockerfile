FROM localhost/base
ADD http://10.77.0.11:8099/package.json /opt/
ADD --chmod=755 http://10.77.0.11:8099/entrypoint.sh /usr/local/bin/tool
RUN wget -qO /opt/fetched http://10.77.0.11:8099/src/main.js
