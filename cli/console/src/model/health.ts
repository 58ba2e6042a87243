// Derives from an object's status whether it is healthy, and why not.

import type { ApiObject, ClusterStatus, Condition, ContainerStatus, Member, Node, Pod, Workload } from "../api/types";
import { capitalize, compare } from "./format";

export type Tone = "bad" | "warn" | "busy" | "good" | "idle";

export interface Health {
  tone: Tone;
  label: string;
  reason?: string;
}

const TONES: Tone[] = ["bad", "warn", "busy", "good", "idle"];
const STARTING = ["ContainerCreating", "PodInitializing"];

/** Sorts the worst first. */
export const severity = ({ tone }: { tone: Tone }) => TONES.indexOf(tone);
export const isUnhealthy = ({ tone }: Health) => tone === "bad" || tone === "warn";

export const controllerOf = ({ metadata }: ApiObject) => metadata.ownerReferences?.find((owner) => owner.controller);

function condition(object: { status?: { conditions?: Condition[] } }, type: string, status: string) {
  return object.status?.conditions?.find((one) => one.type === type && one.status === status);
}

export function containerHealth(status?: ContainerStatus): Health {
  const { running, waiting, terminated } = status?.state ?? {};
  if (running) {
    if (status?.ready) return { tone: "good", label: "Running" };
    return { tone: "warn", label: "Not ready", reason: "The container has not passed its startup or readiness probe." };
  }
  if (terminated) {
    if (terminated.exitCode === 0) return { tone: "idle", label: "Completed" };
    const reason = `The container exited with code ${terminated.exitCode}. ${terminated.message ?? ""}`;
    return { tone: "bad", label: terminated.reason ?? "Error", reason };
  }
  const label = waiting?.reason ?? "Waiting";
  if (!waiting?.reason || STARTING.includes(label)) return { tone: "busy", label, reason: waiting?.message };
  const last = status?.lastState?.terminated;
  const isCrash = last && label === "CrashLoopBackOff";
  const reason = isCrash
    ? `The container keeps exiting, last with code ${last.exitCode} (${last.reason ?? "Error"}). ${last.message ?? ""}`.trim()
    : waiting.message;
  return { tone: "bad", label, reason };
}

function derivePodHealth(pod: Pod): Health {
  const { phase, reason, message, containerStatuses = [], initContainerStatuses = [] } = pod.status ?? {};
  if (pod.metadata.deletionTimestamp) return { tone: "idle", label: "Terminating" };
  if (phase === "Succeeded") return { tone: "idle", label: "Completed" };
  if (phase === "Failed" && pod.metadata.annotations?.["skein.dev/stopped"]) return { tone: "idle", label: "Stopped" };
  const containers = [...initContainerStatuses, ...containerStatuses].map(containerHealth);
  const failed = containers.find(({ tone }) => tone === "bad");
  if (phase === "Failed" && (reason || !failed)) return { tone: "bad", label: reason ?? "Failed", reason: message };
  if (failed) return failed;
  const unscheduled = condition(pod, "PodScheduled", "False");
  if (unscheduled) return { tone: "warn", label: unscheduled.reason ?? "Unschedulable", reason: unscheduled.message };
  if (condition(pod, "Ready", "True")) return { tone: "good", label: "Running" };
  if (phase !== "Running") return containers.find(({ tone }) => tone === "busy") ?? { tone: "busy", label: "Pending" };
  const unready = pod.status?.conditions?.find(({ type }) => type === "Ready");
  return (
    containers.find(isUnhealthy) ?? { tone: "warn", label: "Not ready", reason: unready?.message ?? unready?.reason }
  );
}

const podHealths = new WeakMap<Pod, Health>();

/** Cached: a changed pod is a new object. */
export function podHealth(pod: Pod) {
  const health = podHealths.get(pod) ?? derivePodHealth(pod);
  podHealths.set(pod, health);
  return health;
}

export const restarts = (pod: Pod) =>
  (pod.status?.containerStatuses ?? []).reduce((sum, one) => sum + one.restartCount, 0);

/** Ready and desired pods; for a Job, its completions. */
export function progress({ kind, spec, status = {} }: Workload) {
  if (kind === "DaemonSet") return { ready: status.numberReady ?? 0, desired: status.desiredNumberScheduled ?? 0 };
  if (kind === "Job") return { ready: status.succeeded ?? 0, desired: spec.completions ?? 1 };
  return { ready: status.readyReplicas ?? 0, desired: spec.replicas ?? 1 };
}

export function workloadHealth(workload: Workload): Health {
  const { kind, spec, status = {} } = workload;
  const failure =
    condition(workload, "Failed", "True") ??
    condition(workload, "ReplicaFailure", "True") ??
    condition(workload, "Progressing", "False");
  if (failure) return { tone: "bad", label: "Failed", reason: failure.message ?? failure.reason };
  if (spec.suspend) return { tone: "idle", label: "Suspended" };
  if (kind === "CronJob") return { tone: "good", label: "Scheduled" };
  if (condition(workload, "Complete", "True")) return { tone: "idle", label: "Complete" };
  if (kind === "Job") return { tone: "busy", label: "Running" };
  const { ready, desired } = progress(workload);
  const reason = `${ready} of ${desired} pods are ready.`;
  if (desired === 0) return { tone: "idle", label: "Scaled to zero" };
  if (ready === 0) return { tone: "bad", label: "Unavailable", reason };
  if (spec.paused) return { tone: "idle", label: "Paused" };
  const updated = kind === "ReplicaSet" ? desired : (status.updatedReplicas ?? status.updatedNumberScheduled ?? 0);
  if (ready < desired) return { tone: "warn", label: "Degraded", reason };
  const isUpdating = updated < desired || (status.replicas ?? 0) > desired;
  return isUpdating ? { tone: "busy", label: "Updating" } : { tone: "good", label: "Healthy" };
}

export function nodeHealth(node?: Node, member?: Member): Health {
  const ready = node?.status?.conditions?.find(({ type }) => type === "Ready");
  const state =
    member?.state ?? (ready?.status !== "Unknown" ? "alive" : ready.reason === "AgentAway" ? "agent-away" : "dead");
  if (!node && !member) return { tone: "idle", label: "" };
  if (state === "dead")
    return { tone: "bad", label: "Down", reason: "A majority of the voters cannot reach this node." };
  if (state === "agent-away") {
    const reason =
      "The node is up and its pods keep running, but its agent does not respond. Run 'systemctl status skein' on it.";
    return { tone: "warn", label: "Agent down", reason };
  }
  if (state === "suspected") return { tone: "warn", label: "Unreachable", reason: "This node has stopped responding." };
  const unfit = node && condition(node, "Unfit", "True");
  const cause = unfit?.reason ?? member?.unfit;
  if (cause) {
    const reason = unfit?.message ?? "the node is unfit: run 'skein cluster status' for the remedy";
    return { tone: "bad", label: `Unfit: ${cause}`, reason: `${capitalize(reason)}.` };
  }
  if (ready?.status === "False") return { tone: "bad", label: "Not ready", reason: ready.message };
  const trouble = node?.status?.conditions?.find(
    ({ type, status }) => /Pressure$|Unavailable$|^ClockSuspect$/.test(type) && status === "True",
  );
  if (trouble) return { tone: "warn", label: trouble.type, reason: trouble.message };
  if (member?.diskFull) return { tone: "warn", label: "Disk full", reason: "Free disk space on this node." };
  if (member?.networkBlocked || member?.peersUnreachable) {
    return {
      tone: "warn",
      label: "Network problem",
      reason: "Pod traffic of this node is blocked. Run 'skein doctor'.",
    };
  }
  return node?.spec?.unschedulable ? { tone: "idle", label: "Cordoned" } : { tone: "good", label: "Ready" };
}

export interface NodeSummary {
  name: string;
  node?: Node;
  member?: Member;
  health: Health;
  address: string;
}

/** All nodes that the user can know of, by name. `others` are names from other sources, such as pods. */
export function summarizeNodes(nodes: Node[], cluster?: ClusterStatus, others: string[] = []): NodeSummary[] {
  const objects = new Map(nodes.map((node) => [node.metadata.name, node]));
  const members = new Map(cluster?.members.map((member) => [member.name, member]));
  return [...new Set([...objects.keys(), ...members.keys(), ...others])].sort(compare).map((name) => {
    const [node, member] = [objects.get(name), members.get(name)];
    const address = node?.status?.addresses?.[0]?.address ?? member?.address.replace(/:\d+$/, "") ?? "";
    return { name, node, member, address, health: nodeHealth(node, member) };
  });
}
