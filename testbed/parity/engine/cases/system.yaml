ping:
  - {GET: /_ping}
  - {HEAD: /_ping}

version:
  - {GET: /version, compare: [Version, ApiVersion, MinAPIVersion, Os, Arch, KernelVersion, Components.0.Name, Components.0.Version]}
  - {GET: /v1.24/version, compare: [Os]}
  - {GET: /v1.99/version, status: 400}
  - {GET: /v1.12/version, status: 400}

# Clients index these without a check.
fields:
  - {GET: /version, compare: [GoVersion, GitCommit]}
  - {GET: /info, compare: [Debug, ExperimentalBuild, DefaultRuntime, Isolation, GenericResources, Plugins.Authorization, Swarm]}

info:
  - {START: c1}
  - {CREATE: c2}
  - GET: /info
    compare: [ServerVersion, Containers, ContainersRunning, ContainersPaused, ContainersStopped, Images, OSType, Architecture, NCPU, MemTotal,
      LoggingDriver, CgroupVersion, IndexServerAddress, Swarm.LocalNodeState, DockerRootDir]

events:
  - {RUN: c1, body: exit 3}
  - {DELETE: /containers/c1}
  - GET: /events?since=${began}&until=${now}
    filters: {container: ["${c1.Id}"], event: [create, start, die]}
    compare: [0.Action, 1.Action, 2.Action, 2.Type, 2.Actor.ID, 2.Actor.Attributes.name, 2.Actor.Attributes.exitCode, 2.timeNano, "3"]

other-events:
  - {POST: /volumes/create, body: {Name: data}, compare: []}
  - {GET: "/events?since=${began}&until=${now}", filters: {type: [volume], event: [create]}, compare: [Action]}

disk-usage:
  - {CREATE: c1, body: {HostConfig: {Binds: ["data:/data"]}}}
  - {GET: /system/df, compare: [Containers.0.Names, Images.0.RepoTags, Volumes.0.Name, Volumes.0.UsageData]}

unknown-routes:
  - {GET: /nothing, status: 404, compare: [message]}
  - {GET: /plugins/nothing/json, status: 404}
  - {GET: /plugins}
  - {GET: /swarm, status: 503}
  - {GET: /services/nothing, status: 503}
  - {GET: /nodes, status: 503}
  - {GET: /secrets/nothing, status: 503}
  - {DELETE: /plugins/nothing, status: 404, compare: [message]}
