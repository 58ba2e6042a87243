# Where skein differs from Docker's daemon and should not. Remove the lines together with the defect. The format is that of intended.yaml.

- reason: These filters are refused.
  differences: |
    networks/unused#2 status: 400 != 200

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
    containers/inspect#4 body.HostConfig.CgroupnsMode: absent != *
    containers/inspect#4 body.HostConfig.OomKillDisable: absent != *
    networks/lifecycle#4 body.ConfigFrom: absent != {"Network": ""}
    networks/lifecycle#4 body.ConfigOnly: absent != false
    networks/lifecycle#4 body.IPAM.Options: absent != null
    networks/lifecycle#4 body.Ingress: absent != false
