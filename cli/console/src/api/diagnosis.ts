// What is wrong and why, as the agent finds it (crates/api/src/skein_v1/diagnosis.rs). The console derives no causes.

import { useMemo } from "preact/hooks";
import { useAllowed } from "./access";
import { type Report, useReport } from "./report";
import { CLAIMS, INGRESSES, NODES, PODS, type Resource, SERVICES, WORKLOADS } from "./resources";

const INTERVAL_MS = 3000;
const DIAGNOSED: Resource[] = [NODES, PODS, SERVICES, INGRESSES, CLAIMS, ...WORKLOADS];
const OLDER_AGENT =
  "The agent is older than this console, and does not report problems or causes. Run 'skein upgrade'.";

export interface Subject {
  kind: string;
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
}

export interface Problems {
  state: Report<unknown>["state"];
  /** Worst first. */
  all: Diagnosis[];
  /** How many more faults there may be. */
  omitted: number;
  /** Whether an object without an entry has no fault. */
  isComplete: boolean;
  /** Why problems may be missing or out of date. */
  note?: string;
  find: (kind: string, metadata: { namespace?: string; name: string }) => Diagnosis | undefined;
}

export const keyOf = ({ kind, namespace = "", name }: Subject) => `${kind}/${namespace}/${name}`;

/** An older agent answers 404 to administrators, and 403 to everybody else. */
function noteOf({ code, message }: Report<unknown>) {
  if (code === 403 || code === 404) return OLDER_AGENT;
  return message && `Problems and causes may be out of date: ${message}`;
}

/** Those of one namespace. Only those of all namespaces include nodes. */
export function useProblems(namespace: string): Problems {
  const isAllowed = useAllowed("list", PODS, { metadata: { namespace } });
  const path = `/skein/v1/problems${namespace && `/${encodeURIComponent(namespace)}`}`;
  const report = useReport<{ problems: Diagnosis[]; omitted: number }>(isAllowed ? path : undefined, INTERVAL_MS);

  return useMemo(() => {
    const problems = report.value?.problems ?? [];
    // The worst come first, so the entries after one that is only progressing are no faults either.
    const omitted = problems.at(-1)?.health === "progressing" ? 0 : (report.value?.omitted ?? 0);
    const entries = new Map(problems.map((problem) => [keyOf(problem.object), problem]));
    const where = namespace ? `the namespace ${namespace}` : "all namespaces";
    return {
      state: isAllowed ? report.state : "forbidden",
      all: problems,
      omitted,
      isComplete: report.value !== undefined && omitted === 0,
      note: isAllowed ? noteOf(report) : `To see problems and causes, you need permission to list pods in ${where}.`,
      find: (kind, metadata) => entries.get(keyOf({ ...metadata, kind })),
    };
  }, [report, isAllowed, namespace]);
}

/** The diagnosis of an object that exists, if its kind has one. */
export function useDiagnosis(resource: Resource, metadata?: { namespace?: string; name: string }) {
  const scope = resource.namespaced ? `${metadata?.namespace}/` : "";
  const isWanted = metadata && DIAGNOSED.includes(resource);
  const path = isWanted ? `/skein/v1/diagnosis/${scope}${resource.plural}/${metadata.name}` : undefined;
  const report = useReport<Diagnosis>(path, INTERVAL_MS);

  // The object may have been deleted a moment ago. That error names it, unlike the one for an unknown route.
  const isDeleted = report.code === 404 && report.message?.includes(`"${metadata?.name}"`);
  return { diagnosis: report.value, note: isDeleted ? undefined : noteOf(report) };
}
