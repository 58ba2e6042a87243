# For an installed cluster: skein chaos run kill-leader.yaml
# It deploys a web server in a namespace of its own, kills the leader for 15 seconds, and deletes the namespace.
# To test what already runs, remove `manifests` and the step that waits, and change the probe's URL.
name: Kill the leader
manifests: [web.yaml]
probes:
  - name: web
    http: http://any-node:30089/
    expect: hello from web
timeline:
  - {at: 2s, do: kill leader}
  - {at: 17s, do: start}
  - {at: 20s, do: skein wait --for=condition=Available deployment/web -n chaos-example --timeout=60s}
duration: 25s
budget: 5s
