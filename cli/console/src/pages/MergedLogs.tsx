// The logs of all pods of a workload or a stack, merged by time.

import { useEffect, useMemo, useState } from "preact/hooks";
import type { Snapshot } from "../api/collection";
import { generation } from "../api/connection";
import { type Failure, MergedLog, type Source } from "../api/mergedLog";
import { objectPath, PODS } from "../api/resources";
import type { Pod } from "../api/types";
import { compare, count, number } from "../model/format";
import type { Health } from "../model/health";
import { useStore } from "../store";
import { LogView, useToggle } from "../ui/LogView";

/** Each takes a WebSocket, of which browsers allow about 200. */
const MOST_SOURCES = 50;
/** A longer pod name loses its owner's name, which is the page's heading. */
const LONGEST_NAME = 32;

/** The containers that have started. */
function sourcesOf(pod: Pod, connection: number): Source[] {
  const { initContainerStatuses = [], containerStatuses = [] } = pod.status ?? {};
  const statuses = [...initContainerStatuses, ...containerStatuses];
  const started = statuses.filter(
    ({ state, lastState }) => state?.running ?? state?.terminated ?? lastState?.terminated,
  );

  return started.map(({ name, restartCount, containerID, state }) => ({
    key: `${pod.metadata.uid}/${name}`,
    pod: pod.metadata.name,
    container: name,
    hasSiblings: statuses.length > 1,
    path: `${objectPath(PODS, pod)}/log`,
    run: [restartCount, containerID, Boolean(state?.running), connection].join(),
    isRunning: Boolean(state?.running),
  }));
}

function stateOf(pods: Snapshot<Pod>, sources: number, failures: Failure[]): Health {
  const [failure] = failures;
  if (pods.state === "loading") return { tone: "busy", label: "Connecting" };
  if (pods.state === "forbidden") return { tone: "idle", label: "Unavailable", reason: pods.message };
  if (failure?.code === 403) {
    return { tone: "idle", label: "Unavailable", reason: "You do not have permission to read these logs." };
  }

  if (failure) {
    const others = failures.length > 1 ? ` and ${count(failures.length - 1, "other")}` : "";
    const reason = `The log of ${failure.source.pod}${others} is interrupted: ${failure.message}`;
    return { tone: "warn", label: "Reconnecting", reason };
  }

  if (sources === 0) return { tone: "idle", label: "No container has started" };
  if (sources <= MOST_SOURCES) return { tone: "good", label: `Following ${count(sources, "container")}` };
  const reason = `Only ${MOST_SOURCES} of ${number(sources)} containers are followed. For all, use 'skein logs -l SELECTOR'.`;
  return { tone: "warn", label: `Following ${MOST_SOURCES} containers`, reason };
}

export function MergedLogs({ owner, pods }: { owner: string; pods: Snapshot<Pod> }) {
  const [chosen, setChosen] = useState("");
  const [timestamps, timestampsControl] = useToggle("Timestamps");
  const connection = useStore(generation);
  const all = useMemo(() => pods.items.flatMap((pod) => sourcesOf(pod, connection)), [pods.items, connection]);
  const sources = all
    .filter(({ container }) => !chosen || container === chosen)
    .sort((a, b) => Number(b.isRunning) - Number(a.isRunning) || compare(a.pod, b.pod));

  const [log, setLog] = useState(() => new MergedLog());
  useEffect(() => log.follow(sources.slice(0, MOST_SOURCES)));
  useEffect(() => () => log.follow([]), [log]);
  const { lines, failures } = useStore(log.view);

  const containers = [...new Set([...all.map(({ container }) => container), chosen].filter(Boolean))].sort();
  const choose = (container: string) => {
    setChosen(container);
    setLog(new MergedLog());
  };
  const picker = (chosen || containers.length > 1) && (
    <select aria-label="Container" value={chosen} onChange={(event) => choose(event.currentTarget.value)}>
      <option value="">All containers</option>
      {containers.map((name) => (
        <option key={name}>{name}</option>
      ))}
    </select>
  );

  const originOf = ({ pod, container, hasSiblings }: Source) => {
    const name = pod.length > LONGEST_NAME && pod.startsWith(owner) ? `…${pod.slice(owner.length)}` : pod;
    return hasSiblings && !chosen ? `${name}/${container}` : name;
  };
  return (
    <LogView
      lines={lines.map(({ id, time, text, source }) => ({
        id,
        origin: originOf(source),
        text: timestamps ? `${time} ${text}` : text,
      }))}
      state={stateOf(pods, sources.length, failures)}
      picker={picker}
      controls={timestampsControl}
    />
  );
}
