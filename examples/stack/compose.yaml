# A worker adds records to a database, and a web page shows their number on port 8080 of every node.
#   skein label node host1 storage=true
#   skein stack deploy -c compose.yaml --wait tally
x-common: &common
  image: busybox:1.37
  init: true
  secrets: [token]

services:
  web:
    <<: *common
    command: httpd -f -p 0.0.0.0:80 -h /app
    configs:
      - {source: web, target: /app/cgi-bin/index.cgi, mode: 0555}
    ports: ["8080:80"]
    networks: [front, back]
    depends_on:
      db: {condition: service_healthy}
    healthcheck: &check
      test: [CMD, busybox, nc, 127.0.0.1, "80"]
      interval: 2s
    deploy:
      replicas: 3
      update_config: {order: start-first, failure_action: rollback}

  worker:
    <<: *common
    command: [sh, -c, 'while sleep 1; do wget -qO- "http://db/cgi-bin/add?$$(cat /run/secrets/token)"; done']
    networks: [back]
    depends_on:
      db: {condition: service_healthy}

  # A stand-in for a database: it keeps its records in a file.
  db:
    <<: *common
    command: httpd -f -p 0.0.0.0:80 -h /app
    configs:
      - {source: db, target: /app/cgi-bin/add, mode: 0555}
      - {source: db, target: /app/cgi-bin/count, mode: 0555}
    volumes: ["data:/data"]
    networks: [back]
    healthcheck: *check
    deploy:
      placement:
        constraints: [node.labels.storage == true]

networks:
  front:
  back: {internal: true}

volumes:
  data:

secrets:
  token: {file: token.txt}

configs:
  web:
    content: |
      #!/bin/sh
      count=$$(wget -qO- "http://db/cgi-bin/count?$$(cat /run/secrets/token)") || exit
      printf 'Content-Type: text/plain\n\nrecords: %s\n' "$$count"
  db:
    content: |
      #!/bin/sh
      [ "$$QUERY_STRING" = "$$(cat /run/secrets/token)" ] || exec printf 'Status: 403 Forbidden\n\n'
      case $$0 in *add) busybox date >> /data/records; esac
      printf 'Content-Type: text/plain\n\n'
      cat /data/records | busybox wc -l
