// What would happen if each node died now.

import type { ComponentChildren } from "preact";
import { refresh, useReport } from "../api/report";
import { bytes, count, groupBy } from "../model/format";
import type { Health } from "../model/health";
import { Badge, Card, Link, Note, Page } from "../ui/basics";

const PATH = "/skein/v1/failover";
/** A check costs the node more than other requests. */
const INTERVAL_MS = 60_000;

interface Workload {
  kind: string;
  namespace: string;
  name: string;
  ready: number;
  surviving: number;
  recovered: number;
  replacedAfterSeconds: number | null;
  holdSeconds?: number;
  reason: string;
}

interface Pod {
  namespace: string;
  name: string;
  workload: string;
  reason: string;
}

interface Forecast {
  node: string;
  isDown: boolean;
  risks: string[];
  quorum: { holds: boolean; voters: number; remaining: number };
  pods: number;
  workloads: Workload[];
  unschedulable: Pod[];
  displaced: Pod[];
  volumes: string[];
  images: string[];
  backupRepository?: string;
  memory?: { neededBytes: number; freeBytes: number };
}

const QUORUM: Health = { tone: "bad", label: "Quorum" };
const OUTAGE: Health = { tone: "bad", label: "Outage" };
const CAPACITY: Health = { tone: "warn", label: "Capacity" };
const DATA: Health = { tone: "warn", label: "Data" };
const MEMORY: Health = { tone: "warn", label: "Memory" };
const INTERRUPTION: Health = { tone: "idle", label: "Interruption" };
const DEGRADED: Health = { tone: "warn", label: "Degraded" };

function Effect({ risk, reason, children }: { risk: Health; reason?: string; children: ComponentChildren }) {
  return (
    <li>
      <Badge {...risk} />
      <div>
        {children}
        {reason && <p class="muted">{reason}</p>}
      </div>
    </li>
  );
}

function Name({ kind, namespace, name }: { kind: string; namespace: string; name: string }) {
  return (
    <>
      {kind}{" "}
      <Link kind={kind === "Container" ? "Pod" : kind} {...{ namespace, name }}>
        {namespace}/{name}
      </Link>
    </>
  );
}

function describeHold({ surviving, replacedAfterSeconds: seconds, holdSeconds }: Workload): string {
  if (surviving > 0 || seconds === null || holdSeconds === undefined) return "";

  return seconds < holdSeconds
    ? `; its clients wait, for up to ${holdSeconds} s`
    : `; its clients wait only ${holdSeconds} s, and then fail`;
}

function WorkloadEffect(workload: Workload) {
  const { ready, surviving, recovered, replacedAfterSeconds: seconds, reason } = workload;
  const [risk, text] =
    surviving > 0
      ? [DEGRADED, "keeps running"]
      : seconds === null
        ? [OUTAGE, "stops and does not return"]
        : [INTERRUPTION, `stops and is restarted ${seconds ? `after about ${seconds} s` : "at once"}`];
  return (
    <Effect risk={risk} reason={reason}>
      <Name {...workload} /> {text}
      {recovered > 0 && recovered < ready && ` with ${recovered} of ${ready} replicas`}
      {describeHold(workload)}
    </Effect>
  );
}

function NodeCard(forecast: Forecast) {
  const { node, isDown, quorum, pods, workloads, unschedulable, displaced, volumes, images } = forecast;
  const waiting = groupBy(unschedulable, ({ namespace, workload }) => `${namespace}/${workload}`);
  const effects = [
    !quorum.holds && (
      <Effect key="quorum" risk={QUORUM}>
        The quorum is lost: nothing can be changed or replaced until a voter returns
      </Effect>
    ),
    ...workloads.map((one) => <WorkloadEffect key={`${one.kind}/${one.namespace}/${one.name}`} {...one} />),
    ...[...waiting].map(([key, group]) => {
      const [namespace = "", kind = "", name = ""] = key.split("/");
      const reason = group[0]?.reason;
      return (
        <Effect key={key} risk={CAPACITY} reason={workloads.some((one) => one.reason === reason) ? "" : reason}>
          No other node fits {count(group.length, "pod")} of <Name {...{ kind, namespace, name }} />
        </Effect>
      );
    }),
    ...displaced.map(({ namespace, name, reason }) => (
      <Effect key={`${namespace}/${name}`} risk={quorum.holds ? CAPACITY : QUORUM} reason={reason}>
        <Name kind="Pod" {...{ namespace, name }} /> is stopped
      </Effect>
    )),
    ...[...volumes.map((name) => `Volume ${name}`), ...images.map((name) => `Image ${name}`)].map((data) => {
      // A volume's name is followed by its location in parentheses.
      const [, name, location] = /^(.*?)(?: \((.*)\))?$/.exec(data) ?? [];
      return (
        <Effect key={data} risk={DATA} reason={location}>
          {name} has no other copy
        </Effect>
      );
    }),
    forecast.backupRepository && (
      <Effect key="backups" risk={DATA} reason={forecast.backupRepository}>
        The backup repository is on this node
      </Effect>
    ),
    forecast.risks.includes("memory") && forecast.memory && (
      <Effect key="memory" risk={MEMORY} reason={`They have ${bytes(forecast.memory.freeBytes)} left together`}>
        Its pods use {bytes(forecast.memory.neededBytes)}, and would overload the other nodes
      </Effect>
    ),
  ].filter(Boolean);
  const summary = `${count(pods, "pod")} · ${quorum.remaining} of ${count(quorum.voters, "voter")} would remain`;
  return (
    <Card title={`If ${node} dies`} aside={!isDown && <span class="muted">{summary}</span>}>
      {isDown ? (
        <Note>This node is down already.</Note>
      ) : effects.length === 0 ? (
        <Note tone="good">Every workload keeps running, and no volume or image is only on this node.</Note>
      ) : (
        <ul class="effects">{effects}</ul>
      )}
    </Card>
  );
}

export function FailoverPage() {
  const report = useReport<{ isCurrent: boolean; nodes: Forecast[] }>(PATH, INTERVAL_MS);
  const { value, state, message } = report;
  const again = (
    <button disabled={state === "loading" || state === "forbidden"} onClick={() => refresh(PATH)}>
      Check again
    </button>
  );
  const isAffected = ({ risks }: Forecast) => Number(risks.length > 0);
  return (
    <Page title="Failover" actions={again}>
      {message && <Note tone={state === "failed" ? "warn" : "idle"}>{message}</Note>}
      {value?.isCurrent === false && <Note tone="bad">The cluster has no quorum now, so this may be outdated.</Note>}
      {!value && state === "loading" && <p class="empty">Checking…</p>}
      {[...(value?.nodes ?? [])]
        .sort((a, b) => isAffected(b) - isAffected(a))
        .map((forecast) => (
          <NodeCard key={forecast.node} {...forecast} />
        ))}
    </Page>
  );
}
