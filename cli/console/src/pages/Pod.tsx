// The page of one pod.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { useAllowed } from "../api/access";
import { PODS } from "../api/resources";
import type { Container, ContainerStatus, Pod } from "../api/types";
import { quantity, shortImage } from "../model/format";
import { containerState, podState, restarts } from "../model/health";
import type { Route } from "../router";
import { Action, change, FORBIDDEN } from "../ui/Action";
import { Link } from "../ui/basics";
import { known, statusColumn, Table } from "../ui/Table";
import { Usage } from "../ui/Usage";
import { Detail } from "./Detail";
import { Logs } from "./Logs";
import { Terminal } from "./Terminal";

interface Row extends Container {
  isInit: boolean;
  status?: ContainerStatus;
}

/** What the logs and the terminal receive. */
export interface ContainerProps {
  pod: Pod;
  container: string;
  status?: ContainerStatus;
  picker: ComponentChildren;
}

function containersOf({ spec, status }: Pod): Row[] {
  const rows = (isInit: boolean, containers: Container[] = [], statuses: ContainerStatus[] = []) =>
    containers.map((container) => ({
      ...container,
      isInit,
      status: statuses.find(({ name }) => name === container.name),
    }));
  return [
    ...rows(false, spec.containers, status?.containerStatuses),
    ...rows(true, spec.initContainers, status?.initContainerStatuses),
  ];
}

export function PodPage(route: Route) {
  const [chosen, setChosen] = useState<string>();
  const view = (pod: Pod) => {
    const containers = containersOf(pod);
    const wanted = chosen ?? pod.metadata.annotations?.["kubectl.kubernetes.io/default-container"];
    const { name = "", status } = containers.find(({ name }) => name === wanted) ?? containers[0] ?? {};
    const picker = containers.length > 1 && (
      <select aria-label="Container" value={name} onChange={(event) => setChosen(event.currentTarget.value)}>
        {containers.map(({ name }) => (
          <option key={name}>{name}</option>
        ))}
      </select>
    );
    const props = { pod, container: name, status, picker };
    const claims =
      pod.spec.volumes?.flatMap(({ persistentVolumeClaim }) => persistentVolumeClaim?.claimName ?? []) ?? [];
    return {
      state: podState(pod),
      actions: pod.metadata.annotations?.["skein.dev/container"] === "true" && <StartOrStop pod={pod} />,
      facts: {
        Node: pod.spec.nodeName && <Link kind="Node" name={pod.spec.nodeName} />,
        Address: pod.status?.podIP,
        Restarts: restarts(pod),
        "Service account": pod.spec.serviceAccountName,
        Volumes:
          claims.length > 0 &&
          claims.map((name) => (
            <Link key={name} kind="PersistentVolumeClaim" namespace={route.namespace} name={name} />
          )),
      },
      overview: <Containers pod={pod} containers={containers} />,
      tabs: { Logs: <Logs {...props} />, Terminal: <Terminal {...props} /> },
    };
  };
  return <Detail resource={PODS} route={route} section="pods" view={view} />;
}

function resources({ resources }: Row, name: string) {
  const [request, limit] = [resources?.requests?.[name], resources?.limits?.[name]];
  return [request, limit && `max ${limit}`].filter(Boolean).join(", ") || "–";
}

function Containers({ pod, containers }: { pod: Pod; containers: Row[] }) {
  const running = containers.filter(({ status }) => status?.state?.running);
  const route = `/skein/v1/containers/${pod.metadata.namespace}/${pod.metadata.name}`;
  // The pod has no limit if one of its containers has none.
  const limit = (name: string) => {
    const limits = running.map(({ resources }) => quantity(resources?.limits?.[name]));
    return limits.includes(0) ? 0 : limits.reduce((sum, one) => sum + one, 0);
  };
  return (
    <>
      {running.length > 0 && (
        <Usage
          paths={running.map(({ name }) => `${route}/usage?container=${name}`)}
          recordPath={`${route}/recent-usage`}
          cpu={limit("cpu")}
          memory={limit("memory")}
        />
      )}
      <Table<Row>
        noun="containers"
        title="Containers"
        source={known(containers)}
        rowKey={({ name }) => name}
        columns={[
          { title: "Name", essential: true, value: ({ name, isInit }) => (isInit ? `${name} (init)` : name) },
          statusColumn(({ status }) => containerState(status)),
          { title: "Image", value: ({ image }) => shortImage(image) },
          {
            title: "Ports",
            width: 5.5,
            value: ({ ports }) => ports?.map(({ containerPort }) => containerPort).join(", ") ?? "–",
          },
          { title: "CPU", width: 7.5, value: (row) => resources(row, "cpu") },
          { title: "Memory", width: 8.5, value: (row) => resources(row, "memory") },
          { title: "Restarts", width: 5, value: ({ status }) => status?.restartCount ?? 0 },
        ]}
      />
    </>
  );
}

/** For a container of `skein run`. */
function StartOrStop({ pod }: { pod: Pod }) {
  const { namespace, name } = pod.metadata;
  const obstacle = !useAllowed("patch", PODS, pod) && FORBIDDEN;
  const run = (verb: string, done: string) => () =>
    change(`/skein/v1/containers/${namespace}/${name}/${verb}`, { method: "POST" }, `${done} ${name}.`);

  // The keys close an open dialog if the container changes its state.
  return ["Succeeded", "Failed"].includes(pod.status?.phase ?? "") ? (
    <Action key="start" label="Start" title={`Start ${name}?`} obstacle={obstacle} run={run("start", "Starting")}>
      <p>It runs its command again, with the files that it had when it stopped.</p>
    </Action>
  ) : (
    <Action key="stop" label="Stop" title={`Stop ${name}?`} obstacle={obstacle} run={run("stop", "Stopping")}>
      <p>It gets its stop signal, and is killed after its grace period. Its files and logs are kept.</p>
    </Action>
  );
}
