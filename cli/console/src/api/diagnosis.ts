// What is wrong and why, as the agent finds it (crates/api/src/skein_v1/diagnosis.rs). The console derives no causes.

import { useMemo } from "preact/hooks";
import { useStore } from "../store";
import { useAllowed } from "./access";
import { isCutOff } from "./connection";
import { qualifiedName } from "./discovery";
import { type Report, useReport } from "./report";
import {
  CLAIMS,
  INGRESSES,
  isRoute,
  type KindReference,
  NODES,
  PODS,
  type Resource,
  SERVICES,
  WORKLOADS,
} from "./resources";

const INTERVAL_MS = 3000;
/** With the routes, these are the kinds that an older agent diagnoses too. Their paths have no group. */
const BASIC_KINDS: Resource[] = [NODES, PODS, SERVICES, INGRESSES, CLAIMS, ...WORKLOADS];
const OLDER_AGENT =
  "The agent is older than this console, and does not report problems or causes. Run 'skein upgrade'.";

const STALE = "This is the last known state, so problems may be missing.";

/** The kind of the problems of the cluster as a whole. */
export const CLUSTER = "Cluster";

export interface Subject {
  kind: string;
  /** Only for a custom kind outside the Gateway API. */
  group?: string;
  namespace?: string;
  name: string;
}

export interface Cause {
  reason: string;
  health: string;
  message: string;
  remedy: string;
  /** From the diagnosed object to the one at fault. */
  chain: (Subject & { state: string; readable: boolean })[];
  /** How many pods or paths share it. */
  count: number;
  /** Only on an object's page, and for a user who may read it. */
  log?: { namespace: string; pod: string; container: string; previous: boolean; lines: string[] };
}

/** A path of an Ingress, or a port of a Service. */
export interface Route {
  route: string;
  target: string;
  endpoints: string[];
  ready: number;
  problem: string;
}

export interface Diagnosis {
  object: Subject;
  health: string;
  summary: string;
  causes: Cause[];
  backends: Route[];
  notes?: string[];
}

interface ProblemList {
  problems: Diagnosis[];
  omitted: number;
  isStale?: boolean;
}

export interface Problems {
  state: Report<unknown>["state"];
  /** Worst first. */
  all: Diagnosis[];
  /** How many more faults there may be. */
  omitted: number;
  /** The node has no quorum, and answers from its last known state. */
  hasNoQuorum: boolean;
  /** For that or another reason, nothing on the page is evidence of health. */
  isStale: boolean;
  /** Whether an object without an entry has no fault. */
  isComplete: boolean;
  /** Why problems may be missing or out of date. */
  note?: string;
  find: (kind: string, metadata: { namespace?: string; name: string }, group?: string) => Diagnosis | undefined;
}

export const keyOf = ({ kind, group = "", namespace = "", name }: Subject) => `${kind}.${group}/${namespace}/${name}`;

export const isBuiltIn = (subject: KindReference, kind: string) =>
  subject.kind === kind && !subject.group && !subject.apiVersion;

const isRefused = ({ code }: Report<unknown>) => code === 403 || code === 404;

/** An older agent answers 404 to administrators, and 403 to everybody else. */
function noteOf(report: Report<unknown>) {
  if (isRefused(report)) return OLDER_AGENT;
  return report.message && `Problems and causes may be out of date: ${report.message}`;
}

/** Those of one namespace. Only those of all namespaces include nodes and the cluster. */
export function useProblems(namespace: string): Problems {
  const isAllowed = useAllowed("list", PODS, { metadata: { namespace } });
  const path = `/skein/v1/problems${namespace && `/${encodeURIComponent(namespace)}`}`;
  const report = useReport<ProblemList>(isAllowed ? path : undefined, INTERVAL_MS);
  const isDisconnected = useStore(isCutOff);

  return useMemo(() => {
    const problems = report.value?.problems ?? [];
    // The worst come first, so the entries after one that is only progressing are no faults either.
    const omitted = problems.at(-1)?.health === "progressing" ? 0 : (report.value?.omitted ?? 0);
    const entries = new Map(problems.map((problem) => [keyOf(problem.object), problem]));
    const where = namespace ? `the namespace ${namespace}` : "all namespaces";
    const hasNoQuorum = report.value?.isStale ?? false;
    const isStale = hasNoQuorum || isDisconnected || (report.state === "failed" && !isRefused(report));
    const note = noteOf(report) ?? (isStale ? STALE : undefined);
    return {
      state: isAllowed ? report.state : "forbidden",
      all: problems,
      omitted,
      hasNoQuorum,
      isStale,
      isComplete: report.value !== undefined && omitted === 0 && !isStale,
      note: isAllowed ? note : `To see problems and causes, you need permission to list pods in ${where}.`,
      find: (kind, metadata, group) => entries.get(keyOf({ ...metadata, kind, group })),
    };
  }, [report, isAllowed, isDisconnected, namespace]);
}

/** The diagnosis of an object that exists. */
export function useDiagnosis(resource: Resource, metadata?: { namespace?: string; name: string }, withLogs = false) {
  const isBasic = BASIC_KINDS.includes(resource) || isRoute(resource);
  const scope = resource.namespaced ? `${metadata?.namespace}/` : "";
  const collection = `/skein/v1/diagnosis/${scope}${isBasic ? resource.plural : qualifiedName(resource)}`;
  const path = metadata && `${collection}/${encodeURIComponent(metadata.name)}${withLogs ? "?logs=true" : ""}`;
  const report = useReport<Diagnosis>(path, INTERVAL_MS);

  // The object may have been deleted a moment ago. That error names it, unlike the one for an unknown route.
  const isDeleted = report.code === 404 && report.message?.includes(`"${metadata?.name}"`);
  const isUnsupported = !isBasic && isRefused(report);
  return { diagnosis: report.value, note: isDeleted || isUnsupported ? undefined : noteOf(report) };
}
