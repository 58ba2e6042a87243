// Lists of pods.

import { type Filter, useCollection } from "../api/collection";
import { PODS } from "../api/resources";
import type { Pod } from "../api/types";
import { podHealth, restarts } from "../model/health";
import { scope } from "../router";
import { useStore } from "../store";
import { Link, Page } from "../ui/basics";
import { AGE, byUid, type Column, NAME, NAMESPACE, statusColumn, Table } from "../ui/Table";

function readyContainers({ spec, status }: Pod) {
  return `${status?.containerStatuses?.filter(({ ready }) => ready).length ?? 0}/${spec.containers.length}`;
}

const COLUMNS: Column<Pod>[] = [
  statusColumn(podHealth),
  { title: "Ready", width: 5, value: readyContainers },
  { title: "Restarts", width: 6, value: restarts },
  {
    title: "Node",
    width: 9,
    value: ({ spec }) => spec.nodeName ?? "",
    render: ({ spec }) => <Link kind="Node" name={spec.nodeName} />,
  },
  { title: "Address", width: 8, value: ({ status }) => status?.podIP ?? "" },
  AGE,
];

export function PodsPage() {
  const namespace = useStore(scope);
  return (
    <Page title="Pods">
      <Table<Pod>
        noun="pods"
        source={useCollection(PODS, { namespace })}
        rowKey={byUid}
        columns={[NAME, !namespace && NAMESPACE, ...COLUMNS]}
        hint={
          <>
            Start one with <code>skein run</code> or <code>skein apply</code>.
          </>
        }
      />
    </Page>
  );
}

/** The pods of another object. Without a namespace, they are those of the selected one. */
export function SelectedPods({ where, ...filter }: Filter & { where?: (pod: Pod) => boolean }) {
  const selected = useStore(scope);
  const namespace = filter.namespace ?? selected;
  const pods = useCollection(PODS, { ...filter, namespace });
  return (
    <Table<Pod>
      noun="pods"
      title={namespace && !filter.namespace ? `Pods in ${namespace}` : "Pods"}
      source={where ? { ...pods, items: pods.items.filter(where) } : pods}
      rowKey={byUid}
      columns={[NAME, !namespace && NAMESPACE, ...COLUMNS]}
    />
  );
}
