# Commits to PostgreSQL in a loop, and records each commit that was acknowledged. To compare that record with the database:
#
#   skein exec client -- sh /scripts/verify
apiVersion: v1
kind: ConfigMap
metadata: {name: client}
data:
  write: |
    until psql -qc 'create table if not exists commits (key text)'; do sleep 1; done

    count=0
    while sleep 0.2; do
        count=$((count + 1))
        key=$(date +%s)-$count
        if timeout 5 psql -qc "insert into commits values ('$key')"; then
            echo "$key" >>/state/acknowledged
        fi
    done
  verify: |
    set -e
    sort /state/acknowledged >/state/expected
    PGCONNECT_TIMEOUT=60 psql -Atc 'select key from commits' >/state/stored
    lost=$(awk 'FILENAME ~ /stored/ { stored[$0]; next } !($0 in stored) { lost++ } END { print lost + 0 }' /state/stored /state/expected)
    pause=$(awk -F- 'NR > 1 && $1 - last > longest { longest = $1 - last } { last = $1 } END { print longest + 0 }' /state/expected)

    echo "$(wc -l </state/expected) commits acknowledged, $lost lost. The longest pause was $pause s."
    [ "$lost" = 0 ]
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  # It must outlive the power cut, so it avoids the database's node.
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
          - matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [host2, skein2]}]
  terminationGracePeriodSeconds: 1
  containers:
    - name: client
      image: postgres:15-alpine
      command: [sh, /scripts/write]
      env:
        - {name: PGHOST, value: postgres}
        - {name: PGUSER, value: postgres}
        - {name: PGCONNECT_TIMEOUT, value: "2"}
      readinessProbe: {exec: {command: [test, -s, /state/acknowledged]}, periodSeconds: 5, timeoutSeconds: 5}
      volumeMounts:
        - {name: scripts, mountPath: /scripts}
        - {name: state, mountPath: /state}
  volumes:
    - {name: scripts, configMap: {name: client}}
    - {name: state, emptyDir: {}}
