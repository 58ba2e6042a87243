// The list of Ingresses, and the page of one.

import { useCollection } from "../api/collection";
import { INGRESSES } from "../api/resources";
import type { Backend, Ingress } from "../api/types";
import { type Route, scope } from "../router";
import { useStore } from "../store";
import { Link, Page } from "../ui/basics";
import { AGE, byUid, known, NAME, NAMESPACE, Table } from "../ui/Table";
import { Detail } from "./Detail";
import { loadBalancerAddresses } from "./Services";

interface Rule extends Backend {
  id: number;
  host: string;
  path: string;
}

function rulesOf({ spec: { rules = [], defaultBackend } }: Ingress): Rule[] {
  const all = rules.flatMap(
    ({ host = "*", http }) => http?.paths.map(({ path = "/", backend }) => ({ host, path, ...backend })) ?? [],
  );
  if (defaultBackend) all.push({ host: "*", path: "(default)", ...defaultBackend });
  return all.map((rule, id) => ({ ...rule, id }));
}

const distinct = (ingress: Ingress, field: (rule: Rule) => string | undefined) =>
  [...new Set(rulesOf(ingress).map(field))].join(", ");

export function IngressesPage() {
  const namespace = useStore(scope);
  return (
    <Page title="Ingresses">
      <Table<Ingress>
        noun="Ingresses"
        source={useCollection(INGRESSES, { namespace })}
        rowKey={byUid}
        hint="An Ingress routes HTTP requests to Services."
        columns={[
          NAME,
          !namespace && NAMESPACE,
          { title: "Hosts", essential: true, value: (ingress) => distinct(ingress, ({ host }) => host) },
          { title: "Services", value: (ingress) => distinct(ingress, ({ service }) => service?.name) },
          { title: "Addresses", value: (ingress) => loadBalancerAddresses(ingress).join(", ") },
          { title: "TLS", width: 4.5, value: ({ spec }) => (spec.tls?.length ? "Yes" : "No") },
          AGE,
        ]}
      />
    </Page>
  );
}

export function IngressPage(route: Route) {
  const view = (ingress: Ingress) => ({
    facts: {
      Class: ingress.spec.ingressClassName,
      Addresses: loadBalancerAddresses(ingress).join(", "),
      TLS: ingress.spec.tls?.flatMap(({ hosts = ["*"] }) => hosts).join(", ") ?? "No",
    },
    overview: (
      <Table<Rule>
        noun="rules"
        title="Rules"
        source={known(rulesOf(ingress))}
        rowKey={({ id }) => String(id)}
        columns={[
          { title: "Host", essential: true, value: ({ host }) => host },
          { title: "Path", essential: true, value: ({ path }) => path },
          {
            title: "Service",
            essential: true,
            value: ({ service }) => service?.name ?? "",
            render: ({ service }) => <Link kind="Service" namespace={route.namespace} name={service?.name} />,
          },
          { title: "Port", width: 7, value: ({ service }) => service?.port?.number ?? service?.port?.name ?? "" },
        ]}
      />
    ),
  });
  return <Detail resource={INGRESSES} route={route} section="ingresses" view={view} />;
}
