// The state that an object's status names, and its health according to the agent's diagnosis, which has the causes.

import type { Diagnosis, Problems } from "../api/diagnosis";
import type { ApiObject, ClusterStatus, Condition, ContainerStatus, Member, Node, Pod, Workload } from "../api/types";
import { compare } from "./format";

export type Tone = "bad" | "warn" | "busy" | "good" | "idle";

export interface Health {
  tone: Tone;
  label: string;
  reason?: string;
}

const TONES: Tone[] = ["bad", "warn", "busy", "good", "idle"];
const STARTING = ["ContainerCreating", "PodInitializing"];
const VERDICTS: Record<string, Health> = {
  failing: { tone: "bad", label: "Failing" },
  degraded: { tone: "warn", label: "Degraded" },
  progressing: { tone: "busy", label: "Progressing" },
};
/** The kinds whose state, such as CrashLoopBackOff, says more than a verdict. */
const NAMED_STATES = ["Node", "Pod", "PersistentVolumeClaim"];

export const UNKNOWN: Health = { tone: "idle", label: "" };

/** Sorts the worst first. */
export const severity = ({ tone }: { tone: Tone }) => TONES.indexOf(tone);
export const isUnhealthy = ({ tone }: Health) => tone === "bad" || tone === "warn";

export const toneOf = (verdict: string) => VERDICTS[verdict]?.tone ?? "idle";

/** An object's state, overruled by its diagnosis if that has a cause. */
export function diagnosed(state: Health, diagnosis?: Diagnosis): Health {
  const verdict = diagnosis && VERDICTS[diagnosis.health];
  if (!verdict) return state;

  const reason = diagnosis.causes[0]?.message ?? diagnosis.summary;
  const keepsLabel = NAMED_STATES.includes(diagnosis.object.kind) && state.label && state.tone !== "good";
  return { tone: verdict.tone, label: keepsLabel ? state.label : verdict.label, reason };
}

export const controllerOf = ({ metadata }: ApiObject) => metadata.ownerReferences?.find((owner) => owner.controller);

export function condition(object: { status?: { conditions?: Condition[] } }, type: string, status: string) {
  return object.status?.conditions?.find((one) => one.type === type && one.status === status);
}

export function containerState(status?: ContainerStatus): Health {
  const { running, waiting, terminated } = status?.state ?? {};
  if (running) return status?.ready ? { tone: "good", label: "Running" } : { tone: "warn", label: "Not ready" };
  if (terminated?.exitCode === 0) return { tone: "idle", label: "Completed" };
  if (terminated) return { tone: "bad", label: terminated.reason ?? "Error", reason: terminated.message };

  const label = waiting?.reason ?? "Waiting";
  const isStarting = !waiting?.reason || STARTING.includes(label);
  return { tone: isStarting ? "busy" : "bad", label, reason: waiting?.message };
}

function derivePodState(pod: Pod): Health {
  const { phase, reason, containerStatuses = [], initContainerStatuses = [] } = pod.status ?? {};
  if (pod.metadata.deletionTimestamp) return { tone: "idle", label: "Terminating" };
  if (phase === "Succeeded") return { tone: "idle", label: "Completed" };
  if (phase === "Failed" && pod.metadata.annotations?.["skein.dev/stopped"]) return { tone: "idle", label: "Stopped" };

  const containers = [...initContainerStatuses, ...containerStatuses].map(containerState);
  const failed = containers.find(({ tone }) => tone === "bad");
  if (phase === "Failed" && (reason || !failed)) return { tone: "bad", label: reason ?? "Failed" };
  if (failed) return { tone: "bad", label: failed.label };

  const unscheduled = condition(pod, "PodScheduled", "False");
  if (unscheduled) return { tone: "warn", label: unscheduled.reason ?? "Unschedulable" };
  if (condition(pod, "Ready", "True")) return { tone: "good", label: "Running" };
  if (phase === "Running") return { tone: "warn", label: "Not ready" };
  return { tone: "busy", label: containers.find(({ tone }) => tone === "busy")?.label ?? "Pending" };
}

const podStates = new WeakMap<Pod, Health>();

/** Cached: a changed pod is a new object. */
export function podState(pod: Pod) {
  const state = podStates.get(pod) ?? derivePodState(pod);
  podStates.set(pod, state);
  return state;
}

export const restarts = (pod: Pod) =>
  (pod.status?.containerStatuses ?? []).reduce((sum, one) => sum + one.restartCount, 0);

/** Ready and desired pods; for a Job, its completions. */
export function progress({ kind, spec, status = {} }: Workload) {
  if (kind === "DaemonSet") return { ready: status.numberReady ?? 0, desired: status.desiredNumberScheduled ?? 0 };
  if (kind === "Job") return { ready: status.succeeded ?? 0, desired: spec.completions ?? 1 };
  return { ready: status.readyReplicas ?? 0, desired: spec.replicas ?? 1 };
}

export function workloadState(workload: Workload): Health {
  const { kind, spec } = workload;
  if (condition(workload, "Failed", "True")) return { tone: "bad", label: "Failed" };
  if (spec.suspend) return { tone: "idle", label: "Suspended" };
  if (kind === "CronJob") return { tone: "good", label: "Scheduled" };
  if (condition(workload, "Complete", "True")) return { tone: "idle", label: "Complete" };
  if (kind === "Job") return { tone: "busy", label: "Running" };

  const { ready, desired } = progress(workload);
  if (desired === 0) return { tone: "idle", label: "Scaled to zero" };
  if (ready < desired) return { tone: "warn", label: "Not ready" };
  return spec.paused ? { tone: "idle", label: "Paused" } : { tone: "good", label: "Ready" };
}

export function nodeState(node?: Node, member?: Member): Health {
  if (!node && !member) return UNKNOWN;

  const ready = node?.status?.conditions?.find(({ type }) => type === "Ready");
  const state =
    member?.state ?? (ready?.status !== "Unknown" ? "alive" : ready.reason === "AgentAway" ? "agent-away" : "dead");
  if (state === "dead") return { tone: "bad", label: "Down" };
  if (state === "agent-away") return { tone: "warn", label: "Agent down" };
  if (state === "suspected") return { tone: "warn", label: "Unreachable" };

  const unfit = (node && condition(node, "Unfit", "True"))?.reason ?? member?.unfit;
  if (unfit) return { tone: "bad", label: `Unfit: ${unfit}` };
  if (ready?.status === "False") return { tone: "bad", label: "Not ready" };

  const trouble = node?.status?.conditions?.find(
    ({ type, status }) => /Pressure$|Unavailable$|^ClockSuspect$|^CannotStartPods$/.test(type) && status === "True",
  );
  if (trouble) return { tone: "warn", label: trouble.type };
  if (member?.diskFull) return { tone: "warn", label: "Disk full" };
  if (member?.networkBlocked || member?.peersUnreachable) return { tone: "warn", label: "Network problem" };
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
export function summarizeNodes(
  nodes: Node[],
  problems: Problems,
  cluster?: ClusterStatus,
  others: string[] = [],
): NodeSummary[] {
  const objects = new Map(nodes.map((node) => [node.metadata.name, node]));
  const members = new Map(cluster?.members.map((member) => [member.name, member]));
  return [...new Set([...objects.keys(), ...members.keys(), ...others])].sort(compare).map((name) => {
    const [node, member] = [objects.get(name), members.get(name)];
    const address = node?.status?.addresses?.[0]?.address ?? member?.address.replace(/:\d+$/, "") ?? "";
    return { name, node, member, address, health: diagnosed(nodeState(node, member), problems.find("Node", { name })) };
  });
}
