// The list of Services, and the page of one.

import { useCollection } from "../api/collection";
import { type Diagnosis, useProblems } from "../api/diagnosis";
import { ENDPOINT_SLICES, labelSelector, SERVICES } from "../api/resources";
import type { Ingress, Service } from "../api/types";
import { count, groupBy } from "../model/format";
import { diagnosed, type Health, UNKNOWN } from "../model/health";
import { type Route, scope } from "../router";
import { useStore } from "../store";
import { labelChips, Page } from "../ui/basics";
import { Backends, ProblemsNote } from "../ui/Causes";
import { AGE, byUid, NAME, NAMESPACE, statusColumn, Table } from "../ui/Table";
import { Detail } from "./Detail";
import { SelectedPods } from "./Pods";

export const loadBalancerAddresses = ({ status }: Service | Ingress) =>
  status?.loadBalancer?.ingress?.flatMap(({ ip, hostname }) => ip ?? hostname ?? []) ?? [];

function externalAddress(service: Service) {
  const { type, externalName, externalIPs = [] } = service.spec;
  return (
    externalName ??
    ([...loadBalancerAddresses(service), ...externalIPs].join(", ") || (type === "LoadBalancer" ? "Pending" : ""))
  );
}

function addresses(service: Service) {
  const { clusterIP } = service.spec;
  const external = externalAddress(service);
  if (!external) return clusterIP;
  return (
    <>
      {external} <small>{clusterIP}</small>
    </>
  );
}

function ports({ spec }: Service) {
  return (
    spec.ports
      ?.map(({ port, nodePort, protocol = "TCP" }) => `${port}${nodePort ? `:${nodePort}` : ""}/${protocol}`)
      .join(", ") ?? ""
  );
}

function useServiceState(namespace: string) {
  const { items, state } = useCollection(ENDPOINT_SLICES, { namespace });
  const slices = groupBy(
    items,
    ({ metadata }) => `${metadata.namespace}/${metadata.labels?.["kubernetes.io/service-name"]}`,
  );
  return ({ metadata, spec }: Service): Health => {
    const endpoints = slices.get(`${metadata.namespace}/${metadata.name}`)?.flatMap(({ endpoints }) => endpoints ?? []);
    const ready = endpoints?.filter(({ conditions }) => conditions?.ready !== false).length;
    if (ready) return { tone: "good", label: count(ready, "endpoint") };
    if (state !== "live") return UNKNOWN;
    if (!spec.selector) return { tone: "idle", label: "No selector" };
    return { tone: "warn", label: "No endpoints" };
  };
}

export function ServicesPage() {
  const namespace = useStore(scope);
  const problems = useProblems(namespace);
  const state = useServiceState(namespace);
  const health = (service: Service) => diagnosed(state(service), problems.find(service.kind, service.metadata));
  return (
    <Page title="Services">
      <ProblemsNote problems={problems} />
      <Table<Service>
        noun="services"
        source={useCollection(SERVICES, { namespace })}
        rowKey={byUid}
        hint={
          <>
            Create one with <code>skein expose</code>.
          </>
        }
        columns={[
          NAME,
          !namespace && NAMESPACE,
          { ...statusColumn(health), width: 8.5 },
          { title: "Type", width: 7.5, value: ({ spec }) => spec.type ?? "" },
          {
            title: "Addresses",
            width: 8.5,
            value: (service) => `${externalAddress(service)} ${service.spec.clusterIP ?? ""}`.trim(),
            render: addresses,
          },
          { title: "Ports", width: 9.5, value: ports },
          AGE,
        ]}
      />
    </Page>
  );
}

export function ServicePage(route: Route) {
  const state = useServiceState(route.namespace);
  const view = (service: Service, diagnosis?: Diagnosis) => {
    const { type, clusterIP, selector } = service.spec;
    return {
      state: state(service),
      facts: {
        Type: type,
        "Cluster IP": clusterIP,
        External: externalAddress(service),
        Ports: ports(service),
        Selector: labelChips(selector),
      },
      overview: (
        <>
          {diagnosis && diagnosis.backends.length > 0 && <Backends diagnosis={diagnosis} />}
          {selector && (
            <SelectedPods namespace={route.namespace} labelSelector={labelSelector({ matchLabels: selector })} />
          )}
        </>
      ),
    };
  };
  return <Detail resource={SERVICES} route={route} section="services" view={view} />;
}
