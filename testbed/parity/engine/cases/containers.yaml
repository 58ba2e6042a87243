inspect:
  - {CREATE: c1}
  - {GET: /containers/c1/json, compare: [Id, Name, State, NetworkSettings.Ports]}
  - {POST: /containers/c1/start}
  - {GET: /containers/c1/json}

list:
  - {START: k1, body: {Labels: {app: shop, note: a b}, ExposedPorts: {80/tcp: {}}}}
  - {CREATE: other}
  - {GET: /containers/json, compare: [0.Id, 0.Names, 0.Image, 0.Command, 0.Created, 0.Ports, 0.Labels, 0.State, 0.Mounts, "1"]}
  - {GET: "/containers/json?all=1", filters: {status: [created]}, compare: [0.Names, 0.Status, "1"]}
  - {GET: "/containers/json?all=1", filters: {label: [note=a b]}, compare: [0.Names, "1"]}
  - {GET: "/containers/json?all=1", filters: {name: [the]}, compare: [0.Names, "1"]}
  - {GET: "/containers/json?all=1", filters: {name: [^/k1$]}, compare: [0.Names, "1"]}
  - {GET: "/containers/json?all=1", filters: {name: [^k.*]}, compare: [0.Names, "1"]}
  - {GET: "/containers/json?all=1", filters: {id: ["${k1.Id}"]}, compare: [0.Names, "1"]}
  - {GET: "/containers/json?all=1", filters: {before: [other]}, compare: [0.Names, "1"]}
  - {GET: /containers/json, filters: {colour: [red]}, status: 400}
  - {GET: "/containers/json?all=1", filters: {since: [k1]}, compare: [0.Names, "1"]}
  - {GET: "/containers/json?all=1", filters: {name: ["^/(k|o)[a-z]+$"]}, compare: [0.Names, "1"]}
  - {GET: "/containers/json?all=1", filters: {name: ["*k1"]}}
  - {GET: "/containers/json?all=1", filters: {before: [nothing]}, status: 404}

lifecycle:
  - {CREATE: c1}
  - {POST: /containers/c1/stop, status: 304}
  - {POST: /containers/c1/kill, status: 409}
  - {POST: /containers/c1/start}
  - {POST: /containers/c1/start, status: 304}
  - {DELETE: /containers/c1, status: 409}
  - {POST: /containers/c1/pause}
  - {GET: /containers/c1/json, compare: [State]}
  - {POST: /containers/c1/pause, status: 409}
  - {POST: /containers/c1/unpause}
  - {POST: "/containers/c1/restart?t=0"}
  - {POST: "/containers/c1/stop?t=0"}
  - {GET: /containers/c1/json, compare: [State, RestartCount]}
  - {POST: /containers/c1/wait}
  - {DELETE: /containers/c1}
  - {GET: /containers/c1/json, status: 404, compare: [message]}

signals:
  - {START: c1, body: &trap "trap 'exit 7' USR1; touch /ready; while true; do sleep 0.1; done"}
  - {EXEC: c1, body: &ready until test -e /ready; do sleep 0.1; done}
  - {POST: "/containers/c1/kill?signal=NOTHING", status: 400}
  - {POST: "/containers/c1/kill?signal=USR1"}
  - {POST: /containers/c1/wait, compare: [StatusCode]}
  - {START: c2, body: *trap}
  - {EXEC: c2, body: *ready}
  - {POST: "/containers/c2/stop?signal=USR1"}
  - {POST: /containers/c2/wait, compare: [StatusCode]}
  - {START: c3, body: "trap 'echo USR1; exit' USR1; touch /ready; while true; do sleep 0.1; done"}
  - {EXEC: c3, body: *ready}
  - {POST: "/containers/c3/restart?signal=USR1"}
  - {GET: "/containers/c3/logs?stdout=1"}

names:
  - {CREATE: My_App.1}
  - {CREATE: My_App.1, status: 409}
  - {CREATE: _a, status: 400}
  - {POST: "/containers/My_App.1/rename?name=web"}
  - {GET: /containers/web/json, compare: [Name]}
  - {GET: /containers/My_App.1/json, status: 404}

invalid-requests:
  - {POST: /containers/create, body: "{", status: 400}
  - {CREATE: c1, body: {Image: nothing}, status: 404, compare: [message]}
  - {CREATE: c1, body: {HostConfig: {AutoRemove: true, RestartPolicy: {Name: always}}}, status: 400}
  - {CREATE: c1, body: {HostConfig: {Binds: ["a:/a", "b:/a"]}}, status: 400}
  - {CREATE: c1, body: {HostConfig: {Mounts: [{Type: bind, Source: /nothing, Target: /a}]}}, status: 400}
  - {START: c1, body: {Cmd: [nothing]}, status: 400}
  - {GET: /containers/c1/json, compare: [State.ExitCode]}

process:
  - {RUN: c1, body: "echo out; echo err >&2; exit 3"}
  - {RUN: c2, body: {sh: "echo $A $PWD $HOME; id; hostname", Env: [A=$(b)], WorkingDir: /new, User: "12:34", Hostname: web}}
  - {RUN: c3, body: {Entrypoint: [echo, a], Cmd: [b]}}
  - {RUN: c4, body: {sh: test -t 1 && echo $TERM, Tty: true}}
  - {RUN: c5, body: {sh: touch /a, HostConfig: {ReadonlyRootfs: true}}}
  - {RUN: c6, body: {sh: busybox grep CapEff /proc/self/status, HostConfig: {CapAdd: [NET_ADMIN], CapDrop: [CHOWN]}}}
  - {RUN: c7, body: {sh: ulimit -n, HostConfig: {Ulimits: [{Name: nofile, Soft: 100, Hard: 200}]}}}
  - {RUN: c8, body: {sh: busybox grep -w db /etc/hosts, HostConfig: {ExtraHosts: ["db:10.9.9.9"]}}}

# How nginx-proxy and similar programs find their own container.
own-id:
  - {RUN: c1, body: "busybox grep -oE 'containers/[0-9a-f]{64}/hostname' /proc/self/mountinfo"}
  - {RUN: c2, body: hostname}

restart-policy:
  - {START: c1, body: {sh: exit 1, HostConfig: {RestartPolicy: {Name: on-failure, MaximumRetryCount: 1}}}}
  - {GET: /containers/c1/json, until: {RestartCount: 1, State.Status: exited}, compare: [RestartCount, State.ExitCode, HostConfig.RestartPolicy]}

health:
  - {START: c1, body: {Healthcheck: {Test: [CMD-SHELL, echo fine], Interval: 200000000}}}
  - {GET: /containers/c1/json, until: {State.Health.Status: healthy}, compare: [State.Health.Status, State.Health.Log.0, Config.Healthcheck]}

update:
  - {START: c1, body: {HostConfig: {RestartPolicy: {Name: always}}}}
  - {POST: /containers/c1/update, body: {RestartPolicy: {Name: "no"}}}
  - {POST: /containers/c1/update, body: {Memory: 67108864, MemorySwap: 134217728, NanoCpus: 500000000, CpuShares: 2048}}
  - GET: /containers/c1/json
    compare: [State.Running, RestartCount, HostConfig.RestartPolicy, HostConfig.Memory, HostConfig.MemorySwap, HostConfig.NanoCpus, HostConfig.CpuShares]
  - {EXEC: c1, body: &limits "cd /sys/fs/cgroup; cat memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us 2>&- || cat memory.max cpu.max"}
  - {POST: "/containers/c1/stop?t=0"}
  - {POST: /containers/c1/update, body: {Memory: 33554432, RestartPolicy: {Name: always}}}
  - {GET: /containers/c1/json, compare: [State.Status, HostConfig.RestartPolicy]}
  - {POST: /containers/c1/start}
  - {EXEC: c1, body: *limits}
  - {POST: /containers/c1/update, body: {Memory: 512}, status: 400}
  - {POST: /containers/c1/update, body: {CpusetCpus: "999"}, status: 400}
  - {POST: /containers/c1/update, body: {RestartPolicy: {Name: always, MaximumRetryCount: 1}}, status: 400}
  - {GET: "/events?since=${began}&until=${now}", filters: {container: ["${c1.Id}"], event: [update]}, compare: [0.Action, 2.Action]}

ports:
  - START: c1
    body:
      Cmd: [httpd, -f, -h, /www]
      ExposedPorts: {80/tcp: {}, 81/tcp: {}, 53/udp: {}}
      HostConfig: {PortBindings: {80/tcp: [{HostIp: 127.0.0.1, HostPort: "8080"}], 53/udp: [{HostIp: 0.0.0.0}]}}
  - {GET: /containers/c1/json, compare: [NetworkSettings.Ports, HostConfig.PortBindings, Config.ExposedPorts]}
  - {RUN: c2, body: {sh: "until wget -qO- 127.0.0.1:8080 2>/dev/null; do sleep 0.1; done", HostConfig: {NetworkMode: host}}}
  - {START: c3, body: {ExposedPorts: {80/tcp: {}}, HostConfig: {PortBindings: {80/tcp: [{HostIp: 127.0.0.1, HostPort: "8080"}]}}}, status: 500}

top:
  - {START: c1}
  - {GET: /containers/c1/top, compare: [Titles, Processes.0.0, Processes.0.7, Processes.1]}
  - {GET: "/containers/c1/top?ps_args=aux", compare: [Titles, Processes.0.10, Processes.1]}
  - {GET: "/containers/c1/top?ps_args=-o%20pid,comm", compare: [Titles, Processes.0.1]}
  - {GET: "/containers/c1/top?ps_args=-o%20comm", status: 500}
  - {GET: "/containers/c1/top?ps_args=--nothing", status: 500}

stats:
  - {START: c1}
  - GET: /containers/c1/stats?stream=0&one-shot=1
    compare: [read, pids_stats.current, cpu_stats.online_cpus, networks.eth0.rx_errors, networks.eth0.tx_errors, networks.lo, num_procs, storage_stats]
  - {START: c2, body: {HostConfig: {NetworkMode: host}}}
  - {GET: "/containers/c2/stats?stream=0&one-shot=1", compare: [networks]}

files:
  - {START: c1}
  - {PUT: "/containers/c1/archive?path=/tmp", files: {note: hello}}
  - {GET: "/containers/c1/archive?path=/tmp/note"}
  - {HEAD: "/containers/c1/archive?path=/tmp/note"}
  - {GET: "/containers/c1/archive?path=/nothing", status: 404}
  - {GET: /containers/c1/changes}
  - {GET: /containers/c1/export, compare: [tmp/note, proc/version]}

prune:
  - {START: c1}
  - {RUN: c2, body: {sh: "true", Labels: {old: ""}}}
  - {RUN: c3, body: "true"}
  - {POST: /containers/prune, filters: {label: [old]}}

no-logs:
  - {START: c1, body: {HostConfig: {LogConfig: {Type: none}}}, compare: [Id]}
  - {GET: /containers/c1/json, compare: [HostConfig.LogConfig]}
  - {GET: "/containers/c1/logs?stdout=1", status: 501}

reclaimed-space:
  - {RUN: c1, body: busybox head -c 1048000 /dev/urandom >/file}
  - {POST: /containers/prune}

# The image has no client for Unix sockets, so the container borrows the node's Perl.
own-host-name:
  - {START: c1, body: {HostConfig: {Binds: ["/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro", "/var/run/docker.sock:/docker.sock"]}}}
  - {POST: "/containers/c1/rename?name=c2"}
  - EXEC: c2
    body: >-
      /usr/bin/perl -MIO::Socket::UNIX -e '$s = IO::Socket::UNIX->new("/docker.sock"); print $s "GET /containers/$ARGV[0]/json HTTP/1.0\r\n\r\n"; print <$s>'
      $(hostname) | busybox grep -o '"Name":"/c."'
  - {GET: /containers/c1/json, status: 404}
