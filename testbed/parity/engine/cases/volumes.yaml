lifecycle:
  - {POST: /volumes/create, body: {Name: data, Labels: {app: shop}}}
  - {POST: /volumes/create, body: {Name: data}, compare: [Labels]}
  - {RUN: c1, body: {sh: echo kept >/data/note, HostConfig: {Binds: ["data:/data"]}}}
  - {RUN: c2, body: {sh: cat /data/note; touch /data/other, HostConfig: {Binds: ["data:/data:ro"]}}}
  - {GET: /volumes, filters: {label: [app=shop]}, compare: [Volumes.0.Name, Volumes.0.Mountpoint, Volumes.1]}
  - {GET: /containers/c2/json, compare: [Mounts]}
  - {DELETE: /volumes/data, status: 409}
  - {POST: /containers/prune, compare: []}
  - {DELETE: /volumes/data}
  - {GET: /volumes/data, status: 404, compare: [message]}
  - {DELETE: "/volumes/data?force=1"}

restore-into-the-mountpoint:
  - {POST: /volumes/create, body: {Name: data}, save: data, compare: [Mountpoint]}
  - {RUN: c1, body: {sh: echo restored >/host/note, HostConfig: {Mounts: [{Type: bind, Source: "${data.Mountpoint}", Target: /host}]}}}
  - {RUN: c2, body: {sh: cat /data/note, HostConfig: {Binds: ["data:/data"]}}}

filled-from-the-image:
  - {RUN: c1, body: {sh: ls /www, HostConfig: {Binds: ["one:/www"]}}}
  - {RUN: c2, body: {sh: ls /www, HostConfig: {Binds: ["two:/www:nocopy"]}}}

anonymous:
  - {RUN: c1, body: {sh: "true", Volumes: {/data: {}}}}
  - {DELETE: "/containers/c1?v=1"}
  - {POST: /volumes/create, body: {Name: named}, compare: []}
  - {POST: /volumes/create, body: {}, compare: [Name]}
  - {POST: /volumes/prune}
  - {GET: /volumes, compare: [Volumes.0.Name, Volumes.1]}

bind-options:
  - {RUN: c1, body: {sh: echo on disk >/disk/note, HostConfig: {Binds: ["/srv/disk:/disk"]}}}
  - {POST: /volumes/create, body: {Name: bound, DriverOpts: {type: none, o: bind, device: /srv/disk}}, compare: [Options]}
  - {RUN: c2, body: {sh: cat /data/note, HostConfig: {Binds: ["bound:/data"]}}}
  - {DELETE: /containers/c2}
  - {DELETE: /volumes/bound}
  - {RUN: c3, body: {sh: cat /disk/note, HostConfig: {Binds: ["/srv/disk:/disk"]}}}

tmpfs-options:
  - {POST: /volumes/create, body: {Name: memory, DriverOpts: {type: tmpfs, device: tmpfs, o: size=1m}}, compare: [Options]}
  - {RUN: c1, body: {sh: busybox stat -fc %T /data, HostConfig: {Binds: ["memory:/data"]}}}
  - {POST: /volumes/create, body: {Name: other, DriverOpts: {colour: red}}, status: 400}
