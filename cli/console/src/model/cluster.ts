// The warnings in the cluster's status. They concern no single object, so the diagnosis does not cover them.

import type { ClusterStatus } from "../api/types";
import { capitalize, count, shortImage } from "./format";
import type { Health } from "./health";

const NO_LEADER = "Nothing can be changed until a majority of the voters elects a leader.";
const EVICTION_PAUSED = "Many nodes failed at once. If they are really down, run 'skein node confirm-dead'.";

export interface Warning extends Health {
  subject: string;
  link?: string;
}

export function clusterWarnings({ leader, advice, brake, keyring, backups, images }: ClusterStatus) {
  const found: Warning[] = [];
  const add = (tone: "bad" | "warn", label: string, reason: string, subject = "Cluster", link?: string) =>
    found.push({ tone, label, reason: capitalize(reason), subject, link });

  if (!leader) add("bad", "No leader", advice ?? NO_LEADER);
  else if (advice) add("warn", "Availability", advice);
  if (brake) add("warn", "Eviction paused", EVICTION_PAUSED);
  if (keyring?.note) add("warn", "Keyring", keyring.note);

  if (backups?.notes?.length) {
    const tone = backups.overdue || backups.lastResult === "failed" ? "bad" : "warn";
    add(tone, "Backups", backups.notes.map(capitalize).join(". "), "Cluster", "#/backups");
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
