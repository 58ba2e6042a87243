// The list of workloads of all kinds.

import { combine, useCollection } from "../api/collection";
import {
  CRON_JOBS,
  DAEMON_SETS,
  DEPLOYMENTS,
  JOBS,
  refersTo,
  REPLICA_SETS,
  STATEFUL_SETS,
  WORKLOADS,
} from "../api/resources";
import type { Template, Workload } from "../api/types";
import { shortImage } from "../model/format";
import { controllerOf, progress, workloadHealth } from "../model/health";
import { scope } from "../router";
import { useStore } from "../store";
import { Meter, Page } from "../ui/basics";
import { AGE, byUid, type Column, NAME, NAMESPACE, statusColumn, Table } from "../ui/Table";

/** A workload that a custom object controls has no other row to stand for it. */
function isTopLevel(workload: Workload) {
  const owner = controllerOf(workload);
  return !owner || !WORKLOADS.some((resource) => refersTo(owner, resource));
}

/** Omits those that belong to another workload. */
export function useWorkloads(namespace: string) {
  const all = combine([
    useCollection(DEPLOYMENTS, { namespace }),
    useCollection(STATEFUL_SETS, { namespace }),
    useCollection(DAEMON_SETS, { namespace }),
    useCollection(REPLICA_SETS, { namespace }),
    useCollection(JOBS, { namespace }),
    useCollection(CRON_JOBS, { namespace }),
  ]);
  return { ...all, items: all.items.filter(isTopLevel) };
}

export const templateOf = ({ spec }: Workload) => spec.template ?? spec.jobTemplate?.spec.template;

export const imagesOf = (template?: Template) =>
  [...new Set(template?.spec.containers.map(({ image }) => shortImage(image)))].join(", ");

export function Progress({ workload }: { workload: Workload }) {
  if (workload.spec.schedule) return <code>{workload.spec.schedule}</code>;
  return <Meter {...progress(workload)} tone={workloadHealth(workload).tone} />;
}

export const WORKLOAD_COLUMNS: Column<Workload>[] = [
  statusColumn(workloadHealth),
  {
    title: "Ready",
    width: 10,
    value: () => "",
    order: (workload) => progress(workload).ready,
    render: (workload) => <Progress workload={workload} />,
  },
  { title: "Images", value: (workload) => imagesOf(templateOf(workload)) },
  AGE,
];

export function WorkloadsPage() {
  const namespace = useStore(scope);
  return (
    <Page title="Workloads">
      <Table<Workload>
        noun="workloads"
        source={useWorkloads(namespace)}
        rowKey={byUid}
        columns={[
          NAME,
          !namespace && NAMESPACE,
          { title: "Kind", width: 7.5, value: ({ kind }) => kind },
          ...WORKLOAD_COLUMNS,
        ]}
        hint={
          <>
            Create one with <code>skein apply -f FILE</code>.
          </>
        }
      />
    </Page>
  );
}
