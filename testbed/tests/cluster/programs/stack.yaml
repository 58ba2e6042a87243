services:
  exporter:
    image: small:1
    command: [sh, -c, "hostname > /www/index.html; exec httpd -f -p 9100 -h /www"]
    stop_grace_period: 1s
    ports: [{target: 9100, published: 9100, mode: host}]
    deploy: {mode: global}
  fixed:
    build:
      context: .
      secrets: [licence]
      dockerfile_inline: |
        FROM small:1
        RUN --mount=type=secret,id=licence cat /run/secrets/licence > /www/index.html
    command: [sh, -c, "cat /run/secrets/password >> /www/index.html; exec httpd -f -h /www"]
    stop_grace_period: 1s
    secrets: [password]
    networks: {default: {ipv4_address: 172.30.0.5}}
    deploy:
      placement:
        constraints: [node.hostname != host1]
networks:
  default: {ipam: {config: [{subnet: 172.30.0.0/24}]}}
secrets:
  licence: {environment: LICENCE}
  password: {external: true}
