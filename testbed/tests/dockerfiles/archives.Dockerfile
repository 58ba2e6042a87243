FROM localhost/base
ADD dist/tool.tar.gz /opt/gz/
ADD dist/tool.tar.xz /opt/xz
ADD dist/tool.tar.bz2 /usr/local/
ADD dist/plain.gz package.json /opt/
COPY dist/tool.tar.gz /tmp/
