// Cordons, uncordons and drains a node. The console's server runs a drain as `skein drain` does.

import { useAllowed } from "../api/access";
import { useCollection } from "../api/collection";
import { messageOf, request } from "../api/http";
import { refresh, useReport } from "../api/report";
import { DAEMON_SETS, NODES, objectPath, PODS, refersTo } from "../api/resources";
import type { Node, Pod } from "../api/types";
import { count } from "../model/format";
import { controllerOf, type Health } from "../model/health";
import { Action, change, FORBIDDEN, MERGE, toast } from "../ui/Action";
import { Badge, Card, Link, Note, Prose, withoutEscapes } from "../ui/basics";

const DRAINS = "/console/drains";
const INTERVAL_MS = 1000;
const SHOWN_PODS = 5;

/** The flags of `skein drain`, which its messages refer to. */
const FLAGS = {
  force: "Also delete pods that have no controller to recreate them",
  "move-volumes": "Move the node's volumes to nodes on which their pods fit",
  "skip-images": "Do not wait until its images are copied to other nodes",
  "allow-degraded": "Do not wait until its replicated volumes are healthy",
};

const STATES = {
  running: { tone: "busy", label: "Draining" },
  drained: { tone: "good", label: "Drained" },
  stopped: { tone: "idle", label: "Stopped" },
  failed: { tone: "bad", label: "Failed" },
} satisfies Record<string, Health>;

interface Drain {
  node: string;
  state: keyof typeof STATES;
  error: string;
  lines: string[];
}

const useDrain = (name: string) => useReport<Drain[]>(DRAINS, INTERVAL_MS).value?.find(({ node }) => node === name);

/** Stops a drain that is running, and forgets one that has ended. */
async function removeDrain(name: string) {
  await request(`${DRAINS}/${name}`, { method: "DELETE" });
  refresh(DRAINS);
}

function isEvicted(pod: Pod) {
  const owner = controllerOf(pod);
  const hasEnded = ["Succeeded", "Failed"].includes(pod.status?.phase ?? "");
  return !hasEnded && !(owner && refersTo(owner, DAEMON_SETS));
}

function usePodsToEvict(name: string) {
  const pods = useCollection(PODS, { fieldSelector: `spec.nodeName=${name}` });
  return { ...pods, items: pods.items.filter(isEvicted) };
}

function PodNames({ pods }: { pods: Pod[] }) {
  return (
    <>
      {pods.slice(0, SHOWN_PODS).map(({ metadata }, index) => (
        <span key={metadata.uid}>
          {index > 0 && ", "}
          <Link kind="Pod" {...metadata}>
            {metadata.namespace}/{metadata.name}
          </Link>
        </span>
      ))}
      {pods.length > SHOWN_PODS && ` and ${count(pods.length - SHOWN_PODS, "other")}`}
    </>
  );
}

function DrainForm({ name }: { name: string }) {
  const { items, state } = usePodsToEvict(name);
  const unowned = items.filter(({ metadata }) => !metadata.ownerReferences?.length);
  return (
    <>
      <p>
        The node will be cordoned, and {state === "live" ? count(items.length, "pod") : "its pods"} will be evicted as
        disruption budgets allow. Pods of DaemonSets stay. Data in <code>emptyDir</code> volumes is lost.
      </p>
      {unowned.length > 0 && (
        <Note tone="warn">
          Nothing would recreate <PodNames pods={unowned} />, so the drain needs <code>--force</code>.
        </Note>
      )}
      <div class="options">
        {Object.entries(FLAGS).map(([flag, effect]) => (
          <label key={flag}>
            <input type="checkbox" name={flag} />
            <code>--{flag}</code> <span>{effect}</span>
          </label>
        ))}
      </div>
    </>
  );
}

export function NodeActions({ node }: { node: Node }) {
  const { name } = node.metadata;
  const drain = useDrain(name);
  const mayPatch = useAllowed("patch", NODES, node);
  const mayEvict = useAllowed("create", PODS, { metadata: {} }, "eviction");
  const obstacle = !mayPatch ? FORBIDDEN : drain?.state === "running" && "A drain is running. Stop it first.";

  const patch = (body: object, done: string) => change(objectPath(NODES, node), { ...MERGE, body }, done);
  const cordon = () => patch({ spec: { unschedulable: true } }, `Cordoned ${name}.`);
  const uncordon = async () => {
    const metadata = { annotations: { "skein.dev/drain": null } };
    await patch({ metadata, spec: { unschedulable: null } }, `Uncordoned ${name}.`);
    if (drain) await removeDrain(name);
  };
  const start = async (form: FormData) => {
    await request(`${DRAINS}/${name}?${[...form.keys()].join("&")}`, { method: "POST" });
    refresh(DRAINS);
  };

  return (
    <>
      {node.spec?.unschedulable ? (
        <Action label="Uncordon" title={`Uncordon ${name}?`} obstacle={obstacle} run={uncordon}>
          <p>New pods may be scheduled on it again.</p>
        </Action>
      ) : (
        <Action label="Cordon" title={`Cordon ${name}?`} obstacle={obstacle} run={cordon}>
          <p>No new pods will be scheduled on it. Its pods keep running.</p>
        </Action>
      )}
      <Action label="Drain" title={`Drain ${name}?`} danger obstacle={mayEvict ? obstacle : FORBIDDEN} run={start}>
        <DrainForm name={name} />
      </Action>
    </>
  );
}

function RemainingPods({ name }: { name: string }) {
  const { items, state } = usePodsToEvict(name);
  if (state !== "live") return null;
  return (
    <li>
      <strong>{count(items.length, "pod")} left</strong>
      {items.length > 0 && ": "}
      <PodNames pods={items} />
    </li>
  );
}

/** The last drain that this console has started on the node. */
export function DrainProgress({ name }: { name: string }) {
  const drain = useDrain(name);
  if (!drain) return null;

  const { state, error, lines } = drain;
  const remove = () => removeDrain(name).catch((error) => toast("bad", messageOf(error)));
  const aside = (
    <>
      <Badge {...STATES[state]} />
      {state === "running" && <span class="muted wide">It continues for as long as the console runs.</span>}
      <div class="actions">
        <button onClick={() => void remove()}>{state === "running" ? "Stop" : "Dismiss"}</button>
      </div>
    </>
  );

  return (
    <Card title="Drain" aside={aside}>
      {error && <Note tone="bad">{error}</Note>}
      {state === "stopped" && <Note>Evicted pods do not return, and a cordoned node stays cordoned.</Note>}
      <ul class="feed transcript" aria-live="polite">
        {state === "running" && <RemainingPods name={name} />}
        {lines.length > 0 && (
          <li>
            {lines.map((line, index) => (
              <p key={index}>
                <Prose text={withoutEscapes(line)} />
              </p>
            ))}
          </li>
        )}
      </ul>
    </Card>
  );
}
