// Lists what is unhealthy in the cluster, worst first.

import type { ClusterStatus, Pod, Workload } from "../api/types";
import { href } from "../router";
import { capitalize, compare, count, groupBy, shortImage } from "./format";
import {
  controllerOf,
  type Health,
  isUnhealthy,
  type NodeSummary,
  podHealth,
  severity,
  workloadHealth,
} from "./health";

export interface Problem extends Health {
  key: string;
  subject: string;
  link?: string;
}

function clusterProblems({ leader, advice, brake, keyring, backups, images }: ClusterStatus) {
  const found: Problem[] = [];
  const add = (tone: "bad" | "warn", label: string, reason: string, subject = "Cluster", link?: string) =>
    found.push({ key: `cluster/${label}`, tone, label, reason: capitalize(reason), subject, link });
  if (!leader)
    add("bad", "No leader", advice ?? "Nothing can be changed until a majority of the voters elects a leader.");
  else if (advice) add("warn", "Availability", advice);
  if (brake)
    add(
      "warn",
      "Eviction paused",
      "Many nodes failed at once. If they are really down, run 'skein node confirm-dead'.",
    );
  if (keyring?.note) add("warn", "Keyring", keyring.note);
  if (backups?.notes?.length) {
    const tone = backups.overdue || backups.lastResult === "failed" ? "bad" : "warn";
    add(tone, "Backups", backups.notes.map(capitalize).join(". "));
  }
  for (const [tone, label, why, names] of [
    ["bad", "Lost", "No node has a copy of", images?.lost],
    ["bad", "Unavailable", "No running node has a copy of", images?.unavailable],
    ["warn", "Under-replicated", "Only one running node has a copy of", images?.underReplicated],
  ] as const) {
    if (!names?.length) continue;
    const some = names.slice(0, 3).map(shortImage).join(", ") + (names.length > 3 ? " and others" : "");
    add(tone, label, `${why} ${some}.`, count(names.length, "image"), "#/images");
  }
  return found;
}

/** The pods of one controller that fail in the same way are one problem. */
function podProblems(pods: Pod[]) {
  const unhealthy = pods.filter((pod) => isUnhealthy(podHealth(pod)));
  const groups = groupBy(unhealthy, (pod) => `${controllerOf(pod)?.uid ?? pod.metadata.uid}/${podHealth(pod).label}`);
  return [...groups].flatMap(([key, [pod, ...more]]): Problem[] => {
    if (!pod) return [];
    const { namespace, name } = pod.metadata;
    const subject = `Pod ${namespace}/${name}${more.length ? ` and ${count(more.length, "other")}` : ""}`;
    return [{ ...podHealth(pod), key, subject, link: href("Pod", pod.metadata) }];
  });
}

export function findProblems(
  cluster: ClusterStatus | undefined,
  nodes: NodeSummary[],
  workloads: Workload[],
  pods: Pod[],
) {
  const ofNodes = nodes.map(({ name, health }) => ({
    ...health,
    key: `node/${name}`,
    subject: `Node ${name}`,
    link: href("Node", { name }),
  }));
  const ofWorkloads = workloads.map((workload) => {
    const { kind, metadata } = workload;
    const subject = `${kind} ${metadata.namespace}/${metadata.name}`;
    return { ...workloadHealth(workload), key: metadata.uid, subject, link: href(kind, metadata) };
  });
  const sorted = (problems: Problem[]) =>
    problems.filter(isUnhealthy).sort((a, b) => severity(a) - severity(b) || compare(a.subject, b.subject));
  // Causes before their effects.
  return [
    ...sorted([...(cluster ? clusterProblems(cluster) : []), ...ofNodes]),
    ...sorted([...ofWorkloads, ...podProblems(pods)]),
  ];
}
