# Where skein differs from Docker's daemon and should not. Remove the lines together with the defect. The format is that of intended.yaml.

- reason: Only containers have events.
  differences: |
    system/other-events#2 body.Action: null != "create"

- reason: The use of volumes is not measured.
  differences: |
    system/disk-usage#2 body.Volumes.0.UsageData.RefCount: -1 != 1
    system/disk-usage#2 body.Volumes.0.UsageData.Size: -1 != 0

- reason: Endpoints do not list their DNS names.
  differences: |
    containers/inspect#4 body.NetworkSettings.Networks.bridge.DNSNames: absent != null
    networks/connect#4 body.NetworkSettings.Networks.back.DNSNames: absent != ["c1", "db", "<short id of c1>"]

- reason: Fields of features that skein lacks are absent instead of empty or at their defaults.
  differences: |
    containers/inspect#4 body.AppArmorProfile: absent != *
    containers/inspect#4 body.HostConfig.CgroupnsMode: absent != *
    containers/inspect#4 body.HostConfig.OomKillDisable: absent != *
