# Where skein differs from Docker's daemon and should not. Remove the lines together with the defect. The format is that of intended.yaml.

- reason: A filter by name takes no regular expression.
  differences: |
    containers/list#8 body.0.Names: null != ["/k1"]

- reason: These filters are refused.
  differences: |
    containers/list#10 status: 400 != 200
    networks/unused#2 status: 400 != 200

- reason: A container cannot be updated or exported, `stop` takes no signal, and `top` no options.
  differences: |
    containers/signals#8 status: 400 != 204
    containers/update#2 status: 501 != 200
    containers/top#3 status: 400 != 200
    containers/files#7 status: 501 != 200

- reason: "`top` has fewer columns."
  differences: |
    containers/top#2 body.Titles: ["UID", "PID", "PPID", "TIME", "CMD"] != ["UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD"]

- reason: Clients that index these fields fail.
  differences: |
    containers/stats#2 body.networks.eth0.rx_errors: null != 0
    system/fields#1 body.GoVersion: null != "*"
    system/fields#1 body.GitCommit: null != "*"
    system/fields#2 body.Debug: null != false
    system/fields#2 body.ExperimentalBuild: null != false

- reason: Log lines share a frame.
  differences: |
    streams/logs#2 body: [{"stdout": "<time> 1\n<time> 2\n<time> 3\n"}] != [{"stdout": "<time> 1\n"}, {"stdout": "<time> 2\n"}, {"stdout": "<time> 3\n"}]

- reason: The server does not handle the detach keys, and resizes a terminal only while a client is attached.
  differences: |
    streams/detach-keys#2 status: 409 != 200
    streams/detach-keys#3 body.Closed: false != true

- reason: Docker's clients take only these statuses to mean that there is no such plugin, or no swarm.
  differences: |
    system/unknown-routes#2 status: 501 != 404
    system/unknown-routes#3 status: 501 != 200
    system/unknown-routes#4 status: 501 != 503
    system/unknown-routes#5 status: 501 != 503
    system/unknown-routes#6 status: 501 != 503

- reason: A build finds a network only by its name.
  differences: |
    images/build-in-a-network#2 body.error: "*not found*" != absent
    images/build-in-a-network#2 body.errorDetail: {*} != absent
    images/build-in-a-network#2 body.stream: absent != "sha256:<id>\n"

- reason: An image that was saved by its ID cannot be loaded.
  differences: |
    images/save-and-load#7 status: 400 != 200

- reason: A push or pull without a tag means `latest` instead of all tags.
  differences: |
    images/all-tags#2 status: 404 != 200
    images/all-tags#6 status: 404 != 200

- reason: A pull of a missing tag fails within the stream instead of with a status.
  differences: |
    images/push-and-pull#6 status: 200 != 404

- reason: "`host` and `none` are not networks with IDs."
  differences: |
    networks/predefined#2 status: 404 != 200
    networks/predefined#3 status: 404 != 200

- reason: A second connection to a network is refused with another status.
  differences: |
    networks/connect#5 status: 400 != 403

- reason: A volume has no directory until a container uses it.
  differences: |
    volumes/lifecycle#1 body.Mountpoint: "" != "<path>"

- reason: The driver `local` has no volumes in memory.
  differences: |
    volumes/tmpfs-options#1 status: 400 != 201
    volumes/tmpfs-options#2 body.stdout: "*" != "tmpfs\n"

- reason: Only containers have events.
  differences: |
    system/other-events#2 body.Action: null != "create"

- reason: The use of volumes is not measured.
  differences: |
    system/disk-usage#2 body.Volumes.0.UsageData.RefCount: -1 != 1
    system/disk-usage#2 body.Volumes.0.UsageData.Size: -1 != 0

- reason: Endpoints have no ID, and do not list their DNS names.
  differences: |
    containers/inspect#4 body.NetworkSettings.EndpointID: absent != "<id>"
    containers/inspect#4 body.NetworkSettings.Networks.bridge.DNSNames: absent != null
    containers/inspect#4 body.NetworkSettings.Networks.bridge.EndpointID: absent != "<id>"
    networks/lifecycle#4 body.Containers.<id of c1>.EndpointID: absent != "<id>"
    networks/connect#4 body.NetworkSettings.Networks.back.DNSNames: absent != ["c1", "db", "<short id of c1>"]
    networks/connect#4 body.NetworkSettings.Networks.back.EndpointID: absent != "<id>"

- reason: Fields of features that skein lacks are absent instead of empty or at their defaults.
  differences: |
    containers/inspect#4 body.AppArmorProfile: absent != *
    containers/inspect#4 body.Config.AttachStderr: absent != false
    containers/inspect#4 body.Config.AttachStdin: absent != false
    containers/inspect#4 body.Config.AttachStdout: absent != false
    containers/inspect#4 body.Config.OnBuild: absent != null
    containers/inspect#4 body.HostConfig.BlkioDeviceReadBps: absent != null
    containers/inspect#4 body.HostConfig.BlkioDeviceReadIOps: absent != null
    containers/inspect#4 body.HostConfig.BlkioDeviceWriteBps: absent != null
    containers/inspect#4 body.HostConfig.BlkioDeviceWriteIOps: absent != null
    containers/inspect#4 body.HostConfig.BlkioWeight: absent != 0
    containers/inspect#4 body.HostConfig.BlkioWeightDevice: absent != null
    containers/inspect#4 body.HostConfig.Cgroup: absent != ""
    containers/inspect#4 body.HostConfig.CgroupParent: absent != ""
    containers/inspect#4 body.HostConfig.CgroupnsMode: absent != *
    containers/inspect#4 body.HostConfig.ConsoleSize: absent != [0, 0]
    containers/inspect#4 body.HostConfig.ContainerIDFile: absent != ""
    containers/inspect#4 body.HostConfig.CpuCount: absent != 0
    containers/inspect#4 body.HostConfig.CpuPercent: absent != 0
    containers/inspect#4 body.HostConfig.CpuPeriod: absent != 0
    containers/inspect#4 body.HostConfig.CpuQuota: absent != 0
    containers/inspect#4 body.HostConfig.CpuRealtimePeriod: absent != 0
    containers/inspect#4 body.HostConfig.CpuRealtimeRuntime: absent != 0
    containers/inspect#4 body.HostConfig.CpusetMems: absent != ""
    containers/inspect#4 body.HostConfig.DeviceCgroupRules: absent != null
    containers/inspect#4 body.HostConfig.DeviceRequests: absent != null
    containers/inspect#4 body.HostConfig.IOMaximumBandwidth: absent != 0
    containers/inspect#4 body.HostConfig.IOMaximumIOps: absent != 0
    containers/inspect#4 body.HostConfig.Isolation: absent != ""
    containers/inspect#4 body.HostConfig.MemorySwappiness: absent != null
    containers/inspect#4 body.HostConfig.OomKillDisable: absent != *
    containers/inspect#4 body.HostConfig.Runtime: absent != "runc"
    containers/inspect#4 body.HostConfig.UTSMode: absent != ""
    containers/inspect#4 body.HostConfig.UsernsMode: absent != ""
    containers/inspect#4 body.HostConfig.VolumeDriver: absent != ""
    containers/inspect#4 body.MountLabel: absent != ""
    containers/inspect#4 body.NetworkSettings.Bridge: absent != ""
    containers/inspect#4 body.NetworkSettings.GlobalIPv6Address: absent != ""
    containers/inspect#4 body.NetworkSettings.GlobalIPv6PrefixLen: absent != 0
    containers/inspect#4 body.NetworkSettings.HairpinMode: absent != false
    containers/inspect#4 body.NetworkSettings.IPv6Gateway: absent != ""
    containers/inspect#4 body.NetworkSettings.LinkLocalIPv6Address: absent != ""
    containers/inspect#4 body.NetworkSettings.LinkLocalIPv6PrefixLen: absent != 0
    containers/inspect#4 body.NetworkSettings.Networks.bridge.DriverOpts: absent != null
    containers/inspect#4 body.NetworkSettings.Networks.bridge.GlobalIPv6Address: absent != ""
    containers/inspect#4 body.NetworkSettings.Networks.bridge.GlobalIPv6PrefixLen: absent != 0
    containers/inspect#4 body.NetworkSettings.Networks.bridge.IPv6Gateway: absent != ""
    containers/inspect#4 body.NetworkSettings.Networks.bridge.Links: absent != null
    containers/inspect#4 body.NetworkSettings.SecondaryIPAddresses: absent != null
    containers/inspect#4 body.NetworkSettings.SecondaryIPv6Addresses: absent != null
    containers/inspect#4 body.ProcessLabel: absent != ""
    networks/lifecycle#4 body.ConfigFrom: absent != {"Network": ""}
    networks/lifecycle#4 body.ConfigOnly: absent != false
    networks/lifecycle#4 body.IPAM.Options: absent != null
    networks/lifecycle#4 body.Ingress: absent != false
    networks/connect#4 body.NetworkSettings.Networks.back.DriverOpts: absent != null
    networks/connect#4 body.NetworkSettings.Networks.back.GlobalIPv6Address: absent != ""
    networks/connect#4 body.NetworkSettings.Networks.back.GlobalIPv6PrefixLen: absent != 0
    networks/connect#4 body.NetworkSettings.Networks.back.IPv6Gateway: absent != ""
    networks/connect#4 body.NetworkSettings.Networks.back.Links: absent != null
    streams/exec#5 body.CanRemove: absent != false
    streams/exec#5 body.DetachKeys: absent != ""
    streams/exec#5 body.ProcessConfig.privileged: absent != false
