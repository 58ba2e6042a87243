// The record and status of a replicated volume. This mirrors `api::replication::Status`.

import type { Volume } from "../api/types";
import type { Health, Tone } from "./health";

interface Replica {
  node: string;
  state: string;
  problem?: string;
  storageProblem?: string;
}

export interface ReplicationRecord {
  primary: Replica;
  secondary: Replica;
  fileSystemSize: number;
  request?: unknown;
  syncPercent?: number;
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

/** What the nodes report as wrong, each with the node's name. */
function problemsOf({ primary, secondary }: ReplicationRecord) {
  return [primary, secondary].flatMap(({ node, problem, storageProblem }) =>
    [problem, storageProblem].flatMap((text) => (text === undefined ? [] : `${node}: ${text}`)),
  );
}

/** `isDown` tells whether a node is dead or no longer a member. The reason lists the problems. */
export function replicationHealth(record: ReplicationRecord, isDown: (node: string) => boolean): Health {
  const { primary, secondary, request, syncPercent } = record;
  const downNodes = [primary.node, secondary.node].filter(isDown);
  const problems = [...problemsOf(record), ...downNodes.map((node) => `${node} is down`)];
  const health = (tone: Tone, label: string) => ({ tone, label, reason: problems.join("; ") || undefined });

  const isMissing = ({ node, problem }: Replica) => isDown(node) || problem !== undefined;
  const isSecondaryGood = secondary.state === "InSync" && !isMissing(secondary);

  if (request === "delete" || request === "release") return health("idle", "Deleting");
  if (isMissing(primary) && !isSecondaryGood) return health("bad", `Waiting for ${primary.node}`);
  if (record.fileSystemSize === 0 && !isMissing(secondary)) return health("busy", "Creating");
  if (!isMissing(secondary) && syncPercent !== undefined) return health("busy", `Syncing ${syncPercent}%`);
  if (primary.state !== "InSync" && !isSecondaryGood) return health("bad", `Waiting for ${secondary.node}`);
  if (primary.state === "InSync" && !isMissing(primary) && isSecondaryGood) return health("good", "Healthy");
  return health("warn", "Degraded");
}
