# A node whose store is full must either follow changes or stop being Ready.
name: A full store, then a change
manifests: [../../../examples/scenarios/apps/web.yaml]
probes:
  - {name: web, http: "http://any-node:30080/", expect: hello from web}
timeline:
  - {at: 0s, do: check-freshness}
  - {at: 1s, do: fill-disk follower}
  - {at: 2s, do: check-freshness}
  - {at: 3s, do: heal}
  - {at: 4s, do: check-freshness}
duration: 5s
budget: 30s
