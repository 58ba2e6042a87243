// The record and status of a replicated volume. This mirrors `api::replication::Status`.

import type { Node, Volume } from "../api/types";
import { condition, type Health, type Tone } from "./health";

interface Replica {
  node: string;
  state: string;
  problem?: string;
  storageProblem?: string;
  damage?: "FileSystem" | "DeletedFiles" | "StalledWrites";
}

export interface ReplicationRecord {
  primary: Replica;
  secondary: Replica;
  fileSystemSize: number;
  request?: unknown;
  syncPercent?: number;
  repair?: { outcome?: unknown };
  mismatch?: unknown;
}

export type CopyNodeState = "working" | "impaired" | "down";

/** What a node can do for its copy. This mirrors `control::health::node_state`. */
export function copyNodeState(node: Node): CopyNodeState {
  const unknown = condition(node, "Ready", "Unknown");
  if (unknown) return unknown.reason === "AgentAway" ? "impaired" : "down";

  const isExempt = node.metadata.annotations?.["skein.dev/fitness-checks"] === "false";
  const cannotStartPods = !isExempt && condition(node, "CannotStartPods", "True") !== undefined;
  return cannotStartPods || condition(node, "Unfit", "True") ? "impaired" : "working";
}

/** Undefined if the volume is not replicated, or has no valid record. */
export function recordOf({ metadata, spec }: Volume): ReplicationRecord | undefined {
  const text = metadata.annotations?.["skein.dev/replication"];
  if (spec.csi?.driver !== "skein.dev/replicated" || !text) return undefined;

  try {
    const record = JSON.parse(text) as Partial<ReplicationRecord>;
    return record.primary && record.secondary ? (record as ReplicationRecord) : undefined;
  } catch {
    return undefined;
  }
}

/** This mirrors `api::volume_usage::VolumeUsage::is_full`. */
export function isFull({ metadata }: Volume): boolean {
  try {
    return (JSON.parse(metadata.annotations?.["skein.dev/usage"] ?? "{}") as { percent?: number }).percent === 100;
  } catch {
    return false;
  }
}

/** What the nodes report as wrong, each with the node's name. */
function problemsOf({ primary, secondary }: ReplicationRecord) {
  return [primary, secondary].flatMap(({ node, problem, storageProblem }) =>
    [problem, storageProblem].flatMap((text) => (text === undefined ? [] : `${node}: ${text}`)),
  );
}

/** The reason lists the problems. */
export function replicationHealth(
  record: ReplicationRecord,
  hasNoSpace: boolean,
  stateOf: (node: string) => CopyNodeState,
): Health {
  const { primary, secondary, request, syncPercent, repair } = record;
  const isDown = (node: string) => stateOf(node) === "down";

  const problems = problemsOf(record);
  for (const { node } of [primary, secondary]) {
    if (isDown(node)) problems.push(`${node} is down`);
    if (stateOf(node) === "impaired") problems.push(`${node} could not continue alone`);
  }
  const health = (tone: Tone, label: string) => ({ tone, label, reason: problems.join("; ") || undefined });

  const isMissing = ({ node, problem }: Replica) => isDown(node) || problem !== undefined;
  const isGood = (copy: Replica) => copy.state === "InSync" && !isMissing(copy) && stateOf(copy.node) === "working";
  const isSecondaryGood = isGood(secondary);
  const hasDeletedFiles = [primary, secondary].some(({ damage }) => damage === "DeletedFiles");
  const isSuspended = stateOf(primary.node) === "impaired" && isDown(secondary.node) && secondary.state === "InSync";

  if (request === "delete" || request === "release") return health("idle", "Deleting");
  if (isSuspended || (isMissing(primary) && !isSecondaryGood)) return health("bad", `Waiting for ${primary.node}`);
  if (record.fileSystemSize === 0 && !isMissing(secondary)) return health("busy", "Creating");
  if (primary.state === "InSync" && repair && repair.outcome === undefined) return health("busy", "Repairing");
  if (primary.damage === "FileSystem") return health("bad", "Damaged");
  if (primary.damage === "StalledWrites") return health("bad", "Stalled");
  if (!isMissing(secondary) && syncPercent !== undefined) return health("busy", `Syncing ${syncPercent}%`);
  if (primary.state !== "InSync" && !isSecondaryGood) return health("bad", `Waiting for ${secondary.node}`);
  if (!isGood(primary) || !isSecondaryGood || hasDeletedFiles) return health("warn", "Degraded");
  if (record.mismatch) return health("warn", "Mismatched");
  return hasNoSpace ? health("warn", "Full") : health("good", "Healthy");
}
