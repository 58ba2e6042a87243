# yaml-language-server: $schema=cluster.schema.json
# Every setting of a cluster file. Only apiVersion and kind are required.
apiVersion: skein.dev/v1
kind: Cluster
name: production

machines:
  - {name: host1, host: 192.0.2.11, user: admin, interface: eth0}
  - {name: host2, host: 192.0.2.12, user: admin, interface: eth0}
  - {name: host3, host: 192.0.2.13, user: admin, address: 192.0.2.13}
  - {name: edge, host: edge.example.com, port: 2222, advertiseAddress: 203.0.113.7, noVoter: true}
  - {name: tiebreaker, host: 192.0.2.14, user: admin, witness: true}

replicatedVolumes: true

network:
  podCIDR: 10.42.0.0/16
  serviceCIDR: 10.43.0.0/16
  vxlanPort: 4789

addressPools:
  - name: lan
    addresses: [192.0.2.100-192.0.2.110]

settings:
  voters: auto
  timeoutFactor: 2
  apiAddress: 192.0.2.100
  tlsNames: [api.example.com]
  encryption: {enabled: true}
  rebalancing: {enabled: true, after: 10m}
  snapshots: {every: 6h, keep: 8}
  memoryProtection: true
  drills: false
  rebootWindow: Sat 02:00-05:00 UTC
  imageRetention:
    keepPulled: 14d
    rule: {keep: 5, unusedFor: 30d}
  backups:
    repository: s3:https://s3.example.com/backups/production
    credentials:
      password: {file: ~/secrets/backup-password}
      accessKeyID: {env: AWS_ACCESS_KEY_ID}
      secretAccessKey: {env: AWS_SECRET_ACCESS_KEY}
    every: 1d
    keep: 7
    keepMonthly: 6
    maxPause: 10s
  notifications:
    receivers:
      - name: chat
        format: slack
        severity: critical
        webhook:
          url: {env: SLACK_WEBHOOK_URL}
    heartbeat:
      every: 1m
      webhook:
        url: {env: HEARTBEAT_URL}
  authentication:
    jwt:
      - issuer:
          url: https://login.example.com
          audiences: [skein]
        claimMappings:
          username: {claim: email, prefix: "oidc:"}
