// Stacks, which are the objects with one value of a label, and the page of one.

import { useState } from "preact/hooks";
import { useAllowed } from "../api/access";
import { type Snapshot, useCollection, useCollections } from "../api/collection";
import { type Problems, useProblems } from "../api/diagnosis";
import { request } from "../api/http";
import { total } from "../api/metrics";
import { CLAIMS, DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, SERVICES, STACK } from "../api/resources";
import type { Service, Workload } from "../api/types";
import { compare, groupBy } from "../model/format";
import { type Health, progress, severity } from "../model/health";
import { type Route, scope, stackHref } from "../router";
import { useStore } from "../store";
import { Action, FORBIDDEN, toast } from "../ui/Action";
import { Card, Link, Meter, Note, Page, Tabs } from "../ui/basics";
import { ProblemsNote } from "../ui/Causes";
import { usageColumns } from "../ui/Gauge";
import { ageColumn, byUid, NAME, statusColumn, Table } from "../ui/Table";
import { CommandOutput, DeployPage } from "./Deploy";
import { MergedLogs } from "./MergedLogs";
import { SelectedPods } from "./Pods";
import { StackImages } from "./StackImages";
import { Claims } from "./Volumes";
import { useWorkloadUsage, workloadColumns, workloadHealth } from "./Workloads";

const SERVICE = "skein.dev/service";
const KINDS = [DEPLOYMENTS, DAEMON_SETS, JOBS];
/** A removal waits until the stack's pods have left its networks. */
const REMOVAL_TIMEOUT_MS = 600_000;

interface Stack {
  namespace: string;
  name: string;
  workloads: Workload[];
}

const serviceOf = ({ metadata }: Workload) => metadata.labels?.[SERVICE] ?? metadata.name;

function stacksOf(workloads: Workload[]): Stack[] {
  const groups = groupBy(workloads, ({ metadata }) => `${metadata.namespace}/${metadata.labels?.[STACK]}`);
  return [...groups].map(([key, workloads]) => {
    const [namespace = "", name = ""] = key.split("/");
    return { namespace, name, workloads };
  });
}

/** That of its worst service. */
function stackHealth(workloads: Workload[], problems: Problems): Health | undefined {
  const services = workloads.map((workload) => ({ ...workloadHealth(workload, problems), name: serviceOf(workload) }));
  const [worst] = services.sort((a, b) => severity(a) - severity(b) || compare(a.name, b.name));
  return (
    worst && { tone: worst.tone, label: worst.label, reason: worst.reason && `Service ${worst.name}: ${worst.reason}` }
  );
}

const isReady = (workload: Workload) => progress(workload).ready >= progress(workload).desired;

function OpenEditor({ label, namespace, address }: { label: string; namespace: string; address: string }) {
  const mayDeploy = useAllowed("patch", DEPLOYMENTS, { metadata: { namespace } });
  return (
    <button disabled={!mayDeploy} title={mayDeploy ? undefined : FORBIDDEN} onClick={() => location.assign(address)}>
      {label}
    </button>
  );
}

export function StacksPage() {
  const namespace = useStore(scope);
  const workloads = useCollections(KINDS, { namespace, labelSelector: STACK });
  const problems = useProblems(namespace);
  const usageOf = useWorkloadUsage(namespace);
  const health = (stack: Stack): Health => stackHealth(stack.workloads, problems) ?? { tone: "idle", label: "" };
  const created = (stack: Stack) => stack.workloads.map(({ metadata }) => metadata.creationTimestamp).sort()[0] ?? "";

  return (
    <Page
      title="Stacks"
      actions={<OpenEditor label="Deploy a stack" namespace={namespace || "default"} address="#/deploy" />}
    >
      <ProblemsNote problems={problems} />
      <Table<Stack>
        noun="stacks"
        source={{ ...workloads, items: stacksOf(workloads.items) }}
        rowKey={({ namespace, name }) => `${namespace}/${name}`}
        hint={
          <>
            Deploy a Compose file here, or with <code>skein stack deploy</code>.
          </>
        }
        columns={[
          {
            title: "Name",
            essential: true,
            share: 2,
            value: ({ name }) => name,
            render: ({ namespace, name }) => <a href={stackHref(namespace, name)}>{name}</a>,
          },
          !namespace && { title: "Namespace", value: ({ namespace }) => namespace },
          statusColumn(health),
          {
            title: "Services ready",
            width: 8,
            value: ({ workloads }) => workloads.length,
            render: (stack) => (
              <Meter
                ready={stack.workloads.filter(isReady).length}
                desired={stack.workloads.length}
                tone={health(stack).tone}
              />
            ),
          },
          ...usageColumns<Stack>(({ workloads }) => total(workloads.flatMap((one) => usageOf(one) ?? []))),
          ageColumn("Age", created),
        ]}
      />
    </Page>
  );
}

interface Members {
  namespace: string;
  labelSelector: string;
}

/** As `skein stack services` prints them. `*:` marks a port that every node publishes. */
function publishedPorts(workload: Workload, service?: Service) {
  const onAllNodes = (service?.spec.ports ?? []).flatMap(({ nodePort, port, targetPort = port, protocol = "TCP" }) =>
    nodePort ? `*:${nodePort}->${targetPort}/${protocol.toLowerCase()}` : [],
  );
  const onItsNodes = (workload.spec.template?.spec.containers[0]?.ports ?? []).flatMap(
    ({ hostPort, containerPort, protocol = "TCP" }) =>
      hostPort ? `${hostPort}->${containerPort}/${protocol.toLowerCase()}` : [],
  );
  return [...onAllNodes, ...onItsNodes].join(", ");
}

function Services({ members, workloads }: { members: Members; workloads: Snapshot<Workload> }) {
  const problems = useProblems(members.namespace);
  const usageOf = useWorkloadUsage(members.namespace);
  const services = useCollection(SERVICES, members).items;
  const claims = useCollection(CLAIMS, members);
  const serviceFor = (workload: Workload) => services.find(({ metadata }) => metadata.name === workload.metadata.name);
  const portsOf = (workload: Workload) => publishedPorts(workload, serviceFor(workload));
  const portsLink = (workload: Workload) => (
    <Link kind={SERVICES.kind} {...(portsOf(workload) ? serviceFor(workload)?.metadata : {})}>
      {portsOf(workload) || "–"}
    </Link>
  );

  return (
    <>
      <ProblemsNote problems={problems} />
      <Table<Workload>
        noun="services"
        title="Services"
        source={workloads}
        rowKey={byUid}
        columns={[
          {
            ...NAME,
            share: 1.5,
            value: serviceOf,
            render: (workload) => (
              <Link kind={workload.kind} {...workload.metadata}>
                {serviceOf(workload)}
              </Link>
            ),
          },
          { title: "Ports", width: 11, value: portsOf, render: portsLink },
          ...workloadColumns(problems, usageOf),
        ]}
      />
      <SelectedPods {...members} />
      {claims.items.length > 0 && <Claims source={claims} namespace={members.namespace} />}
    </>
  );
}

function StackLogs({ name, members }: { name: string; members: Members }) {
  return <MergedLogs owner={name} pods={useCollection(PODS, members)} />;
}

interface RemoveProps {
  namespace: string;
  name: string;
  /** Receives what the command has printed. */
  onRemoved: (lines: string[]) => void;
}

function Remove({ namespace, name, onRemoved }: RemoveProps) {
  const obstacle = !useAllowed("delete", DEPLOYMENTS, { metadata: { namespace } }) && FORBIDDEN;
  const run = async () => {
    const options = { method: "DELETE", timeoutMs: REMOVAL_TIMEOUT_MS };
    onRemoved(await request<string[]>(`/console/stacks/${namespace}/${name}`, options));
    toast("good", `Removed ${name}.`);
  };
  return (
    <Action label="Remove" title={`Remove stack ${namespace}/${name}?`} danger obstacle={obstacle} run={run}>
      <p>Its services, Secrets, ConfigMaps and networks are deleted. Its volumes are kept.</p>
    </Action>
  );
}

export function StackPage(route: Route) {
  return route.tab === "update" ? <DeployPage stack={route} /> : <StackDetail {...route} />;
}

function StackDetail({ namespace, name, tab }: Route) {
  const members = { namespace, labelSelector: `${STACK}=${name}` };
  const workloads = useCollections(KINDS, members);
  const health = stackHealth(workloads.items, useProblems(namespace));
  const [removal, setRemoval] = useState<string[]>();
  const trail = (
    <>
      <a href="#/stacks">Stacks</a> / {namespace}
    </>
  );
  const actions = (
    <>
      <OpenEditor label="Update" namespace={namespace} address={`${stackHref(namespace, name)}/update`} />
      <Remove {...{ namespace, name }} onRemoved={setRemoval} />
    </>
  );

  return (
    <Page title={name} trail={trail} health={health} actions={workloads.items.length > 0 && actions}>
      {workloads.state === "live" && workloads.items.length === 0 ? (
        removal ? (
          <Card title="Removed">
            <CommandOutput lines={removal} />
          </Card>
        ) : (
          <Note>This stack does not exist.</Note>
        )
      ) : (
        <Tabs
          address={stackHref(namespace, name)}
          current={tab}
          tabs={{
            Overview: <Services {...{ members, workloads }} />,
            Logs: <StackLogs {...{ name, members }} />,
            Images: <StackImages {...{ namespace, name }} />,
          }}
        />
      )}
    </Page>
  );
}
