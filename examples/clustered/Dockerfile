# One image for the three programs and for the client that tests them.
FROM debian:12-slim
COPY packages.txt /opt/
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive xargs -a /opt/packages.txt apt-get install -y --no-install-recommends \
    && rm -rf /var/lib/apt/lists/*
COPY ledger /opt/ledger
WORKDIR /opt
USER 65534:65534
