# The leader's node is killed, partitioned and drained under a writer. docs/chaos/clustered.md says how to build the image.
name: Redis Sentinel loses its leader
nodes: 4
images: [../image.tar]
manifests: [client.yaml, redis.yaml]
probes:
  # Fails when no write of the last two seconds was acknowledged.
  - {name: writes, http: "http://host4:8080/", every: 500ms}
# Each step waits for the one before it. The second `lead` confirms the leader just before its fault.
timeline:
  - {at: 5s, do: skein exec client -- python3 -m ledger lead host1}
  - {at: 45s, do: skein exec client -- python3 -m ledger lead host1}
  - {at: 45s, do: kill host1}
  - {at: 65s, do: skein exec client -- python3 -m ledger failed-over host1}
  - {at: 100s, do: start host1}
  - {at: 110s, do: skein exec client -- python3 -m ledger recovered}

  - {at: 135s, do: skein exec client -- python3 -m ledger lead host2}
  - {at: 175s, do: skein exec client -- python3 -m ledger lead host2}
  - {at: 175s, do: partition host2}
  - {at: 195s, do: skein exec client -- python3 -m ledger failed-over host2}
  - {at: 230s, do: heal}
  - {at: 240s, do: skein exec client -- python3 -m ledger recovered}

  - {at: 265s, do: skein exec client -- python3 -m ledger lead host3}
  - {at: 305s, do: skein exec client -- python3 -m ledger lead host3}
  - {at: 305s, do: drain host3}
  - {at: 325s, do: skein exec client -- python3 -m ledger failed-over host3}
  - {at: 360s, do: undrain host3}
  - {at: 370s, do: skein exec client -- python3 -m ledger recovered}

  - {at: 375s, do: skein exec client -- python3 -m ledger self-test}
budget: {longest: 45s, total: 180s}
