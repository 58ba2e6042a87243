// Lists of pods.

import { useEffect, useState } from "preact/hooks";
import { type Filter, type Snapshot, useCollection } from "../api/collection";
import { useDiagnosis, useProblems } from "../api/diagnosis";
import { usePodMetrics } from "../api/metrics";
import { PODS } from "../api/resources";
import type { Pod } from "../api/types";
import { diagnosed, isUnhealthy, podState, restarts } from "../model/health";
import { scope } from "../router";
import { useStore } from "../store";
import { breakable, Link, Page } from "../ui/basics";
import { ProblemsNote } from "../ui/Causes";
import { usageColumns } from "../ui/Gauge";
import { AGE, byUid, type Column, NAME, NAME_PARTS, NAMESPACE, statusColumn, Table } from "../ui/Table";

/** A row that only scrolls by requests no diagnosis. */
const SETTLE_MS = 300;
/** Longer node names get a wider column. */
const SHORT_NODE_NAME = 20;

function readyContainers({ spec, status }: Pod) {
  return `${status?.containerStatuses?.filter(({ ready }) => ready).length ?? 0}/${spec.containers.length}`;
}

const NODE: Column<Pod> = {
  title: "Node",
  share: 1.25,
  value: ({ spec, status }) => `${spec.nodeName ?? ""} ${status?.podIP ?? ""}`,
  render: ({ spec, status }) => (
    <>
      <Link kind="Node" name={spec.nodeName}>
        {breakable(spec.nodeName ?? "", NAME_PARTS)}
      </Link>{" "}
      <small>{status?.podIP}</small>
    </>
  ),
};

/** The list of problems has no entries for pods with a controller, so each row in view requests its own. */
function PodCause({ pod }: { pod: Pod }) {
  const [isSettled, setSettled] = useState(false);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(true), SETTLE_MS);
    return () => clearTimeout(timer);
  }, []);

  const { diagnosis } = useDiagnosis(PODS, isSettled ? pod.metadata : undefined);
  return <>{diagnosis?.causes[0]?.message}</>;
}

function usePodColumns(namespace: string, pods: Pod[]) {
  const hasLongNodeNames = pods.some(({ spec }) => (spec.nodeName?.length ?? 0) > SHORT_NODE_NAME);
  const metrics = usePodMetrics(namespace);
  const problems = useProblems(namespace);
  const health = (pod: Pod) => diagnosed(podState(pod), problems.find(pod.kind, pod.metadata));
  const remark = (pod: Pod) => isUnhealthy(health(pod)) && (health(pod).reason ?? <PodCause pod={pod} />);
  const columns: (Column<Pod> | false)[] = [
    NAME,
    !namespace && NAMESPACE,
    { ...statusColumn(health), remark },
    { title: "Ready", width: 4, value: readyContainers },
    { title: "Restarts", width: 5, descending: true, value: restarts },
    ...(metrics.isForbidden ? [] : usageColumns<Pod>(({ metadata }) => metrics.find(metadata))),
    hasLongNodeNames ? { ...NODE, share: 2.6 } : NODE,
    AGE,
  ];
  return { columns, problems };
}

export function PodsPage() {
  const namespace = useStore(scope);
  const source = useCollection(PODS, { namespace });
  const { columns, problems } = usePodColumns(namespace, source.items);
  return (
    <Page title="Pods">
      {source.state !== "forbidden" && problems.note && <ProblemsNote problems={problems} />}
      <Table<Pod>
        noun="pods"
        source={source}
        rowKey={byUid}
        columns={columns}
        hint={
          <>
            Start one with <code>skein run</code> or <code>skein apply</code>.
          </>
        }
      />
    </Page>
  );
}

interface PodTableProps {
  title: string;
  namespace: string;
  source: Snapshot<Pod>;
  sortBy?: string;
}

/** A section of a page. */
export function PodTable({ namespace, ...table }: PodTableProps) {
  const { columns } = usePodColumns(namespace, table.source.items);
  return <Table<Pod> noun="pods" rowKey={byUid} columns={columns} {...table} />;
}

/** The pods of another object. Without a namespace, they are those of the selected one. */
export function SelectedPods({ where, ...filter }: Filter & { where?: (pod: Pod) => boolean }) {
  const selected = useStore(scope);
  const namespace = filter.namespace ?? selected;
  const pods = useCollection(PODS, { ...filter, namespace });
  return (
    <PodTable
      title={namespace && !filter.namespace ? `Pods in ${namespace}` : "Pods"}
      namespace={namespace}
      source={where ? { ...pods, items: pods.items.filter(where) } : pods}
    />
  );
}
