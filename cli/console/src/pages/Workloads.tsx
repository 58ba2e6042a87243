// The list of workloads of all kinds.

import { useMemo } from "preact/hooks";
import { useCollections } from "../api/collection";
import { type Problems, useProblems } from "../api/diagnosis";
import { type Consumption, type Measured, total, usePodMetrics } from "../api/metrics";
import { refersTo, selects, WORKLOADS } from "../api/resources";
import type { Template, Workload } from "../api/types";
import { groupBy, shortImage } from "../model/format";
import { controllerOf, diagnosed, progress, workloadState } from "../model/health";
import { scope } from "../router";
import { useStore } from "../store";
import { Meter, Page } from "../ui/basics";
import { ProblemsNote } from "../ui/Causes";
import { usageColumns } from "../ui/Gauge";
import { AGE, byUid, type Column, NAME_AND_KIND, NAMESPACE, statusColumn, Table } from "../ui/Table";

type UsageOf = (workload: Workload) => Consumption | undefined;

/** A workload that a custom object controls has no other row to stand for it. */
function isTopLevel(workload: Workload) {
  const owner = controllerOf(workload);
  return !owner || !WORKLOADS.some((resource) => refersTo(owner, resource));
}

/** Omits those that belong to another workload. */
export function useWorkloads(namespace: string) {
  const all = useCollections(WORKLOADS, { namespace });
  return { ...all, items: all.items.filter(isTopLevel) };
}

export const workloadHealth = (workload: Workload, problems: Problems) =>
  diagnosed(workloadState(workload), problems.find(workload.kind, workload.metadata));

/** Sums the usage of the pods that a workload selects. */
export function useWorkloadUsage(namespace: string): UsageOf {
  const { all } = usePodMetrics(namespace);
  return useMemo(() => {
    // One label of a selector narrows the search, which matters with thousands of pods.
    const keyOf = ({ namespace }: Measured["metadata"], label: string[] = []) => [namespace, ...label].join(" ");
    const entries = all.flatMap((pod) =>
      [[], ...Object.entries(pod.metadata.labels ?? {})].map((label) => ({ key: keyOf(pod.metadata, label), pod })),
    );
    const index = groupBy(entries, ({ key }) => key);

    return ({ metadata, spec: { selector } }) => {
      if (!selector) return undefined;
      const candidates = index.get(keyOf(metadata, Object.entries(selector.matchLabels ?? {})[0])) ?? [];
      return total(candidates.map(({ pod }) => pod).filter((pod) => selects(selector, pod.metadata.labels)));
    };
  }, [all]);
}

export const templateOf = ({ spec }: Workload) => spec.template ?? spec.jobTemplate?.spec.template;

export const imagesOf = (template?: Template) =>
  [...new Set(template?.spec.containers.map(({ image }) => shortImage(image)))].join(", ");

export function Progress({ workload }: { workload: Workload }) {
  if (workload.spec.schedule) return <code>{workload.spec.schedule}</code>;
  return <Meter {...progress(workload)} tone={workloadState(workload).tone} />;
}

export function workloadColumns(problems: Problems, usageOf: UsageOf): Column<Workload>[] {
  return [
    { ...statusColumn<Workload>((workload) => workloadHealth(workload, problems)), width: 8.5 },
    {
      title: "Ready",
      width: 6.5,
      value: () => "",
      order: (workload) => progress(workload).ready,
      render: (workload) => <Progress workload={workload} />,
    },
    ...usageColumns(usageOf),
    { title: "Images", share: 2, value: (workload) => imagesOf(templateOf(workload)) },
    AGE,
  ];
}

export function WorkloadsPage() {
  const namespace = useStore(scope);
  const problems = useProblems(namespace);
  const usageOf = useWorkloadUsage(namespace);
  return (
    <Page title="Workloads">
      <ProblemsNote problems={problems} />
      <Table<Workload>
        noun="workloads"
        source={useWorkloads(namespace)}
        rowKey={byUid}
        columns={[NAME_AND_KIND, !namespace && NAMESPACE, ...workloadColumns(problems, usageOf)]}
        hint={
          <>
            Create one with <code>skein apply -f FILE</code>.
          </>
        }
      />
    </Page>
  );
}
