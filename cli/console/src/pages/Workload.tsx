// The page of one workload: its pods and revisions, and the actions that scale, restart and roll it back.

import { useState } from "preact/hooks";
import { useAllowed } from "../api/access";
import { useCollection } from "../api/collection";
import {
  AUTOSCALERS,
  CONTROLLER_REVISIONS,
  DAEMON_SETS,
  DEPLOYMENTS,
  JOBS,
  labelSelector,
  objectPath,
  REPLICA_SETS,
  refersTo,
  type Resource,
  STATEFUL_SETS,
  WORKLOADS,
} from "../api/resources";
import type { ControllerRevision, Workload } from "../api/types";
import { count } from "../model/format";
import { controllerOf, workloadHealth } from "../model/health";
import { type Revision, revisionsOf, rollbackPatch } from "../model/revisions";
import type { Route } from "../router";
import { Action, change, FORBIDDEN } from "../ui/Action";
import { Age, Badge, Note } from "../ui/basics";
import { ageColumn, byUid, NAME, Table } from "../ui/Table";
import { Detail } from "./Detail";
import { SelectedPods } from "./Pods";
import { imagesOf, Progress, templateOf, WORKLOAD_COLUMNS } from "./Workloads";

const MERGE = { method: "PATCH", type: "application/merge-patch+json" };
const PAUSED = "The rollout is paused. Resume it with 'skein rollout resume'.";

interface Props {
  resource: Resource<Workload>;
  workload: Workload;
}

export function WorkloadPage(route: Route) {
  const resource = WORKLOADS.find(({ plural }) => plural === route.page) ?? DEPLOYMENTS;
  const scales = [DEPLOYMENTS, STATEFUL_SETS].includes(resource);
  const rollsOut = scales || resource === DAEMON_SETS;
  const view = (workload: Workload) => {
    const { spec, status } = workload;
    const props = { resource, workload };
    return {
      health: workloadHealth(workload),
      editable: resource !== REPLICA_SETS,
      actions: rollsOut && (
        <>
          {scales && <Scale {...props} />}
          <Restart {...props} />
        </>
      ),
      facts: {
        [spec.schedule ? "Schedule" : resource === JOBS ? "Completions" : "Ready"]: <Progress workload={workload} />,
        Images: imagesOf(templateOf(workload)),
        Strategy: (spec.strategy ?? spec.updateStrategy)?.type,
        "Last run": status?.lastScheduleTime && <Age since={status.lastScheduleTime} suffix="ago" />,
      },
      overview: spec.selector ? (
        <SelectedPods namespace={route.namespace} labelSelector={labelSelector(spec.selector)} />
      ) : (
        <Jobs {...props} />
      ),
      tabs: rollsOut ? { Revisions: <Revisions {...props} /> } : undefined,
    };
  };
  return <Detail resource={resource} route={route} section="workloads" view={view} />;
}

function Jobs({ workload: { metadata } }: Props) {
  const jobs = useCollection(JOBS, { namespace: metadata.namespace });
  const items = jobs.items.filter((job) => controllerOf(job)?.uid === metadata.uid);
  return (
    <Table<Workload>
      noun="jobs"
      title="Jobs"
      source={{ ...jobs, items }}
      rowKey={byUid}
      sortBy="Age"
      columns={[NAME, ...WORKLOAD_COLUMNS]}
    />
  );
}

function Scale({ resource, workload }: Props) {
  const { name } = workload.metadata;
  const run = (form: FormData) => {
    const replicas = Number(form.get("replicas"));
    const options = { ...MERGE, body: { spec: { replicas } } };
    return change(
      `${objectPath(resource, workload)}/scale`,
      options,
      `Scaled ${name} to ${count(replicas, "replica")}.`,
    );
  };
  return (
    <Action
      label="Scale"
      title={`Scale ${name}`}
      obstacle={!useAllowed("patch", resource, workload, "scale") && FORBIDDEN}
      run={run}
    >
      <Replicas initial={workload.spec.replicas ?? 1} />
      <AutoscalerWarning resource={resource} workload={workload} />
    </Action>
  );
}

function AutoscalerWarning({ resource, workload: { metadata } }: Props) {
  const autoscaler = useCollection(AUTOSCALERS, { namespace: metadata.namespace }).items.find(
    ({ spec: { scaleTargetRef } }) => refersTo(scaleTargetRef, resource) && scaleTargetRef.name === metadata.name,
  );
  if (!autoscaler) return null;
  const { minReplicas = 1, maxReplicas } = autoscaler.spec;
  return (
    <Note tone="warn">
      The autoscaler {autoscaler.metadata.name} will change this again, to between {minReplicas} and {maxReplicas}.
    </Note>
  );
}

function Replicas({ initial }: { initial: number }) {
  const [value, setValue] = useState(String(initial));
  return (
    <label>
      Replicas{" "}
      <input
        name="replicas"
        type="number"
        min={0}
        required
        value={value}
        onInput={(event) => setValue(event.currentTarget.value)}
      />
    </label>
  );
}

function useRolloutObstacle({ resource, workload }: Props) {
  return !useAllowed("patch", resource, workload) ? FORBIDDEN : workload.spec.paused && PAUSED;
}

function Restart(props: Props) {
  const { name } = props.workload.metadata;
  const run = () => {
    const annotations = { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() };
    const options = { ...MERGE, body: { spec: { template: { metadata: { annotations } } } } };
    return change(objectPath(props.resource, props.workload), options, `Restarting ${name}.`);
  };
  return (
    <Action label="Restart" title={`Restart ${name}?`} obstacle={useRolloutObstacle(props)} run={run}>
      <p>All of its pods will be replaced, following its update strategy.</p>
    </Action>
  );
}

function Revisions({ resource, workload }: Props) {
  const { namespace, name } = workload.metadata;
  const records = useCollection<Workload | ControllerRevision>(
    resource === DEPLOYMENTS ? REPLICA_SETS : CONTROLLER_REVISIONS,
    { namespace },
  );
  const items = revisionsOf(workload, records.items);
  const obstacle = useRolloutObstacle({ resource, workload });
  const action = (revision: Revision) => {
    if (revision === items[0]) return <Badge tone="good" label="Current" />;
    const options = { method: "PATCH", type: "application/json-patch+json", body: rollbackPatch(workload, revision) };
    const run = () =>
      change(objectPath(resource, workload), options, `Rolling ${name} back to revision ${revision.number}.`);
    return (
      <Action
        label="Roll back"
        title={`Roll ${name} back to revision ${revision.number}?`}
        obstacle={obstacle}
        run={run}
      >
        <p>Its pods will be replaced with pods of that revision, which run {imagesOf(revision.template)}.</p>
      </Action>
    );
  };
  return (
    <Table<Revision>
      noun="revisions"
      title="Revisions"
      source={{ ...records, items }}
      rowKey={({ number }) => String(number)}
      columns={[
        {
          title: "Revision",
          width: 6.5,
          essential: true,
          value: ({ number }) => number,
          order: ({ number }) => -number,
        },
        { title: "Images", essential: true, value: ({ template }) => imagesOf(template) },
        { title: "Change cause", value: ({ cause }) => cause ?? "–" },
        ageColumn("Age", ({ created }) => created),
        { title: "Action", width: 8, essential: true, value: () => "", render: action },
      ]}
    />
  );
}
