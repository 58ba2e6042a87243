// The warnings in the cluster's status, in the form of problems. They stand in for a list that lacks them.

import { CLUSTER, type Diagnosis } from "../api/diagnosis";
import type { ClusterStatus } from "../api/types";
import { capitalize, shortImage } from "./format";

const NO_LEADER = "Nothing can be changed until a majority of the voters elects a leader.";
const EVICTION_PAUSED = "Many nodes failed at once. If they are really down, run 'skein node confirm-dead'.";
/** From this cluster version, every agent lists the cluster's own problems. */
const COMPLETE_LIST_VERSION = 7;

export const listsClusterProblems = ({ version }: ClusterStatus) => (version?.cluster ?? 0) >= COMPLETE_LIST_VERSION;

export function statusProblems({ leader, advice, brake, keyring, backups, images }: ClusterStatus): Diagnosis[] {
  const found = new Map<string, Diagnosis>();
  // The worst cause of each part is added first.
  const add = (name: string, health: "failing" | "degraded", reason: string, text: string) => {
    const problem = found.get(name) ?? {
      object: { kind: CLUSTER, name },
      health,
      summary: "",
      causes: [],
      backends: [],
    };
    problem.causes.push({ reason, health, message: capitalize(text), remedy: "", chain: [], count: 1 });
    found.set(name, problem);
  };

  if (!leader) add("quorum", "failing", "NoQuorum", advice ?? NO_LEADER);
  else if (advice) add("quorum", "degraded", "Availability", advice);
  if (brake) add("failover", "degraded", "EvictionPaused", EVICTION_PAUSED);
  if (keyring?.note) add("keyring", "degraded", "Keyring", keyring.note);

  if (backups?.notes?.length) {
    const health = backups.overdue || backups.lastResult === "failed" ? "failing" : "degraded";
    add("backups", health, "Backups", backups.notes.map(capitalize).join(". "));
  }

  for (const [health, reason, why, names] of [
    ["failing", "Lost", "No node has a copy of", images?.lost],
    ["failing", "Unavailable", "No running node has a copy of", images?.unavailable],
    ["degraded", "UnderReplicated", "Only one running node has a copy of", images?.underReplicated],
  ] as const) {
    if (!names?.length) continue;
    const some = names.slice(0, 3).map(shortImage).join(", ") + (names.length > 3 ? " and others" : "");
    add("images", health, reason, `${why} ${some}.`);
  }

  return [...found.values()];
}
