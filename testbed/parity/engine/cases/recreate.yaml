# What updaters such as Watchtower do: they create a container from the inspect response of one that they have removed.
.steps:
  - &inspect {GET: /containers/c1/json, save: old, compare: []}
  - &remove {DELETE: "/containers/c1?force=1"}
  - &create
    POST: /containers/create?name=/c1
    body: ${old.Config}
    set: {HostConfig: "${old.HostConfig}", NetworkingConfig.EndpointsConfig: "${old.NetworkSettings.Networks}"}
    save: new
  - &start {POST: /containers/c1/start}

default-network:
  - {START: c1}
  - *inspect
  - *remove
  - *create
  - {POST: /networks/bridge/disconnect, body: {Container: c1, Force: true}}
  - {POST: /networks/bridge/connect, body: {Container: c1, EndpointConfig: "${old.NetworkSettings.Networks.bridge}"}}
  - *start
  - {GET: /containers/c1/json, compare: [State.Status, NetworkSettings.Networks.bridge.IPAMConfig]}

# Watchtower passes any one of the endpoints to `create`, disconnects that one, and connects all.
two-networks:
  - {POST: /networks/create, body: {Name: front, IPAM: {Config: [{Subnet: 10.50.0.0/24}]}}}
  - {POST: /networks/create, body: {Name: back}}
  - START: c1
    body:
      HostConfig: {NetworkMode: front}
      NetworkingConfig: {EndpointsConfig: {front: {IPAMConfig: {IPv4Address: 10.50.0.9}, MacAddress: "02:42:00:00:00:09"}, back: {Aliases: [db]}}}
  - *inspect
  - *remove
  - <<: *create
    set: {MacAddress: null, HostConfig: "${old.HostConfig}", NetworkingConfig.EndpointsConfig.back: "${old.NetworkSettings.Networks.back}"}
  - {POST: /networks/back/disconnect, body: {Container: c1, Force: true}}
  - {POST: /networks/back/connect, body: {Container: c1, EndpointConfig: "${old.NetworkSettings.Networks.back}"}}
  - {POST: /networks/front/connect, body: {Container: c1, EndpointConfig: "${old.NetworkSettings.Networks.front}"}}
  - *start
  - GET: /containers/c1/json
    compare: [HostConfig.NetworkMode, NetworkSettings.Networks.front.IPAddress, NetworkSettings.Networks.front.MacAddress,
      NetworkSettings.Networks.back.Aliases.0, NetworkSettings.Networks.back.IPAMConfig]

no-network:
  - {START: c1, body: {HostConfig: {NetworkMode: none}}}
  - *inspect
  - *remove
  - *create
  - {POST: /networks/none/disconnect, body: {Container: c1, Force: true}}
  - {POST: /networks/none/connect, body: {Container: c1, EndpointConfig: "${old.NetworkSettings.Networks.none}"}}
  - *start
  - {EXEC: c1, body: ls /sys/class/net}

host-network:
  - {START: c1, body: {HostConfig: {NetworkMode: host, IpcMode: host}}}
  - *inspect
  - *remove
  - *create
  - *start
  - {EXEC: c1, body: hostname | busybox cut -c1-4}

mounts:
  - {START: other, body: {HostConfig: {Binds: ["shared:/shared"]}}}
  - START: c1
    body:
      Volumes: {/anonymous: {}}
      HostConfig:
        Binds: ["/srv/files:/files:ro", "data:/data:nocopy"]
        Mounts: [{Type: volume, Source: long, Target: /long, ReadOnly: true}, {Type: tmpfs, Target: /memory, TmpfsOptions: {SizeBytes: 1048576}}]
        Tmpfs: {/t: "", /u: "size=1048576,mode=700"}
        VolumesFrom: ["other:ro"]
  - &mounts {GET: /containers/c1/json, save: old, compare: [Config.Volumes, HostConfig.Binds, HostConfig.Mounts, HostConfig.Tmpfs, HostConfig.VolumesFrom]}
  - *remove
  - *create
  - *start
  - *mounts
  - {EXEC: c1, body: "busybox stat -fc %T /t /u /memory; touch /data/a /anonymous/a /files/a /long/a /shared/a"}

links:
  - {START: other}
  - {START: c1, body: {HostConfig: {Links: ["other:db"]}}}
  - &links {GET: /containers/c1/json, save: old, compare: [HostConfig.Links]}
  - *remove
  - *create
  - *links

ports:
  - START: c1
    body:
      ExposedPorts: {80/tcp: {}, 81/tcp: {}, 82/tcp: {}, 83/tcp: {}}
      HostConfig: {PublishAllPorts: true, PortBindings: {80/tcp: [{HostPort: "8080"}], 81/tcp: [{HostPort: 8100-8110}], 82/tcp: [{HostIp: 127.0.0.1}]}}
  - &ports {GET: /containers/c1/json, save: old, compare: [HostConfig.PortBindings, HostConfig.PublishAllPorts, Config.ExposedPorts]}
  - *remove
  - *create
  - *start
  - *ports

settings:
  - CREATE: c1
    body:
      Hostname: web
      User: "12:34"
      WorkingDir: /www
      Env: [A=$b]
      Labels: {app.kubernetes.io/name: My shop}
      StopSignal: SIGINT
      StopTimeout: 3
      Healthcheck: {Test: [NONE]}
      HostConfig:
        RestartPolicy: {Name: unless-stopped}
        Memory: 67108864
        MemorySwap: 134217728
        MemoryReservation: 33554432
        NanoCpus: 500000000
        CpuShares: 2048
        CpusetCpus: "0"
        PidsLimit: 50
        OomScoreAdj: 100
        ShmSize: 1048576
        Init: true
        ReadonlyRootfs: true
        CapAdd: [NET_ADMIN]
        CapDrop: [CHOWN]
        SecurityOpt: [no-new-privileges, seccomp=unconfined]
        GroupAdd: ["56"]
        Devices: [{PathOnHost: /dev/zero, PathInContainer: /dev/other, CgroupPermissions: r}]
        Ulimits: [{Name: nofile, Soft: 100, Hard: 200}]
        Sysctls: {net.core.somaxconn: "100"}
        Dns: [10.9.9.9]
        DnsSearch: [example.test]
        DnsOptions: ["ndots:2"]
        ExtraHosts: ["db:10.9.9.9", "node:host-gateway"]
        LogConfig: {Type: json-file, Config: {max-file: "2", max-size: "1000000"}}
  - *inspect
  - *remove
  - *create
  - GET: /containers/c1/json
    compare: [Config.Hostname, Config.User, Config.WorkingDir, Config.Env, Config.Labels, Config.StopSignal, Config.StopTimeout, Config.Healthcheck,
      HostConfig.RestartPolicy, HostConfig.Memory, HostConfig.MemorySwap, HostConfig.MemoryReservation, HostConfig.NanoCpus, HostConfig.CpuShares,
      HostConfig.CpusetCpus, HostConfig.PidsLimit, HostConfig.OomScoreAdj, HostConfig.ShmSize, HostConfig.Init, HostConfig.ReadonlyRootfs,
      HostConfig.CapAdd, HostConfig.CapDrop, HostConfig.SecurityOpt, HostConfig.GroupAdd, HostConfig.Devices, HostConfig.Ulimits, HostConfig.Sysctls,
      HostConfig.Dns, HostConfig.DnsSearch, HostConfig.DnsOptions, HostConfig.ExtraHosts, HostConfig.LogConfig]
