# A project with a build, two networks, a volume, a secret, a config and a health check.
services:
  db:
    image: small:1
    command: [sh, -c, 'echo $$FLAVOUR >> /data/starts; echo started $$FLAVOUR; exec httpd -f -p 5432 -h /www']
    environment: {FLAVOUR: "${FLAVOUR:-old}"}
    healthcheck: {test: test -s /data/starts, interval: 200ms}
    restart: unless-stopped
    stop_grace_period: 0s
    networks: [back]
    volumes: ["data:/data"]
    secrets: [password]
    configs: [{source: motd, target: /etc/motd}]
  web:
    build: web
    command: httpd -f -p 80 -h /www
    depends_on: {db: {condition: service_healthy}}
    restart: unless-stopped
    stop_grace_period: 0s
    networks: [front, back]
    ports: ["8080:80"]
networks: {front: {}, back: {internal: true}}
volumes: {data: {}}
secrets: {password: {file: password}}
configs: {motd: {content: welcome}}
