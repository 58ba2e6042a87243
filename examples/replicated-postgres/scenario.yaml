# PostgreSQL's node loses power. The database continues on the other copy of its volume, with every acknowledged commit.
# DRBD needs a kernel per node, so this needs virtual machines:
#
#   sudo skein-testbed run scenario.yaml --driver qemu --system minimal --allow-pulls
name: Cut the power of PostgreSQL's node
manifests: [postgres.yaml, client.yaml]
probes:
  - {name: postgres, tcp: "host1:30432", every: 500ms}
timeline:
  # A step that fails also fails the scenario.
  - {at: 1s, do: skein exec postgres-0 -- sh -c 'test $NODE = host2'}
  - {at: 20s, do: kill host2}
  # The database must be complete before the node returns.
  - {at: 80s, do: skein exec client -- sh /scripts/verify}
  - {at: 85s, do: start host2}
  - {at: 140s, do: skein exec client -- sh /scripts/verify}
duration: 150s
# Enough for emulated machines.
budget: 45s
