logs:
  - {RUN: c1, body: "echo 1; echo 2; echo 3; echo err >&2"}
  - {GET: "/containers/c1/logs?stdout=1&timestamps=1"}
  - {GET: "/containers/c1/logs?stderr=1"}
  - {GET: /containers/c1/logs, status: 400}
  - {RUN: c2, body: "echo 1; echo 2"}
  - {GET: "/containers/c2/logs?stdout=1&tail=1&follow=1"}
  - {START: c3, body: "sleep 1; printf '1\\n\\n3'"}
  - {GET: "/containers/c3/logs?stdout=1&follow=1"}

exec:
  - {START: c1, body: {Env: [A=1]}}
  - {EXEC: c1, body: "echo $A; echo err >&2; exit 2"}
  - {EXEC: c1, body: {sh: "echo $A $PWD; id -u", Env: [A=2], WorkingDir: /www, User: "12"}}
  - {POST: /containers/c1/exec, body: {Cmd: ["true"]}, save: exec}
  - {GET: "/exec/${exec.Id}/json"}
  - {POST: /containers/c1/exec, body: {Cmd: []}, status: 400}
  - {GET: /exec/nothing/json, status: 404}
  - {POST: /containers/c1/kill}
  - {EXEC: c1, body: "true", status: 409}

attach:
  - {START: c1, body: {sh: read line; exit 4, OpenStdin: true, StdinOnce: true}}
  - {POST: "/containers/c1/attach?stream=1&stdin=1&stdout=1", keys: "go\n", status: 101}
  - {POST: /containers/c1/wait, compare: [StatusCode]}

# Ctrl-P, Ctrl-Q
detach-keys:
  - {START: c1, body: {Cmd: [cat], OpenStdin: true, Tty: true}}
  - {POST: "/containers/c1/resize?h=30&w=100"}
  - {POST: "/containers/c1/attach?stream=1&stdin=1&stdout=1", keys: "\x10\x11", status: 101}
  - {GET: /containers/c1/json, compare: [State.Running]}
  - {POST: "/containers/c1/attach?stream=1&stdin=1&stdout=1&detachKeys=ctrl-a,d", keys: "\x01d", status: 101}
  - {POST: "/containers/c1/attach?stream=1&stdin=1&detachKeys=ctrl", status: 400}
  - {POST: /containers/c1/exec, body: {Cmd: [sleep, "999"], Tty: true, AttachStdin: true, AttachStdout: true, DetachKeys: ctrl-x}, save: exec}
  - {POST: "/exec/${exec.Id}/start", body: {Tty: true}, keys: "\x18", status: 101}
  - {GET: "/exec/${exec.Id}/json", compare: [DetachKeys]}
