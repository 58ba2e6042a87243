// The page of one workload: its pods, logs and revisions, and the actions that scale, restart and roll it back.

import { useState } from "preact/hooks";
import { useAllowed } from "../api/access";
import { useCollection } from "../api/collection";
import { useProblems } from "../api/diagnosis";
import {
  AUTOSCALERS,
  CONTROLLER_REVISIONS,
  DAEMON_SETS,
  DEPLOYMENTS,
  JOBS,
  labelSelector,
  objectPath,
  PODS,
  refersTo,
  REPLICA_SETS,
  type Resource,
  STACK,
  STATEFUL_SETS,
  WORKLOADS,
} from "../api/resources";
import type { ControllerRevision, Selector, Workload } from "../api/types";
import { diffLines } from "../model/diff";
import { count } from "../model/format";
import { controllerOf, workloadState } from "../model/health";
import { type Revision, revisionsOf, rollbackPatch } from "../model/revisions";
import { type Route, stackHref } from "../router";
import { Action, change, FORBIDDEN, MERGE } from "../ui/Action";
import { Age, Badge, Card, Note } from "../ui/basics";
import { Diff } from "../ui/Diff";
import { ageColumn, byUid, NAME, Table } from "../ui/Table";
import { toYaml } from "../ui/Yaml";
import { Detail } from "./Detail";
import { MergedLogs } from "./MergedLogs";
import { SelectedPods } from "./Pods";
import { imagesOf, Progress, templateOf, useWorkloadUsage, workloadColumns } from "./Workloads";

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
    const stack = workload.metadata.labels?.[STACK];
    return {
      state: workloadState(workload),
      actions: rollsOut && (
        <>
          {scales && <Scale {...props} />}
          <Restart {...props} />
        </>
      ),
      facts: {
        [spec.schedule ? "Schedule" : resource === JOBS ? "Completions" : "Ready"]: <Progress workload={workload} />,
        Images: imagesOf(templateOf(workload)),
        Stack: stack && <a href={stackHref(route.namespace, stack)}>{stack}</a>,
        Strategy: (spec.strategy ?? spec.updateStrategy)?.type,
        "Last run": status?.lastScheduleTime && <Age since={status.lastScheduleTime} suffix="ago" />,
      },
      overview: spec.selector ? (
        <SelectedPods namespace={route.namespace} labelSelector={labelSelector(spec.selector)} />
      ) : (
        <Jobs {...props} />
      ),
      tabs: {
        Logs: spec.selector ? <PodLogs workload={workload} selector={spec.selector} /> : <JobLogs {...props} />,
        ...(rollsOut && { Revisions: <Revisions {...props} /> }),
      },
    };
  };
  return <Detail resource={resource} route={route} section="workloads" view={view} />;
}

function PodLogs({ workload: { metadata }, selector }: { workload: Workload; selector: Selector }) {
  const pods = useCollection(PODS, { namespace: metadata.namespace, labelSelector: labelSelector(selector) });
  return <MergedLogs owner={metadata.name} pods={pods} />;
}

function useJobs({ metadata }: Workload) {
  const jobs = useCollection(JOBS, { namespace: metadata.namespace });
  return { ...jobs, items: jobs.items.filter((job) => controllerOf(job)?.uid === metadata.uid) };
}

/** The logs of a CronJob's Jobs. */
function JobLogs({ workload }: Props) {
  const { namespace, name } = workload.metadata;
  const jobs = new Set(useJobs(workload).items.map(byUid));
  const pods = useCollection(PODS, { namespace });
  const items = pods.items.filter((pod) => jobs.has(controllerOf(pod)?.uid ?? ""));
  return <MergedLogs owner={name} pods={{ ...pods, items }} />;
}

function Jobs({ workload }: Props) {
  const { namespace = "" } = workload.metadata;
  const columns = workloadColumns(useProblems(namespace), useWorkloadUsage(namespace));
  return (
    <Table<Workload>
      noun="jobs"
      title="Jobs"
      source={useJobs(workload)}
      rowKey={byUid}
      sortBy="Age"
      columns={[NAME, ...columns]}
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
    <>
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
      <Comparison revisions={items} />
    </>
  );
}

/** At first, it shows what the current revision has changed. `revisions` are newest first. */
function Comparison({ revisions }: { revisions: Revision[] }) {
  const [chosen, setChosen] = useState<{ From?: number; To?: number }>({});
  const from = revisions.find(({ number }) => number === chosen.From) ?? revisions[1];
  const to = revisions.find(({ number }) => number === chosen.To) ?? revisions[0];
  if (!from || !to) return null;

  const picker = (side: "From" | "To", shown: Revision) => (
    <label>
      {side}{" "}
      <select
        aria-label={`${side} revision`}
        value={shown.number}
        onChange={(event) => setChosen({ ...chosen, [side]: Number(event.currentTarget.value) })}
      >
        {revisions.map(({ number }) => (
          <option key={number}>{number}</option>
        ))}
      </select>
    </label>
  );
  const lines = diffLines(toYaml(from.template), toYaml(to.template));

  return (
    <Card
      title="Changes"
      aside={
        <div class="actions">
          {picker("From", from)}
          {picker("To", to)}
        </div>
      }
    >
      {lines.length > 0 ? <Diff lines={lines} /> : <p class="empty">The pod templates are the same.</p>}
    </Card>
  );
}
