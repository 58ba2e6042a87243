// The list of Services, and the page of one.

import { useCollection } from "../api/collection";
import { ENDPOINT_SLICES, labelSelector, SERVICES } from "../api/resources";
import type { Ingress, Service } from "../api/types";
import { count, groupBy } from "../model/format";
import type { Health } from "../model/health";
import { type Route, scope } from "../router";
import { useStore } from "../store";
import { labelChips, Page } from "../ui/basics";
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

function ports({ spec }: Service) {
  return (
    spec.ports
      ?.map(({ port, nodePort, protocol = "TCP" }) => `${port}${nodePort ? `:${nodePort}` : ""}/${protocol}`)
      .join(", ") ?? ""
  );
}

function useServiceHealth(namespace: string) {
  const { items, state } = useCollection(ENDPOINT_SLICES, { namespace });
  const slices = groupBy(
    items,
    ({ metadata }) => `${metadata.namespace}/${metadata.labels?.["kubernetes.io/service-name"]}`,
  );
  return ({ metadata, spec }: Service): Health => {
    const endpoints = slices.get(`${metadata.namespace}/${metadata.name}`)?.flatMap(({ endpoints }) => endpoints ?? []);
    const ready = endpoints?.filter(({ conditions }) => conditions?.ready !== false).length;
    if (ready) return { tone: "good", label: count(ready, "endpoint") };
    if (state !== "live") return { tone: "idle", label: "" };
    if (!spec.selector) return { tone: "idle", label: "No selector" };
    return { tone: "warn", label: "No endpoints", reason: "No ready pod matches the selector of this Service." };
  };
}

export function ServicesPage() {
  const namespace = useStore(scope);
  return (
    <Page title="Services">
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
          { ...statusColumn(useServiceHealth(namespace)), width: 9.5 },
          { title: "Type", width: 8, value: ({ spec }) => spec.type ?? "" },
          { title: "Cluster IP", width: 8.5, value: ({ spec }) => spec.clusterIP ?? "" },
          { title: "External", value: (service) => externalAddress(service) || "–" },
          { title: "Ports", value: ports },
          AGE,
        ]}
      />
    </Page>
  );
}

export function ServicePage(route: Route) {
  const health = useServiceHealth(route.namespace);
  const view = (service: Service) => {
    const { type, clusterIP, selector } = service.spec;
    return {
      health: health(service),
      facts: {
        Type: type,
        "Cluster IP": clusterIP,
        External: externalAddress(service),
        Ports: ports(service),
        Selector: labelChips(selector),
      },
      overview: selector && (
        <SelectedPods namespace={route.namespace} labelSelector={labelSelector({ matchLabels: selector })} />
      ),
    };
  };
  return <Detail resource={SERVICES} route={route} section="services" view={view} />;
}
